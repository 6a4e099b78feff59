#include "tools/app/sites/serve.h"

#include <sys/resource.h>

#include <algorithm>
#include <filesystem>
#include <map>
#include <memory>
#include <mutex>
#include <nlohmann/json.hpp>
#include <optional>
#include <set>
#include <tuple>

#include "algorithms/auto/auto_config.h"
#include "algorithms/checkpoint/checkpoint.h"
#include "algorithms/checkpoint/checkpoint_files.h"
#include "algorithms/checkpoint/pretrained.h"
#include "algorithms/core/options.h"
#include "algorithms/train/membership_manager.h"
#include "datasets/class_names.h"
#include "engine/comm/rendezvous.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/pretrained/model_hub.h"
#include "engine/text.h"
#include "tools/app/sites/continuation.h"
#include "tools/app/sites/registration.h"
#include "tools/app/sites/shared_settings.h"
#include "tools/app/sources.h"
#include "tools/app/status/sites.h"
#include "tools/app/status/status_monitor.h"

namespace agon::app {
namespace {

using nlohmann::json;

/// Tracks the sites of a run and decides on their join requests. Thread-safe.
class SiteRegistry {
 public:
  /// Creates the registry. On resume, `previous` lists the run's sites, and `part_holders` those with checkpoint parts.
  SiteRegistry(ServeArguments arguments, Settings settings, Settings offered, std::string run_id,
               std::optional<DataSource> eval_data, bool resumes, const std::vector<DatasetMetadata>& previous,
               std::set<std::string> part_holders, int late, AuditLog audit, const Frontend& frontend,
               std::shared_ptr<StatusMonitor> monitor)
      : arguments_(std::move(arguments)),
        settings_(std::move(settings)),
        offered_(std::move(offered)),
        run_id_(std::move(run_id)),
        eval_data_(std::move(eval_data)),
        resumes_(resumes),
        part_holders_(std::move(part_holders)),
        late_(late),
        audit_(std::move(audit)),
        frontend_(frontend),
        monitor_(std::move(monitor)) {
    for (const DatasetMetadata& site : previous) {
      previous_[site.site] = site;
      may_join_late_.insert(site.site);
    }
    known_ = previous_;
  }

