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

#include "algorithms/train/registration.h"
#include "engine/comm/rendezvous.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/runtime/cache_folder.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/commands/site_options.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/progress.h"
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
  std::vector<std::string> reading;
  Credentials credentials;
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

/// Returns the default folder for the site's checkpoint parts of all runs.
std::string default_site_folder(const std::string& site) {
  const std::string cache = cache_folder();
  return cache.empty() ? "agon-" + site : cache + "/sites/" + site;
}

/// Creates the folder for this run's checkpoint parts. Only the owner may read it, because models leak training data.
std::string make_private_folder(const std::string& folder, const std::string& run_id) {
  if (run_id.empty() || run_id.find_first_not_of("0123456789abcdef") != std::string::npos)  // prevents path traversal
    fail(ErrorCode::kData, "expected a hexadecimal run ID from the server, got \"{}\"; contact the server's operator",
         utf8_text(run_id));
  const std::string path = fmt::format("{}/{}", folder, run_id);
  make_folder(path);
  std::filesystem::permissions(path, std::filesystem::perms::owner_all);
  return path;
}

/// Parses the server's response to a join request. Throws Error(kData) if a field is missing or invalid.
json parse_join_response(const std::string& text) {
  json response = json::parse(text, nullptr, /*allow_exceptions=*/false);
  const auto check = [](bool valid, const char* expected) {
    if (!valid)
      fail(ErrorCode::kData,
           "expected {} in the server's join response, got a malformed response; check that the server "
           "runs the same agon release",
           expected);
  };
  const auto has_string = [&](const char* key) { return response.contains(key) && response.at(key).is_string(); };
  // Names are printed, and control characters could hide other output in a terminal.
  const auto has_name = [&](const char* key) {
    return has_string(key) && std::ranges::none_of(response.at(key).get<std::string>(),
                                                   [](unsigned char c) { return c < ' ' || c == 0x7f; });
  };
  check(response.is_object(), "a JSON object");
  check(has_name("run"), "a printable string \"run\"");
  check(has_name("algorithm"), "a printable string \"algorithm\"");
  check(response.contains("noise") && response.at("noise").is_number(), "a number \"noise\"");
  check(!response.contains("manifest") || has_string("manifest"), "a string \"manifest\"");
  return response;
}

/// Describes what a site consents to: the algorithm and the DP-SGD noise multiplier.
std::string run_terms(const std::string& algorithm, double noise) {
  if (noise > 0) return fmt::format("{} with privacy.noise_multiplier = {}", algorithm, noise);
  return fmt::format("{} without privacy.noise_multiplier", algorithm);
}
std::string run_terms(const json& payload) {
  return run_terms(payload.at("algorithm").get<std::string>(), payload.at("noise").get<double>());
}
std::string run_terms(const Settings& settings) {
  return run_terms(settings.text("algorithm.name"),
                   settings.has("privacy.noise_multiplier") ? settings.number("privacy.noise_multiplier") : 0);
}

/// Prints a warning if the run does not use differential privacy. --quiet does not suppress it.
void warn_if_not_private(const json& payload) {
  if (payload.at("noise").get<double>() > 0) return;
  print_stderr(
      "agon: warning: this run does not use differential privacy (privacy.noise_multiplier = 0), so the server's "
      "operator can reconstruct this site's images; take part only if you trust the operator with them\n");
}

/// Trains until the run ends. Returns false if the connection breaks first.
bool train_as_site(const JoinResponse& response, const Site& own, const JoinArguments& arguments) {
  const bool rejoins = response.iteration >= 0;
  const json payload = parse_join_response(response.payload);
  const std::string folder = make_private_folder(arguments.out, payload.at("run").get<std::string>());
  try {
    const RunSetup run = make_run_setup(
        rejoins ? RunManifest::from_json(payload.value("manifest", "")) : receive_manifest(*response.processes), own,
        response.processes->rank(), arguments.device);
    if (run_terms(run.settings) != run_terms(payload))
      fail(ErrorCode::kUsage,
           "this site agreed to {}, but the server's run manifest specifies {}; contact the server's operator",
           run_terms(payload), run_terms(run.settings));
    Trainer trainer(run.settings, run.data, response.processes);
    trainer.set_checkpoint_folder(folder);
    if (rejoins)
      trainer.rejoin_at(response.iteration);
    else if (run.resumes)
      trainer.resume();
    if (!arguments.quiet) {
      print_stderr("agon: saving this site's checkpoints in {}; keep them until the run has finished\n", folder);
      trainer.add_observer(std::make_shared<Progress>());
    }
    const Summary summary = trainer.fit();
    response.processes->wait_for_root();  // the server may still fail to write the results, and resume later
    set_communicator(local_communicator());
    if (!arguments.quiet)
      print_stderr(
          "agon: the server {} the run after {} iterations{}\n", summary.interrupted ? "interrupted" : "finished",
          format_count(summary.iterations),
          summary.interrupted ? "" : fmt::format("; you can delete {} unless the run will be extended", folder));
    if (arguments.json)
      fmt::print("{}\n", json_text({{"site", own.metadata.site},
                                    {"iterations", summary.iterations},
                                    {"interrupted", summary.interrupted},
                                    {"seconds_training", summary.seconds_training}}));
    return true;
  } catch (const ProcessFailure&) {  // another site failed before training started
  } catch (const RootFailure&) {
  } catch (const Evicted& error) {
    if (error.code() != ErrorCode::kRun) throw;
  }
  return false;
}

