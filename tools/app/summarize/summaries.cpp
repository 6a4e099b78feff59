#include "tools/app/summarize/summaries.h"

#include <Eigen/Core>
#include <algorithm>
#include <cmath>
#include <filesystem>
#include <list>
#include <set>

#include "algorithms/core/options.h"
#include "algorithms/privacy/accountant.h"
#include "algorithms/privacy/secure_aggregation.h"
#include "datasets/formats/window.h"
#include "datasets/read_options.h"
#include "datasets/sites.h"
#include "engine/config/toml.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "engine/io/sha256.h"
#include "engine/text.h"

namespace agon::app {
namespace {

/// Holds summaries that are read only as their sum: one plain summary, or those of one secure aggregation.
using Parts = std::vector<const DataSummary*>;

/// Returns the files at `paths`, with the safetensors files of each folder in its place.
std::vector<std::string> list_summary_files(const std::vector<std::string>& paths) {
  std::vector<std::string> files;
  for (const std::string& path : paths) {
    std::error_code error;
    std::set<std::string> inside;
    for (const auto& entry : std::filesystem::directory_iterator(path, error))
      if (entry.path().extension() == ".safetensors") inside.insert(entry.path());
    if (error) inside = {path};
    files.insert(files.end(), inside.begin(), inside.end());
  }
  return files;
}

/// Describes all that summaries must agree on, apart from their classes.
std::string describe_features(const DataSummary& summary) {
  const Request& request = summary.request;
  const FeatureSpec& spec = request.features;
  std::string text = fmt::format("{} {} features of {} samples of {}", spec.frequencies,
                                 spec.is_fourier ? fmt::format("Fourier (seed {})", spec.seed) : "quadratic",
                                 request.reading.classes.empty() ? "unlabeled" : "labeled", spec.sample.text());
  if (spec.mask_channels > 0) text += fmt::format(" with {} classes in their masks", 1 + spec.mask_channels);
  for (const AnnotationInfo::Attribute& one : request.annotations.attributes)
    text += fmt::format(", attribute {}{}", one.name,
                        one.is_number ? fmt::format(" from {} to {}", one.low, one.high) : "");
  return text + (request.name.empty() ? "" : fmt::format(", for the request \"{}\"", request.name));
}

/// Returns sites without data that stand for `summaries`, each with its noisy number of records.
std::vector<Site> sites_of(const Parts& summaries) {
  std::vector<Site> sites;
  for (const DataSummary* summary : summaries) {
    const Request& request = summary->request;
    const Shape& sample = request.features.sample;
    const ReadOptions& reading = request.reading;
    const PixelInfo pixels{.window = reading.window, .slice_axis = reading.slice_axis, .depth = reading.depth};
    std::vector<int64_t> counts(request.classes(), summary->records / request.classes());
    counts.front() += summary->records % request.classes();
    sites.push_back({{.site = fmt::format("{} {}", sites.size() + 1, summary->site),  // Sites keeps this order.
                      .channels = sample.channels - request.features.mask_channels,
                      .height = sample.height,
                      .width = sample.width,
                      .classes = request.reading.classes,
                      .workers = {counts},
                      .checksums = {0},
                      .pixels = pixels,
                      .annotations = request.annotations}});
  }
  return sites;
}

std::string fingerprint_of(const DataSummary& summary) {
  return Certificate(summary.certificate, "its metadata").fingerprint();
}

/// Groups `summaries` by their secure aggregation, in the order of their first members.
std::vector<Parts> by_aggregation(const Parts& summaries) {
  std::vector<Parts> all;
  std::map<std::string, size_t> sessions;
  for (const DataSummary* summary : summaries) {
    const size_t at =
        summary->masked.empty() ? all.size() : sessions.emplace(summary->session(), all.size()).first->second;
    all.resize(std::max(all.size(), at + 1));
    all[at].push_back(summary);
  }
  return all;
}

/// Returns the names of the participants of a secure aggregation that are not among its `parts`.
std::vector<std::string> missing_sites(const Parts& parts) {
  const DataSummary::Aggregation& all = parts.front()->aggregation;
  std::set<std::string> present;
  for (const DataSummary* part : parts)
    if (!part->masked.empty()) present.insert(fingerprint_of(*part));
  std::vector<std::string> missing;
  for (size_t i = 0; i < all.sites.size(); ++i)
    if (!present.contains(all.fingerprints[i])) missing.push_back(all.sites[i]);
  return missing;
}

/// Returns the sum of `parts`, in which the masks cancel, with its number of records and its noise.
DataSummary sum_of(const Parts& parts) {
  DataSummary sum = *parts.front();
  std::vector<uint64_t> total(std::exchange(sum.masked, {}).size());
  double variance = 0;
  sum.records = 0;
  for (const DataSummary* part : parts) {
    std::ranges::transform(total, part->masked, total.begin(), std::plus());
    variance += part->own_variance();
    sum.records += part->records;
  }
  for (const uint64_t value : total)
    sum.values.push_back(static_cast<float>(static_cast<double>(static_cast<int64_t>(value)) * sum.step()));
  sum.noise = sum.sum_noise() * std::sqrt(variance);
  return sum;
}

/// Returns by which factor the sum of `parts` exceeds what their records and their noise can explain. For honest
/// summaries, that is above 1 with a probability of less than 1e-10.
double excess_of(const Parts& parts) {
  constexpr double kDeviations = 7.5, kRounding = 1.001;
  const DataSummary sum = sum_of(parts);
  const double records =
      static_cast<double>(sum.records) + kDeviations * sum.count_noise() * std::sqrt(static_cast<double>(parts.size()));
  double largest = 0;
  for (const SummaryLayout::Statistic& one : sum.layout().statistics) {
    const int64_t size = one.rows * one.size;
    largest = std::max(largest, Eigen::VectorXf::Map(&sum.values[one.first], size).cast<double>().norm() /
                                    (std::sqrt(one.share) * records +
                                     sum.noise * (std::sqrt(static_cast<double>(size)) + kDeviations)));
  }
  return largest / kRounding;
}

/// Returns the smallest epsilon that is known to hold for `summary` at `delta`; `alone` as for PrivacyLedger.
double epsilon_of(const DataSummary& summary, double delta, bool alone = false) {
  const Request& request = summary.request;
  if (request.epsilon == 0) return INFINITY;
  const double epsilon = gaussian_epsilon({alone ? summary.own_noise_multiplier() : request.noise_multiplier}, delta);
  return epsilon <= request.epsilon ? request.epsilon : round_up(epsilon);
}

/// Narrows down a list of summaries to those that can be trained on together.
class SummaryScreen {
 public:
  SummaryScreen(const std::vector<std::string>& paths, const Frontend& frontend) : frontend_(frontend) {
    for (const std::string& path : list_summary_files(paths)) try {
        files_.push_back({path, DataSummary::load(path)});
      } catch (const Error& error) {
        refuse(path, error.what());
      }
  }

