#include "tools/sites/serve.h"

#include <sys/resource.h>

#include <algorithm>
#include <chrono>
#include <filesystem>
#include <map>
#include <memory>
#include <mutex>
#include <nlohmann/json.hpp>
#include <optional>
#include <set>
#include <tuple>

#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/gan/pretrained.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/train/membership_manager.h"
#include "datasets/class_names.h"
#include "engine/checkpoint/checkpoint.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/comm/rendezvous.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/io/safetensors.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "tools/app/sources.h"
#include "tools/reports/status/sites.h"
#include "tools/reports/status/status_monitor.h"
#include "tools/sites/audit_log.h"
#include "tools/sites/registration.h"
#include "tools/sites/shared_settings.h"

namespace agon::app {
namespace {

using nlohmann::json;

constexpr int64_t kMaxWorkersPerSite = 32;
constexpr const char* kNewRunAdvice =
    "to train on with other sites or data, the server's operator starts a new run from this one (generator.init_from)";

/// Describes the sites that a server waits for.
struct ExpectedSites {
  std::vector<DatasetMetadata> previous;  ///< The sites of the run being resumed.
  std::vector<std::string> names;         ///< Their names.
  std::set<std::string> part_holders;     ///< Sites that hold a part of a checkpoint; resuming needs one of them.
  int late = 0;                           ///< Number of sites that may be absent at the start.
};

/// Tracks the sites of a run and decides on their join requests. Thread-safe.
class SiteRegistry {
 public:
  SiteRegistry(ServeArguments arguments, const PreparedRun& run, RunOffer offer, std::optional<DataSource> eval_data,
               const ExpectedSites& expected, AuditLog audit, const Frontend& frontend,
               std::shared_ptr<StatusMonitor> monitor)
      : arguments_(std::move(arguments)),
        settings_(run.settings),
        offer_(std::move(offer)),
        eval_data_(std::move(eval_data)),
        resumes_(run.resumes),
        part_holders_(expected.part_holders),
        late_(expected.late),
        audit_(std::move(audit)),
        frontend_(frontend),
        monitor_(std::move(monitor)),
        may_join_late_(expected.names.begin(), expected.names.end()) {
    for (const DatasetMetadata& site : expected.previous) previous_[site.site] = site;
    known_ = previous_;
  }

