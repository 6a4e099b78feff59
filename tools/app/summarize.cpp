#include "tools/app/summarize.h"

#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <deque>
#include <filesystem>
#include <map>
#include <numeric>

#include "algorithms/core/options.h"
#include "algorithms/mean_embedding/mean_embedding.h"
#include "algorithms/presets/auto_config.h"
#include "algorithms/presets/resolve_settings.h"
#include "algorithms/privacy/secure_aggregation.h"
#include "engine/config/toml.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/app/sites.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

using nlohmann::json;

/// Makes socket() fail in all threads and children of this process, for good. Returns whether the kernel can do that.
bool forbid_sockets() {
  constexpr uint32_t kOtherAbi = 0x40000000;  // x32 numbers its calls from here
  sock_filter rules[] = {BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, nr)),
                         BPF_JUMP(BPF_JMP | BPF_JGE | BPF_K, kOtherAbi, 3, 0),
                         BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_socket, 2, 0),
                         BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, /*io_uring_setup=*/425, 1, 0),
                         BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
                         BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EACCES)};
  const sock_fprog program{static_cast<unsigned short>(std::size(rules)), rules};
  return prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0 &&
         syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_TSYNC, &program) == 0;
}

/// The keys that a request may have. None names a file.
const std::vector<std::string> kRequestKeys = {"algorithm.backbone",
                                               "algorithm.expected_records",
                                               "algorithm.expected_sites",
                                               "algorithm.features",
                                               "algorithm.frequencies",
                                               "algorithm.request",
                                               "data.channels",
                                               "data.classes",
                                               "data.depth",
                                               "data.mask_classes",
                                               "data.mask_threshold",
                                               "data.resize",
                                               "data.size",
                                               "data.slice_axis",
                                               "data.window",
                                               "gan.conditional",
                                               "privacy.attribute_ranges",
                                               "privacy.delta",
                                               "privacy.epsilon",
                                               "privacy.unit",
                                               "run.seed"};

/// Returns the settings of the request, with the site's own on top.
Settings read_request(const SummarizeArguments& arguments) {
  const std::string text = arguments.request.empty() ? "" : read_text(arguments.request);
  const json table = parse_toml(text, arguments.request);
  std::string toml = "extends = \"auto\"\nalgorithm.name = \"dp-merf\"\n";
  for (const auto& [section, keys] : table.items())
    for (const auto& [name, value] : keys.items()) {
      const std::string key = keys.is_object() ? section + "." + name : section;
      if (key == "algorithm.name" && value == "dp-merf") continue;
      if (std::ranges::count(kRequestKeys, key) == 0)
        fail(ErrorCode::kUsage, "expected only {} in the request {}, found {:.100}; ask its author to remove that key",
             format_list(kRequestKeys), arguments.request, printable(key));
      toml += fmt::format("{} = {}\n", key, to_toml(value));
    }
  const Settings requested = resolve_settings(toml, arguments.request, {});
  check_allowed_at_sites(requested);
  constexpr int64_t kMaxSide = 512;
  if (const ReadOptions reading = data_options(requested); std::max(reading.size, reading.width) > kMaxSide)
    fail(ErrorCode::kUsage, "expected a data.size of at most {} in the request {}", kMaxSide, arguments.request);
  std::vector<std::string> own = arguments.assignments;
  own.insert(own.end(), arguments.reading.begin(), arguments.reading.end());
  return resolve_settings(toml, arguments.request, own);
}

void check_summarize_arguments(const SummarizeArguments& arguments, const Settings& settings, bool force) {
  arguments.check();
  if (!arguments.out.ends_with(".safetensors"))
    fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .safetensors", arguments.out);
  if (!force && std::filesystem::exists(arguments.out)) try {
      DataSummary::load(arguments.out);
    } catch (const Error&) {
      fail(ErrorCode::kUsage, "{} exists and is not a summary; choose another --out, or pass --force", arguments.out);
    }
  if (arguments.certificate.empty() != arguments.key.empty())
    fail(ErrorCode::kUsage, "expected both --cert and --key, or neither");
  if (config_of(settings).privacy.noise_multiplier > 0 || config_of(settings).algorithm.name != "dp-merf")
    fail(ErrorCode::kUsage, "agon summarize derives the noise from epsilon and uses dp-merf; remove other such keys");
  if (arguments.peers.empty() && arguments.honest != 0)
    fail(ErrorCode::kUsage,
         "--honest applies only to secure aggregation; pass the other sites' certificates as --peers");
  if (!arguments.peers.empty() &&
      (arguments.key.empty() || arguments.trust_server || config_of(settings).privacy.epsilon == 0))
    fail(ErrorCode::kUsage,
         "secure aggregation needs --cert, --key, --max-epsilon, and a request with the privacy.epsilon that all sites "
         "spend; add what is missing, or remove --peers");
}

