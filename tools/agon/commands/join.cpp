// agon join: a site of a federated run. It trains on local data and connects to agon serve.
#include <sys/stat.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <chrono>
#include <csignal>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <optional>
#include <thread>

#include "algorithms/train/auto_config.h"
#include "algorithms/train/registration.h"
#include "engine/comm/rendezvous.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/available_cores.h"
#include "kernels/runtime/cache_folder.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/commands/site_options.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/progress.h"
#include "tools/agon/common/sample_files.h"
#include "tools/agon/common/site_policy.h"
#include "tools/agon/common/sources.h"
#include "tools/agon/common/training.h"

namespace agon::cli {
namespace {

using nlohmann::json;

struct JoinArguments {
  std::string server;
  std::string data;
  std::string name;
  std::string device = "auto";
  std::string out;
  std::string ledger;
  std::string consent;
  std::vector<std::string> reading;
  Credentials credentials;
  SiteLimits limits;
  std::optional<double> max_epsilon;
  std::optional<double> max_run_epsilon;
  std::optional<double> delta;
  bool trust_server = false;
  bool check = false;
  bool json = false;
  bool quiet = false;
};

/// Returns the stem of the certificate's file name, which agon certificates also uses as the common name. Without TLS,
/// returns the host name, followed by the dataset's name if the server is on this machine.
std::string default_site_name(const Address& address, const std::string& data) {
  if (const std::string& certificate = address.credentials.certificate; !certificate.empty())
    return utf8_text(std::filesystem::path(certificate).stem().string());
  char host[65] = "";
  gethostname(host, sizeof(host) - 1);
  return utf8_text(is_localhost(address.host) ? fmt::format("{}-{}", host, data) : host);
}

/// Returns the folder for what must outlive a cleaned cache. `flag` is the option that replaces it.
std::string state_folder(const char* flag) {
  if (const std::string state = env_var("XDG_STATE_HOME"); !state.empty()) return state + "/agon";
  if (const std::string home = env_var("HOME"); !home.empty()) return home + "/.local/state/agon";
  fail(ErrorCode::kUsage, "expected HOME or XDG_STATE_HOME in the environment, found neither; pass {} DIR", flag);
}

/// Replaces the arguments that are weaker than the administrator's policy, and says so. Throws Error(kUsage) for a
/// connection that it forbids.
void apply_admin_policy(const AdminPolicy& policy, JoinArguments& arguments) {
  const char* const path = AdminPolicy::kPath;
  if (!policy.servers.empty() && std::ranges::count(policy.servers, arguments.server) == 0)
    fail(ErrorCode::kUsage, "expected a server that {} lists ({}), got {}; ask this machine's administrator", path,
         format_list(policy.servers), arguments.server);
  if (policy.require_tls && arguments.credentials.certificate.empty())
    fail(ErrorCode::kUsage, "{} requires TLS; pass --cert, --key and --ca", path);
  std::vector<std::string> changes;
  const auto cap = [&](const char* flag, auto& value, const auto& limit) {
    if (!limit || (std::optional(value).has_value() && value <= *limit)) return;
    value = *limit;
    changes.push_back(fmt::format("{} {}", flag, *limit));
  };
  if (policy.max_epsilon && std::exchange(arguments.trust_server, false)) changes.push_back("no --trust-server");
  cap("--max-epsilon", arguments.max_epsilon, policy.max_epsilon);
  cap("--max-memory", arguments.limits.memory, policy.max_memory);
  cap("--max-disk", arguments.limits.disk, policy.max_disk);
  cap("--threads", arguments.limits.threads, policy.threads);
  if (arguments.delta && policy.max_epsilon) cap("--delta", arguments.delta, std::optional(default_delta(1)));
  if (policy.ledger && std::exchange(arguments.ledger, *policy.ledger) != *policy.ledger)
    changes.push_back("--ledger " + *policy.ledger);
  if (!changes.empty()) print_stderr("agon: {} sets {}\n", path, format_list(changes));
}

void check_join_arguments(const JoinArguments& arguments, const Address& address) {
  if (arguments.max_epsilon.has_value() == arguments.trust_server)
    fail(ErrorCode::kUsage,
         "expected either --max-epsilon E, which limits what anybody can learn about an image by differential privacy, "
         "or --trust-server, which lets the server's operator read this site's images; got {}",
         arguments.trust_server ? "both" : "neither");
  if (const double epsilon = arguments.max_epsilon.value_or(1); !(epsilon >= 0.01 && epsilon <= 1e6))
    fail(ErrorCode::kUsage, "--max-epsilon is {}, expected 0.01 to 1e6; 1 is strict, and 10 is weak", epsilon);
  if (const double epsilon = arguments.max_run_epsilon.value_or(1); !(epsilon >= 0.01 && epsilon <= 1e6))
    fail(ErrorCode::kUsage, "--max-run-epsilon is {}, expected 0.01 to 1e6", epsilon);
  if (arguments.trust_server && (arguments.delta || arguments.max_run_epsilon || !arguments.ledger.empty()))
    fail(ErrorCode::kUsage, "--max-run-epsilon, --delta and --ledger apply only with --max-epsilon; remove them");
  if (arguments.credentials.certificate.empty() && !arguments.credentials.insecure && !is_localhost(address.host))
    fail(ErrorCode::kUsage,
         "{} is another machine, which requires TLS; pass --cert, --key and --ca, or --insecure to send everything "
         "unencrypted",
         address.host);
  if (arguments.name.find('/') != std::string::npos || arguments.name.size() > 100)
    fail(ErrorCode::kUsage, "--name is {}, expected at most 100 characters and no \"/\"", arguments.name);
}

PrivacyBudget privacy_budget(const JoinArguments& arguments, const DatasetMetadata& site) {
  const int64_t samples = std::ranges::max(sizes_of(site.workers));
  const double delta = arguments.delta.value_or(default_delta(samples));
  if (!(delta > 0 && delta * static_cast<double>(samples) < 1))
    fail(ErrorCode::kUsage,
         "--delta is {}, expected more than 0 and less than 1 / {} (the number of samples); a larger delta allows a "
         "whole sample to leak",
         delta, samples);
  return {*arguments.max_epsilon, delta};
}

/// Warns about class names that say something about a few images, as folders named after patients do.
void warn_about_rare_classes(const DatasetMetadata& site) {
  constexpr int64_t kMinImages = 10;
  std::vector<std::string> rare;
  for (size_t y = 0; y < site.classes.size(); ++y) {
    int64_t count = 0;
    for (const std::vector<int64_t>& worker : site.workers) count += worker[y];
    if (count > 0 && count < kMinImages) rare.push_back(site.classes[y]);
  }
  if (rare.empty()) return;
  print_stderr(
      "agon: warning: class names are sent without noise, and {} of them, such as \"{}\", stand for fewer than {} "
      "samples; merge or remove them if they identify people\n",
      rare.size(), rare.front(), kMinImages);
}

/// Returns the size of the audit log in a site's `folder`, in bytes.
int64_t audit_log_bytes(const std::string& folder) {
  std::error_code missing;
  const uintmax_t bytes = std::filesystem::file_size(folder + "/" + kAuditLogFile, missing);
  return missing ? 0 : static_cast<int64_t>(bytes);
}

/// Saves the final generator in the site's folder.
struct GeneratorSaver final : Observer {
  explicit GeneratorSaver(std::string file) : path(std::move(file)) {}
  void on_train_end(const Summary&, const Generator& generator) override { generator.save(path); }
  const std::string path;
};

/// Takes part in one run, over any number of connections.
class SiteSession {
 public:
  SiteSession(JoinArguments arguments, Address address, Site own)
      : arguments_(std::move(arguments)),
        address_(std::move(address)),
        own_(std::move(own)),
        checksum_(own_.metadata.checksum),
        terms_(ConsentTerms::parse(arguments_.consent)),
        consent_(terms_.hash) {
    if (arguments_.max_epsilon) {
      const PrivacyBudget budget = privacy_budget(arguments_, own_.metadata);
      warn_about_rare_classes(own_.metadata);
      privacy_ = PrivacyPolicy::attach(
          own_, budget, arguments_.max_run_epsilon,
          arguments_.ledger.empty() ? state_folder("--ledger") + "/ledger" : arguments_.ledger, log());
    } else {
      print_stderr(
          "agon: warning: with --trust-server, the server's operator can reconstruct this site's images unless the run "
          "uses differential privacy, and nothing limits its epsilon\n");
    }
    const SiteLimits& limits = arguments_.limits;
    log().write(
        arguments_.check ? "check" : "join",
        {{"server", arguments_.server},
         {"data", arguments_.data},
         {"metadata", json::parse(own_.metadata.to_json())},
         {"policy", privacy_ ? json{{"max_epsilon", privacy_->budget().epsilon}, {"delta", privacy_->budget().delta}}
                             : json{{"trust_server", true}}},
         {"limits", {{"memory", limits.memory}, {"disk", limits.disk}, {"threads", limits.threads}}}});
    log().check();
  }

