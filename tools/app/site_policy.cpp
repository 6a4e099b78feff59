#include "tools/app/site_policy.h"

#include <unistd.h>
#ifdef __x86_64__
#include <pmmintrin.h>
#endif

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <nlohmann/json.hpp>

#include "algorithms/checkpoint/fingerprint.h"
#include "algorithms/core/options.h"
#include "algorithms/plan/plan.h"
#include "algorithms/presets/auto_config.h"
#include "algorithms/train/privacy_record.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/runtime/cache_folder.h"
#include "tools/app/format.h"

namespace agon::app {
namespace {

/// Describes each key whose values differ.
std::vector<std::string> changed_keys(const Settings& agreed, const Settings& now) {
  std::vector<std::string> changes;
  for (const Settings::Option& option : agreed.options())
    if (const std::string& key = option.key;
        !is_machine_specific(key) && now.has(key) && now.raw(key) != agreed.raw(key))
      changes.push_back(
          fmt::format("{} from {:.60} to {:.60}", key, json_text(agreed.raw(key)), json_text(now.raw(key))));
  return changes;
}

[[noreturn]] void fail_changed_settings(std::vector<std::string> changes) {
  if (constexpr size_t kMaxListed = 4; changes.size() > kMaxListed) {
    changes[kMaxListed - 1] = fmt::format("{} more keys", changes.size() - kMaxListed + 1);
    changes.resize(kMaxListed);
  }
  fail(ErrorCode::kUsage,
       "the server has changed {} since this site agreed to the settings; review them with --check, and run agon join "
       "again to accept them",
       changes.empty() ? "which keys are set" : format_list(changes));
}

/// Warns about class names that say something about a few images, as folders named after patients do.
void warn_about_rare_classes(const DatasetMetadata& site, const Frontend& frontend) {
  constexpr int64_t kMinImages = 10;
  std::vector<std::string> rare;
  for (size_t y = 0; y < site.classes.size(); ++y) {
    int64_t count = 0;
    for (const std::vector<int64_t>& worker : site.workers) count += worker[y];
    if (count > 0 && count < kMinImages) rare.push_back(site.classes[y]);
  }
  if (rare.empty()) return;
  frontend.print(
      "agon: warning: class names are sent without noise, and {} of them, such as \"{}\", stand for fewer than {} "
      "samples; merge or remove them if they identify people\n",
      rare.size(), rare.front(), kMinImages);
}

}  // namespace

ConsentTerms ConsentTerms::parse(const std::string& text) {
  const size_t colon = text.find(':');
  if (colon == text.npos) return {text, std::nullopt};
  const double epsilon = parse_double(text.substr(colon + 1));
  if (colon == 0 || !(epsilon > 0))
    fail(ErrorCode::kUsage, "--consent is {}, expected HASH or HASH:EPSILON as --check prints it", text);
  return {text.substr(0, colon), epsilon};
}

std::string ConsentTerms::text() const {
  if (!epsilon) return hash;
  const double cap = std::max(*epsilon, 1e-6), unit = std::pow(10, std::floor(std::log10(cap)) - 3);
  return fmt::format("{}:{:.4g}", hash, std::ceil(cap / unit) * unit);
}

void Consent::save(const std::string& folder) const {
  write_atomically(folder + "/config.toml", resolved_.value().to_toml());
  write_atomically(folder + "/consent", hash_ + " " + settings_hash(*resolved_));
}

void Consent::load(const std::string& folder) {
  if (resolved_ || hash_.empty() || !std::filesystem::exists(folder + "/consent")) return;
  const Settings saved = resolve_settings(read_text(folder + "/config.toml"), folder + "/config.toml", {});
  if (read_text(folder + "/consent") == hash_ + " " + settings_hash(saved)) resolved_ = saved;
}

void Consent::accept_offer(const std::string& run_id, const Settings& offer) {
  if (!run_id_.empty() && run_id != run_id_)
    fail(ErrorCode::kUsage,
         "this site agreed to run {}, but the server now offers run {}; run agon join again to take part", run_id_,
         run_id);
  const std::string hash = settings_hash(offer);
  // A restarted server offers the settings that it has resolved.
  if (!hash_.empty() && hash != hash_ && !(resolved_ && hash == settings_hash(*resolved_))) {
    if (offer_)
      fail_changed_settings(std::ranges::min(changed_keys(*offer_, offer),
                                             changed_keys(resolved_.value_or(*offer_), offer), {},
                                             [](const auto& changes) { return changes.size(); }));
    fail(ErrorCode::kUsage, "--consent is {}, but the server's settings have the hash {}; review them with --check",
         hash_, hash);
  }
  if (hash_.empty()) hash_ = hash;
  run_id_ = run_id;
  offer_ = offer;
}

void Consent::accept_manifest(const RunManifest& manifest, const Settings& resolved) {
  Settings offer = offer_.value();
  if (config_of(offer).run.minutes > 0 && config_of(offer).run.tflop == 0)  // depends on the server's speed
    offer.set("run.tflop=" + json_text(resolved.raw("run.tflop")));
  const Settings expected = resolved_ ? *resolved_ : resolve_for_sites(offer, in_rank_order(manifest.sites));
  if (settings_hash(expected) != settings_hash(resolved)) fail_changed_settings(changed_keys(expected, resolved));
  resolved_ = resolved;
}

SiteCost estimate_site_cost(const RunSetup& run, const DatasetMetadata& own, bool whole_run) {
  const nlohmann::json estimate = plan(whole_run ? run.settings : first_iterations(run.settings), shape_of(run.data));
  const auto number = [&](const char* path) { return estimate.value(nlohmann::json::json_pointer(path), 0.0); };
  const auto workers = static_cast<double>(own.workers.size());
  const double generator = sizeof(float) * (number("/parameters/generator") + number("/parameters/embedding"));
  // Frozen parameters are copied a few times while they are loaded, hashed and exported, but never sent.
  const double frozen = sizeof(float) * number("/frozen/generator"),
               all_frozen = frozen + sizeof(float) * number("/frozen/discriminator");
  constexpr int kCheckpoints = 4;  // the server's two and an uncommitted one are kept while another is written
  // DP-SGD has three doubles for each weight: the sum, and the noise on the host and on the device. The site's workers
  // share the passes of up to 32 samples (PerSampleClipping).
  const double weights = estimate.contains("privacy") ? number("/parameters/discriminator") : 0;
  const double sums = 3 * sizeof(double) * weights,
               pass = sizeof(float) * weights + number("/memory/activations") / number("/workers") / number("/batch"),
               passes = weights > 0 ? std::max(pass, std::min(32 * pass, 0x1p28)) : 0;
  SiteCost cost{.memory = workers * (number("/memory/per_worker") + sums) + passes + 3 * generator + 4 * all_frozen,
                .disk = workers * kCheckpoints * number("/memory/checkpoint_per_worker") + generator + frozen,
                .received = generator,
                .iterations = estimate["iterations"],
                .private_steps = std::llround(number("/privacy/steps")),
                .epsilon = number("/privacy/epsilon"),
                .delta = number("/privacy/delta"),
                .epsilon_replace = number("/privacy/epsilon_replace")};
  for (const int64_t samples : sizes_of(own.workers))
    cost.memory += static_cast<double>(samples) * number("/memory/features_per_sample");
  for (const nlohmann::json& use : estimate.value("/privacy/mechanisms"_json_pointer, nlohmann::json::array()))
    if (use["name"] == "embedding") {
      cost.release_noise = use["noise_multiplier"];
      cost.replace_sensitivity = use["replace_sensitivity"];
    }
  for (int64_t worker = 0; const nlohmann::json& traffic : estimate["traffic"]["by_worker"]) {
    if (run.data.sites->site_of(worker++) != own.site) continue;
    for (const nlohmann::json& kind : traffic) {
      cost.sent += kind["sent_bytes"].get<double>();
      cost.received += kind["received_bytes"].get<double>();
    }
  }
  return cost;
}

void SiteLimits::check(const SiteCost& cost) const {
  for (const auto& [what, needed, limit] : {std::tuple{"memory", cost.memory, memory}, {"disk", cost.disk, disk}})
    if (needed > static_cast<double>(limit))
      fail(ErrorCode::kUsage,
           "the run needs {1} of {0} at this site, but --max-{0} is {2}; raise it, or ask the server's operator for "
           "smaller networks",
           what, format_bytes(needed), format_bytes(static_cast<double>(limit)));
}

int64_t resident_bytes() {
  int64_t size = 0, resident = 0, files = 0;
  std::ifstream("/proc/self/statm") >> size >> resident >> files;
  return (resident - files) * sysconf(_SC_PAGESIZE);
}

int64_t folder_bytes(const std::string& folder) {
  int64_t total = 0;
  std::error_code error;  // files come and go
  for (std::filesystem::recursive_directory_iterator file(folder, error), end; file != end; file.increment(error))
    if (const uintmax_t bytes = file->file_size(error); !error) total += static_cast<int64_t>(bytes);
  return total;
}

Watchdog::Watchdog(const char* resource, int64_t limit, std::function<int64_t()> used, AuditLog log,
                   const Frontend& frontend)
    : thread_([=, &frontend](const std::stop_token& stop) {
        for (; !stop.stop_requested(); std::this_thread::sleep_for(std::chrono::milliseconds(20))) {
          if (used() <= limit) continue;
          const std::string reason = fmt::format(
              "the run has exceeded --max-{} ({}); raise it{}, or ask the server's operator for smaller networks",
              resource, format_bytes(static_cast<double>(limit)),
              resource == std::string_view("disk") ? ", archive the audit log" : "");
          log.write("refused", {{"reason", reason}});
          frontend.print("agon: {}\n", reason);
          std::_Exit(static_cast<int>(ErrorCode::kRun));
        }
      }) {}

void flush_denormals() {
#ifdef __x86_64__
  _MM_SET_FLUSH_ZERO_MODE(_MM_FLUSH_ZERO_ON);
  _MM_SET_DENORMALS_ZERO_MODE(_MM_DENORMALS_ZERO_ON);
#endif
}

std::string state_folder(const char* flag) {
  if (const std::string state = env_var("XDG_STATE_HOME"); !state.empty()) return state + "/agon";
  if (const std::string home = env_var("HOME"); !home.empty()) return home + "/.local/state/agon";
  fail(ErrorCode::kUsage, "expected HOME or XDG_STATE_HOME in the environment, found neither; pass {} DIR", flag);
}

std::vector<std::string> BudgetArguments::apply(const AdminPolicy& policy) {
  std::vector<std::string> changes;
  if (!policy.max_epsilon) return changes;
  const auto replace = [&](const char* flag, auto& value, const auto& required) {
    value = required;
    changes.push_back(fmt::format("{} {}", flag, required));
  };
  if (std::exchange(trust_server, false)) changes.push_back("no --trust-server");
  if (!(max_epsilon && *max_epsilon <= *policy.max_epsilon)) replace("--max-epsilon", max_epsilon, *policy.max_epsilon);
  if (delta && !(*delta <= default_delta(1))) replace("--delta", delta, default_delta(1));
  if (policy.unit == "group" && unit != "group") replace("--unit", unit, policy.unit);
  if (ledger != *policy.ledger) replace("--ledger", ledger, *policy.ledger);
  return changes;
}

void BudgetArguments::check() const {
  if (max_epsilon.has_value() == trust_server)
    fail(ErrorCode::kUsage,
         "expected either --max-epsilon E, which limits what anybody can learn about an image by differential privacy, "
         "or --trust-server, which lets the server's operator read this site's images; got {}",
         trust_server ? "both" : "neither");
  if (const double epsilon = max_epsilon.value_or(1); !(epsilon >= 0.01 && epsilon <= 1e6))
    fail(ErrorCode::kUsage, "--max-epsilon is {}, expected 0.01 to 1e6; 1 is strict, and 10 is weak", epsilon);
  if (unit != "auto" && unit != "image" && unit != "group")
    fail(ErrorCode::kUsage, "--unit is {}, expected auto, image or group", unit);
  if (trust_server && (delta || !ledger.empty() || unit != "auto"))
    fail(ErrorCode::kUsage, "--delta, --unit and --ledger apply only with --max-epsilon; remove them");
}

DatasetMetadata BudgetArguments::public_metadata(const DatasetMetadata& site, const Frontend& frontend) const {
  if (unit == "group" && std::ranges::count(site.groups, 0) > 0)
    fail(ErrorCode::kUsage,
         "the unit of privacy is the group, but the data do not say which images belong together; name the patients "
         "with --group-column");
  warn_about_rare_classes(site, frontend);
  return site.without_statistics(unit != "image");
}

PrivacyBudget BudgetArguments::budget(const DatasetMetadata& site) const {
  const int64_t records = std::ranges::max(sizes_of(site.workers));
  const double chosen = delta.value_or(default_delta(records));
  if (!(chosen > 0 && chosen * static_cast<double>(records) < 1))
    fail(ErrorCode::kUsage,
         "--delta is {}, expected more than 0 and less than 1 / {} (the number of samples); a larger delta allows a "
         "whole sample to leak",
         chosen, records);
  return {*max_epsilon, chosen};
}

std::shared_ptr<PrivacyPolicy> PrivacyPolicy::attach(Site& site, PrivacyBudget budget,
                                                     std::optional<double> max_run_epsilon, const std::string& folder,
                                                     AuditLog log) {
  const std::shared_ptr<PrivacyPolicy> policy(new PrivacyPolicy(budget, max_run_epsilon, std::move(log)));
  const std::vector<int64_t>& groups = site.metadata.groups;
  policy->sizes_ = sizes_of(site.metadata.workers);
  policy->unit_ = std::ranges::count(groups, 0) == 0 ? "group" : "image";
  for (size_t n = 0; n < site.data.size(); ++n) {
    policy->ledgers_.emplace_back(folder, site.data[n], site.paths.at(n), budget, groups.at(n) > 0);
    if (groups[n] == 0)
      policy->largest_unprotected_group_ =
          std::max(policy->largest_unprotected_group_, site.data[n].annotations().largest_group());
  }
  site.budget = policy;
  return policy;
}

void PrivacyPolicy::require_mechanism(const Settings& settings) const {
  if (!is_private(settings))
    fail(ErrorCode::kUsage,
         "this site requires differential privacy (--max-epsilon {:g}), but the run does not use it; ask the server's "
         "operator to set privacy.epsilon, or pass --trust-server if the operator may see the images",
         budget_.epsilon);
}

void PrivacyPolicy::require_known_epsilon(const Settings& offer) const {
  require_mechanism(offer);
  if (max_run_epsilon_ || config_of(offer).privacy.epsilon > 0 || !needs_auto_config(offer)) return;
  fail(ErrorCode::kUsage,
       "the settings fix the noise but leave the run's length or batch size to the server, so they do not bound its "
       "epsilon; pass --max-run-epsilon, or ask the server's operator to set privacy.epsilon");
}

PrivacyPolicy::Forecast PrivacyPolicy::check(const Settings& settings, const SiteCost& cost, const std::string& run_id,
                                             const std::string& server, const ConsentTerms& consent, int64_t iteration,
                                             bool has_released) {
  require_mechanism(settings);
  const double noise = config_of(settings).privacy.noise_multiplier;
  const double per_iteration = static_cast<double>(cost.private_steps) / static_cast<double>(cost.iterations);
  const int64_t remaining = std::max<int64_t>(0, cost.iterations - iteration);
  const int64_t steps = std::llround(per_iteration * static_cast<double>(remaining));
  const auto allowance = static_cast<int64_t>(std::ceil(kCrashAllowance * static_cast<double>(cost.private_steps)));
  const GaussianMechanism release{1, cost.release_noise, cost.replace_sensitivity};
  const Accountant release_cost =
      cost.release_noise > 0 ? Accountant(1, cost.release_noise, cost.replace_sensitivity) : Accountant();
  const bool releases = cost.release_noise > 0 && !has_released;  // Sending it again is free.
  const Accountant before_steps = releases ? release_cost : Accountant();
  Forecast forecast{.iterations = cost.iterations, .unit = unit_};
  runs_.clear();
  for (size_t n = 0; n < ledgers_.size(); ++n) {
    PrivacyLedger& ledger = ledgers_[n];
    const GaussianMechanism step{
        static_cast<double>(config_of(settings).algorithm.batch_size) / static_cast<double>(sizes_[n]), noise};
    const Accountant step_cost(step.sample_rate, noise);
    const double planned =
        Accountant(release_cost).compose(step_cost, cost.private_steps + allowance).epsilon(budget_.delta);
    const double cap = max_run_epsilon_.value_or(std::min(planned * (1 + 1e-9), consent.epsilon.value_or(INFINITY)));
    const PrivacyLedger::Run& run =
        runs_.emplace_back(PrivacyLedger::Run{run_id, fmt::format("run {} at {}", run_id, server), cap, consent.hash});
    forecast.spent = std::max(forecast.spent, ledger.epsilon());
    const Accountant rest = Accountant(before_steps).compose(step_cost, steps);
    const double total = ledger.epsilon(rest);
    forecast.final = std::max(forecast.final, total);
    forecast.final_replace = std::max(forecast.final_replace, ledger.epsilon_replace(rest));
    if (largest_unprotected_group_ > 1 && n == 0)
      forecast.warning = unused_groups_warning(ledger.total().compose(rest), budget_.delta, largest_unprotected_group_,
                                               "--unit image");
    forecast.run_limit = std::max(forecast.run_limit, run.max_epsilon);
    const auto apply = [&](const char* flag, double limit, const auto& steps_left) {
      if (total <= limit) return;  // Searching for the last step within a distant limit would take seconds.
      int64_t last = cost.iterations;
      if (releases && steps_left(release, Accountant()) == 0)
        last = 0;
      else if (const int64_t left = steps > 0 ? steps_left(step, before_steps) : 0; left < steps)
        last = iteration + static_cast<int64_t>(static_cast<double>(left) / per_iteration);
      if (last >= forecast.iterations) return;
      forecast.iterations = last;
      forecast.limit = flag;
    };
    apply("--max-epsilon", budget_.epsilon,
          [&](const auto& mechanism, const auto& first) { return ledger.affordable_steps(mechanism, first); });
    apply("--max-run-epsilon", run.max_epsilon,
          [&](const auto& mechanism, const auto& first) { return ledger.consented_steps(mechanism, run, first); });
  }
  if (remaining == 0 || forecast.iterations > iteration) return forecast;
  if (forecast.limit == "--max-run-epsilon")
    fail(ErrorCode::kUsage,
         "this site agreed to spend epsilon {:.4g} on this run, and one more iteration would exceed that; the rest of "
         "the run would bring its total from {:.4g} to {:.4g}; to allow that, join again with a larger "
         "--max-run-epsilon",
         forecast.run_limit, forecast.spent, forecast.final);
  fail(ErrorCode::kUsage,
       "this site's data have spent epsilon {:.4g}, and one iteration of the run would exceed --max-epsilon {:g} "
       "(the whole run needs {:.4g} at delta {:g}); the ledger is {}",
       forecast.spent, budget_.epsilon, forecast.final, budget_.delta, ledgers_.front().path());
}

PrivacyPolicy::Permit::Permit(PrivacyPolicy& policy, const Trainer& trainer, const Forecast& forecast,
                              std::atomic<bool>& stop)
    : policy_(policy), trainer_(trainer), stop_(stop) {
  // A stop request takes effect when the fastest rank has received it.
  if (!forecast.limit.empty()) stop_at_ = forecast.iterations - PrivacyRecord::kMaxLead;
  const TrainContext& context = trainer.context();
  while (context.membership().rank_of(first_worker_) != context.world().processes().rank()) ++first_worker_;
  policy.permit_ = this;
}

void PrivacyPolicy::spend(int64_t worker, const GaussianMechanism& mechanism) {
  if (!permit_)
    fail(ErrorCode::kRun, "a mechanism was about to read this site's data before the site agreed to the run");
  const int64_t n = worker - permit_->first_worker_, iteration = permit_->trainer_.iteration();
  if (iteration >= permit_->stop_at_) permit_->stop_ = true;
  PrivacyLedger& ledger = ledgers_.at(n);
  if (!ledger.spend(mechanism, runs_.at(n))) return;
  const double epsilon = ledger.epsilon(), epsilon_replace = ledger.epsilon_replace();
  notify(n, epsilon, epsilon_replace);
  log_.write("privacy", {{"iteration", iteration},
                         {"worker", worker},
                         {"epsilon", epsilon},
                         {"epsilon_replace", epsilon_replace},
                         {"delta", budget_.delta},
                         {"unit", unit_}});
  log_.check();
}

double PrivacyPolicy::settle() {
  double epsilon = 0;
  for (PrivacyLedger& ledger : ledgers_) ledger.release_reservation();
  for (PrivacyLedger& ledger : ledgers_) epsilon = std::max(epsilon, ledger.epsilon());
  if (watcher_) watch(watcher_);
  return epsilon;
}

void PrivacyPolicy::watch(std::function<void(double, double)> callback) {
  watcher_ = std::move(callback);
  watched_.resize(ledgers_.size());
  for (size_t n = 0; n < ledgers_.size(); ++n) notify(n, ledgers_[n].epsilon(), ledgers_[n].epsilon_replace());
}

void PrivacyPolicy::notify(size_t n, double epsilon, double epsilon_replace) {
  if (!watcher_) return;
  watched_[n] = {epsilon, epsilon_replace};
  for (const auto& [other, other_replace] : watched_) {
    epsilon = std::max(epsilon, other);
    epsilon_replace = std::max(epsilon_replace, other_replace);
  }
  watcher_(epsilon, epsilon_replace);
}

double PrivacyPolicy::epsilon_replace() {
  double epsilon = 0;
  for (PrivacyLedger& ledger : ledgers_) epsilon = std::max(epsilon, ledger.epsilon_replace());
  return epsilon;
}

AdminPolicy AdminPolicy::load() try {
  std::error_code error;
  if (std::filesystem::symlink_status(kPath, error).type() == std::filesystem::file_type::not_found) return {};
  AdminPolicy policy;
  const UntrustedJson file(parse_toml(read_text(kPath), kPath), kPath);
  constexpr int64_t kMaxMebibytes = int64_t{1} << 40;
  for (const auto& [key, value] : file.members()) {
    if (key == "max_epsilon")
      policy.max_epsilon = value.number(0.01, 1e6);
    else if (key == "ledger")
      policy.ledger = value.text(4096);
    else if (key == "unit")
      policy.unit = value.text(10);
    else if (key == "max_honest")
      policy.max_honest = value.integer(0, 1024);
    else if (key == "max_memory_mb")
      policy.max_memory = value.integer(1, kMaxMebibytes) << 20;
    else if (key == "max_disk_mb")
      policy.max_disk = value.integer(1, kMaxMebibytes) << 20;
    else if (key == "threads")
      policy.threads = static_cast<int>(value.integer(1, 4096));
    else if (key == "require_tls")
      policy.require_tls = value.flag();
    else if (key == "servers")
      for (const UntrustedJson& server : value.list(1, 1000)) policy.servers.push_back(server.text(300));
    else
      fail(ErrorCode::kUsage,
           "expected max_epsilon, ledger, unit, max_honest, max_memory_mb, max_disk_mb, threads, require_tls or "
           "servers, got \"{}\" in {}",
           key, kPath);
  }
  if (policy.ledger && !policy.ledger->starts_with('/')) file.at("ledger").reject("an absolute path");
  if (policy.unit != "auto" && (policy.unit != "group" || !policy.max_epsilon))
    file.at("unit").reject("\"auto\", or \"group\" with max_epsilon");
  // With a ledger of their own choice, users could start every run from zero.
  if (policy.max_epsilon.has_value() != policy.ledger.has_value())
    fail(ErrorCode::kUsage, "expected both max_epsilon and ledger in {}, or neither", kPath);
  return policy;
} catch (const Error& error) {
  fail(ErrorCode::kUsage, "{}; ask this machine's administrator to fix the policy", error.what());
}

}  // namespace agon::app
