#include "tools/agon/common/site_policy.h"

#include <unistd.h>
#ifdef __x86_64__
#include <pmmintrin.h>
#endif

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <nlohmann/json.hpp>

#include "algorithms/train/fingerprint.h"
#include "algorithms/train/plan.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/agon/common/format.h"

namespace agon::cli {
namespace {

/// Describes each key whose values differ.
std::vector<std::string> changed_keys(const Settings& agreed, const Settings& now) {
  std::vector<std::string> changes;
  for (const Settings::Option& option : agreed.options())
    if (const std::string& key = option.key;
        !is_machine_specific(key) && now.has(key) && now.raw(key) != agreed.raw(key))
      changes.push_back(fmt::format("{} from {:.60} to {:.60}", key, agreed.raw(key).dump(), now.raw(key).dump()));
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

}  // namespace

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
  if (offer.number("run.minutes") > 0 && offer.number("run.tflop") == 0)  // depends on the server's speed
    offer.set("run.tflop=" + resolved.raw("run.tflop").dump());
  const Settings expected = resolved_ ? *resolved_ : resolve_for_sites(offer, in_rank_order(manifest.sites));
  if (settings_hash(expected) != settings_hash(resolved)) fail_changed_settings(changed_keys(expected, resolved));
  resolved_ = resolved;
}

SiteCost estimate_site_cost(const RunSetup& run, const DatasetMetadata& own, bool whole_run) {
  const nlohmann::json estimate = plan(whole_run ? run.settings : first_iterations(run.settings), shape_of(run.data));
  const auto number = [&](const char* path) { return estimate.value(nlohmann::json::json_pointer(path), 0.0); };
  const auto workers = static_cast<double>(own.workers.size());
  const double generator = sizeof(float) * (number("/parameters/generator") + number("/parameters/embedding"));
  constexpr int kCheckpoints = 4;  // the server's two and an uncommitted one are kept while another is written
  // DP-SGD sums the clipped gradients on the host, in double precision.
  const double sums =
      estimate.contains("privacy") ? (sizeof(double) + sizeof(float)) * number("/parameters/discriminator") : 0;
  SiteCost cost{.memory = workers * (number("/memory/per_worker") + sums) + 3 * generator,
                .disk = workers * kCheckpoints * number("/memory/checkpoint_per_worker") + generator,
                .received = generator,
                .iterations = estimate["iterations"],
                .private_steps = std::llround(number("/privacy/steps")),
                .epsilon = number("/privacy/epsilon"),
                .delta = number("/privacy/delta")};
  for (const nlohmann::json& use : estimate.value("/privacy/mechanisms"_json_pointer, nlohmann::json::array()))
    if (use["name"] == "embedding") cost.release_noise = use["noise_multiplier"];
  for (const nlohmann::json& kind : estimate["traffic"]["worker"]["total"]) {
    cost.sent += workers * kind["sent_bytes"].get<double>();
    cost.received += workers * kind["received_bytes"].get<double>();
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
  for (std::filesystem::directory_iterator file(folder, error), end; file != end; file.increment(error))
    if (const uintmax_t bytes = file->file_size(error); !error) total += static_cast<int64_t>(bytes);
  return total;
}

Watchdog::Watchdog(const char* resource, int64_t limit, std::function<int64_t()> used, AuditLog log)
    : thread_([=](const std::stop_token& stop) {
        for (; !stop.stop_requested(); std::this_thread::sleep_for(std::chrono::milliseconds(20))) {
          if (used() <= limit) continue;
          const std::string reason = fmt::format(
              "the run has exceeded --max-{} ({}); raise it, or ask the server's operator for smaller networks",
              resource, format_bytes(static_cast<double>(limit)));
          log.write("refused", {{"reason", reason}});
          print_stderr("agon: {}\n", reason);
          std::_Exit(static_cast<int>(ErrorCode::kRun));
        }
      }) {}

void flush_denormals() {
#ifdef __x86_64__
  _MM_SET_FLUSH_ZERO_MODE(_MM_FLUSH_ZERO_ON);
  _MM_SET_DENORMALS_ZERO_MODE(_MM_DENORMALS_ZERO_ON);
#endif
}

PrivacyPolicy::PrivacyPolicy(Site& site, PrivacyBudget budget, const std::string& folder, AuditLog log)
    : budget_(budget), log_(std::move(log)), sizes_(sizes_of(site.metadata.workers)) {
  DatasetMetadata& metadata = site.metadata;
  for (size_t n = 0; n < site.data.size(); ++n)
    metadata.workers[n] = ledgers_.emplace_back(folder, site.data[n], site.paths.at(n), budget)
                              .noisy_class_counts(metadata.classes, metadata.workers[n]);
  metadata.checksum = 0;
  std::ranges::fill(metadata.checksums, 0);
}

void PrivacyPolicy::require_mechanism(const Settings& settings) const {
  if (!is_private(settings))
    fail(ErrorCode::kUsage,
         "this site requires differential privacy (--max-epsilon {:g}), but the run does not use it; ask the server's "
         "operator to set privacy.epsilon, or pass --trust-server if the operator may see the images",
         budget_.epsilon);
}

PrivacyPolicy::Forecast PrivacyPolicy::check(const Settings& settings, const SiteCost& cost, int64_t iteration) {
  require_mechanism(settings);
  const double noise = settings.number("privacy.noise_multiplier");
  const double per_iteration = static_cast<double>(cost.private_steps) / static_cast<double>(cost.iterations);
  const int64_t remaining = std::max<int64_t>(0, cost.iterations - iteration);
  const int64_t steps = std::llround(per_iteration * static_cast<double>(remaining));
  const Accountant release = cost.release_noise > 0 ? Accountant(1, cost.release_noise) : Accountant();
  Forecast forecast{.iterations = cost.iterations};
  for (size_t n = 0; n < ledgers_.size(); ++n) {
    const GaussianMechanism step{settings.number("algorithm.batch_size") / static_cast<double>(sizes_[n]), noise};
    forecast.spent = std::max(forecast.spent, ledgers_[n].epsilon());
    forecast.final =
        std::max(forecast.final, ledgers_[n].epsilon(Accountant(release).compose({step.sample_rate, noise}, steps)));
    if (cost.release_noise > 0 && ledgers_[n].epsilon(release) > budget_.epsilon)
      forecast.iterations = 0;
    else if (const int64_t affordable = ledgers_[n].affordable_steps(step, release); affordable < steps)
      forecast.iterations = std::min(forecast.iterations,
                                     iteration + static_cast<int64_t>(static_cast<double>(affordable) / per_iteration));
  }
  if (remaining > 0 && forecast.iterations <= iteration)
    fail(ErrorCode::kUsage,
         "this site's data have spent epsilon {:.4g}, and one iteration of the run would exceed --max-epsilon {:g} "
         "(the whole run needs {:.4g} at delta {:g}); the ledger is {}",
         forecast.spent, budget_.epsilon, forecast.final, budget_.delta, ledgers_.front().path());
  return forecast;
}

void PrivacyPolicy::guard(Trainer& trainer, const Forecast& forecast, const std::string& purpose,
                          std::atomic<bool>& stop) {
  require_mechanism(trainer.settings());
  const bool ends_early = forecast.iterations < trainer.settings().integer("run.iterations");
  // A stop request takes effect when the fastest rank has received it.
  const int64_t stop_at = ends_early ? forecast.iterations - Communicator::kMaxLead - 2 : INT64_MAX;
  const Membership& membership = trainer.context().membership();
  int64_t first = 0;
  while (membership.rank_of(first) != trainer.context().world().processes().rank()) ++first;
  trainer.context().privacy()->set_budget_guard(
      [this, &trainer, &stop, first, stop_at, purpose](int64_t worker, const GaussianMechanism& step) {
        PrivacyLedger& ledger = ledgers_.at(worker - first);
        if (trainer.iteration() >= stop_at) stop = true;
        if (!ledger.spend(step, purpose)) return;
        log_.write("privacy", {{"iteration", trainer.iteration()},
                               {"worker", worker},
                               {"epsilon", ledger.epsilon()},
                               {"delta", budget_.delta}});
        log_.check();
      });
}

double PrivacyPolicy::settle() {
  double epsilon = 0;
  for (PrivacyLedger& ledger : ledgers_) ledger.release_reservation();
  for (PrivacyLedger& ledger : ledgers_) epsilon = std::max(epsilon, ledger.epsilon());
  return epsilon;
}

}  // namespace agon::cli