  /// Prints the run's settings and what they cost this site. Throws what join() would throw for them.
  void check() {
    const RunOffer offer = RunOffer::from_json(
        join_server(address_, {own_.metadata.site, own_.metadata.to_json(), /*participates=*/false}).payload);
    const RunManifest manifest = offer.manifest ? *offer.manifest : provisional_manifest(offer, own_.metadata);
    const RunSetup run = make_run_setup(manifest, own_, rank_in(manifest, own_.metadata.site), arguments_.device);
    const SiteCost cost = estimate_site_cost(run, own_.metadata, /*whole_run=*/true);
    ConsentTerms terms{settings_hash(offer.settings), std::nullopt};
    if (!arguments_.json) print_terms(offer, run.settings, cost);
    consent_.load(run_folder(offer));
    consent_.accept_offer(offer.run_id, offer.settings);
    if (offer.manifest) consent_.accept_manifest(manifest, run.settings);
    arguments_.limits.check(cost);
    if (privacy_) privacy_->require_known_epsilon(offer.settings);
    const bool is_hopeless = warn_if_hopeless(run, cost);
    json result = {
        {"site", own_.metadata.site},
        {"fits", true},
        {"hopeless", is_hopeless},
        {"algorithm", run.settings.text("algorithm.name")},
        {"noise", run.settings.number("privacy.noise_multiplier")},
        {"settings", parse_toml(run.settings.to_toml(), "the run's settings")},
        {"memory", std::llround(cost.memory)},
        {"disk", std::llround(cost.disk)},
        {"traffic", {{"sent_bytes", std::llround(cost.sent)}, {"received_bytes", std::llround(cost.received)}}}};
    if (cost.delta > 0)
      result["privacy"] = {{"epsilon", cost.epsilon}, {"epsilon_replace", cost.epsilon_replace}, {"delta", cost.delta}};
    if (privacy_) {
      const PrivacyPolicy::Forecast forecast = forecast_privacy(run.settings, cost, offer, /*iteration=*/0);
      result["privacy"] = {{"epsilon", forecast.final},
                           {"epsilon_replace", forecast.final_replace},
                           {"delta", privacy_->budget().delta},
                           {"spent", forecast.spent},
                           {"max_run_epsilon", forecast.run_limit},
                           {"affordable_iterations", forecast.iterations}};
      if (!arguments_.json) fmt::print("privacy    {}\n", describe_forecast(forecast));
      terms.epsilon = forecast.run_limit;
    }
    result["settings_hash"] = terms.text();
    fmt::print("{}\n", arguments_.json ? json_text(result) : "settings   " + terms.text());
    std::fflush(stdout);
    say("the server accepts this dataset; to join only with these settings, pass --consent {}", terms.text());
  }