/// Returns the certificates of this site and its peers, in the order of their fingerprints; none without peers.
std::vector<Certificate> participants_of(const SummarizeArguments& arguments, const std::optional<SiteKey>& key) {
  if (arguments.peers.empty()) return {};
  std::map<std::string, Certificate> distinct{{key->certificate().fingerprint(), key->certificate()}};
  for (const std::string& path : arguments.peers) {
    const Certificate peer(read_text(path), path);
    distinct.emplace(peer.fingerprint(), peer);
  }
  if (const int64_t others = std::ssize(distinct) - 1;
      others < 1 || others > 1023 || arguments.honest < 0 || arguments.honest > others)
    fail(ErrorCode::kUsage,
         "expected 1 to 1023 other sites in --peers, and an --honest from 0 to their number; got {} and {}", others,
         arguments.honest);
  std::vector<Certificate> all;
  for (const auto& [fingerprint, certificate] : distinct) all.push_back(certificate);
  return all;
}

std::string short_hash(const json& value) {
  const std::string text = json_text(value);
  return sha256_of(std::as_bytes(std::span(text))).substr(0, 32);
}

/// Identifies the samples with the `checksum`, as read for `request`. Two requests that read them differently never
/// share a copy, even if the samples come out equal: the server would learn that fact without noise, and for free.
std::string samples_id(uint64_t checksum, const Settings& request) {
  json parts = json::array({checksum});
  for (const std::string& key : kRequestKeys)
    if (key.starts_with("data.")) parts.push_back(request.raw(key));
  return short_hash(parts);
}

/// Throws Error(kUsage) unless `summary`, once it has values, will load. Tries that with zeros, at `path`.
void check_will_load(DataSummary summary, const std::string& path) {
  summary.aggregation.sites.empty() ? summary.values.resize(summary.layout().size())
                                    : summary.masked.resize(summary.layout().size());
  summary.save(path);
  std::string problem;
  try {
    DataSummary::load(path);
  } catch (const Error& error) {
    problem = error.what();
  }
  std::filesystem::remove(path);
  if (!problem.empty())
    fail(ErrorCode::kUsage, "the request asks for what no server could read, and nothing has been spent: {}", problem);
}

/// Computes the summaries of one site's data.
class Summarizer {
 public:
  Summarizer(const SummarizeArguments& arguments, const Settings& request, const Site& site)
      : arguments_(arguments),
        request_(request),
        site_(site),
        data_(sites_data_source({site}, nullptr)),
        context_(auto_config(run_settings(), shape_of(data_)), data_, local_communicator()),
        embedding_(context_) {}

  /// Returns the summary without its values, noise and detail.
  DataSummary describe(const std::vector<Certificate>& participants) const {
    DataSummary summary = embedding_.describe(0);
    const std::vector<int64_t>& sizes = context_.gan().shard_sizes;
    const int64_t records = std::accumulate(sizes.begin(), sizes.end(), int64_t{0});
    summary.site.workers = {even_counts(records, summary.site.workers[0].size())};
    summary.site.groups = {std::ranges::count(site_.metadata.groups, 0) == 0 ? records : 0};
    summary.noise_multiplier = summary.detail = 0;
    for (const Certificate& one : participants) {
      summary.aggregation.sites.push_back(one.name());
      summary.aggregation.fingerprints.push_back(one.fingerprint());
    }
    summary.aggregation.honest = arguments_.honest;
    return summary;
  }

  /// Sets the noise of `summary`, and the detail that suits it.
  void set_noise(DataSummary& summary, double noise) const {
    const auto peers = static_cast<double>(summary.aggregation.sites.size());
    summary.noise_multiplier = noise;
    // Participants of a secure aggregation must arrive at the same layout, so their own counts cannot enter.
    summary.detail = peers > 0 && request_.get<RequestOptions>().records == 0
                         ? 0.5
                         : SummaryLayout::detail_for(expected_records(summary), std::ssize(summary.site.workers[0]),
                                                     noise * std::sqrt(peers > 0 ? 1 : expected_sites(summary)));
  }

