#include "tools/sites/site_policy.h"

#include <fmt/ranges.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/presets/resolve_settings.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/run_files.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/sites/shared_settings.h"

namespace agon::app {
namespace {

constexpr const char* kOriginFile = "origin.json";

/// Describes each key whose values differ.
std::vector<std::string> changed_keys(const Settings& agreed, const Settings& now) {
  std::vector<std::string> changes;
  for (const Settings::Option& option : agreed.options())
    if (const std::string& key = option.key;
        key_scope(key) == KeyScope::kShared && now.has(key) && now.raw(key) != agreed.raw(key))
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

}  // namespace

void Consent::save(const std::string& folder) const {
  Folder(folder).write(kOriginFile, json_text({{"server", server_}}));
  Folder(folder).write("config.toml", config_header() + resolved_.value().to_toml());
  Folder(folder).write("consent", hash_ + " " + settings_hash(*resolved_));
}

void Consent::load(const std::string& folder) {
  check_formats(folder);
  if (const std::string file = Folder(folder) / kOriginFile; std::filesystem::exists(file))
    if (const std::string recorded_server = UntrustedJson::parse(read_text(file), file).at("server").text(1000);
        recorded_server != server_)
      fail(
          ErrorCode::kUsage,
          "this site took part in that run at {}, and not at {}; only if you know that its server has moved, remove {} "
          "and join again",
          recorded_server, server_, file);
  const bool can_restore = !resolved_ && !hash_.empty() && Folder(folder).has("consent");
  if (!can_restore) return;
  const std::string config = Folder(folder) / "config.toml";
  const Settings saved = resolve_settings(read_text(config), config, {});
  if (Folder(folder).read("consent") == hash_ + " " + settings_hash(saved)) resolved_ = saved;
}

void Consent::accept_offer(const std::string& run_id, const Settings& offer) {
  if (!run_id_.empty() && run_id != run_id_)
    fail(ErrorCode::kUsage,
         "this site agreed to run {}, but the server now offers run {}; run agon join again to take part", run_id_,
         run_id);
  const std::string hash = settings_hash(offer);
  // A restarted server offers the settings that it has resolved.
  const auto is_resolved_hash = [&] { return resolved_ && hash == settings_hash(*resolved_); };
  if (!hash_.empty() && hash != hash_ && !is_resolved_hash()) {
    // Compare the new offer with both the last offer and its resolved form, and report the shorter list of changes.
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
  const double generator_bytes = number("/memory/results");
  // Frozen parameters are copied a few times while they are loaded, hashed and exported, but never sent.
  const double frozen_generator_bytes = sizeof(float) * number("/frozen/generator");
  double all_frozen_bytes = 0;
  for (const nlohmann::json& count : estimate.value("frozen", nlohmann::json::object()))
    all_frozen_bytes += sizeof(float) * count.get<double>();
  // A site keeps the server's two checkpoints and an uncommitted one while it writes a fourth.
  constexpr int kCheckpoints = 4;
  SiteCost cost{.memory = workers * number("/memory/per_worker") + 3 * generator_bytes + 4 * all_frozen_bytes,
                .disk = workers * kCheckpoints * number("/memory/checkpoint_per_worker") + generator_bytes +
                        frozen_generator_bytes,
                .received = generator_bytes};
  for (const int64_t samples : sizes_of(own.workers))
    cost.memory += static_cast<double>(samples) * number("/memory/features_per_sample");
  int64_t next_worker = 0;
  for (const nlohmann::json& traffic : estimate["traffic"]["by_worker"]) {
    const int64_t worker = next_worker++;
    if (run.data.sites->site_of(worker) != own.site) continue;
    for (const auto& [kind, bytes] : traffic.items()) {
      cost.sent += bytes["sent_bytes"].get<double>();
      cost.received += bytes["received_bytes"].get<double>();
      if (bytes["sent_bytes"] > 0) cost.outgoing.insert(kind);
    }
  }
  if (!uses_gan(run.settings)) cost.outgoing = run.outgoing;
  return cost;
}

void SiteLimits::check(const SiteCost& cost) const {
  std::vector<std::string> exceeded;
  for (const auto& [what, needed, limit] : {std::tuple{"memory", cost.memory, memory}, {"disk", cost.disk, disk}})
    if (needed > static_cast<double>(limit))
      exceeded.push_back(fmt::format("{1} of {0} at this site, but --max-{0} is {2}", what, format_bytes(needed),
                                     format_bytes(static_cast<double>(limit))));
  if (!exceeded.empty())
    fail(ErrorCode::kUsage, "the run needs {}; raise {}, or ask the server's operator for smaller networks",
         fmt::join(exceeded, ", and "), exceeded.size() > 1 ? "both" : "it");
}

int64_t resident_bytes() {
  // The first three fields of statm, in pages.
  int64_t size = 0;
  int64_t resident = 0;
  int64_t files = 0;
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

Watchdog::Watchdog(const char* resource, int64_t limit, const std::function<int64_t()>& used, const AuditLog& log,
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

}  // namespace agon::app