  /// Joins the run. Waits for a server that is not up yet, and reconnects after every network failure or restart.
  void join() {
    using Clock = std::chrono::steady_clock;
    constexpr std::chrono::hours kReconnectTime(24);
    Clock::time_point waiting_since = Clock::now();
    std::string last_error, last_printed;
    for (Clock::time_point next_attempt;; std::this_thread::sleep_until(next_attempt)) {
      next_attempt = Clock::now() + std::chrono::seconds(1);
      std::optional<JoinResponse> response;
      try {
        json metadata = json::parse(own_.metadata.to_json());
        if (offer_) metadata["run"] = offer_->run_id;  // lets the server refuse before this site takes a slot
        response = join_server(address_, {own_.metadata.site, json_text(metadata)},
                               [this](const std::string& payload) { on_accepted(payload); });
      } catch (const RootFailure&) {  // disconnected while waiting for the other sites
      } catch (const Error& error) {
        const bool may_pass =
            dynamic_cast<const ServerUnreachable*>(&error) || (offer_ && error.code() == ErrorCode::kRun);
        if (!may_pass || Clock::now() - waiting_since > kReconnectTime) throw;
        const bool persists = std::exchange(last_error, error.what()) == error.what() || !offer_;
        if (persists && last_printed != last_error)
          print_stderr("agon: {}; trying again for 24 hours (press Ctrl-C to give up)\n",
                       printable(last_printed = last_error));
        continue;
      }
      if (response && train(*response)) return;
      set_communicator(local_communicator());  // the server must see that the old connection is closed
      waiting_since = Clock::now();
      last_error = last_printed = "";
      print_stderr("agon: lost the connection to the server; reconnecting (press Ctrl-C to give up)\n");
    }
  }