  /// Throws Error(kUsage) if all sites together have too few records for the noise of `summary`.
  void check_not_hopeless(const DataSummary& summary) const {
    if (config_of(request_).privacy.allow_hopeless) return;
    const auto records = static_cast<int64_t>(expected_records(summary));
    const DataShape all{.classes = std::ssize(summary.site.classes),
                        .count = records,
                        .groups = summary.unit() == "group" ? records : 0,
                        .summaries = std::llround(expected_sites(summary) * summary.own_variance())};
    const std::string reason = too_few_samples(
        context_.settings(), all, {Accountant(1, summary.noise_multiplier).epsilon(summary.delta), summary.delta});
    if (reason.empty()) return;
    fail(ErrorCode::kUsage,
         "{}. This assumes {:g} site{} (algorithm.expected_sites and algorithm.expected_records in the request). No "
         "privacy budget has been spent; to go on all the same, pass --allow-hopeless",
         reason, expected_sites(summary), expected_sites(summary) == 1 ? "" : "s");
  }

  /// Returns the values of `summary` without noise.
  std::vector<double> exact_sums(const DataSummary& summary) {
    const SummaryLayout layout = summary.layout();
    std::vector<double> sums(layout.size());
    for (int64_t worker = 0; worker < context_.gan().workers; ++worker)
      std::ranges::transform(sums, embedding_.exact_sums(worker, layout), sums.begin(), std::plus());
    return sums;
  }

 private:
  /// Returns the settings of a run that would send this summary. Its noise is a placeholder.
  Settings run_settings() const {
    Settings settings = request_;
    for (const char* assignment : {"run.iterations=1", "privacy.epsilon=0", "privacy.unit=auto"})
      settings.set(assignment);
    settings.set_text("run.device", arguments_.device);
    if (arguments_.trust_server) return settings;
    settings.set("privacy.noise_multiplier=1");
    if (config_of(settings).privacy.delta == 0)
      settings.set("privacy.delta=" + to_toml(arguments_.budget(site_.metadata).delta));
    return settings;
  }
  double expected_sites(const DataSummary& summary) const {
    return static_cast<double>(
        std::max<int64_t>({1, request_.get<RequestOptions>().sites, std::ssize(summary.aggregation.sites)}));
  }
  double expected_records(const DataSummary& summary) const {
    const int64_t stated = request_.get<RequestOptions>().records;
    return stated > 0 ? static_cast<double>(stated) : expected_sites(summary) * static_cast<double>(summary.records());
  }

  const SummarizeArguments& arguments_;
  const Settings& request_;
  const Site& site_;
  const DataSource data_;
  TrainContext context_;
  MeanEmbedding embedding_;
};

/// Pays for the summaries of one site, and keeps a copy of each in the ledger's folder.
class SummaryAccount {
 public:
  /// Opens the ledgers of `site`, with the samples_id() `samples`. Waits for other summaries with the same folder.
  SummaryAccount(const SummarizeArguments& arguments, const Site& site, std::string samples)
      : budget_(arguments.budget(site.metadata)),
        folder_(arguments.ledger_folder() + "/summaries"),
        samples_(std::move(samples)) {
    for (size_t n = 0; n < site.data.size(); ++n)
      ledgers_.emplace_back(arguments.ledger_folder(), site.data[n], site.paths.at(n), budget_,
                            site.metadata.groups.at(n) > 0);
    make_folder(folder_);
    if (lock_.emplace(folder_ + "/.lock", FileLock::IfTaken::kWait).error() != 0)
      fail(ErrorCode::kRun, "cannot lock {}; choose a local folder with --ledger", folder_);
  }

  /// Returns the path of the copy of the summary that is described by `summary`, which may not exist yet. Throws
  /// Error(kUsage) if the site with this `fingerprint` has used its masks for other values.
  std::string copy_of(const DataSummary& summary, const std::string& fingerprint) const {
    const std::string session = short_hash({summary.session(), summary.aggregation.sites.empty() ? "" : fingerprint});
    const std::string name = fmt::format("{}-{}.safetensors", session,
                                         short_hash({samples_, summary.unit(), summary.aggregation.honest,
                                                     summary.noise_multiplier > 0 ? 0 : budget_.epsilon}));
    for (const auto& file : std::filesystem::directory_iterator(folder_))
      if (const std::string other = file.path().filename();
          !summary.aggregation.sites.empty() && other.starts_with(session) && other != name)
        fail(ErrorCode::kUsage,
             "this site has answered this request with other data, data.* keys or --honest, and using the masks twice "
             "would reveal the difference; send the earlier summary, {}, or ask for a request with a new "
             "algorithm.request",
             file.path().string());
    return folder_ + "/" + name;
  }

