#include "tools/sites/join.h"

#include <sys/stat.h>

#include <algorithm>
#include <chrono>
#include <csignal>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <optional>
#include <thread>

#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/train/run_files.h"
#include "engine/comm/rendezvous.h"
#include "engine/config/toml.h"
#include "engine/distributed/training_loop.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "kernels/available_cores.h"
#include "kernels/runtime/cache_folder.h"
#include "tools/app/admin_policy.h"
#include "tools/app/format.h"
#include "tools/app/host.h"
#include "tools/app/sample_files.h"
#include "tools/app/sources.h"
#include "tools/app/train/progress.h"
#include "tools/reports/status/sites.h"
#include "tools/reports/status/status_monitor.h"
#include "tools/sites/audit_log.h"
#include "tools/sites/confirm_names.h"
#include "tools/sites/registration.h"
#include "tools/sites/shared_settings.h"
#include "tools/sites/site_policy.h"

namespace agon::app {
namespace {

using nlohmann::json;

constexpr const char* kTrustWarning =
    "the server and the other sites can learn about this site's images, or reconstruct them, and any of them can spoil "
    "the model";

/// Returns the name of a site without --name. With TLS, it is the stem of the certificate's file name, which `agon
/// certificates` also uses as the common name. Otherwise it is the host name.
/// Several sites may share the server's machine, so there the dataset's name `data` is appended. That name is hashed,
/// because it could identify somebody.
std::string default_site_name(const Address& address, const std::string& data) {
  if (const std::string& certificate = address.credentials.certificate; !certificate.empty())
    return utf8_text(std::filesystem::path(certificate).stem().string());
  if (!is_localhost(address.host)) return utf8_text(host_name());
  // The shards of `agon data split` keep their names, so that workers are numbered in the same order as with
  // data.sites.
  const std::string stem = data.substr(0, data.find_last_not_of("0123456789") + 1);
  const bool is_shard = (stem == "worker-" || stem == "site-") && data.size() <= stem.size() + 3;
  return utf8_text(host_name() + "-" + (is_shard ? data : hash_of_names({data}).substr(0, 6)));
}

/// Replaces the arguments that are weaker than the administrator's policy, and says so. Throws Error(kUsage) for a
/// run or a connection that it forbids.
void apply_admin_policy(const AdminPolicy& policy, JoinArguments& arguments, const Frontend& frontend) {
  const char* const path = AdminPolicy::kPath;
  if (!policy.servers.empty() && std::ranges::count(policy.servers, arguments.server) == 0)
    fail(ErrorCode::kUsage, "expected a server that {} lists ({}), got {}; ask this machine's administrator", path,
         format_list(policy.servers), arguments.server);
  if (policy.require_tls && arguments.credentials.certificate.empty())
    fail(ErrorCode::kUsage, "{} requires TLS; pass --cert, --key and --ca", path);
  std::vector<std::string> changes;
  const auto cap = [&](const char* flag, auto& value, const auto& limit) {
    if (!limit || value <= *limit) return;
    value = *limit;
    changes.push_back(fmt::format("{} {}", flag, *limit));
  };
  cap("--max-memory", arguments.limits.memory, policy.max_memory);
  cap("--max-disk", arguments.limits.disk, policy.max_disk);
  cap("--threads", arguments.limits.threads, policy.threads);
  if (!changes.empty()) frontend.print("agon: {} sets {}\n", path, format_list(changes));
}

void check_join_arguments(const JoinArguments& arguments, const Address& address) {
  if (!arguments.trust_server) fail(ErrorCode::kUsage, "expected --trust-server, because {}", kTrustWarning);
  if (arguments.credentials.certificate.empty() && !is_localhost(address.host))
    fail(ErrorCode::kUsage,
         "{} is another machine, which requires TLS; pass --cert, --key and --ca (see agon certificates)",
         address.host);
  if (arguments.name.find('/') != std::string::npos || arguments.name.size() > 100)
    fail(ErrorCode::kUsage, "--name is {}, expected at most 100 characters and no \"/\"", arguments.name);
}

/// Returns the size of the audit log in a site's `folder`, in bytes.
int64_t audit_log_bytes(const std::string& folder) {
  std::error_code missing;
  const uintmax_t bytes = std::filesystem::file_size(Folder(folder) / kAuditLogFile, missing);
  return missing ? 0 : static_cast<int64_t>(bytes);
}

/// Saves the final models in the site's folder, and records a collapse of the run in summary.json.
struct ModelSaver final : Observer {
  explicit ModelSaver(const std::string& path) : folder(path) {}
  void on_train_end(const Summary& summary, const TrainedModels& models) override {
    const std::filesystem::path outcome = folder / "summary.json";
    if (summary.collapse.empty())
      std::filesystem::remove(outcome);
    else  // for agon release
      write_atomically(outcome, json_text(with_format(FileKind::kRunSummary, {{"collapse", summary.collapse}})) + "\n");
    generator = models.save(folder);
  }
  const Folder folder;
  std::string generator;  ///< the path of the first model
};

/// Describes the failed attempts to reach the server since the site was last connected.
struct ServerOutage {
  std::chrono::steady_clock::time_point start = std::chrono::steady_clock::now();
  std::string last_error;
  std::string last_printed_error;
};

/// Returns true if the site is joining a run that is already training.
bool joins_in_progress(const JoinResponse& response) { return response.iteration >= 0; }

/// Runs one site's side of a run: agrees to the settings, trains, and reconnects when the connection breaks.
class SiteSession {
 public:
  /// Prints the warning about trust, and records the start of the session in the audit log. `site` holds this site's
  /// data and metadata. `check_only` is true for `agon join --check`, which does not train.
  SiteSession(JoinArguments arguments, Address address, AuditLog log, Site site, const Frontend& frontend,
              bool check_only, std::shared_ptr<StatusMonitor> monitor)
      : frontend_(frontend),
        monitor_(std::move(monitor)),
        arguments_(std::move(arguments)),
        address_(std::move(address)),
        log_(std::move(log)),
        site_(std::move(site)),
        consent_(arguments_.server, is_settings_hash(arguments_.consent) ? arguments_.consent : "") {
    frontend_.print("agon: warning: {}\n", kTrustWarning);
    const SiteLimits& limits = arguments_.limits;
    log_.write(check_only ? "check" : "join",
               {{"server", arguments_.server},
                {"data", arguments_.data},
                {"metadata", parse_json(site_.metadata.to_json())},
                {"limits", {{"memory", limits.memory}, {"disk", limits.disk}, {"threads", limits.threads}}}});
    log_.check();
    // While this session exists, the model files that the run needs are requested from the server.
    set_model_source([this](const std::string& hash, int64_t part) { return request_part({hash, part}); });
  }
  ~SiteSession() { set_model_source({}); }