  /// Returns the payload of the join response, or throws Error to reject the site.
  std::string on_join(const JoinRequest& request) {
    const std::lock_guard lock(mutex_);
    if (!arguments_.allow.empty() && std::ranges::count(arguments_.allow, request.name) == 0)
      fail(ErrorCode::kUsage, "site {} is not on the server's list of allowed sites (--allow); ask its operator",
           request.name);
    if (const std::optional<ModelRequest> wanted = ModelRequest::from_json(request.metadata)) {
      if (request.participates) fail(ErrorCode::kData, "expected dataset metadata, got a request for a model");
      return read_model_part(wanted->hash, wanted->part);
    }
    const DatasetMetadata site = DatasetMetadata::from_json(request.metadata);
    if (std::ssize(site.workers) > arguments_.max_workers)
      fail(ErrorCode::kUsage, "site {} has {} workers, but the server allows {} (--max-workers); merge their files",
           request.name, site.workers.size(), arguments_.max_workers);
    if (site.site != request.name)
      fail(ErrorCode::kData, "expected the site name {} in the dataset metadata, got {}", request.name, site.site);
    if (const json metadata = parse_json(request.metadata); metadata.contains("run") && metadata["run"] != run_id_)
      fail(ErrorCode::kUsage,
           "site {} tried to rejoin its earlier run, but the server has started a different one; run agon join again "
           "to take part in it",
           request.name);
    check_classes(site);
    if (!request.run_started) check_fits(site, request.participates);
    if ((request.run_started || !previous_.empty()) && !known_.contains(request.name))
      fail(ErrorCode::kUsage, "the run has started without site {}, and new sites cannot be added to it; {}",
           request.name, kContinueAdvice);
    const auto& pinned = request.run_started ? known_ : previous_;
    if (const auto own = pinned.find(request.name); own != pinned.end() && own->second.to_json() != site.to_json())
      fail(ErrorCode::kData,
           "the dataset of site {} has changed since the run started; join with the original --data; {}", request.name,
           kContinueAdvice);
    const auto is_available = [&](const std::string& name) {
      return name == request.name || connected_.contains(name);
    };
    if (request.participates && !request.run_started && !part_holders_.empty() &&
        std::none_of(part_holders_.begin(), part_holders_.end(), is_available))
      fail(ErrorCode::kRun,
           "the run resumes from a checkpoint with parts at {}, and site {} has none; join after one of those sites "
           "has connected",
           format_list({part_holders_.begin(), part_holders_.end()}), request.name);
    if (request.participates) connected_.insert(request.name);
    const bool joins_late =
        !request.participates && !request.run_started && late_ > 0 && !connected_.contains(request.name);
    if (const char* key = "algorithm.discriminators";
        request.run_started && request.participates && settings_.has(key) && settings_.integer(key) > 0)
      fail(ErrorCode::kUsage, "site {} cannot join after the start, because the run sets {}", request.name, key);
    if (request.participates || joins_late) known_[request.name] = site;
    if (joins_late) may_join_late_.insert(request.name);
    log(fmt::format("site {} {}: {}", request.name,
                    request.participates ? "connected"
                    : joins_late         ? "may join late"
                                         : "passed the check",
                    describe_site(site)));
    if (request.participates && !request.run_started) {
      monitor_->on_site_connected(site);
      log_awaited();
    }
    constexpr size_t kMaxLoggedBytes = 4096;
    const std::string text = site.to_json();
    audit_.write(request.participates ? "accepted" : "checked",
                 {{"peer", request.name},
                  {"metadata", text.size() <= kMaxLoggedBytes ? parse_json(text) : json(describe_site(site))}});
    RunOffer offer{run_id_, offered_};
    if (request.run_started) {
      offer.manifest = cached_manifest();
    } else if (!request.participates) {
      for (const auto& [name, other] : known_)
        if (name != request.name) offer.others.push_back(other);
      offer.missing_sites = std::max<int64_t>(0, arguments_.sites - 1 - std::ssize(offer.others));
    }
    return offer.to_json();
  }
  /// Handles a site that disconnects before the run starts. Returns whether it may still join late.
  bool on_leave(const std::string& name) {
    const std::lock_guard lock(mutex_);
    if (connected_.erase(name)) {
      log(fmt::format("site {} disconnected before the run started", name));
      monitor_->on_site_left(name);
      log_awaited();
    }
    if (may_join_late_.contains(name)) return true;
    known_.erase(name);
    return false;
  }
  /// Returns the sites that have connected to take part.
  std::set<std::string> connected() {
    const std::lock_guard lock(mutex_);
    return connected_;
  }
  /// Returns the run manifest. Call it only after the run has started.
  RunManifest manifest() {
    const std::lock_guard lock(mutex_);
    return cached_manifest();
  }

