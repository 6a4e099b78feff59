#include "tools/app/summaries.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <cmath>
#include <filesystem>
#include <list>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/core/options.h"
#include "algorithms/mean_embedding/mean_embedding.h"
#include "algorithms/privacy/secure_aggregation.h"
#include "algorithms/train/run_folder.h"
#include "datasets/formats/masks.h"
#include "datasets/read_options.h"
#include "engine/config/toml.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "tools/app/registration.h"

namespace agon::app {
namespace {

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
  const FeatureSpec& spec = summary.features;
  std::string text = fmt::format("{} {} features of {} samples of {}", spec.frequencies, spec.kind,
                                 summary.site.classes.empty() ? "unlabeled" : "labeled", spec.sample.text());
  if (spec.seed != 0) text += fmt::format(" (seed {})", spec.seed);
  if (summary.site.points) text += " as floats";
  if (!summary.site.units.empty()) text += fmt::format(" with the units {}", summary.site.units.to_json());
  if (const std::vector<uint8_t>& values = summary.site.annotations.mask_values; !values.empty())
    text +=
        fmt::format(" with masks of the values {}",
                    values.size() == 1 || is_binary_mask(values) ? "0, 1" : fmt::to_string(fmt::join(values, ", ")));
  for (const AnnotationInfo::Attribute& one : summary.site.annotations.attributes)
    text += fmt::format(", attribute {} from {} to {} around {} by {}", one.name, one.low, one.high, one.mean,
                        one.deviation);
  text += spec.backbone.empty()
              ? ", no backbone"
              : fmt::format(", {} features of the backbone {}", spec.backbone_features, spec.backbone);
  return text + (summary.request.empty() ? "" : fmt::format(", for the request \"{}\"", summary.request));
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
  void check_signatures(const std::string& authority) {
    refuse_if([&](const DataSummary& summary) -> std::string {
      if (summary.certificate.empty())
        return authority.empty() ? "" : "it is not signed; the site must pass --cert and --key";
      const Certificate certificate(summary.certificate, "its metadata");
      if (!certificate.verifies(summary.digest(), summary.signature) || certificate.name() != summary.site.site ||
          summary.source != summary_source(certificate.name()))
        return fmt::format("it does not have the signature of {}, so it was forged or changed", summary.site.site);
      const std::string problem = authority.empty() ? "" : certificate.problem_with(authority);
      return problem.empty() ? "" : fmt::format("{} does not vouch for its certificate: {}", authority, problem);
    });
  }

  void check_values() {
    refuse_if([](const DataSummary& summary) -> std::string {
      if (summary.delta * static_cast<double>(summary.records()) >= 1)
        return fmt::format("expected a delta below 1 / {} (its number of records), got {}", summary.records(),
                           summary.delta);
      if (summary.masked.empty()) return implausibility(summary, summary.records());
      return std::ranges::count(summary.aggregation.fingerprints, fingerprint_of(summary)) == 1
                 ? ""
                 : "its site is not one of the participants of its secure aggregation";
    });
  }

  /// Refuses summaries that do not answer the request in `settings`, as far as its keys are set.
  void check_request(const Settings& settings) {
    const auto& wanted = settings.get<EmbeddingOptions>();
    const std::string& request = settings.get<RequestOptions>().name;
    const std::string backbone =
        wanted.backbone == "none" ? "" : sha256_of(MappedFile(find_training_model(wanted.backbone).weights).bytes());
    const double epsilon = config_of(settings).privacy.epsilon;
    refuse_if([&](const DataSummary& summary) -> std::string {
      const FeatureSpec& spec = summary.features;
      const char* const key =
          !request.empty() && summary.request != request                       ? "algorithm.request"
          : settings.is_set("algorithm.backbone") && spec.backbone != backbone ? "algorithm.backbone"
          : wanted.features != "auto" && spec.kind != wanted.features          ? "algorithm.features"
          : wanted.frequencies > 0 && spec.frequencies != wanted.frequencies && spec.frequencies < spec.sample.size()
              ? "algorithm.frequencies"
              : nullptr;
      if (key)
        return fmt::format("{} is {}, but it has {}", key, to_toml(settings.raw(key)), describe_features(summary));
      if (!spec.backbone.empty() && backbone.empty() && std::ranges::count(pinned_models(), summary.backbone) == 0)
        return fmt::format("its backbone has the SHA-256 {}; name that model's folder as algorithm.backbone",
                           spec.backbone);
      if (epsilon > 0 && !(epsilon_of(summary, summary.delta) <= 1.001 * epsilon))
        return fmt::format("privacy.epsilon is {:g}, but it has {:.4g}", epsilon, epsilon_of(summary, summary.delta));
      return "";
    });
  }