  /// Implements check_site().
  CheckResult check(const std::function<void(const SiteTerms&)>& on_terms) {
    const RunOffer offer = RunOffer::from_json(
        join_server(address_, {site_.metadata.site, site_.metadata.to_json(), /*participates=*/false}).payload);
    const RunManifest manifest = offer.manifest ? *offer.manifest : provisional_manifest(offer, site_.metadata);
    const RunSetup run = make_run_setup(manifest, site_, rank_in(manifest, site_.metadata.site), arguments_.device);
    const SiteCost cost = estimate_site_cost(run, site_.metadata, /*whole_run=*/true);
    CheckResult result{.terms = {site_.metadata, offer, run.settings, cost, arguments_.limits}};
    if (on_terms) on_terms(result.terms);
    consent_.load(run_folder(offer));
    consent_.accept_offer(offer.run_id, offer.settings);
    if (offer.manifest) consent_.accept_manifest(manifest, run.settings);
    arguments_.limits.check(cost);
    return result;
  }

  /// Joins the run. Waits for a server that is not up yet, and reconnects after every network failure or restart.
  JoinResult join() {
    check_formats(arguments_.out);
    open_status();
    ServerOutage outage;
    while (true) {
      const auto next_attempt = std::chrono::steady_clock::now() + std::chrono::seconds(1);
      if (const std::optional<JoinResult> result = connect_and_train(outage)) return *result;
      std::this_thread::sleep_until(next_attempt);
    }
  }

  /// Records why the site leaves without finishing.
  void record_error(const Error& error) {
    log_.write(error.code() == ErrorCode::kRun ? "failed" : "refused",
               {{"reason", error.what()}, {"exit_code", error.exit_code()}});
  }