  /// Refuses summaries that were changed after they were signed, and with an `authority` those that it does not know.
  void check_signatures(const SummaryAuthority& authority) {
    refuse_if([&](const DataSummary& summary) -> std::string {
      if (summary.certificate.empty())
        return authority.certificate.empty() ? "" : "it is not signed; the site must pass --cert and --key";
      const Certificate certificate(summary.certificate, "its metadata");
      if (!certificate.verifies(summary.digest(), summary.signature) || certificate.name() != summary.site ||
          summary.source != sha256_of_json(certificate.name()))
        return fmt::format("it does not have the signature of {}, so it was forged or changed", summary.site);
      if (!summary.masked.empty() &&
          std::ranges::count(summary.aggregation.fingerprints, certificate.fingerprint()) != 1)
        return "its site is not one of the participants of its secure aggregation";
      const std::string problem =
          authority.certificate.empty() ? "" : certificate.problem_with(authority.certificate, authority.revocations);
      return problem.empty() ? ""
                             : fmt::format("{} does not vouch for its certificate: {}", authority.certificate, problem);
    });
  }

  /// Refuses summaries that do not answer the request in `settings`, as far as its keys are set.
  void check_request(const Settings& settings) {
    const auto& wanted = settings.get<SummaryOptions>();
    const auto& privacy = config_of(settings).privacy;
    const Settings defaults = Request::default_settings();
    refuse_if([&](const DataSummary& summary) -> std::string {
      const FeatureSpec& spec = summary.request.features;
      const char* const key =
          !wanted.request.empty() && summary.request.name != wanted.request                ? "algorithm.request"
          : wanted.features != "auto" && spec.is_fourier != (wanted.features == "fourier") ? "algorithm.features"
          : wanted.frequencies > 0 && spec.frequencies != wanted.frequencies && spec.frequencies < spec.sample.size()
              ? "algorithm.frequencies"
              : nullptr;
      if (key)
        return fmt::format("{} is {}, but it has {}", key, to_toml(settings.raw(key)), describe_features(summary));
      for (const std::string& own : Request::allowed_keys())
        if (const nlohmann::json& value = settings.raw(own); own.starts_with("data.") && own != "data.classes" &&
                                                             value != defaults.raw(own) &&
                                                             value != summary.request.keys.at(own))
          return fmt::format("{} is {}, but it has {}", own, to_toml(value), to_toml(summary.request.keys.at(own)));
      if (privacy.unit == "group" && summary.request.unit != "group") return "privacy.unit is group, but it has image";
      if (const double epsilon = epsilon_of(summary, privacy.delta); privacy.epsilon > 0 && epsilon > privacy.epsilon)
        return fmt::format("privacy.epsilon is {:g}, but it has {:.4g} at delta {:g}", privacy.epsilon, epsilon,
                           privacy.delta);
      return "";
    });
  }

