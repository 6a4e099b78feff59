#include "tools/app/summarize/summarize.h"

#include <fmt/ranges.h>
#include <sys/stat.h>

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <map>

#include "algorithms/core/options.h"
#include "algorithms/privacy/accountant.h"
#include "algorithms/privacy/ledger.h"
#include "algorithms/privacy/mechanism.h"
#include "algorithms/privacy/secure_aggregation.h"
#include "datasets/formats/links.h"
#include "datasets/read_options.h"
#include "datasets/sites.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/config/toml.h"
#include "engine/text.h"
#include "tools/app/admin_policy.h"
#include "tools/app/format.h"
#include "tools/app/host.h"
#include "tools/app/shared_text.h"
#include "tools/app/sources.h"
#include "tools/app/summarize/confinement.h"
#include "tools/app/summarize/summary_input.h"

namespace agon::app {
namespace {

using nlohmann::json;

// ---- The request ----------------------------------------------------------------------------------------------------

/// Returns the settings of the untrusted request in the file `path`, or the defaults if that is empty.
Settings read_request(const std::string& path) {
  constexpr size_t kMaxBytes = 1 << 18;
  Settings settings = Request::default_settings();
  if (path.empty()) return settings;
  at_most(kMaxBytes, "the size of the request in bytes", std::ssize(MappedFile(path).bytes()));
  const std::string text = read_text(path);
  const json table = parse_toml(text, path);
  for (const auto& [section, keys] : table.items())
    for (const auto& [name, value] : keys.items())
      if (const std::string key = keys.is_object() ? section + "." + name : section;
          std::ranges::count(Request::allowed_keys(), key) == 0)
        fail(ErrorCode::kUsage, "expected only {} in the request {}, found {:.100}; ask its author to remove that key",
             format_list(Request::allowed_keys()), path, printable(key));
  settings.read_toml(text, path);
  return settings;
}

/// Returns `settings` with the shape and the classes of a built-in dataset, which are public.
Settings with_built_in_shape(Settings settings, const std::string& path) {
  if (!is_synthetic(path)) return settings;
  const Dataset data = synthesize(path, {.count = 100, .test_count = 1}).train;
  if (data.is_float()) fail(ErrorCode::kUsage, "summaries are of images, but {} holds points; try strokes", path);
  std::vector<std::string> classes;
  for (int64_t label = 0; label < data.classes(); ++label) classes.push_back(data.class_name(label));
  for (const std::string& assignment :
       {fmt::format("data.size={}", data.height()), fmt::format("data.channels={}", data.channels()),
        fmt::format("data.classes={}", fmt::join(classes, ",")), std::string("privacy.unit=image")})
    if (!settings.is_set(assignment.substr(0, assignment.find('=')))) settings.set(assignment);
  return settings;
}

/// Returns why `records` at all sites are too few for the noise of `summary`, or "" if they are enough.
std::string too_few_records(const DataSummary& summary, int64_t records, int64_t sites) {
  constexpr double kMinSignalToNoise = 50;
  const Request& request = summary.request;
  const double noise = summary.own_noise_multiplier() * std::sqrt(static_cast<double>(sites));
  const double needed = kMinSignalToNoise * static_cast<double>(request.classes()) * noise;
  if (static_cast<double>(records) >= needed) return "";
  return fmt::format(
      "{} {} at {} site{} are too few for privacy.epsilon = {:g}, so expect mostly noise; useful samples need about "
      "{:.0f}, or a larger epsilon",
      records, request.unit == "group" ? "groups (patients)" : "images", sites, sites == 1 ? "" : "s", request.epsilon,
      100 * std::ceil(needed / 100));
}

int64_t expected_sites(const DataSummary& summary) {
  return std::max<int64_t>({1, summary.request.expected_sites, std::ssize(summary.aggregation.sites)});
}

// ---- What only the site is told -------------------------------------------------------------------------------------

/// Adds up the `records` at `path` for `summary`, and tells the site what it is about to spend epsilon on.
RecordSums sum_and_report(const DataSummary& summary, const Records& records, const std::string& path, bool quiet,
                          const Frontend& frontend) {
  constexpr size_t kShown = 3;
  const Request& request = summary.request;
  RecordSums sums = sum_records(request, records);
  const auto warn = [&](const std::string& text) {
    if (!text.empty()) frontend.print("agon: warning: {}: {}\n", path, printable(text));
  };
  if (!quiet)
    frontend.print("agon: {} has {} {} with {} images\n", path, format_count(sums.records),
                   request.unit == "group" ? "patients (groups)" : "records", format_count(sums.images));
  for (auto& [reason, names] : sums.left_out) {
    std::ranges::sort(names);
    warn(fmt::format("left out {} that {}: {}{}", format_count(std::ssize(names)), reason,
                     fmt::join(std::span(names).first(std::min(names.size(), kShown)), "; "),
                     names.size() > kShown ? "; ..." : ""));
  }
  if (2 * sums.uniform_images > sums.images) warn("most images are nearly uniform; check that data.window suits them");
  for (const std::string& warning : records.warnings) warn(warning);
  if (sums.splits_patients)
    warn(
        "files with one PatientID are in several groups; unless it is a placeholder, epsilon does not protect that "
        "patient");
  if (request.epsilon == 0) return sums;
  if (request.delta * static_cast<double>(sums.records) >= 1)
    warn(fmt::format("privacy.delta is {:g}, but should be less than 1 / {} records", request.delta, sums.records));
  if (sums.records == 0)
    warn("no record fits the request, so the summary is pure noise");
  else if (request.expected_records == 0)
    warn(too_few_records(summary, expected_sites(summary) * sums.records, expected_sites(summary)));
  return sums;
}

/// Shows all text that `summary` will hold, beside the keys of its request.
void show_public_text(const DataSummary& summary, const Frontend& frontend) {
  show_text("the summary will hold",
            {{"site", {summary.site}},
             {"classes", summary.request.reading.classes},
             {"attributes", summary.request.annotations.attribute_names()}},
            frontend);
}

/// Returns DataSummary::source for a site without a name.
std::string source_of(const std::string& path) {
  return hash_of_names({host_name(), std::filesystem::weakly_canonical(path)});
}

// ---- The site's policy ----------------------------------------------------------------------------------------------

/// Replaces the arguments that are weaker than the administrator's policy, and says so.
void apply_policy(SummarizeArguments& arguments, const Frontend& frontend) {
  const AdminPolicy policy = AdminPolicy::load();
  if (!policy.max_epsilon) return;
  std::vector<std::string> changes;
  const auto require = [&](bool is_fine, const char* flag, auto& value, const auto& required) {
    if (is_fine) return;
    value = required;
    changes.push_back(fmt::format("{} {}", flag, required));
  };
  if (std::exchange(arguments.trust_server, false)) changes.push_back("no --trust-server");
  require(arguments.max_epsilon.value_or(INFINITY) <= *policy.max_epsilon, "--max-epsilon", arguments.max_epsilon,
          *policy.max_epsilon);
  require(arguments.delta <= SummarizeArguments().delta, "--delta", arguments.delta, SummarizeArguments().delta);
  require(policy.unit != "group" || arguments.unit == "group", "--unit", arguments.unit, policy.unit);
  require(arguments.ledger == *policy.ledger, "--ledger", arguments.ledger, *policy.ledger);
  require(arguments.honest <= policy.max_honest, "--honest", arguments.honest, policy.max_honest);
  if (!changes.empty()) frontend.print("agon: {} sets {}\n", AdminPolicy::kPath, format_list(changes));
}

void check_summarize_arguments(const SummarizeArguments& arguments, bool force) {
  if (arguments.max_epsilon.has_value() == arguments.trust_server)
    fail(ErrorCode::kUsage,
         "expected either --max-epsilon E, which limits what anybody can learn about a record by differential privacy, "
         "or --trust-server, which adds no noise; got {}",
         arguments.trust_server ? "both" : "neither");
  if (const double epsilon = arguments.max_epsilon.value_or(1);
      !(epsilon >= 0.01 && epsilon <= 1e6 && arguments.delta >= 1e-30 && arguments.delta <= 1e-3))
    fail(ErrorCode::kUsage,
         "expected a --max-epsilon from 0.01 to 1e6 (1 is strict, and 10 is weak) and a --delta from 1e-30 to 1e-3, "
         "got {} and {}",
         epsilon, arguments.delta);
  if (!arguments.out.ends_with(".safetensors"))
    fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .safetensors", arguments.out);
  if (!force && std::filesystem::exists(arguments.out)) try {
      DataSummary::load(arguments.out);
    } catch (const UnsupportedFormat&) {
      throw;
    } catch (const Error&) {
      fail(ErrorCode::kUsage, "{} exists and is not a summary; choose another --out, or pass --force", arguments.out);
    }
  if (arguments.certificate.empty() != arguments.key.empty())
    fail(ErrorCode::kUsage, "expected both --cert and --key, or neither");
  if (arguments.peers.empty() && arguments.honest != 0)
    fail(ErrorCode::kUsage,
         "--honest applies only to secure aggregation; pass the other sites' certificates as --peers");
  if (!arguments.peers.empty() && (arguments.key.empty() || arguments.trust_server))
    fail(ErrorCode::kUsage,
         "secure aggregation needs --cert, --key and --max-epsilon; add what is missing, or remove --peers");
}

std::string ledger_folder(const std::string& name) {
  if (name.find('/') != name.npos || name == "." || name == "..") return name;
  return state_folder("--ledger") + "/ledgers/" + (name.empty() ? "default" : name);
}

/// Returns the request with the site's keys and flags on top. Its unit comes from the site alone.
Settings site_settings(const Settings& requested, const SummarizeArguments& arguments, const Frontend& frontend) {
  Settings settings = requested;
  settings.set_text("privacy.unit", "");
  for (const std::string& assignment : arguments.assignments) {
    const std::string key = trimmed(assignment.substr(0, assignment.find('=')));
    if (std::ranges::count(Request::allowed_keys(), key) +
            std::ranges::count(read_keys(), key, &Settings::Option::key) ==
        0)
      fail(ErrorCode::kUsage, "expected one of {} for --set, got {}", format_list(Request::allowed_keys(), "or"), key);
    settings.set(assignment, "command line");
  }
  if (arguments.trust_server) settings.set("privacy.epsilon=0");
  if (!arguments.unit.empty()) settings.set_text("privacy.unit", arguments.unit);
  check_summary_input(arguments.data, read_options(settings), frontend);
  const std::string unit = config_of(settings).privacy.unit, asked = config_of(requested).privacy.unit;
  if (unit.empty() && !arguments.trust_server)
    fail(ErrorCode::kUsage,
         "expected --unit group, so that epsilon protects each patient with all their images, or --unit image if "
         "nobody has more than one; a request cannot choose this");
  if (!unit.empty() && !asked.empty() && unit != asked)
    frontend.print("agon: warning: the request has the unit {}, but the site's holds: {}\n", asked, unit);
  return with_built_in_shape(settings, arguments.data);
}

// ---- Secure aggregation ---------------------------------------------------------------------------------------------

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

/// Warns about keys that this site has changed. The masks cancel only if all sites do the same.
void warn_about_own_keys(const Settings& requested, const Request& request, const Frontend& frontend) {
  std::vector<std::string> changed;
  for (const std::string& key : Request::allowed_keys())
    if (requested.raw(key) != request.keys.at(key)) changed.push_back(key + " = " + to_toml(request.keys.at(key)));
  if (!changed.empty())
    frontend.print("agon: warning: the masks cancel only if all sites use {}, which the request does not say\n",
                   printable(format_list(changed)));
}

/// Returns the summary of a site before any record is read.
DataSummary blank_summary(const Request& request, const SummarizeArguments& arguments,
                          const std::optional<SiteKey>& key, const std::vector<Certificate>& participants) {
  const std::string name = key ? key->certificate().name() : arguments.name;
  if (!arguments.name.empty() && arguments.name != name)
    fail(ErrorCode::kUsage, "--name is {}, but the certificate is that of {}; remove it", arguments.name, name);
  DataSummary summary{.request = request,
                      .site = name.empty() ? "site-" + source_of(arguments.data).substr(0, 6) : name,
                      .source = name.empty() ? source_of(arguments.data) : sha256_of_json(name),
                      .aggregation = {.honest = arguments.honest},
                      .certificate = key ? key->certificate().pem() : ""};
  check_site_name(summary.site);
  for (const Certificate& one : participants) {
    summary.aggregation.sites.push_back(one.name());
    summary.aggregation.fingerprints.push_back(one.fingerprint());
  }
  return summary;
}

/// Implements summarize() for complete arguments. `ledger` is null with --trust-server.
SummarizeResult answer(const Settings& requested, const Settings& settings, const SummarizeArguments& arguments,
                       PrivacyLedger* ledger, const Frontend& frontend) {
  std::optional<SiteKey> key;
  if (!arguments.key.empty()) key.emplace(arguments.certificate, arguments.key);
  const std::vector<Certificate> participants = participants_of(arguments, key);
  const Request request = Request::of(settings);
  if (ledger && request.epsilon == 0)
    fail(ErrorCode::kUsage,
         "expected the request to state privacy.epsilon; to spend the whole budget, pass --set privacy.epsilon={}",
         *arguments.max_epsilon);
  if (!participants.empty() && !arguments.request.empty()) warn_about_own_keys(requested, request, frontend);
  const ReadOptions site = read_options(settings);
  SummarizeResult result{blank_summary(request, arguments, key, participants)};
  DataSummary& summary = result.summary;
  show_public_text(summary, frontend);

  // Nothing here depends on a record, so neither does whether a summary is new, repeated or refused.
  const std::string id = sha256_of_json({summary.metadata(), site.root, site.follow_links, site.keep_burned_in_text});
  const std::string masks =
      participants.empty() ? "" : sha256_of_json({summary.session(), key->certificate().fingerprint()});
  if (std::optional<DataSummary> earlier = ledger ? ledger->find(id) : std::nullopt; earlier && !arguments.check)
    return {.summary = std::move(*earlier), .is_repeated = true};
  else if (ledger && !earlier)
    ledger->check(summary, masks);
  if (const std::string reason = too_few_records(summary, request.expected_records, expected_sites(summary));
      request.expected_records > 0 && !reason.empty() && !arguments.allow_hopeless)
    fail(ErrorCode::kUsage, "by the request's own numbers, {}. Nothing has been spent; to go on, pass --allow-hopeless",
         reason);

  const RecordSums sums =
      sum_and_report(summary, open_records(arguments.data, request, site), arguments.data, arguments.quiet, frontend);
  size_t left_out = 0;
  for (const auto& [reason, names] : sums.left_out) left_out += names.size();
  result.counts = {{"records", sums.records}, {"images", sums.images}, {"left_out", left_out}};
  if (arguments.check) return result;
  if (!ledger)
    frontend.print("agon: warning: with --trust-server the summary has no noise, and can reveal single images\n");
  else if (!arguments.quiet &&
           !frontend.confirm(fmt::format("Spend epsilon {:g} on each {}?", request.epsilon, request.unit)))
    fail(ErrorCode::kUsage, "stopped; nothing has been spent");

  summary = add_noise(summary, sums);
  if (!participants.empty()) key->add_masks(summary.masked, participants, summary.session());
  if (key) summary.signature = key->sign(summary.digest());
  if (ledger) ledger->spend(id, summary, masks);
  return result;
}

/// Returns the paths of a run's data: data.path, or one for each site.
std::vector<std::string> run_data_paths(const Settings& settings) {
  const auto& data = config_of(settings).data;
  const std::string path = data.sites.empty() ? data.path : data.sites;
  if (path == kInMemory) return {path};
  if (data.sites.empty()) return {require_data_path(path)};
  std::vector<std::string> paths = list_sites(path, read_options(settings));
  for (std::string& site : paths) {
    if (!std::filesystem::is_directory(site)) continue;
    const std::string folder = std::exchange(site, site + "/index.csv");
    check_link(site, folder, read_options(settings));
    if (!std::filesystem::exists(site))
      fail(ErrorCode::kUsage,
           "a summary lists no folder, so each site's needs an index.csv. Write it, and check that its column group "
           "names each image's patient:\n  agon data index {} --out {}",
           shell_quote(folder), shell_quote(site));
  }
  return paths;
}

}  // namespace

SummarizeResult summarize(SummarizeArguments arguments, const Frontend& frontend) {
  if (!forbid_sockets())
    frontend.print(
        "agon: warning: this kernel has no seccomp filters, so nothing keeps this process from the network\n");
  umask(077);
  const Settings requested = read_request(arguments.request);
  apply_policy(arguments, frontend);
  check_summarize_arguments(arguments, frontend.force);
  if (arguments.max_epsilon) frontend.print("agon: {}\n", kPrivacyCaveat);
  arguments.data = require_data_path(arguments.data);
  const Settings settings = site_settings(requested, arguments, frontend);
  std::optional<PrivacyLedger> ledger;
  if (arguments.max_epsilon) ledger.emplace(ledger_folder(arguments.ledger), *arguments.max_epsilon, arguments.delta);
  if (ledger && ledger->unit().empty() && !arguments.quiet)
    frontend.print("agon: nothing has been spent from the ledger {}\n", ledger_folder(arguments.ledger));

  SummarizeResult result = answer(requested, settings, arguments, ledger ? &*ledger : nullptr, frontend);
  if (!arguments.check) result.summary.save(arguments.out);
  if (ledger)
    result.ledger = {{"max_epsilon", *arguments.max_epsilon},
                     {"delta", arguments.delta},
                     {"epsilon", ledger->epsilon()},
                     {"epsilon_if_all_collude", ledger->epsilon(/*alone=*/true)}};
  return result;
}

Request request_of_run(const Settings& settings) {
  return Request::of(with_built_in_shape(settings, config_of(settings).data.path));
}

std::vector<DataSummary> summarize_run_data(const Settings& settings, bool quiet, const Frontend& frontend) {
  const std::vector<std::string> paths = run_data_paths(settings);
  const ReadOptions options = read_options(settings);
  for (const std::string& path : paths) check_summary_input(path, options, frontend);
  std::map<std::string, std::vector<NamedArray>> arrays;
  if (paths.front() == kInMemory && !frontend.load_arrays) require_data_path(kInMemory);  // Throws.
  if (paths.front() == kInMemory) arrays = frontend.load_arrays();
  Settings for_all = settings;
  for_all.set_integer("algorithm.expected_sites", std::ssize(paths) * std::max<int64_t>(1, std::ssize(arrays)));
  const Request request = request_of_run(for_all);

  std::vector<DataSummary> summaries;
  const auto add = [&](const std::string& path, const Records& records) {
    const DataSummary blank{
        .request = request, .site = fmt::format("site-{}", summaries.size() + 1), .source = source_of(path)};
    const RecordSums sums = sum_and_report(blank, records, path, quiet, frontend);
    if (sums.records == 0)
      fail(ErrorCode::kData, "expected records that fit the stated shape and classes in {}, found none", path);
    summaries.push_back(add_noise(blank, sums));
  };
  for (const auto& [name, own] : arrays) add(name, array_records(own, name, request));
  for (const std::string& path : paths)
    if (path != kInMemory) add(path, open_records(path, request, options));
  return summaries;
}

json guarantee_of(const DataSummary& summary) {
  const Request& request = summary.request;
  if (request.epsilon == 0) return nullptr;
  const double alone = gaussian_epsilon({summary.own_noise_multiplier()}, request.delta);
  return {{"unit", request.unit},
          {"delta", request.delta},
          {"noise_multiplier", request.noise_multiplier},
          {"epsilon", request.epsilon},
          {"epsilon_if_all_collude", alone > request.epsilon ? round_up(alone) : request.epsilon}};
}

}  // namespace agon::app