 private:
  /// Makes one attempt to join and finish the run. Returns nullopt if the site should try again.
  std::optional<JoinResult> connect_and_train(ServerOutage& outage) {
    std::optional<JoinResponse> response;
    try {
      response = request_to_join();
    } catch (const RootFailure&) {  // disconnected while waiting for the other sites
    } catch (const RunEnded&) {
      throw;
    } catch (const Error& error) {
      monitor_->set_connected(false);
      if (!should_retry(error, outage)) throw;
      report_failed_attempt(error, outage);
      return std::nullopt;
    }
    if (response) {
      if (std::optional<JoinResult> result = train(*response)) return result;
    }
    response.reset();  // the server must see that the old connection is closed
    monitor_->set_connected(false);
    outage = ServerOutage();
    frontend_.print("agon: lost the connection to the server; reconnecting (press Ctrl-C to give up)\n");
    return std::nullopt;
  }

  /// Asks the server to take part, and blocks until the run starts.
  JoinResponse request_to_join() {
    json metadata = parse_json(site_.metadata.to_json());
    if (offer_) metadata["run"] = offer_->run_id;  // lets the server refuse before this site takes a slot
    return join_server(address_, {site_.metadata.site, json_text(metadata)},
                       [this](const std::string& payload) { on_accepted(payload); });
  }

  /// Returns true if `error` may pass, and the `outage` has not yet lasted for a day.
  bool should_retry(const Error& error, const ServerOutage& outage) const {
    constexpr std::chrono::hours kReconnectTime(24);
    const bool was_accepted = offer_.has_value();
    const bool is_transient =
        dynamic_cast<const ServerUnreachable*>(&error) || (was_accepted && error.code() == ErrorCode::kRun);
    return is_transient && std::chrono::steady_clock::now() - outage.start <= kReconnectTime;
  }

  /// Prints each error once. After the site has been accepted, a single failed attempt is not worth a message.
  void report_failed_attempt(const Error& error, ServerOutage& outage) const {
    const bool is_worth_printing = !offer_ || outage.last_error == error.what();
    outage.last_error = error.what();
    if (!is_worth_printing || outage.last_printed_error == outage.last_error) return;
    outage.last_printed_error = outage.last_error;
    frontend_.print(
        "agon: {}; trying again for 24 hours (press Ctrl-C to give up); if the run has ended, ask its operator "
        "for the generator\n",
        one_line(outage.last_error));
  }

  std::string request_part(const ModelRequest& request) const {
    return join_server(address_, {site_.metadata.site, request.to_json(), /*participates=*/false}).payload;
  }

  template <class... Values>
  void say(fmt::format_string<Values...> message, Values&&... values) const {
    if (!arguments_.quiet) frontend_.print("agon: {}\n", fmt::format(message, std::forward<Values>(values)...));
  }

  void open_status() {
    monitor_->set_own_site(site_.metadata);
    monitor_->set_connected(false);
    monitor_->open(arguments_.out);
    say("to watch this site, run agon status {}", shell_quote(arguments_.out));
  }

  /// Handles the server's answer to a join request: checks its offer against the site's consent, and updates the
  /// status.
  void on_accepted(const std::string& payload) {
    RunOffer offer = RunOffer::from_json(payload);
    consent_.load(run_folder(offer));
    consent_.accept_offer(offer.run_id, offer.settings);
    const bool algorithm_is_undecided = needs_auto_config(offer.settings) && !offer.settings.is_set("algorithm.name");
    say("taking part in {} with the settings {}{}",
        algorithm_is_undecided ? "a run" : config_of(offer.settings).algorithm.name, settings_hash(offer.settings),
        offer.manifest ? "" : "; waiting for the other sites");
    monitor_->set_connected(true);
    monitor_->update(
        [&](RunStatus& status) { status.run_folder = std::filesystem::path(run_folder(offer)).filename(); });
    offer_ = std::move(offer);
  }

  /// Returns the site's folder for a run.
  std::string run_folder(const RunOffer& offer) const { return Folder(arguments_.out) / offer.run_id; }