  /// Records why the site leaves without finishing.
  void record_error(const Error& error) {
    json fields = {{"reason", error.what()}, {"exit_code", error.exit_code()}};
    try {
      if (privacy_) fields["epsilon"] = privacy_->settle();
    } catch (const Error&) {  // the ledger keeps the reservation, which is safe
    }
    log().write(error.code() == ErrorCode::kRun ? "failed" : "refused", fields);
  }

 private:
  const AuditLog& log() const { return address_.log; }

  template <class... Values>
  void say(fmt::format_string<Values...> message, Values&&... values) const {
    if (!arguments_.quiet) print_stderr("agon: {}\n", fmt::format(message, std::forward<Values>(values)...));
  }

  void print_terms(const RunOffer& offer, const Settings& settings, const SiteCost& cost) const {
    fmt::print("{}\n", printable(settings.to_toml(), /*keep_newlines=*/true));
    if (!offer.manifest && offer.settings.number("run.minutes") > 0)
      fmt::print("The run's length follows from the server's speed; this assumes that of this machine.\n");
    if (!offer.manifest && offer.missing_sites > 0)
      fmt::print("Not all sites have joined; this assumes that the other {} have data like this one's.\n",
                 offer.missing_sites);
    const SiteLimits& limits = arguments_.limits;
    fmt::print("sends      {}\n", printable(own_.metadata.to_json()));
    fmt::print("memory     {} of {} (--max-memory)\n", format_bytes(cost.memory), format_bytes(limits.memory));
    fmt::print("disk       {} of {} (--max-disk)\n", format_bytes(cost.disk), format_bytes(limits.disk));
    fmt::print("threads    {} (--threads)\n", limits.threads);
    fmt::print("traffic    {} out, {} in\n", format_bytes(cost.sent), format_bytes(cost.received));
    if (cost.delta == 0)
      fmt::print("privacy    none: epsilon is unbounded\n");
    else if (!privacy_)
      fmt::print("privacy    epsilon {:.3g} (replace-one {:.3g}) at delta {:g}, which this site does not enforce\n",
                 cost.epsilon, cost.epsilon_replace, cost.delta);
    std::fflush(stdout);
  }

  std::string describe_forecast(const PrivacyPolicy::Forecast& forecast) const {
    return fmt::format(
        "epsilon {:.3g} after the run, {:.3g} so far, at most {:g} (--max-epsilon), at delta {:g}; replace-one {:.3g} "
        "after the run; with repeated iterations, this run alone may spend {:.3g} (--max-run-epsilon)",
        forecast.final, forecast.spent, privacy_->budget().epsilon, privacy_->budget().delta, forecast.final_replace,
        forecast.run_limit);
  }

  /// Calls PrivacyPolicy::check(), and warns if a limit is reached before the end of the run.
  PrivacyPolicy::Forecast forecast_privacy(const Settings& settings, const SiteCost& cost, const RunOffer& offer,
                                           int64_t iteration) {
    const PrivacyPolicy::Forecast forecast = privacy_->check(settings, cost, offer.run_id, arguments_.server, terms_,
                                                             iteration, PrivacyEngine::has_releases(run_folder(offer)));
    if (!forecast.limit.empty())
      print_stderr(
          "agon: warning: the whole run would need epsilon {:.3g}, so this site will stop by iteration {} of {} ({}); "
          "if other sites continue, it will not receive the final generator\n",
          forecast.final, format_count(forecast.iterations), format_count(cost.iterations), forecast.limit);
    return forecast;
  }