  void check_duplicates() {
    std::map<std::string, std::string> seen;  // site names, by what identifies a site or a summary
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
      for (const std::string& key : keys) seen[key] = summary.site.site;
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
    const auto [classes, votes] = most_common([](const DataSummary& summary) { return summary.site.classes; });
    const bool is_listed = !listed.empty();
    if (!is_listed && votes < 2) return;  // Sites may have different classes, which are matched by name.
    if (!is_listed) listed = classes;
    refuse_if([&](const DataSummary& summary) -> std::string {
      for (const std::string& name : summary.site.classes)
        if (std::ranges::count(listed, name) == 0)
          return fmt::format(
              "expected only the classes {:.300} ({}), got \"{}\"; to accept others, list all with --classes",
              format_list(listed), is_listed ? "--classes" : "as in most summaries", name);
      return "";
    });
  }

  /// Refuses summaries whose sites cannot be in one run with those before them.
  void check_sites(const std::optional<DataSource>& eval_data) {
    std::vector<DatasetMetadata> sites;
    refuse_if([&](const DataSummary& summary) {
      std::vector<DatasetMetadata> more = sites;
      more.emplace_back(summary.site).site += fmt::format(" ({})", more.size());
      sites_data_source(remote_sites(more), eval_data ? &*eval_data : nullptr);
      sites = std::move(more);
      return "";
    });
  }

  /// Refuses all summaries of each secure aggregation that is incomplete or whose masks do not cancel.
  void check_aggregations() {
    std::map<std::string, std::string> problems;  // by session
    for (const auto& [session, parts] : aggregations()) {
      std::string& problem = problems[session];
      if (const std::vector<std::string> missing = missing_sites(parts); !missing.empty())
        problem = fmt::format(
            "its masks cancel only together with the summar{} of {}, for the same request, classes and --peers; "
            "nothing has been revealed. A site that has lost its file gets it back at no cost by running agon "
            "summarize again. To go on without a site, send the others a request with a new algorithm.request, which "
            "costs them epsilon again",
            missing.size() == 1 ? "y" : "ies", format_list(missing));
      else if (!implausibility(sum_of(parts), records_of(parts)).empty())
        problem =
            "the masks of its secure aggregation do not cancel, so one of the sites has sent wrong values; "
            "repeat it with a new algorithm.request";
    }
    refuse_if([&](const DataSummary& summary) { return summary.masked.empty() ? "" : problems.at(summary.session()); });
  }

  /// Returns the summaries that are left, and their data. Throws Error(kData) if there are none.
  OpenedSummaries finish(const std::optional<DataSource>& eval_data) {
    if (files_.empty())
      fail(ErrorCode::kData, "expected at least one usable summary, found none{}",
           refused_ > 0 ? "; see the warnings above" : "");
    if (refused_ > 0)
      frontend_.print("agon: warning: training on {} of {} summaries\n", files_.size(), files_.size() + refused_);
    files_.sort([](const File& a, const File& b) {
      return std::tie(a.summary.site.site, a.summary.source) < std::tie(b.summary.site.site, b.summary.source);
    });
    OpenedSummaries opened;
    std::vector<DatasetMetadata> sites;
    std::set<std::string> names;
    for (const File& file : files_) {
      opened.accepted.push_back(file.summary);
      std::string& name = sites.emplace_back(file.summary.site).site;
      for (int copy = 2; !names.insert(name).second; ++copy)
        name = fmt::format("{:.90} ({})", file.summary.site.site, copy);
    }
    opened.data = sites_data_source(remote_sites(sites), eval_data ? &*eval_data : nullptr);
    const std::vector<DatasetMetadata>& ordered = opened.data.sites->metadata();
    const std::vector<double> scales = opened.data.sites->count_scales();
    std::vector<double> noises;
    for (const File& file : files_) noises.push_back(file.summary.noise);
    std::ranges::sort(noises);
    std::set<std::string> sessions;
    const auto parts_by_session = aggregations();
    for (size_t i = 0; const File& file : files_) {
      const int64_t worker = std::ranges::find(ordered, sites[i++].site, &DatasetMetadata::site) - ordered.begin();
      const bool is_masked = !file.summary.masked.empty();
      if (is_masked && !sessions.insert(file.summary.session()).second) continue;
      const std::vector<const DataSummary*> parts =
          is_masked ? parts_by_session.at(file.summary.session()) : std::vector{&file.summary};
      const auto summary = std::make_shared<DataSummary>(is_masked ? sum_of(parts) : file.summary);
      summary->worker = worker;
      summary->weight = is_masked ? 1 : scales[worker];
      // A summary that is mostly noise, and much noisier than the others, would drown them.
      const double tolerable =
          std::max(3 * noises[(noises.size() - 1) / 2], static_cast<double>(records_of(parts)) / 100);
      if (!is_masked && summary->noise > tolerable) {
        summary->weight *= tolerable / summary->noise;
        frontend_.print("agon: warning: {} is much noisier than the others, and gets the weight {:.2g}\n", file.path,
                        summary->weight);
      }
      opened.data.summaries.push_back(summary);
    }
    return opened;
  }