/// Joins the run, and reconnects after every network failure or server restart.
void join(JoinArguments arguments) {
  std::signal(SIGPIPE, SIG_IGN);
  if (const std::string cache = cache_folder(); !cache.empty())
    try {  // before umask(), because the cache may be shared
      make_folder(cache);
    } catch (const Error&) {
    }
  umask(077);  // checkpoints are private
  using Clock = std::chrono::steady_clock;
  constexpr std::chrono::hours kReconnectTime(24);
  const Address address = parse_address(arguments.server, arguments.credentials);
  if (arguments.credentials.certificate.empty() && !arguments.credentials.insecure && !is_localhost(address.host))
    fail(ErrorCode::kUsage,
         "{} is another machine, which requires TLS; pass --cert, --key and --ca, or --insecure to send everything "
         "unencrypted",
         address.host);
  if (arguments.name.find('/') != std::string::npos || arguments.name.size() > 100)
    fail(ErrorCode::kUsage, "--name is {}, expected at most 100 characters and no \"/\"", arguments.name);
  if (arguments.quiet) hide_read_progress();
  Site own = load_site(arguments.data, arguments.name, data_options(arguments.reading));
  if (arguments.name.empty()) own.metadata.site = default_site_name(address, own.metadata.site);
  JoinRequest request{own.metadata.site, own.metadata.to_json(), /*participates=*/!arguments.check};
  DatasetMetadata::from_json(request.metadata);  // validates the names locally
  if (!arguments.quiet) print_stderr("agon: site {} with {}\n", own.metadata.site, describe_site(own.metadata));
  if (arguments.check) {
    const json payload = parse_join_response(join_server(address, request).payload);
    if (!arguments.quiet) print_stderr("agon: the server accepts this dataset for {}\n", run_terms(payload));
    warn_if_not_private(payload);
    if (arguments.json)
      fmt::print("{}\n", json_text({{"site", own.metadata.site},
                                    {"fits", true},
                                    {"algorithm", payload.at("algorithm")},
                                    {"noise", payload.at("noise")}}));
    return;
  }
  if (arguments.out.empty()) arguments.out = default_site_folder(own.metadata.site);
  make_folder(arguments.out);  // fail before the other sites start training
  std::string terms;           // what this site has agreed to
  std::string last_error;      // from the latest reconnection attempt
  std::string last_printed;
  std::optional<Clock::time_point> disconnected_at;
  const auto on_accepted = [&](const std::string& text) {
    last_error.clear();
    last_printed.clear();
    const json payload = parse_join_response(text);
    const std::string now = run_terms(payload);
    if (!terms.empty() && now != terms)
      fail(ErrorCode::kUsage,
           "this site agreed to {}, but the server now runs {}; run agon join again to accept the change", terms, now);
    if ((terms.empty() || disconnected_at) && !arguments.quiet)
      print_stderr("agon: taking part in {}{}\n", now,
                   payload.contains("manifest") ? "" : "; waiting for the other sites");
    if (terms.empty()) warn_if_not_private(payload);
    terms = now;
    json metadata = json::parse(own.metadata.to_json());
    metadata["run"] = payload.at("run");  // reconnect only to this run
    request.metadata = json_text(metadata);
  };
  while (true) {
    std::optional<JoinResponse> response;
    try {
      response = join_server(address, request, on_accepted);
    } catch (const RootFailure&) {  // disconnected while waiting for the other sites
    } catch (const Error& error) {
      if (!disconnected_at || error.code() != ErrorCode::kRun || Clock::now() - *disconnected_at > kReconnectTime)
        throw;
      if (last_error == error.what() && last_printed != last_error)
        print_stderr("agon: {}\n", last_printed = last_error);
      last_error = error.what();  // printed only if it repeats; a single error may be transient
      std::this_thread::sleep_for(std::chrono::seconds(1));
      continue;
    }
    if (response) {
      if (train_as_site(*response, own, arguments)) return;
      set_communicator(local_communicator());  // the server must see that the old connection is closed
    }
    disconnected_at = Clock::now();
    print_stderr("agon: lost the connection to the server; reconnecting (press Ctrl-C to give up)\n");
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
  add_tls_options(*command, arguments->credentials);
  command
      ->add_option("--name", arguments->name,
                   "Site name; must match the certificate's common name (default: the file name of --cert without its "
                   "extension, or the host name)")
      ->type_name("NAME");
  command->add_flag(
      "--check", arguments->check,
      "Check that the server accepts this dataset, print the run's algorithm and noise multiplier, and exit");
  command->add_flag("--trust-server", arguments->trust_server, "Accept that the server's operator can read the images");
  add_plugin_option(*command);
  command->add_option("--device", arguments->device, "Device to train on: auto, cpu, cuda or cuda:K")
      ->type_name("DEVICE");
  command
      ->add_option("--out", arguments->out,
                   "Folder for this site's checkpoint parts (default: sites/NAME in agon's cache folder)")
      ->type_name("DIR");
  command->add_flag("--json", arguments->json, "Print the result as JSON on the last line of stdout");
  command->add_flag("--quiet", arguments->quiet, "Do not print progress");
  add_read_options(*command, arguments->reading);
  command->footer(
      "Without DP-SGD (privacy.noise_multiplier), the server's operator can reconstruct this site's images.\n"
      "--check shows whether the run uses it. Ctrl-C leaves the run, which continues without this site.\n\n"
      "Examples:\n"
      "  agon join server.example.org:7000 --data xrays.safetensors --cert site-1.crt --key site-1.key --ca ca.crt");
  command->callback([arguments] { join(*arguments); });
}

}  // namespace agon::cli