  /// Keeps the summaries with the most common features, and with no other classes than `listed`, or than most have.
  void check_agreement(std::vector<std::string> listed) {
    if (files_.empty()) return;
    const std::string common = most_common(describe_features).first;
    refuse_if([&](const DataSummary& summary) {
      return describe_features(summary) == common
                 ? ""
                 : fmt::format("expected {} as in the others, got {}", common, describe_features(summary));
    });
    const auto [classes, votes] =
        most_common([](const DataSummary& summary) { return summary.request.reading.classes; });
    const bool is_listed = !listed.empty();
    if (!is_listed && votes < 2) return;  // Sites may have different classes, which are matched by name.
    if (!is_listed) listed = classes;
    refuse_if([&](const DataSummary& summary) -> std::string {
      for (const std::string& name : summary.request.reading.classes)
        if (std::ranges::count(listed, name) == 0)
          return fmt::format(
              "expected only the classes {:.300} ({}), got \"{}\"; to accept others, list all with --classes",
              format_list(listed), is_listed ? "--classes" : "as in most summaries", name);
      return "";
    });
  }

  /// Refuses second summaries of a site, and those whose classes cannot be matched with the ones before them.
  void check_duplicates() {
    std::map<std::string, std::string> seen;  // site names, by what identifies a site or a summary
    Parts accepted;
    refuse_if([&](const DataSummary& summary) -> std::string {
      const std::string values =
          sha256_of(std::as_bytes(std::span(summary.values))) + sha256_of(std::as_bytes(std::span(summary.masked)));
      const std::vector<std::string> keys = {"source " + summary.source, values,
                                             summary.certificate.empty() ? values : fingerprint_of(summary)};
      for (const std::string& key : keys)
        if (seen.contains(key))
          return fmt::format(
              "it is a second summary of the site {}; pass only one of them, or let another site choose another --name",
              seen[key]);
      Parts more = accepted;
      more.push_back(&summary);
      const Sites matched(sites_of(more));
      accepted = std::move(more);
      for (const std::string& key : keys) seen[key] = summary.site;
      return "";
    });
  }

  /// Refuses the parts of each sum that is incomplete or implausible. With `is_masked`, checks the secure aggregations,
  /// and otherwise the plain summaries.
  void check_sums(bool is_masked) {
    refuse_parts_if([&](const Parts& parts) -> std::string {
      if (parts.front()->masked.empty() == is_masked) return "";
      if (const std::vector<std::string> missing = missing_sites(parts); !missing.empty())
        return fmt::format(
            "its masks cancel only together with the summar{} of {}, for exactly the same request and --peers; "
            "nothing has been revealed. A site that has lost its file gets it back at no cost by running agon "
            "summarize again. To go on without a site, send the others a request with a new algorithm.request, which "
            "costs them epsilon again",
            missing.size() == 1 ? "y" : "ies", format_list(missing));
      const double excess = excess_of(parts);
      if (excess <= 1) return "";
      return fmt::format("its values are {:.3g} times as large as its records and their noise can be, so {}", excess,
                         is_masked ? "a site of its secure aggregation has sent wrong ones; repeat that with a new "
                                     "algorithm.request"
                                   : "it was forged");
    });
  }