 private:
  /// Throws Error(kData) for classes that the operator does not expect. They would enlarge every site's networks.
  void check_classes(const DatasetMetadata& site) const {
    constexpr size_t kMaxUnlisted = 1000;
    const std::vector<std::string>& listed = arguments_.classes;
    if (listed.empty()) {
      if (site.classes.size() <= kMaxUnlisted) return;
      fail(ErrorCode::kData, "site {} has {} classes, but the server allows {} unless --classes lists them", site.site,
           site.classes.size(), kMaxUnlisted);
    }
    std::set<std::string> expected;
    for (const std::string& name : listed) expected.insert(normalized_name(name));
    const auto unknown = std::ranges::find_if(site.classes, [&](const auto& name) { return !expected.contains(name); });
    if (site.classes.empty() || unknown != site.classes.end())
      fail(ErrorCode::kData, "expected only the classes {:.300} (--classes), found {} at site {}", format_list(listed),
           site.classes.empty() ? "no labels" : '"' + *unknown + '"', site.site);
  }
  /// Throws Error(kData) unless `site` can train with the sites so far. A site that has only sent a check request
  /// yields to one that `participates`, and loses its registration.
  void check_fits(const DatasetMetadata& site, bool participates) {
    std::vector<DatasetMetadata> all = {site}, tentative;
    for (const auto& [name, other] : known_)
      if (name != site.site)
        (participates && !connected_.contains(name) && !previous_.contains(name) ? tentative : all).push_back(other);
    check_usable(settings_, all, eval_data_);
    for (const DatasetMetadata& other : tentative) try {
        all.push_back(other);
        check_usable(settings_, all, eval_data_);
      } catch (const Error& error) {
        all.pop_back();
        known_.erase(other.site);
        may_join_late_.erase(other.site);
        const std::string reason = printable(std::string(error.what()).substr(0, 1000));
        audit_.write("refused", {{"peer", other.site}, {"reason", reason}});
        frontend_.print("agon: warning: site {} must run --check again: {}\n", other.site, reason);
      }
  }
  const RunManifest& cached_manifest() {
    if (manifest_) return *manifest_;
    std::vector<DatasetMetadata> sites;  // name order is rank order
    for (const auto& [name, site] : known_) sites.push_back(site);
    return manifest_.emplace(make_manifest(sites, settings_, resumes_));
  }
  void log_awaited() const {
    if (const std::string names = monitor_->status().awaited_sites(); !names.empty()) log("still awaiting " + names);
  }
  void log(const std::string& what) const {
    if (!arguments_.quiet) frontend_.print("agon: {}\n", utf8_text(what));
  }

  const ServeArguments arguments_;
  const Settings settings_;
  const Settings offered_;  // what settings_ were resolved from, or they themselves
  const std::string run_id_;
  const std::optional<DataSource> eval_data_;
  const bool resumes_;
  const std::set<std::string> part_holders_;
  const int late_;
  const AuditLog audit_;
  const Frontend& frontend_;
  const std::shared_ptr<StatusMonitor> monitor_;
  std::mutex mutex_;
  std::map<std::string, DatasetMetadata> previous_;  // the sites before a resume, by name
  std::map<std::string, DatasetMetadata> known_;     // the sites that hold a slot, by name
  std::set<std::string> connected_;                  // excludes sites that only sent a check request
  std::set<std::string> may_join_late_;              // took part before a resume, or sent a check request
  std::optional<RunManifest> manifest_;
};

constexpr const char* kOfferFile = "/.offer";

/// Returns the settings that the sites of the run in `folder` have agreed to, if they led to `resolved`, so that their
/// hash survives a resume. Otherwise returns `resolved`.
Settings first_offer(const std::string& folder, const Settings& resolved) {
  if (!std::filesystem::exists(folder + kOfferFile)) return resolved;
  const std::string text = read_text(folder + kOfferFile), hash = settings_hash(resolved);
  return text.starts_with(hash) ? RunOffer::from_json(text.substr(hash.size())).settings : resolved;
}

/// Refuses `sites` with the `error` that has kept the run from starting, because they would otherwise reconnect for a
/// day. Returns when all have been told, or after some seconds.
void dismiss_sites(Address address, const std::set<std::string>& sites, const Error& error) try {
  set_communicator(local_communicator());  // closes the port
  std::set<std::string> untold = sites;
  const auto refuse = [&](const JoinRequest& request) -> std::string {
    untold.erase(request.name);
    fail(error.code() == ErrorCode::kData ? ErrorCode::kData : ErrorCode::kUsage, "the server cannot start the run: {}",
         sites.contains(request.name) ? error.what() : "ask its operator");
  };
  address.start_timeout = 1.5;
  for (int attempt = 0; attempt < 10 && !untold.empty(); ++attempt) try {
      open_server(address, static_cast<int>(sites.size()), refuse);
    } catch (const SitesAbsent&) {
    }
} catch (const Error&) {  // The port is gone; `error` matters more.
}

/// Writes the events of training to the audit log, and keeps the offer for first_offer().
struct AuditObserver final : Observer {
  void on_train_begin(const Trainer& trainer) override {
    running = &trainer;
    sites = trainer.data().sites;
    log.write("training", {{"iteration", trainer.iteration()},
                           {"settings", parse_toml(trainer.settings().to_toml(), "the run's settings")}});
    log.check();
    write_atomically(folder + kOfferFile, settings_hash(trainer.settings()) + offer.to_json());
  }
  void on_event(const Event& event) override {
    json fields = to_json(std::vector{event}).front();
    fields["peer"] = sites->site_of(event.worker);
    log.write("worker", fields);
  }
  void on_checkpoint(const Summary& summary, const Generator&) override { write_totals("checkpoint", summary); }
  void on_train_end(const Summary& summary, const Generator&) override {
    write_totals("finished", summary);
    const std::vector<int64_t>& alive = running->context().membership().alive();
    absent.clear();
    for (const DatasetMetadata& site : sites->metadata()) absent.insert(site.site);
    for (const int64_t worker : alive) absent.erase(sites->site_of(worker));
  }
  void write_totals(const std::string& event, const Summary& summary) const {
    log.write(event, {{"iteration", summary.iterations},
                      {"weights_hash", summary.weights_hash},
                      {"traffic", traffic_by_site(summary.comm_stats, *sites)}});
    log.check();
  }