  static double epsilon_of(const DataSummary& summary, double delta) {
    return summary.noise_multiplier > 0 ? Accountant(1, summary.noise_multiplier).epsilon(delta) : INFINITY;
  }

 private:
  struct File {
    std::string path;
    DataSummary summary;
  };

  static std::string implausibility(const DataSummary& summary, int64_t records) {
    const double excess = summary.layout().excess(summary.values, static_cast<double>(records), summary.noise);
    return excess <= 1
               ? ""
               : fmt::format(
                     "its values are {:.3g} times as large as {} records and their noise can be, so it was forged",
                     excess, records);
  }

  static int64_t records_of(const std::vector<const DataSummary*>& parts) {
    int64_t records = 0;
    for (const DataSummary* part : parts) records += part->records();
    return records;
  }

  /// Returns the sum of the masked `parts`, in which the masks cancel.
  static DataSummary sum_of(const std::vector<const DataSummary*>& parts) {
    DataSummary sum = *parts.front();
    std::vector<uint64_t> total(std::exchange(sum.masked, {}).size());
    double variance = 0;
    for (const DataSummary* part : parts) {
      std::ranges::transform(total, part->masked, total.begin(), std::plus());
      variance += part->own_variance();
    }
    for (const uint64_t value : total)
      sum.values.push_back(static_cast<float>(static_cast<double>(static_cast<int64_t>(value)) * sum.step()));
    sum.noise = sum.noise_multiplier * std::sqrt(variance);
    return sum;
  }

  static std::string fingerprint_of(const DataSummary& summary) {
    return Certificate(summary.certificate, "its metadata").fingerprint();
  }

  /// Returns the masked summaries by session.
  std::map<std::string, std::vector<const DataSummary*>> aggregations() const {
    std::map<std::string, std::vector<const DataSummary*>> parts;
    for (const File& file : files_)
      if (!file.summary.masked.empty()) parts[file.summary.session()].push_back(&file.summary);
    return parts;
  }

  /// Returns the names of the participants of a secure aggregation that are not among its `parts`.
  static std::vector<std::string> missing_sites(const std::vector<const DataSummary*>& parts) {
    std::set<std::string> present;
    for (const DataSummary* part : parts) present.insert(fingerprint_of(*part));
    const DataSummary::Aggregation& all = parts.front()->aggregation;
    std::vector<std::string> missing;
    for (size_t i = 0; i < all.sites.size(); ++i)
      if (!present.contains(all.fingerprints[i])) missing.push_back(all.sites[i]);
    return missing;
  }