  /// Refuses each secure aggregation in which a site claims more records than count. A plain summary is scaled down
  /// instead, but a part of a sum cannot be.
  void check_masked_claims(int64_t expected_records) {
    if (files_.empty()) return;
    const Parts all = summaries();
    const std::vector<double> scales = Sites(sites_of(all)).count_scales();
    refuse_parts_if([&](const Parts& parts) -> std::string {
      for (const DataSummary* part : parts)
        if (!part->masked.empty() && scales[std::ranges::find(all, part) - all.begin()] < 1 &&
            part->records > expected_records)
          return fmt::format(
              "{} claims {} records, over ten times as many as the median site, and would dictate the sum of its "
              "secure aggregation; if that is true, set algorithm.expected_records to the total",
              part->site, part->records);
      return "";
    });
  }

  /// Returns the summaries that are left. Throws Error(kData) if there are none.
  std::vector<DataSummary> finish() {
    if (files_.empty())
      fail(ErrorCode::kData, "expected at least one usable summary, found none{}",
           refused_ > 0 ? "; see the warnings above" : "");
    if (refused_ > 0)
      frontend_.print("agon: warning: training on {} of {} summaries\n", files_.size(), files_.size() + refused_);
    std::vector<DataSummary> accepted;
    for (File& file : files_) accepted.push_back(std::move(file.summary));
    return accepted;
  }

 private:
  struct File {
    std::string path;
    DataSummary summary;
  };

  Parts summaries() const {
    Parts all;
    for (const File& file : files_) all.push_back(&file.summary);
    return all;
  }

  /// Returns the value of `property` that most sites have, the first among equals, and how many have it. Summaries of
  /// an incomplete secure aggregation count only if there are no others.
  template <class Property, class Value = std::invoke_result_t<Property, const DataSummary&>>
  std::pair<Value, size_t> most_common(Property property) const {
    Parts voters;
    for (const Parts& parts : by_aggregation(summaries()))
      if (missing_sites(parts).empty()) voters.insert(voters.end(), parts.begin(), parts.end());
    if (voters.empty()) voters = summaries();
    std::map<Value, std::set<std::string>> sources;
    for (const DataSummary* voter : voters) sources[property(*voter)].insert(voter->source);
    const auto votes = [&](const DataSummary* voter) { return sources[property(*voter)].size(); };
    const DataSummary* const winner = std::ranges::max(voters, {}, votes);
    return {property(*winner), votes(winner)};
  }

  void refuse(const std::string& path, const std::string& reason) {
    frontend_.print("agon: warning: refused {}: {}\n", printable(path), printable(reason));
    ++refused_;
  }
  /// Refuses each summary for which `problem` returns a reason, or throws Error(kData).
  void refuse_if(const std::function<std::string(const DataSummary&)>& problem) {
    files_.remove_if([&](const File& file) {
      std::string reason;
      try {
        reason = problem(file.summary);
      } catch (const Error& error) {
        if (error.code() != ErrorCode::kData) throw;
        reason = error.what();
      }
      if (!reason.empty()) refuse(file.path, reason);
      return !reason.empty();
    });
  }
  /// Refuses all parts of each sum for which `problem` returns a reason.
  void refuse_parts_if(const std::function<std::string(const Parts&)>& problem) {
    std::map<const DataSummary*, std::string> reasons;
    for (const Parts& parts : by_aggregation(summaries()))
      for (const std::string reason = problem(parts); const DataSummary* part : parts) reasons[part] = reason;
    refuse_if([&](const DataSummary& summary) { return reasons.at(&summary); });
  }