  /// Warns if the sites have too few samples for the run's epsilon, and returns whether they have.
  static bool warn_if_hopeless(const RunSetup& run, const SiteCost& cost) {
    if (cost.delta == 0) return false;
    const double target = run.settings.number("privacy.epsilon");
    const std::string reason =
        too_few_samples(run.settings, shape_of(run.data), {target > 0 ? target : cost.epsilon, cost.delta});
    if (!reason.empty()) print_stderr("agon: warning: this run is not worth its privacy budget: {}\n", reason);
    return !reason.empty();
  }

  void on_accepted(const std::string& payload) {
    RunOffer offer = RunOffer::from_json(payload);
    consent_.load(run_folder(offer));
    consent_.accept_offer(offer.run_id, offer.settings);
    if (privacy_) privacy_->require_known_epsilon(offer.settings);
    const bool is_open =
        needs_auto_config(offer.settings) && is_private(offer.settings) && !offer.settings.is_set("algorithm.name");
    say("taking part in {} with the settings {}{}", is_open ? "a private run" : offer.settings.text("algorithm.name"),
        settings_hash(offer.settings), offer.manifest ? "" : "; waiting for the other sites");
    offer_ = std::move(offer);
  }

  /// Returns the site's folder for a run. A private run must not resume from models that were trained without its
  /// ledger.
  std::string run_folder(const RunOffer& offer) const {
    return fmt::format("{}/{}{}", arguments_.out, offer.run_id, privacy_ ? "-" + checksum_text(checksum_) : "");
  }

  /// Returns the setup of the run, once the site's policy has accepted it.
  RunSetup accept_run(const JoinResponse& response) {
    if (response.iteration >= 0 && !offer_->manifest)
      fail(ErrorCode::kData, "expected a run manifest for a run in progress, got none; contact the server's operator");
    const RunManifest manifest = response.iteration >= 0 ? *offer_->manifest : receive_manifest(*response.processes);
    RunSetup run = make_run_setup(manifest, own_, response.processes->rank(), arguments_.device);
    if (const int ranks = response.processes->size(); ranks != 1 + std::ssize(manifest.sites))
      fail(ErrorCode::kData,
           "expected a server and {} sites, as in the run manifest, got {} ranks; contact the server's operator",
           manifest.sites.size(), ranks);
    consent_.accept_manifest(manifest, run.settings);
    if (!cost_) {
      log().write("consent", {{"run", offer_->run_id},
                              {"settings_hash", settings_hash(offer_->settings)},
                              {"settings", parse_toml(run.settings.to_toml(), "the run's settings")}});
      cost_ = estimate_site_cost(run, own_.metadata, /*whole_run=*/privacy_ != nullptr);
      if (privacy_) warn_if_hopeless(run, *cost_);
    }
    arguments_.limits.check(*cost_);
    log().check();
    run.settings.set_integer("run.threads", arguments_.limits.threads);
    return run;
  }

  /// Trains until the run ends. Returns false if the connection breaks first.
  bool train(const JoinResponse& response) try {
    const RunSetup run = accept_run(response);
    const std::string folder = run_folder(*offer_);
    make_folder(folder);
    std::filesystem::permissions(folder, std::filesystem::perms::owner_all);  // models leak training data
    const Watchdog disk_watchdog(
        "disk", arguments_.limits.disk,
        [folder, logs = arguments_.out] { return folder_bytes(folder) + audit_log_bytes(logs); }, log());
    consent_.save(folder);
    write_site_note(folder, own_);
    Trainer trainer(run.settings, run.data, response.processes);
    trainer.set_checkpoint_folder(folder);
    if (response.iteration >= 0)
      trainer.rejoin_at(response.iteration);
    else if (run.resumes)
      trainer.resume();
    std::atomic<bool> budget_ends = false;
    std::optional<PrivacyPolicy::Permit> permit;
    std::string limit;
    if (privacy_) {
      const PrivacyPolicy::Forecast forecast = forecast_privacy(run.settings, *cost_, *offer_, trainer.iteration());
      say("{}", describe_forecast(forecast));
      permit.emplace(*privacy_, trainer, forecast, budget_ends);
      limit = forecast.limit;
    }
    say("saving this site's checkpoints in {}; keep them until the run has finished", folder);
    if (!trainer.context().gan().discriminator)
      say("this run needs one message from this site; once progress is shown, you may leave with Ctrl-C, or stay to "
          "receive the generator");
    const auto saver = std::make_shared<GeneratorSaver>(folder + "/generator.safetensors");
    trainer.add_observer(saver);
    if (!arguments_.quiet) trainer.add_observer(std::make_shared<Progress>());
    const Summary summary = trainer.fit(budget_ends);
    response.processes->wait_for_root();  // the server may still fail to write the results, and resume later
    set_communicator(local_communicator());
    report(summary, *run.data.sites, saver->path, summary.interrupted && budget_ends ? limit : "");
    return true;
  } catch (const ProcessFailure&) {  // another site failed before training started
    return false;
  } catch (const RootFailure&) {
    return false;
  } catch (const Evicted& error) {
    if (error.code() != ErrorCode::kRun) throw;
    return false;
  }