  /// Handles a site's request to join the run, to check its data (--check), or to fetch a part of a pretrained model.
  /// Returns the payload of the response, or throws Error to reject the site.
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
    check_request(request, site);
    admit(request, site);
    audit_admission(request, site);
    return offer_for(request).to_json();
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
  /// Gives a slot to a site that takes part. With --late, a check before the start reserves a slot too, which the site
  /// can take after the start.
  void admit(const JoinRequest& request, const DatasetMetadata& site) {
    const bool reserves_slot = late_ > 0 && !request.run_started && !connected_.contains(request.name);
    const char* outcome = "passed the check";
    if (request.participates) {
      connected_.insert(request.name);
      known_[request.name] = site;
      outcome = "connected";
    } else if (reserves_slot) {
      known_[request.name] = site;
      may_join_late_.insert(request.name);
      outcome = "may join late";
    }
    log(fmt::format("site {} {}: {}", request.name, outcome, describe_site(site)));
    if (request.participates && !request.run_started) {
      monitor_->on_site_connected(site);
      log_awaited();
    }
  }
  /// Writes an accepted request to the audit log. Long metadata are summarized, so that a site cannot flood the log.
  void audit_admission(const JoinRequest& request, const DatasetMetadata& site) const {
    constexpr size_t kMaxLoggedBytes = 4096;
    const std::string text = site.to_json();
    audit_.write(request.participates ? "accepted" : "checked",
                 {{"peer", request.name},
                  {"metadata", text.size() <= kMaxLoggedBytes ? parse_json(text) : json(describe_site(site))}});
  }
  /// Returns the offer for an accepted request. After the start, it has the manifest. Before, a site that only checks
  /// gets the other sites' metadata instead, from which it estimates its costs.
  RunOffer offer_for(const JoinRequest& request) {
    RunOffer offer = offer_;
    if (request.run_started) {
      offer.manifest = cached_manifest();
    } else if (!request.participates) {
      for (const auto& [name, other] : known_)
        if (name != request.name) offer.others.push_back(other);
      offer.missing_sites = std::max<int64_t>(0, arguments_.sites - 1 - std::ssize(offer.others));
    }
    return offer;
  }
  /// Throws Error if the server rejects the `request` of `site`.
  void check_request(const JoinRequest& request, const DatasetMetadata& site) {
    if (std::ssize(site.workers) > kMaxWorkersPerSite)
      fail(ErrorCode::kUsage, "site {} has {} workers, but the server allows {}; merge their files", request.name,
           site.workers.size(), kMaxWorkersPerSite);
    if (site.site != request.name)
      fail(ErrorCode::kData, "expected the site name {} in the dataset metadata, got {}", request.name, site.site);
    if (const json metadata = parse_json(request.metadata);
        metadata.contains("run") && metadata["run"] != offer_.run_id)
      fail(ErrorCode::kUsage,
           "site {} tried to rejoin its earlier run, but the server has started a different one; run agon join again "
           "to take part in it",
           request.name);
    check_classes(site);
    if (!request.run_started) check_fits(site, request.participates);
    check_unchanged_since_start(request, site);
    if (request.participates) check_may_connect_now(request);
  }
  /// Throws Error if the run has started or is being resumed, and `site` is new to it or has other data than before.
  void check_unchanged_since_start(const JoinRequest& request, const DatasetMetadata& site) const {
    const bool has_fixed_sites = request.run_started || !previous_.empty();
    if (has_fixed_sites && !known_.contains(request.name))
      fail(ErrorCode::kUsage, "the run has started without site {}, and new sites cannot be added to it; {}",
           request.name, kNewRunAdvice);
    const auto& fixed_sites = request.run_started ? known_ : previous_;
    if (const auto recorded = fixed_sites.find(request.name);
        recorded != fixed_sites.end() && recorded->second.to_json() != site.to_json())
      fail(ErrorCode::kData,
           "the dataset of site {} has changed since the run started; join with the original --data; {}", request.name,
           kNewRunAdvice);
  }
  /// Throws Error if the site has to wait for another one, or comes too late for the run's algorithm.
  void check_may_connect_now(const JoinRequest& request) const {
    const auto is_available = [&](const std::string& name) {
      return name == request.name || connected_.contains(name);
    };
    const bool lacks_checkpoint_part = !part_holders_.empty() && std::ranges::none_of(part_holders_, is_available);
    if (!request.run_started && lacks_checkpoint_part)
      fail(ErrorCode::kRun,
           "the run resumes from a checkpoint with parts at {}, and site {} has none; join after one of those sites "
           "has connected",
           format_list({part_holders_.begin(), part_holders_.end()}), request.name);
    if (const char* key = "algorithm.discriminators";
        request.run_started && settings_.has(key) && settings_.integer(key) > 0)
      fail(ErrorCode::kUsage, "site {} cannot join after the start, because the run sets {}", request.name, key);
  }
  /// Throws Error(kData) if `site` has classes that --classes does not list or, without that flag, too many classes.
  /// Each extra class would enlarge the networks of every site.
  void check_classes(const DatasetMetadata& site) const {
    constexpr size_t kMaxUnlisted = 1000;
    const std::vector<std::string>& listed = arguments_.classes;
    if (listed.empty()) {
      if (site.class_names.size() <= kMaxUnlisted) return;
      fail(ErrorCode::kData, "site {} has {} classes, but the server allows {} unless --classes lists them", site.site,
           site.class_names.size(), kMaxUnlisted);
    }
    std::set<std::string> expected;
    for (const std::string& name : listed) expected.insert(normalized_name(name));
    const auto unknown =
        std::ranges::find_if(site.class_names, [&](const auto& name) { return !expected.contains(name); });
    if (site.class_names.empty() || unknown != site.class_names.end())
      fail(ErrorCode::kData, "expected only the classes {:.300} (--classes), found {} at site {}", format_list(listed),
           site.class_names.empty() ? "no labels" : '"' + *unknown + '"', site.site);
  }
  /// Throws Error(kData) unless the data of `site` are compatible with those of the known sites.
  /// A site that `participates` takes precedence over sites that have only sent a check request: if one of those
  /// conflicts with it, that one loses its reserved slot.
  void check_fits(const DatasetMetadata& site, bool participates) {
    std::vector<DatasetMetadata> accepted = {site};
    std::vector<DatasetMetadata> tentative;
    for (const auto& [name, other] : known_) {
      if (name == site.site) continue;
      const bool has_only_checked = !connected_.contains(name) && !previous_.contains(name);
      if (participates && has_only_checked)
        tentative.push_back(other);
      else
        accepted.push_back(other);
    }
    check_usable(settings_, accepted, eval_data_);
    for (const DatasetMetadata& other : tentative) try {
        accepted.push_back(other);
        check_usable(settings_, accepted, eval_data_);
      } catch (const Error& error) {
        accepted.pop_back();
        known_.erase(other.site);
        may_join_late_.erase(other.site);
        const std::string reason = one_line(std::string(error.what()).substr(0, 1000));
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
  const RunOffer offer_;  // its settings are settings_, or the unresolved ones that they came from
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

constexpr const char* kOfferFile = ".offer";

/// Returns the settings to offer when the run in `folder` resumes. These are the originally offered settings if they
/// led to `resolved`, so that the hash to which the sites have consented stays valid. Otherwise returns `resolved`.
Settings first_offer(const std::string& folder, const Settings& resolved) {
  if (!Folder(folder).has(kOfferFile)) return resolved;
  const std::string text = Folder(folder).read(kOfferFile);  // the hash of the resolved settings, then the offer
  const std::string hash = settings_hash(resolved);
  return text.starts_with(hash) ? RunOffer::from_json(text.substr(hash.size())).settings : resolved;
}

/// Reopens the port to tell `sites` about the `error` that has kept the run from starting. They would otherwise try to
/// reconnect for a day. Returns when all sites have been told, or after 15 seconds.
void dismiss_sites(Address address, const std::set<std::string>& sites, const Error& error) try {
  std::set<std::string> untold = sites;
  const auto refuse = [&](const JoinRequest& request) -> std::string {
    untold.erase(request.name);
    fail(error.code() == ErrorCode::kData ? ErrorCode::kData : ErrorCode::kUsage, "the server cannot start the run: {}",
         sites.contains(request.name) ? error.what() : "ask its operator");
  };
  address.start_timeout = 1.5;
  const auto deadline = std::chrono::steady_clock::now() + std::chrono::seconds(15);
  while (!untold.empty() && std::chrono::steady_clock::now() < deadline) try {
      open_server(address, static_cast<int>(sites.size()), refuse);
    } catch (const SitesAbsent&) {
    }
} catch (const Error&) {  // The port cannot be reopened. The caller reports the original error.
}

/// Writes the events of training to the audit log, and keeps the offer for first_offer().
struct AuditObserver final : Observer {
  void on_train_begin(const Trainer& trainer) override {
    running = &trainer;
    sites = trainer.data().sites;
    log.write("training", {{"iteration", trainer.iteration()},
                           {"settings", parse_toml(trainer.settings().to_toml(), "the run's settings")}});
    log.check();
    save_offer(trainer.settings());
  }
  void save_offer(const Settings& resolved) const {
    Folder(folder).write(kOfferFile, settings_hash(resolved) + offer.to_json());
  }
  void on_event(const Event& event) override {
    json fields = to_json(std::vector{event}).front();
    fields["peer"] = sites->site_of(event.worker);
    log.write("worker", fields);
  }
  void on_checkpoint(const Summary& summary, const TrainedModels&) override { write_totals("checkpoint", summary); }
  void on_train_end(const Summary& summary, const TrainedModels&) override {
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
  std::set<std::string> absent;  // the sites without a live worker at the end of the run
  std::shared_ptr<const Sites> sites;
};

/// Raises the limit on open files as far as possible, because every connection takes two.
void raise_file_limit() {
  rlimit limit{};
  if (getrlimit(RLIMIT_NOFILE, &limit) != 0) return;
  limit.rlim_cur = limit.rlim_max;
  setrlimit(RLIMIT_NOFILE, &limit);
}

/// Throws Error(kUsage) if a flag of `agon serve` is out of range or contradicts another one.
void check_serve_arguments(const ServeArguments& arguments) {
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
}

/// Throws Error(kUsage) if discriminator.init_from names a run whose discriminators have stayed at its sites.
void check_discriminator_is_here(const std::string& run) {
  if (std::error_code ignored; !std::filesystem::is_directory(run, ignored) || served_sites(run).empty()) return;
  const SafetensorsFile file = SafetensorsFile::open(list_checkpoints(checkpoint_folder(run)).back());
  if (file.contains("discriminator.weights") || file.contains("average discriminator.weights")) return;
  fail(ErrorCode::kUsage,
       "discriminator.init_from is {}, whose discriminators have stayed at its sites; remove it, so that the sites "
       "start with new ones",
       run);
}

/// Checks everything about the settings that can be checked before the sites connect.
void check_served_settings(const Settings& settings, bool resumes, const Frontend& frontend) {
  if (!config_of(settings).data.sites.empty())
    fail(ErrorCode::kUsage,
         "data.sites cannot be used with agon serve, where each site loads its own data; remove it, or use agon "
         "train");
  if (config_of(settings).world.transport == "nccl")
    fail(ErrorCode::kUsage,
         "world.transport is \"nccl\", but sites connect only to the server; set it to \"auto\" or \"host\"");
  check_can_share(settings);
  open_device(config_of(settings).run.device);
  if (resumes) return;
  check_weight_files(settings);
  if (config_of(settings).discriminator.init_from.empty()) return;
  check_discriminator_is_here(config_of(settings).discriminator.init_from);
  frontend.print(
      "agon: warning: every site will receive the weights of discriminator.init_from, which can reveal the data that "
      "they were trained on\n");
}

/// Opens the server's data for evaluation, if it has any, and checks that the networks fit them.
std::optional<DataSource> open_server_data(const ServeArguments& arguments, const Settings& settings,
                                           const Frontend& frontend) {
  std::optional<DataSource> eval_data =
      arguments.data.empty() ? evaluation_data(settings, frontend) : open_data(settings, frontend);
  if (!eval_data && !arguments.reading.empty())
    fail(ErrorCode::kUsage,
         "flags such as --size and --window apply to --data, which this server lacks; pass them to agon join");
  if (eval_data && uses_gan(settings)) {
    const DataShape shape = shape_of(*eval_data);
    make_gan_config(auto_config(with_class_count(settings, shape.classes), shape), shape);
  }
  return eval_data;
}

/// Returns the sites that `run` waits for. A resumed run expects the sites that it started with. After an `outage`, in
/// which all sites were lost at once, it does not wait for sites that had left before the latest checkpoint.
ExpectedSites expected_sites_of(const PreparedRun& run, const ServeArguments& arguments, bool outage) {
  ExpectedSites sites{.late = arguments.late};
  if (run.resumes) sites.previous = served_sites(run.folder);
  if (sites.previous.empty()) return sites;
  for (const DatasetMetadata& site : sites.previous) sites.names.push_back(site.site);
  if (std::ssize(sites.previous) != arguments.sites)
    fail(ErrorCode::kUsage,
         "--sites is {}, but this run started with {} ({}); keep that number, and use --late to resume without some of "
         "them; to train on with other sites, start a new run with --set generator.init_from={}",
         arguments.sites, sites.previous.size(), format_list(sites.names), shell_quote(run.folder));
  const Sites previous_sites(remote_sites(sites.previous));
  const auto holders_of = [&](const std::vector<std::string>& checkpoints) {
    std::set<std::string> names;
    for (const int64_t worker : workers_in_parts(checkpoints)) names.insert(previous_sites.site_of(worker));
    return names;
  };
  const std::vector<std::string> checkpoints = list_checkpoints(checkpoint_folder(run.folder));
  sites.part_holders = holders_of(checkpoints);
  if (!outage || checkpoints.empty()) return sites;
  if (const std::set<std::string> latest = holders_of({checkpoints.back()}); !latest.empty()) {
    const int left_earlier = arguments.sites - static_cast<int>(latest.size());
    sites.late = std::max(sites.late, left_earlier);
    sites.part_holders = latest;
  }
  return sites;
}

/// Implements serve().
class Server {
 public:
  Server(ServeArguments arguments, Frontend& frontend, std::shared_ptr<StatusMonitor> monitor)
      : arguments_(std::move(arguments)), frontend_(frontend), monitor_(std::move(monitor)) {
    check_serve_arguments(arguments_);
    address_ = parse_address(arguments_.listen, arguments_.credentials);
    address_.rejoin_delay = arguments_.rejoin_delay;
    address_.stop_requested = [&frontend] { return frontend.stop.load(); };
    raise_file_limit();
  }

  /// Trains until the run ends, and resumes it whenever it loses the sites that it needs.
  TrainResult run() {
    while (true) {
      try {
        return train_with_sites();
      } catch (const AllWorkersFailed&) {  // the server's own network may be down
        if (frontend_.stop) throw;
        had_outage_ = true;
        frontend_.print("agon: lost all sites; the run will resume from its last checkpoint when they reconnect\n");
      } catch (const ProcessFailure&) {
        if (frontend_.stop) throw;
        frontend_.print("agon: lost a site before training started; waiting for all sites to join again\n");
      } catch (const Error& error) {
        on_error(error);
        throw;
      }
      frontend_.on_waiting();
      close_port();
      arguments_.resume = true;
    }
  }

 private:
  /// Starts or resumes the run, waits for the sites, and trains.
  TrainResult train_with_sites() {
    joined_.clear();
    audit_->sites = nullptr;  // Set again when training begins, which on_error() relies on.
    drop_source_run_when_resuming();
    PreparedRun run = prepare_run(arguments_, frontend_, /*is_served=*/true);
    arguments_.out = run.folder;  // for the next attempt
    run.open_folder();            // A bad --out fails before sites connect.
    check_served_settings(run.settings, run.resumes, frontend_);
    const std::optional<DataSource> eval_data = open_server_data(arguments_, run.settings, frontend_);
    const RunSetup setup = make_run_setup(admit_sites(run, eval_data), eval_data);
    run.settings = setup.settings;
    if (!run.resumes) audit_->save_offer(run.settings);  // before config.toml, which makes the run resumable
    run.observers = {audit_, monitor_};
    run.is_monitored = true;
    frontend_.on_stoppable(run.folder);
    const TrainResult result = train_and_report(run, setup.data, frontend_);
    if (!arguments_.quiet && !result.summary.interrupted && !audit_->absent.empty())
      frontend_.print("agon: {} missed the generator; send {}/generator.safetensors by other means\n",
                      format_list({audit_->absent.begin(), audit_->absent.end()}), result.folder);
    return result;
  }

  /// Ignores an earlier run that provided the initial settings, once this run has a folder to resume from. The earlier
  /// run's layers may have fewer classes than those of this run, which would count as a conflict.
  void drop_source_run_when_resuming() {
    std::error_code ignored;
    if (!arguments_.resume || !std::filesystem::is_directory(arguments_.source, ignored)) return;
    const bool has_own_folder = !arguments_.out.empty() && folder_state(arguments_.out) != FolderState::kEmpty;
    if (has_own_folder) arguments_.source.clear();
  }

  /// Opens the port, and blocks until the sites have joined. Then broadcasts the run manifest to them, and returns it.
  RunManifest admit_sites(const PreparedRun& run, const std::optional<DataSource>& eval_data) {
    const ExpectedSites expected = expected_sites_of(run, arguments_, had_outage_);
    open_audit_log(run);
    announce(run.folder, expected.names);
    const auto registry = std::make_shared<SiteRegistry>(arguments_, run, audit_->offer, eval_data, expected,
                                                         audit_->log, frontend_, monitor_);
    address_.stall_timeout = config_of(run.settings).world.stall_timeout;
    frontend_.processes = open_server(
        address_, arguments_.sites, [registry](const JoinRequest& request) { return registry->on_join(request); },
        [registry](const std::string& name) { return registry->on_leave(name); }, expected.late, expected.names);
    RunManifest manifest = broadcast_manifest(*frontend_.processes, [&] { return registry->manifest(); });
    joined_ = registry->connected();
    if (expected.previous.empty()) run.record->save_sites(json_text(parse_json(manifest.to_json()).at("sites")));
    return manifest;
  }

  /// Opens the run's audit log, and records what the server offers.
  void open_audit_log(const PreparedRun& run) {
    audit_->folder = run.folder;
    audit_->offer = {run.record->run_id(), run.resumes ? first_offer(run.folder, run.settings) : run.settings};
    audit_->log = AuditLog(Folder(run.folder) / kAuditLogFile);
    address_.audit = audit_->log.callback();
    audit_->log.write("serve", {{"listen", arguments_.listen},
                                {"run", audit_->offer.run_id},
                                {"settings_hash", settings_hash(audit_->offer.settings)},
                                {"sites", arguments_.sites},
                                {"allow", arguments_.allow}});
  }

  /// Prints which sites the server is waiting for, and records them in the status in `folder`. `previous` names the
  /// sites of a resumed run.
  void announce(const std::string& folder, const std::vector<std::string>& previous) const {
    const int count = arguments_.sites;
    const std::vector<std::string> names =
        expected_site_names(count, previous, arguments_.allow, arguments_.credentials);
    monitor_->await_sites(folder, count, names);
    if (!arguments_.quiet)
      frontend_.print("agon: waiting for {} at {}{}\n", count == 1 ? "1 site" : fmt::format("{} sites", count),
                      arguments_.listen, names.empty() ? "" : ": " + monitor_->status().awaited_sites());
    if (arguments_.credentials.certificate.empty())
      frontend_.print("agon: no certificates given, so only sites on this machine can join\n");
    else if (arguments_.allow.empty())
      frontend_.print("agon: any certificate of the CA can join; name the sites with --allow\n");
  }

  /// Logs the `error` that ends the server, and sends the sites away. If training itself has failed, as with a full
  /// disk, the sites are left waiting instead, because the server can be restarted.
  void on_error(const Error& error) {
    audit_->log.write("failed", {{"reason", error.what()}, {"exit_code", error.exit_code()}});
    const bool failed_in_training = audit_->sites && error.code() == ErrorCode::kRun;
    if (joined_.empty() || failed_in_training) return;
    close_port();
    dismiss_sites(address_, joined_, error);
  }

  void close_port() { frontend_.processes = local_communicator(); }

  ServeArguments arguments_;
  Frontend& frontend_;
  const std::shared_ptr<StatusMonitor> monitor_;
  const std::shared_ptr<AuditObserver> audit_ = std::make_shared<AuditObserver>();
  Address address_;
  bool had_outage_ = false;       // all sites were lost at once
  std::set<std::string> joined_;  // the sites that have received the manifest
};

}  // namespace

TrainResult serve(ServeArguments arguments, Frontend& frontend) {
  const auto monitor = std::make_shared<StatusMonitor>(frontend, "server", arguments.listen, arguments.metrics);
  return monitor->watch([&] { return Server(std::move(arguments), frontend, monitor).run(); });
}

}  // namespace agon::app