  /// Returns the value of `property` that most sites have, the first among equals, and how many have it. Summaries of
  /// an incomplete secure aggregation count only if there are no others.
  template <class Property, class Value = std::invoke_result_t<Property, const DataSummary&>>
  std::pair<Value, size_t> most_common(Property property) const {
    std::vector<const DataSummary*> voters;
    for (const File& file : files_) voters.push_back(&file.summary);
    std::set<const DataSummary*> incomplete;
    for (const auto& [session, parts] : aggregations())
      if (!missing_sites(parts).empty()) incomplete.insert(parts.begin(), parts.end());
    if (incomplete.size() < voters.size())
      std::erase_if(voters, [&](const DataSummary* voter) { return incomplete.contains(voter); });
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

  const Frontend& frontend_;
  std::list<File> files_;
  size_t refused_ = 0;
};

/// Sets the keys that say which features the summaries have, and the guarantee that holds for all of them.
void adopt_summaries(Settings& settings, const std::vector<DataSummary>& summaries, const Frontend& frontend) {
  const DataSummary& first = summaries.front();
  settings.set_text("algorithm.request", first.request);
  settings.set_text("algorithm.features", first.features.kind);
  settings.set_integer("algorithm.frequencies", first.features.frequencies);
  if (!first.features.backbone.empty() && settings.text("algorithm.backbone") == "none")
    settings.set_text("algorithm.backbone", std::ranges::max(summaries, {}, &DataSummary::backbone).backbone);
  std::string ranges;
  for (const AnnotationInfo::Attribute& one : first.site.annotations.attributes)
    if (one.is_number) ranges += fmt::format("{}={}:{},", one.name, one.low, one.high);
  settings.set_text("privacy.attribute_ranges", ranges);
  settings.set("privacy.unit=auto");
  settings.set("world.ranks=[]");

  const DataSummary& weakest = *std::ranges::min_element(summaries, {}, &DataSummary::noise_multiplier);
  // Gaussian noise has an epsilon for every delta. The median is one that a single file cannot choose.
  std::vector<double> deltas;
  const int64_t records = std::ranges::max_element(summaries, {}, &DataSummary::records)->records();
  for (const DataSummary& summary : summaries) deltas.push_back(summary.delta);
  std::ranges::sort(deltas);
  double delta = weakest.noise_multiplier > 0 ? deltas[(deltas.size() - 1) / 2] : 0;
  if (delta * static_cast<double>(records) >= 1) delta = default_delta(records);
  const double epsilon = weakest.noise_multiplier > 0 ? std::max(0.01, SummaryScreen::epsilon_of(weakest, delta)) : 0;
  const double unit = epsilon > 0 ? std::pow(10, std::floor(std::log10(epsilon)) - 2) : 1;
  settings.set(fmt::format("privacy.epsilon={:.3g}", std::ceil(epsilon / unit) * unit));
  settings.set("privacy.noise_multiplier=" + to_toml(weakest.noise_multiplier));
  settings.set("privacy.delta=" + to_toml(delta));
  if (epsilon == 0)
    frontend.print("agon: warning: the summary of {} has no noise, so the generator has no privacy guarantee\n",
                   weakest.site.site);
}

}  // namespace

std::vector<Site> served_sites(const std::string& folder) {
  std::vector<DatasetMetadata> sites;
  if (const std::string text = RunFolder::sites_of(folder); !text.empty())
    for (const nlohmann::json& site : parse_json(text))
      sites.push_back(DatasetMetadata::from_json(site.get<std::string>()));
  return remote_sites(sites);
}

void OpenedSummaries::keep_in(const std::string& folder) const {
  const std::string draft = folder + "/.summaries.partial";
  std::error_code error;
  std::filesystem::remove_all(draft, error);
  make_folder(draft);
  for (size_t i = 0; i < accepted.size(); ++i)
    accepted[i].save(fmt::format("{}/{:03}-{}.safetensors", draft, i + 1, accepted[i].site.site));
  std::filesystem::rename(draft, summary_folder(folder), error);
  if (error) fail(ErrorCode::kRun, "cannot create {}: {}", summary_folder(folder), error.message());
}

OpenedSummaries open_summaries(const std::vector<std::string>& paths, const std::string& authority, Settings& settings,
                               const std::optional<DataSource>& eval_data, const Frontend& frontend) {
  if (config_of(settings).algorithm.name != "dp-merf" || !config_of(settings).data.sites.empty())
    fail(ErrorCode::kUsage,
         "only dp-merf trains on summaries, and needs no sites; remove algorithm.name and data.sites");
  SummaryScreen screen(paths, frontend);
  screen.check_signatures(authority);
  screen.check_values();
  screen.check_request(settings);
  screen.check_agreement(read_options(settings).classes);
  screen.check_duplicates();  // after the others, so that a site's unusable file does not displace its good one
  screen.check_sites(eval_data);
  screen.check_aggregations();
  OpenedSummaries opened = screen.finish(eval_data);
  adopt_summaries(settings, opened.accepted, frontend);
  return opened;
}

bool has_all_summaries(const std::string& folder) {
  if (!std::filesystem::exists(summary_folder(folder))) return false;
  const Sites sites(served_sites(folder));
  for (int64_t worker = 0; worker < std::ssize(sites.all().workers); ++worker)
    if (!std::filesystem::exists(summary_folder(folder) + "/" + summary_file_name(sites, worker))) return false;
  return true;
}

DataSource kept_summaries(const std::string& folder, Settings& settings, const std::optional<DataSource>& eval_data,
                          const Frontend& frontend) {
  std::vector<Site> sites = served_sites(folder);
  if (sites.empty()) {
    OpenedSummaries opened = open_summaries({summary_folder(folder)}, "", settings, eval_data, frontend);
    if (opened.accepted.size() == list_summary_files({summary_folder(folder)}).size()) return std::move(opened.data);
    fail(ErrorCode::kData, "the summaries in {} have changed since the run started; restore them, or start a new run",
         summary_folder(folder));
  }
  settings.set("world.ranks=[]");
  DataSource data = sites_data_source(std::move(sites), eval_data ? &*eval_data : nullptr);
  for (int64_t worker = 0; const double scale : data.sites->count_scales()) {
    const auto summary = std::make_shared<DataSummary>(
        DataSummary::load(summary_folder(folder) + "/" + summary_file_name(*data.sites, worker)));
    summary->worker = worker++;
    summary->weight = scale;
    data.summaries.push_back(summary);
  }
  return data;
}

}  // namespace agon::app