  /// Prints and logs the result. `limit` is the flag that has stopped the run, if any.
  void report(const Summary& summary, const Sites& sites, const std::string& generator, const std::string& limit) {
    json result = {{"site", own_.metadata.site},
                   {"iterations", summary.iterations},
                   {"interrupted", summary.interrupted},
                   {"seconds_training", summary.seconds_training},
                   {"traffic", traffic_by_site(summary.comm_stats, sites)[own_.metadata.site]},
                   {"generator", generator}};
    if (privacy_)
      result["privacy"] = {{"epsilon", privacy_->settle()},
                           {"epsilon_replace", privacy_->epsilon_replace()},
                           {"delta", privacy_->budget().delta}};
    log().write("finished", result);
    log().check();
    say("{} after {} iterations; the generator is {}",
        !limit.empty()        ? fmt::format("the privacy budget ({}) stopped the run", limit)
        : summary.interrupted ? "the server interrupted the run"
                              : "the server finished the run",
        format_count(summary.iterations), generator);
    if (privacy_)
      say("this site's data have spent epsilon {:.3g} of {:g} (replace-one {:.3g})",
          result["privacy"]["epsilon"].get<double>(), privacy_->budget().epsilon,
          result["privacy"]["epsilon_replace"].get<double>());
    if (arguments_.json) fmt::print("{}\n", json_text(result));
  }