  AuditLog log;
  std::string folder;
  RunOffer offer;
  const Trainer* running = nullptr;
  std::set<std::string> absent;  // at the end of the run
  std::shared_ptr<const Sites> sites;
};

/// Raises the limit on open files as far as possible, because every connection takes two.
void raise_file_limit() {
  rlimit limit{};
  if (getrlimit(RLIMIT_NOFILE, &limit) != 0) return;
  limit.rlim_cur = limit.rlim_max;
  setrlimit(RLIMIT_NOFILE, &limit);
}

/// Implements serve().
TrainResult run_server(ServeArguments arguments, Frontend& frontend, const std::shared_ptr<StatusMonitor>& monitor) {
  if (arguments.sites < 1) fail(ErrorCode::kUsage, "--sites is {}, expected at least 1", arguments.sites);
  if (arguments.late < 0 || arguments.late >= arguments.sites)
    fail(ErrorCode::kUsage,
         "--late is {}, expected at least 0 and less than --sites ({}), because one site must be present at the start",
         arguments.late, arguments.sites);
  if (!(arguments.rejoin_delay >= 0 && arguments.rejoin_delay <= 3600))
    fail(ErrorCode::kUsage, "--rejoin-delay is {}, expected 0 to 3600 seconds", arguments.rejoin_delay);
  if (arguments.workers)
    fail(ErrorCode::kUsage, "--workers does not apply to agon serve, where the sites bring the workers; use --sites");
  if (const std::set<std::string> allowed(arguments.allow.begin(), arguments.allow.end());
      !allowed.empty() && std::ssize(allowed) < arguments.sites)
    fail(ErrorCode::kUsage, "--sites is {}, but --allow names only {}", arguments.sites, format_list(arguments.allow));
  if (!arguments.continue_from.empty()) {
    if (!arguments.source.empty())
      fail(ErrorCode::kUsage, "--continue-from takes the settings of {}; remove {}, and change them with --set",
           arguments.continue_from, arguments.source);
    if (std::error_code missing;
        arguments.out.empty() || std::filesystem::equivalent(arguments.out, arguments.continue_from, missing))
      fail(ErrorCode::kUsage, "--continue-from leaves {} as it is; name a new folder with --out",
           arguments.continue_from);
  }
  Address address = parse_address(arguments.listen, arguments.credentials);
  const auto audit = std::make_shared<AuditObserver>();
  address.rejoin_delay = arguments.rejoin_delay;
  raise_file_limit();
  bool all_disconnected = false;
  std::set<std::string> joined;  // the sites that have received the manifest
  const auto wait_for_sites = [&](Settings& settings, bool resumes, const RunFolder& folder) {
    if (config_of(settings).privacy.epsilon > 0)
      fail(ErrorCode::kUsage,
           "privacy.epsilon is set, but agon serve has no differential privacy; let each site run agon summarize, and "
           "train with agon train --summaries");
    if (!config_of(settings).data.sites.empty())
      fail(ErrorCode::kUsage,
           "data.sites cannot be used with agon serve, where each site loads its own data; remove it, or use agon "
           "train");
    if (config_of(settings).world.transport == "nccl")
      fail(ErrorCode::kUsage,
           "world.transport is \"nccl\", but sites connect only to the server; set it to \"auto\" or \"host\"");
    if (!resumes && !arguments.continue_from.empty())
      continue_run(settings, arguments.continue_from, arguments.quiet, frontend);
    address.stall_timeout = config_of(settings).world.stall_timeout;
    // Fail early on everything that can be checked without the sites.
    check_can_share(settings);
    open_device(config_of(settings).run.device);
    if (!resumes) check_weight_files(settings);
    if (!resumes) check_discriminator_is_here(settings);
    if (!resumes && !config_of(settings).discriminator.init_from.empty())
      frontend.print(
          "agon: warning: every site will receive the weights of discriminator.init_from, which can reveal the data "
          "that they were trained on\n");
    const std::optional<DataSource> eval_data =
        arguments.data.empty() ? evaluation_data(settings, frontend) : open_data(settings, frontend);
    if (!eval_data && !arguments.reading.empty())
      fail(ErrorCode::kUsage,
           "flags such as --size and --window apply to --data, which this server lacks; pass them to agon join");
    if (eval_data) {
      const DataShape shape = shape_of(*eval_data);
      make_gan_config(auto_config(with_class_count(settings, shape.classes), shape), shape);
    }
    std::vector<DatasetMetadata> previous;  // the sites of the run being resumed
    std::vector<std::string> names;
    if (resumes) previous = served_sites(folder.path());
    for (const DatasetMetadata& site : previous) names.push_back(site.site);
    std::set<std::string> part_holders;  // sites with a part of any checkpoint
    std::set<std::string> latest;        // sites with a part of the latest checkpoint
    if (!previous.empty()) {
      if (std::ssize(previous) != arguments.sites)
        fail(ErrorCode::kUsage,
             "--sites is {}, but this run started with {} ({}); keep that number, and use --late to resume without "
             "some of them; to train on with other sites, pass --continue-from {} and another --out",
             arguments.sites, previous.size(), format_list(names), arguments.out);
      const Sites all(remote_sites(previous));
      const std::vector<std::string> checkpoints = list_checkpoints(checkpoint_folder(arguments.out));
      for (const int64_t worker : workers_in_parts(checkpoints)) part_holders.insert(all.site_of(worker));
      if (!checkpoints.empty())
        for (const int64_t worker : workers_in_parts({checkpoints.back()})) latest.insert(all.site_of(worker));
    }
    int late = arguments.late;
    if (all_disconnected && !latest.empty()) {  // do not wait for sites that had already left before the outage
      late = std::max(late, arguments.sites - static_cast<int>(latest.size()));
      part_holders = std::move(latest);
    }
    const Settings offered = resumes ? first_offer(folder.path(), settings) : settings;
    audit->offer = {folder.run_id(), offered};
    audit->folder = folder.path();
    address.log = audit->log = AuditLog(folder.path() + "/" + kAuditLogFile);
    address.log.write("serve", {{"listen", arguments.listen},
                                {"run", folder.run_id()},
                                {"settings_hash", settings_hash(offered)},
                                {"sites", arguments.sites},
                                {"allow", arguments.allow}});
    const std::vector<std::string> expected =
        expected_site_names(arguments.sites, names, arguments.allow, arguments.credentials);
    monitor->await_sites(folder.path(), arguments.sites, expected);
    if (!arguments.quiet)
      frontend.print("agon: waiting for {} at {}{}\n",
                     arguments.sites == 1 ? "1 site" : fmt::format("{} sites", arguments.sites), arguments.listen,
                     expected.empty() ? "" : ": " + printable(monitor->status().awaited_sites()));
    if (arguments.credentials.certificate.empty() && !arguments.credentials.insecure)
      frontend.print("agon: no certificates given, so only sites on this machine can join\n");
    if (!arguments.credentials.certificate.empty() && arguments.allow.empty())
      frontend.print("agon: any certificate of the CA can join; name the sites with --allow\n");
    const auto registry =
        std::make_shared<SiteRegistry>(arguments, settings, offered, folder.run_id(), eval_data, resumes, previous,
                                       part_holders, late, address.log, frontend, monitor);
    const std::shared_ptr<Communicator> processes = open_server(
        address, arguments.sites, [registry](const JoinRequest& request) { return registry->on_join(request); },
        [registry](const std::string& name) { return registry->on_leave(name); }, late, names);
    const RunManifest manifest = broadcast_manifest(*processes, [&] { return registry->manifest(); });
    joined = registry->connected();
    if (previous.empty()) folder.save_sites(json_text(parse_json(manifest.to_json()).at("sites")));
    RunSetup run = make_run_setup(manifest, eval_data);
    settings = std::move(run.settings);
    return run.data;
  };
  while (true) {
    joined.clear();
    audit->sites = nullptr;
    const bool is_new = !arguments.resume || folder_state(arguments.out) == FolderState::kEmpty;
    if (!arguments.continue_from.empty()) {
      if (is_new) check_served_run(arguments.continue_from);
      arguments.source = is_new ? (std::filesystem::path(".") / arguments.continue_from).string() : "";  // no preset
    }
    try {
      const TrainResult result = train(arguments, frontend, wait_for_sites, audit, monitor);
      if (!arguments.quiet && !result.summary.interrupted && !audit->absent.empty())
        frontend.print("agon: {} missed the generator; send {}/generator.safetensors by other means\n",
                       format_list({audit->absent.begin(), audit->absent.end()}), result.folder);
      return result;
    } catch (const AllWorkersFailed&) {  // the server's own network may be down
      if (frontend.stop) throw;
      all_disconnected = true;
      frontend.print("agon: lost all sites; the run will resume from its last checkpoint when they reconnect\n");
    } catch (const ProcessFailure&) {
      if (frontend.stop) throw;
      frontend.print("agon: lost a site before training started; waiting for all sites to join again\n");
    } catch (const Error& error) {
      audit->log.write("failed", {{"reason", error.what()}, {"exit_code", error.exit_code()}});
      // Sites wait for a restart only if training has failed, as with a full disk.
      if (!joined.empty() && (!audit->sites || error.code() != ErrorCode::kRun)) dismiss_sites(address, joined, error);
      throw;
    }
    frontend.on_waiting();
    set_communicator(local_communicator());  // closes the port
    arguments.resume = true;
  }
}

}  // namespace

TrainResult serve(ServeArguments arguments, Frontend& frontend) {
  const auto monitor = std::make_shared<StatusMonitor>(frontend, "server", arguments.listen, arguments.metrics);
  return monitor->watch([&] { return run_server(std::move(arguments), frontend, monitor); });
}

}  // namespace agon::app