  /// Returns the noise that spends all that is left.
  double noise_for_the_rest() {
    double noise = 0;
    for (PrivacyLedger& ledger : ledgers_)
      noise = std::max(noise, calibrate_noise(budget_.epsilon, budget_.delta, 1, 1, ledger.total()));
    if (noise < calibrate_noise(0.1 * budget_.epsilon, budget_.delta)) return noise;
    fail(ErrorCode::kUsage,
         "this site's data have spent epsilon {:.4g}, which leaves next to nothing of --max-epsilon {:g}; the ledger "
         "is {}",
         spent()["epsilon"].get<double>(), budget_.epsilon, ledgers_.front().path());
  }

  /// Throws Error(kUsage) if the budget does not allow `summary`.
  void check(const DataSummary& summary) {
    for (PrivacyLedger& ledger : ledgers_)
      if (const double total = ledger.epsilon(Accountant(1, summary.noise_multiplier)); total > budget_.epsilon)
        fail(ErrorCode::kUsage,
             "this site's data have spent epsilon {:.4g}, and the request would bring that to {:.4g}, above "
             "--max-epsilon {:g}; ask for a lower privacy.epsilon; the ledger is {}",
             ledger.epsilon(), total, budget_.epsilon, ledger.path());
  }

  void pay(const DataSummary& summary) {
    const GaussianMechanism mechanism{1, summary.noise_multiplier, summary.layout().replace_sensitivity()};
    const PrivacyLedger::Run run{.id = short_hash({summary.session(), std::time(nullptr)}),
                                 .purpose = summary.request.empty() ? "summary" : "summary for " + summary.request,
                                 .max_epsilon = budget_.epsilon,
                                 .own_variance = summary.own_variance()};
    for (PrivacyLedger& ledger : ledgers_) ledger.spend(mechanism, run);
  }

  /// Returns SummarizeResult::ledger.
  json spent() {
    double epsilon = 0, replace = 0, alone = 0;
    for (PrivacyLedger& ledger : ledgers_) {
      epsilon = std::max(epsilon, ledger.epsilon());
      replace = std::max(replace, ledger.epsilon_replace());
      alone = std::max(alone, ledger.total(/*alone=*/true).epsilon(budget_.delta));
    }
    return {{"max_epsilon", budget_.epsilon},
            {"delta", budget_.delta},
            {"epsilon", epsilon},
            {"epsilon_replace", replace},
            {"epsilon_if_all_collude", alone}};
  }

 private:
  const PrivacyBudget budget_;
  const std::string folder_;
  const std::string samples_;
  std::deque<PrivacyLedger> ledgers_;
  std::optional<FileLock> lock_;
};

/// Sets the values of `summary` to `sums` with its noise, and with its masks if there are `participants`.
void release_sums(DataSummary& summary, std::vector<double> sums, const std::optional<SiteKey>& key,
                  const std::vector<Certificate>& participants) {
  SecureRandom random;
  if (participants.empty()) {
    random.add_noise(sums, summary.noise_multiplier);
    summary.values.assign(sums.begin(), sums.end());
    return;
  }
  random.add_noise(sums, summary.noise_multiplier * std::sqrt(summary.own_variance()), summary.step());
  for (const double value : sums) summary.masked.push_back(static_cast<uint64_t>(std::llround(value / summary.step())));
  key->add_masks(summary.masked, participants, summary.session());
}

}  // namespace