  const JoinArguments arguments_;
  const Address address_;
  Site own_;
  const uint64_t checksum_;  // of the data; a private site removes it from own_.metadata
  const ConsentTerms terms_;
  Consent consent_;
  std::shared_ptr<PrivacyPolicy> privacy_;  // null with --trust-server
  std::optional<RunOffer> offer_;           // the latest one
  std::optional<SiteCost> cost_;
};

void join(JoinArguments arguments) {
  std::signal(SIGPIPE, SIG_IGN);
  Address address = parse_address(arguments.server, arguments.credentials);
  if (arguments.limits.threads == 0) arguments.limits.threads = std::max(1, available_cores() / 2);
  apply_admin_policy(AdminPolicy::load(), arguments);
  check_join_arguments(arguments, address);
  if (arguments.max_epsilon) flush_denormals();  // before any thread exists
  if (const std::string cache = cache_folder(); !cache.empty())
    try {  // before umask(), because the cache may be shared
      make_folder(cache);
    } catch (const Error&) {
    }
  umask(077);  // checkpoints are private
  if (arguments.quiet) hide_read_progress();
  ReadOptions reading = data_options(arguments.reading);
  reading.per_record = arguments.max_epsilon.has_value();
  Site own = load_site(arguments.data, arguments.name, reading);
  if (arguments.name.empty()) own.metadata.site = default_site_name(address, own.metadata.site);
  DatasetMetadata::from_json(own.metadata.to_json());  // validates the names locally
  if (!arguments.quiet) print_stderr("agon: site {} with {}\n", own.metadata.site, describe_site(own.metadata));
  if (arguments.out.empty()) arguments.out = state_folder("--out") + "/sites/" + own.metadata.site;
  address.log = AuditLog(arguments.out + "/" + kAuditLogFile);
  const std::shared_ptr<Device> device =
      open_device(arguments.device, arguments.limits.threads);  // loads its libraries
  SiteSession session(arguments, address, std::move(own));
  const Watchdog memory_watchdog(
      "memory", arguments.limits.memory, [before = resident_bytes()] { return resident_bytes() - before; },
      address.log);
  const Watchdog log_watchdog(
      "disk", arguments.limits.disk, [&] { return audit_log_bytes(arguments.out); }, address.log);
  try {
    try {
      arguments.check ? session.check() : session.join();
    } catch (const InvalidState& error) {
      fail(ErrorCode::kData, "{}; the server is faulty or has been modified, contact its operator before joining again",
           error.what());
    }
  } catch (const Error& error) {
    session.record_error(error);
    throw Error(error.code(), printable(error.what()));  // it may quote the server
  }
}

}  // namespace

void add_join(CLI::App& program) {
  const auto arguments = std::make_shared<JoinArguments>();
  CLI::App* command = program.add_subcommand("join", "Join a run of agon serve as a site, and train on local data");
  command
      ->add_option("SERVER", arguments->server,
                   "HOST:PORT of the server; the site opens one outbound connection and no port")
      ->required();
  command
      ->add_option("--data", arguments->data,
                   "Dataset file or folder; a folder of .safetensors files gives one worker per file")
      ->required()
      ->type_name("PATH");
  command
      ->add_option("--max-epsilon", arguments->max_epsilon,
                   "Take part only with differential privacy, and stop before this dataset has spent epsilon E over "
                   "all runs")
      ->type_name("E");
  command
      ->add_option("--max-run-epsilon", arguments->max_run_epsilon,
                   "Epsilon that this run alone may spend, over all restarts (default: what it plans, with 10% more "
                   "steps for iterations that are repeated after a crash)")
      ->type_name("E");
  command->add_flag("--trust-server", arguments->trust_server,
                    "Take part without a privacy budget; the server's operator can then reconstruct the images");
  command
      ->add_option("--delta", arguments->delta,
                   "Delta for --max-epsilon (default: 1e-5, or 0.5 / samples from 100,000 samples on)")
      ->type_name("D");
  command
      ->add_option("--ledger", arguments->ledger,
                   "Folder that records the spent budget of all datasets (default: ~/.local/state/agon/ledger)")
      ->type_name("DIR");
  command->add_flag("--check", arguments->check,
                    "Print the run's settings, final epsilon, memory and traffic, and exit without training");
  command
      ->add_option("--consent", arguments->consent,
                   "Join only with the settings and the cap on epsilon that --check has printed as this value")
      ->type_name("HASH");
  const auto add_size = [&](const char* flag, int64_t& bytes, const char* description) {
    command->add_option(flag, bytes, description)
        ->transform(CLI::AsSizeValue(/*kb_is_1000=*/false).description(""))
        ->type_name("SIZE");
  };
  add_size("--max-memory", arguments->limits.memory,
           "Memory that the run may use in addition to the dataset (default: 2GB)");
  add_size("--max-disk", arguments->limits.disk,
           "Disk space for the run's checkpoints, its generator and the audit log (default: 512MB)");
  command->add_option("--threads", arguments->limits.threads, "Number of CPU threads (default: half of the cores)")
      ->check(CLI::Range(1, 4096).description(""))
      ->type_name("N");
  add_tls_options(*command, arguments->credentials);
  command
      ->add_option("--name", arguments->name,
                   "Site name; must match the certificate's common name (default: the file name of --cert without its "
                   "extension, or the host name)")
      ->type_name("NAME");
  add_plugin_option(*command);
  command->add_option("--device", arguments->device, "Device to train on: auto, cpu, cuda or cuda:K")
      ->type_name("DEVICE");
  command
      ->add_option("--out", arguments->out,
                   "Folder for this site's audit log, checkpoints and copy of the generator (default: "
                   "~/.local/state/agon/sites/NAME)")
      ->type_name("DIR");
  command->add_flag("--json", arguments->json, "Print the result as JSON on the last line of stdout");
  command->add_flag("--quiet", arguments->quiet, "Do not print progress");
  add_read_options(*command, arguments->reading);
  command->footer(
      "Either --max-epsilon or --trust-server is required. Ctrl-C leaves the run, which continues without this "
      "site.\nIf /etc/agon/policy.toml exists, it overrides weaker flags.\n\n"
      "Examples:\n"
      "  agon join server.example.org:7000 --data xrays.safetensors --max-epsilon 3 --check \\\n"
      "    --cert site-1.crt --key site-1.key --ca ca.crt");
  command->callback([arguments] { join(*arguments); });
}

}  // namespace agon::cli