  /// Obtains the run manifest, checks it against the site's consent and resource limits, and returns the run's setup. A
  /// site that joins a run in progress has received the manifest with the offer; otherwise the server broadcasts it.
  RunSetup accept_run(const JoinResponse& response) {
    if (joins_in_progress(response) && !offer_->manifest)
      fail(ErrorCode::kData, "expected a run manifest for a run in progress, got none; contact the server's operator");
    const RunManifest manifest =
        joins_in_progress(response) ? *offer_->manifest : receive_manifest(*response.processes);
    RunSetup run = make_run_setup(manifest, site_, response.processes->rank(), arguments_.device);
    if (const int ranks = response.processes->size(); ranks != 1 + std::ssize(manifest.sites))
      fail(ErrorCode::kData,
           "expected a server and {} sites, as in the run manifest, got {} ranks; contact the server's operator",
           manifest.sites.size(), ranks);
    consent_.accept_manifest(manifest, run.settings);
    const bool is_first_connection = !cost_;
    if (is_first_connection) {
      log_.write("consent", {{"run", offer_->run_id},
                             {"settings_hash", settings_hash(offer_->settings)},
                             {"settings", parse_toml(run.settings.to_toml(), "the run's settings")}});
      cost_ = estimate_site_cost(run, site_.metadata, /*whole_run=*/false);
      if (!uses_gan(run.settings)) {
        log_.write("outgoing", {{"tensors", cost_->outgoing}});
        say("this site will send:\n  {}", fmt::join(cost_->outgoing, "\n  "));
      }
    }
    arguments_.limits.check(*cost_);
    log_.check();
    run.settings.set_integer("run.threads", arguments_.limits.threads);
    return run;
  }

  /// Trains until the run ends. Returns nullopt if the connection breaks first.
  std::optional<JoinResult> train(const JoinResponse& response) try {
    const RunSetup run = accept_run(response);
    const std::string folder = run_folder(*offer_);
    make_folder(folder);
    std::filesystem::permissions(folder, std::filesystem::perms::owner_all);  // models leak training data
    const Watchdog disk_watchdog(
        "disk", arguments_.limits.disk,
        [folder, logs = arguments_.out] { return folder_bytes(folder) + audit_log_bytes(logs); }, log_, frontend_);
    consent_.save(folder);
    write_site_note(folder, site_);
    write_site_reading(folder, arguments_.data, arguments_.reading);
    Trainer trainer(run.settings, run.data, response.processes);
    if (!uses_gan(run.settings)) trainer.context().world().loop().allowed_outgoing = cost_->outgoing;
    trainer.set_checkpoint_folder(folder);
    if (joins_in_progress(response))
      trainer.rejoin_at(response.iteration);
    else if (run.resumes)
      trainer.resume();
    say("saving this site's checkpoints in {}; keep them until the run has finished", folder);
    const auto saver = std::make_shared<ModelSaver>(folder);
    trainer.add_observer(saver);
    trainer.add_observer(monitor_);
    trainer.set_progress_counter(monitor_->progress_counter());
    if (!arguments_.quiet) trainer.add_observer(std::make_shared<Progress>(frontend_));
    const Summary summary = trainer.fit();
    response.processes->wait_for_root();  // the server may still fail to write the results, and resume later
    return report(summary, traffic_by_site(summary.comm_stats, *run.data.sites)[site_.metadata.site], saver->generator);
  } catch (const ProcessFailure&) {  // another site failed before training started
    return std::nullopt;
  } catch (const RootFailure&) {
    return std::nullopt;
  } catch (const Evicted& error) {
    if (error.code() != ErrorCode::kRun) throw;
    return std::nullopt;
  }

  /// Writes the result of the run to the audit log, tells the user about it, and returns it.
  JoinResult report(const Summary& summary, const json& traffic, const std::string& generator) {
    JoinResult result{.site = site_.metadata.site, .summary = summary, .traffic = traffic, .generator = generator};
    log_.write("finished", result.to_json());
    log_.check();
    say("{} after {} iterations; the generator is {}",
        summary.interrupted ? "the server interrupted the run" : "the server finished the run",
        format_count(summary.iterations), generator);
    if (!summary.collapse.empty()) frontend_.print("agon: warning: {}\n", summary.collapse);
    return result;
  }