  const Frontend& frontend_;
  std::list<File> files_;
  size_t refused_ = 0;
};

template <class Number>
Number lower_median(std::vector<Number> values) {
  std::ranges::sort(values);
  return values[(values.size() - 1) / 2];
}

/// Returns the guarantee that holds for the records of all `summaries`, or "" if one has no noise, and records it in
/// `settings`.
std::string adopt_guarantee(const std::vector<DataSummary>& summaries, Settings& settings, const Frontend& frontend) {
  std::vector<double> deltas;
  std::set<std::string> units;
  for (const DataSummary& summary : summaries) {
    if (summary.request.epsilon == 0) {
      frontend.print("agon: warning: the summary of {} has no noise, so the generator has no privacy guarantee\n",
                     summary.site);
      return "";
    }
    deltas.push_back(summary.request.delta);
    units.insert(summary.request.unit);
  }
  // Gaussian noise has an epsilon for every delta. The median is one that a single file cannot choose.
  const double delta = lower_median(deltas);
  double epsilon = 0, alone = 0;
  for (const DataSummary& summary : summaries) {
    epsilon = std::max(epsilon, epsilon_of(summary, delta));
    alone = std::max(alone, epsilon_of(summary, delta, /*alone=*/true));
  }
  settings.set("privacy.epsilon=" + to_toml(epsilon));
  settings.set("privacy.delta=" + to_toml(delta));
  settings.set_text("privacy.unit", units.size() == 1 ? *units.begin() : "");
  nlohmann::json guarantee = {
      {"epsilon", epsilon}, {"delta", delta}, {"unit", units.size() == 1 ? *units.begin() : "image or group"}};
  if (alone > epsilon) guarantee["epsilon_if_all_collude"] = alone;
  return json_text(guarantee);
}

}  // namespace

std::vector<DataSummary> screen_summaries(const std::vector<std::string>& paths, const SummaryAuthority& authority,
                                          const Settings& settings, const Frontend& frontend) {
  SummaryScreen screen(paths, frontend);
  screen.check_signatures(authority);
  screen.check_sums(/*is_masked=*/false);
  screen.check_request(settings);
  screen.check_agreement(read_options(settings).classes);
  screen.check_duplicates();  // after the others, so that a site's unusable file does not displace its good one
  screen.check_sums(/*is_masked=*/true);
  screen.check_masked_claims(settings.get<SummaryOptions>().expected_records);
  return screen.finish();
}

DataSource summaries_data_source(std::vector<DataSummary> summaries, Settings& settings, const Frontend& frontend) {
  std::ranges::sort(summaries, {}, [](const DataSummary& one) { return std::tie(one.site, one.source); });
  Parts all;
  std::vector<double> noises;
  for (const DataSummary& summary : summaries) all.push_back(&summary), noises.push_back(summary.sum_noise());
  DataSource data = sites_data_source(sites_of(all), nullptr);
  const std::vector<double> scales = data.sites->count_scales();
  for (const Parts& parts : by_aggregation(all)) {
    const auto sum = std::make_shared<DataSummary>(sum_of(parts));
    if (parts.size() == 1) sum->weight = scales[parts.front() - summaries.data()];
    // A sum that is mostly noise, and much noisier than the others, would drown them.
    const double tolerable = std::max(3 * lower_median(noises) * std::sqrt(static_cast<double>(parts.size())),
                                      sum->weight * static_cast<double>(sum->records) / 100);
    if (sum->noise > tolerable) sum->weight *= tolerable / sum->noise;
    if (sum->weight < 1)
      frontend.print(
          "agon: warning: the summary of {} is much larger or noisier than the others, and gets the weight {:.2g}\n",
          sum->site, sum->weight);
    data.summaries.push_back(sum);
  }

  const Request& first = summaries.front().request;
  for (const DataSummary& summary : summaries)
    for (const char* key : {"data.window", "data.resize", "data.slice_axis", "data.mask_classes", "data.mask_ignore",
                            "data.mask_threshold"})
      if (summary.request.keys.at(key) != first.keys.at(key))
        frontend.print("agon: warning: {} has another {} than {}\n", summary.site, key, summaries.front().site);
  settings.set_text("algorithm.request", first.name);
  settings.set_text("algorithm.features", first.features.is_fourier ? "fourier" : "quadratic");
  settings.set_integer("algorithm.frequencies", first.features.frequencies);
  settings.set("world.ranks=[]");
  data.guarantee = adopt_guarantee(summaries, settings, frontend);
  return data;
}

void keep_summaries(const std::vector<DataSummary>& summaries, const std::string& folder) {
  const std::string draft = folder + "/.summaries.partial";
  std::error_code error;
  std::filesystem::remove_all(draft, error);
  make_folder(draft);
  for (size_t i = 0; i < summaries.size(); ++i)
    summaries[i].save(fmt::format("{}/{:03}-{}.safetensors", draft, i + 1, summaries[i].site));
  std::filesystem::rename(draft, summary_folder(folder), error);
  if (error) fail(ErrorCode::kRun, "cannot create {}: {}", summary_folder(folder), error.message());
}

std::vector<DataSummary> kept_summaries(const std::string& folder, const Settings& settings, const Frontend& frontend) {
  if (!std::filesystem::exists(summary_folder(folder))) return {};
  std::vector<DataSummary> kept = screen_summaries({summary_folder(folder)}, {}, settings, frontend);
  if (kept.size() != list_summary_files({summary_folder(folder)}).size())
    fail(ErrorCode::kData, "the summaries in {} have changed since the run started; restore them, or start a new run",
         summary_folder(folder));
  return kept;
}

}  // namespace agon::app