SummarizeResult summarize(SummarizeArguments arguments, const Frontend& frontend) {
  const Settings request = read_request(arguments);
  const auto is_unit = [](const std::string& assignment) { return assignment.starts_with("privacy.unit"); };
  // A request may ask for more protection than the site's default, but not for less.
  if (const std::string& unit = config_of(request).privacy.unit;
      arguments.unit == "auto" && arguments.max_epsilon &&
      (unit == "group" || std::ranges::any_of(arguments.assignments, is_unit)))
    arguments.unit = unit;
  const AdminPolicy policy = AdminPolicy::load();
  std::vector<std::string> changes = arguments.apply(policy);
  if (policy.max_epsilon && arguments.honest > policy.max_honest)
    changes.push_back(fmt::format("--honest {}", arguments.honest = policy.max_honest));
  if (!changes.empty()) frontend.print("agon: {} sets {}\n", AdminPolicy::kPath, format_list(changes));
  check_summarize_arguments(arguments, request, frontend.force);
  std::optional<SiteKey> key;
  if (!arguments.key.empty()) key.emplace(arguments.certificate, arguments.key);
  const std::vector<Certificate> participants = participants_of(arguments, key);
  if (key && !arguments.name.empty() && arguments.name != key->certificate().name())
    fail(ErrorCode::kUsage, "--name is {}, but the certificate is that of {}; remove it", arguments.name,
         key->certificate().name());
  if (key) arguments.name = key->certificate().name();

  // All that may need the network comes before the data are opened.
  if (const std::string& backbone = request.get<EmbeddingOptions>().backbone; backbone != "none")
    find_training_model(backbone);
  if (arguments.max_epsilon) flush_denormals();
  const std::shared_ptr<Device> device = open_device(arguments.device);
  if (!forbid_sockets())
    frontend.print(
        "agon: warning: this kernel has no seccomp filters, so nothing keeps this process from the network\n");
  umask(077);

  ReadOptions reading = data_options(request);
  reading.per_record = arguments.max_epsilon.has_value();
  Site site = load_site(require_data_path(arguments.data), arguments.name, reading);
  const uint64_t checksum = site.metadata.checksum;
  site.metadata = arguments.max_epsilon ? arguments.public_metadata(site.metadata, frontend)
                                        : site.metadata.without_statistics(/*per_group=*/false);
  site.metadata.annotations = site.metadata.annotations.without_statistics(config_of(request).privacy.attribute_ranges);
  DatasetMetadata::from_json(site.metadata.to_json());  // validates the names
  if (!arguments.quiet) frontend.print("agon: summarizing {}: {}\n", site.metadata.site, describe_site(site.metadata));

  Summarizer summarizer(arguments, request, site);
  SummarizeResult result{summarizer.describe(participants)};
  DataSummary& summary = result.summary;
  if (key) summary.certificate = key->certificate().pem();
  if (!participants.empty() && !summary.site.classes.empty() && reading.classes.empty())
    fail(ErrorCode::kUsage,
         "the masks of a secure aggregation cancel only if all sites have the same list of classes; ask for a request "
         "that lists them in data.classes");
  if (arguments.trust_server) {
    frontend.print("agon: warning: with --trust-server the summary has no noise, and can reveal single images\n");
    summarizer.set_noise(summary, 0);
    std::ranges::copy(summarizer.exact_sums(summary), std::back_inserter(summary.values));
  } else {
    SummaryAccount account(arguments, site, samples_id(checksum, request));
    const double epsilon = config_of(request).privacy.epsilon;
    if (epsilon > 0) summarizer.set_noise(summary, calibrate_noise(std::max(epsilon, 0.01), summary.delta));
    const std::string copy = account.copy_of(summary, key ? key->certificate().fingerprint() : "");
    if ((result.is_repeated = std::filesystem::exists(copy))) {
      summary = DataSummary::load(copy);
    } else {
      if (epsilon == 0) summarizer.set_noise(summary, account.noise_for_the_rest());
      account.check(summary);
      summarizer.check_not_hopeless(summary);
      check_will_load(summary, arguments.out + ".draft");
      std::vector<double> sums = summarizer.exact_sums(summary);  // first, so that a kill forfeits no budget
      account.pay(summary);
      release_sums(summary, std::move(sums), key, participants);
      summary.save(copy);
    }
    result.ledger = account.spent();
    int64_t largest = 1;
    for (size_t n = 0; n < site.data.size(); ++n)
      if (site.metadata.groups[n] == 0) largest = std::max(largest, site.data[n].annotations().largest_group());
    if (largest > 1)
      frontend.print("agon: warning: {}\n", unused_groups_warning(Accountant(1, summary.noise_multiplier),
                                                                  summary.delta, largest, "--unit image"));
  }

  char host[65] = "";
  gethostname(host, sizeof(host) - 1);
  summary.site.site = site.metadata.site;
  summary.source = arguments.name.empty()
                       ? short_hash({utf8_text(host), utf8_text(std::filesystem::weakly_canonical(arguments.data))})
                       : summary_source(arguments.name);
  summary.certificate = key ? key->certificate().pem() : "";  // A copy may have been made with another key.
  if (key) summary.signature = key->sign(summary.digest());
  summary.save(arguments.out);
  return result;
}

json guarantee_of(const DataSummary& summary) {
  if (summary.noise_multiplier == 0) return nullptr;
  const Accountant cost(1, summary.noise_multiplier, summary.layout().replace_sensitivity());
  const Accountant alone(1, summary.noise_multiplier * std::sqrt(summary.own_variance()));
  return {{"unit", summary.unit()},
          {"delta", summary.delta},
          {"noise_multiplier", summary.noise_multiplier},
          {"epsilon", cost.epsilon(summary.delta)},
          {"epsilon_replace", cost.epsilon_replace(summary.delta)},
          {"epsilon_if_all_collude", alone.epsilon(summary.delta)}};
}

}  // namespace agon::app