  const Frontend& frontend_;
  const std::shared_ptr<StatusMonitor> monitor_;
  const JoinArguments arguments_;
  const Address address_;
  const AuditLog log_;
  Site site_;
  Consent consent_;
  std::optional<RunOffer> offer_;  // the latest one
  std::optional<SiteCost> cost_;
};

/// Makes all further files of this process private to the user, because checkpoints reveal training data. Creates the
/// cache folder first, because that may be shared.
void make_new_files_private() {
  if (const std::string cache = cache_folder(); !cache.empty()) {
    try {
      make_folder(cache);
    } catch (const Error&) {  // Code that needs the cache deals with its absence.
    }
  }
  umask(077);
}

/// Returns work(session), and converts the errors that the server causes into those that a site reports.
template <class Work>
auto with_site_errors(SiteSession& session, const Work& work) {
  try {
    return work(session);
  } catch (const RunEnded& error) {
    throw Error(ErrorCode::kUsage, error.what());  // like a refusal, so that no service manager restarts the site
  } catch (const InvalidState& error) {
    fail(ErrorCode::kData, "{}; the server is faulty or has been modified, contact its operator before joining again",
         error.what());
  }
}

/// Sets up a site, and returns work(session). Applies the administrator's policy, loads the data, opens the audit log,
/// and starts the watchdogs for memory and disk. An Error from `work` is written to the audit log and rethrown.
template <class Work>
auto with_session(JoinArguments arguments, const Frontend& frontend, bool check_only, const Work& work) {
  std::signal(SIGPIPE, SIG_IGN);
  Address address = parse_address(arguments.server, arguments.credentials);
  if (arguments.limits.threads == 0) arguments.limits.threads = std::max(1, available_cores() / 2);
  apply_admin_policy(AdminPolicy::load(), arguments, frontend);
  check_join_arguments(arguments, address);
  make_new_files_private();
  const auto monitor =
      std::make_shared<StatusMonitor>(frontend, "site", arguments.server, check_only ? "" : arguments.metrics);
  const ReadOptions reading = data_options(arguments.reading);
  Site site = load_site(arguments.data, arguments.name, reading);
  if (arguments.name.empty()) site.metadata.site = default_site_name(address, site.metadata.site);
  DatasetMetadata::from_json(site.metadata.to_json());  // validates the names locally
  if (!arguments.quiet) frontend.print("agon: site {} with {}\n", site.metadata.site, describe_site(site.metadata));
  confirm_names(site.metadata, {.lists_classes = !reading.classes.empty(), .consent = arguments.consent}, frontend);
  if (arguments.out.empty()) arguments.out = default_site_folder(site.metadata.site);
  const AuditLog log(Folder(arguments.out) / kAuditLogFile);
  address.audit = log.callback();
  const std::shared_ptr<Device> device =
      open_device(arguments.device, arguments.limits.threads);  // loads its libraries
  SiteSession session(arguments, address, log, std::move(site), frontend, check_only, monitor);
  const Watchdog memory_watchdog(
      "memory", arguments.limits.memory, [before = resident_bytes()] { return resident_bytes() - before; }, log,
      frontend);
  const Watchdog log_watchdog(
      "disk", arguments.limits.disk, [&] { return audit_log_bytes(arguments.out); }, log, frontend);
  return monitor->watch([&] {
    try {
      return with_site_errors(session, work);
    } catch (const Error& error) {
      session.record_error(error);
      throw Error(error.code(), one_line(error.what()));  // it may quote the server
    }
  });
}

}  // namespace

std::string default_site_folder(const std::string& site) { return state_folder("--out") + "/sites/" + site; }

std::string CheckResult::consent() const { return settings_hash(terms.offer.settings); }

json CheckResult::to_json() const {
  const SiteCost& cost = terms.cost;
  return {{"site", terms.site.site},
          {"fits", true},
          {"algorithm", config_of(terms.settings).algorithm.name},
          {"settings", parse_toml(terms.settings.to_toml(), "the run's settings")},
          {"settings_hash", consent()},
          {"outgoing", cost.outgoing},
          {"memory", std::llround(cost.memory)},
          {"disk", std::llround(cost.disk)},
          {"traffic", {{"sent_bytes", std::llround(cost.sent)}, {"received_bytes", std::llround(cost.received)}}}};
}

json JoinResult::to_json() const {
  return {{"site", site},
          {"iterations", summary.iterations},
          {"interrupted", summary.interrupted},
          {"seconds_training", summary.seconds_training},
          {"traffic", traffic},
          {"generator", generator}};
}

CheckResult check_site(const JoinArguments& arguments, const Frontend& frontend,
                       const std::function<void(const SiteTerms&)>& on_terms) {
  return with_session(arguments, frontend, /*check_only=*/true,
                      [&](SiteSession& site) { return site.check(on_terms); });
}

JoinResult join(const JoinArguments& arguments, const Frontend& frontend) {
  return with_session(arguments, frontend, /*check_only=*/false, [](SiteSession& site) { return site.join(); });
}

}  // namespace agon::app
