// agon serve, agon join: a run whose data stay at their sites. The server has the settings and makes the result.
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <chrono>
#include <csignal>
#include <filesystem>
#include <map>
#include <memory>
#include <mutex>
#include <nlohmann/json.hpp>
#include <optional>
#include <set>
#include <thread>
#include <tuple>

#include "algorithms/train/checkpoint.h"
#include "algorithms/train/checkpoint_files.h"
#include "algorithms/train/membership_manager.h"
#include "algorithms/train/registration.h"
#include "engine/comm/rendezvous.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/runtime/cache_folder.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/progress.h"
#include "tools/agon/common/sources.h"
#include "tools/agon/common/training.h"

namespace agon::cli {
namespace {

using nlohmann::json;

void add_credentials(CLI::App& command, Credentials& files) {
  command.add_option("--cert", files.certificate, "This side's certificate (PEM)")->type_name("FILE");
  command.add_option("--key", files.key, "Its private key")->type_name("FILE");
  command.add_option("--ca", files.authority, "The certificate of the authority that signed both sides'")
      ->type_name("FILE");
  command.add_flag("--insecure", files.insecure,
                   "No encryption, and anybody may take part: only for networks you trust");
}

/// HOST:PORT; an IPv6 address stands in brackets.
Address address_of(const std::string& text, const Credentials& files) {
  const size_t colon = text.rfind(':');
  const std::string digits = colon == std::string::npos ? "" : text.substr(colon + 1);
  const bool number =
      !digits.empty() && digits.size() <= 5 && digits.find_first_not_of("0123456789") == std::string::npos;
  const int port = number ? std::stoi(digits) : 0;
  if (colon == 0 || port < 1 || port > 65535)
    fail(ErrorCode::kUsage, "expected HOST:PORT, such as server.example.org:7000, got {}", text);
  const int given = !files.certificate.empty() + !files.key.empty() + !files.authority.empty();
  if (given != 0 && given != 3)
    fail(ErrorCode::kUsage, "--cert, --key and --ca belong together; give all three, or none on a single machine");
  if (given != 0 && files.insecure)
    fail(ErrorCode::kUsage, "--insecure is for runs without certificates; leave it out");
  Address address{.host = text.substr(0, colon), .port = static_cast<uint16_t>(port)};
  address.credentials = files;
  return address;
}

std::string described(const DatasetMetadata& site) {
  int64_t samples = 0;
  for (const auto& counts : site.workers)
    for (const int64_t count : counts) samples += count;
  return fmt::format("{} {} of {} x {} x {}{} for {} worker{}", format_count(samples),
                     site.points ? "points" : "images", site.channels, site.height, site.width,
                     site.classes.empty() ? "" : fmt::format(" in {} classes", site.classes.size()),
                     site.workers.size(), site.workers.size() == 1 ? "" : "s");
}

// ---- The server -----------------------------------------------------------------------------------------------------

/// The sites that take part, as the server knows them.
class SiteList {
 public:
  /// Of a run that goes on, `before` has the sites that took part, and `keepers` those with parts of its checkpoints.
  SiteList(Settings settings, std::string run, std::optional<DataSource> to_score, bool resumes,
           const std::vector<DatasetMetadata>& before, std::set<std::string> keepers, int late, bool quiet)
      : settings_(std::move(settings)),
        run_(std::move(run)),
        to_score_(std::move(to_score)),
        resumes_(resumes),
        keepers_(std::move(keepers)),
        late_(late),
        quiet_(quiet) {
    for (const DatasetMetadata& site : before) before_[site.site] = site, awaited_.insert(site.site);
    known_ = before_;
  }

  std::string receive(const JoinRequest& request) {
    const std::lock_guard lock(guard_);
    const DatasetMetadata site = DatasetMetadata::from_json(request.metadata);
    if (site.site != request.name) fail(ErrorCode::kData, "a site says two names, {} and {}", request.name, site.site);
    if (const json said = json::parse(request.metadata); said.contains("run") && said["run"] != run_)
      fail(ErrorCode::kUsage, "the run in which {} took part is over; this is another one, which it may join anew",
           request.name);
    std::vector<DatasetMetadata> all = {site};
    for (const auto& [name, other] : known_)
      if (name != request.name) all.push_back(other);
    check_usable(settings_, all, to_score_);
    if (request.begun && !known_.contains(request.name))
      fail(ErrorCode::kUsage, "the run has begun without {}, which may join the next one", request.name);
    const auto& bound = request.begun ? known_ : before_;
    if (const auto own = bound.find(request.name);
        own != bound.end() &&
        std::tie(own->second.checksum, own->second.workers) != std::tie(site.checksum, site.workers))
      fail(ErrorCode::kData, "site {} comes with other data than it had when the run began", request.name);
    const auto keeps = [&](const std::string& name) { return name == request.name || here_.contains(name); };
    if (request.stays && !request.begun && !keepers_.empty() && std::none_of(keepers_.begin(), keepers_.end(), keeps))
      fail(ErrorCode::kRun,
           "the run goes on from a checkpoint whose parts are at {}, and {} has none; join when such a site is back",
           listed({keepers_.begin(), keepers_.end()}), request.name);
    if (request.stays) here_.insert(request.name);
    const bool comes_later = !request.stays && !request.begun && late_ > 0 && !here_.contains(request.name);
    if (const char* key = "algorithm.discriminators";
        request.begun && request.stays && settings_.has(key) && settings_.integer(key) > 0)
      fail(ErrorCode::kUsage, "site {} cannot come to a run that has begun: with {} nobody can join", request.name,
           key);
    if (request.stays || comes_later) known_[request.name] = site;
    if (comes_later) awaited_.insert(request.name);
    say(fmt::format("site {} {}: {}", request.name,
                    request.stays ? "is here"
                    : comes_later ? "may come later"
                                  : "could take part",
                    described(site)));
    json answer = {{"run", run_}, {"algorithm", settings_.text("algorithm.name")}};
    answer["noise"] = settings_.has("privacy.noise_multiplier") ? settings_.number("privacy.noise_multiplier") : 0;
    if (request.begun && request.stays) answer["invitation"] = invitation_of_all();
    return json_text(answer);
  }
  /// True if it may come later.
  bool leave(const std::string& name) {
    const std::lock_guard lock(guard_);
    if (here_.erase(name)) say(fmt::format("site {} has left before the run began", name));
    if (awaited_.contains(name)) return true;
    known_.erase(name);
    return false;
  }
  /// What all sites must know; called when the run has begun.
  std::string manifest() {
    const std::lock_guard lock(guard_);
    return invitation_of_all();
  }

 private:
  const std::string& invitation_of_all() {
    if (!invitation_.empty()) return invitation_;
    std::vector<DatasetMetadata> sites;  // by name, as their ranks are
    for (const auto& [name, site] : known_) sites.push_back(site);
    return invitation_ = make_manifest(sites, settings_, to_score_, resumes_);
  }
  void say(const std::string& what) const {
    if (!quiet_) print_stderr("agon: {}\n", utf8_text(what));
  }

  const Settings settings_;
  const std::string run_;
  const std::optional<DataSource> to_score_;
  const bool resumes_;
  const std::set<std::string> keepers_;
  const int late_;
  const bool quiet_;
  std::mutex guard_;
  std::map<std::string, DatasetMetadata> before_, known_;
  std::set<std::string> here_;     // who stay; others have only asked
  std::set<std::string> awaited_;  // who may come later: they took part before, or have asked
  std::string invitation_;
};

struct ServeArguments : TrainArguments {
  int sites = 0, late = 0;
  std::string listen;
  Credentials credentials;
};

/// Everybody may open connections to the port: their number should not keep the run from writing its files.
void allow_many_files(const std::string& host) {
  rlimit limit{};
  if (getrlimit(RLIMIT_NOFILE, &limit) != 0) return;
  limit.rlim_cur = limit.rlim_max;
  setrlimit(RLIMIT_NOFILE, &limit);
  if (constexpr rlim_t kEnough = 1 << 16; !is_localhost(host) && limit.rlim_max < kEnough)
    print_stderr(
        "agon: this process may open only {} files, which strangers could use up by connections; raise the limit "
        "(ulimit -Hn), or let only the sites' addresses through the firewall\n",
        limit.rlim_max);
}

void serve(ServeArguments arguments) {
  if (arguments.sites < 1) fail(ErrorCode::kUsage, "--sites is {}, expected the number of sites", arguments.sites);
  if (arguments.late < 0 || arguments.late >= arguments.sites)
    fail(ErrorCode::kUsage, "--late is {}, expected fewer than the {} of --sites: somebody must begin", arguments.late,
         arguments.sites);
  const Address address = address_of(arguments.listen, arguments.credentials);
  allow_many_files(address.host);
  bool lost_all = false;
  const auto gather = [&](Settings& settings, bool resumes, const RunFolder& folder) {
    if (!settings.text("data.sites").empty())
      fail(ErrorCode::kUsage, "data.sites is for runs in one process; the sites of agon serve bring their own data");
    if (settings.text("world.transport") == "nccl")
      fail(ErrorCode::kUsage,
           "world.transport is \"nccl\", but sites have no connections but that to the server; leave it out");
    // What can be known before the sites come.
    open_device(settings.text("run.device"));
    if (const std::string start = settings.text("generator.init_from"); !start.empty() && !resumes)
      SafetensorsFile::open(start);
    const std::optional<DataSource> to_score = arguments.data.empty() ? evaluation_data(settings) : open_data(settings);
    if (to_score) {
      const DataShape shape = shape_of(*to_score);
      DpSgd::enabled(settings, make_gan_config(settings, shape.sample, shape.classes));
    }
    std::vector<DatasetMetadata> before;  // of a run that goes on, perhaps without some of them
    std::vector<std::string> names;
    if (const std::string text = folder.sites(); resumes && !text.empty())
      for (const json& site : json::parse(text))
        names.push_back(before.emplace_back(DatasetMetadata::from_json(site.get<std::string>())).site);
    std::set<std::string> keepers, latest;  // who has parts of checkpoints, and of the last one
    if (!before.empty()) {
      if (std::ssize(before) != arguments.sites)
        fail(ErrorCode::kUsage, "--sites is {}, but this run began with {}: {}; with --late it does not wait for all",
             arguments.sites, before.size(), listed(names));
      const Sites all(remote_sites(before));
      const std::vector<std::string> checkpoints = list_checkpoints(RunFolder::checkpoint_folder(arguments.out));
      for (const int64_t worker : workers_in_parts(checkpoints)) keepers.insert(all.site_of(worker));
      if (!checkpoints.empty())
        for (const int64_t worker : workers_in_parts({checkpoints.back()})) latest.insert(all.site_of(worker));
    }
    int late = arguments.late;
    if (lost_all && !latest.empty()) {  // who had left before all were lost may stay away
      late = std::max(late, arguments.sites - static_cast<int>(latest.size()));
      keepers = std::move(latest);
    }
    const auto list = std::make_shared<SiteList>(settings, folder.run_id(), to_score, resumes, before,
                                                 std::move(keepers), late, arguments.quiet);
    if (!arguments.quiet)
      print_stderr("agon: waiting for {} at {}\n",
                   arguments.sites == 1 ? "a site" : fmt::format("{} sites", arguments.sites), arguments.listen);
    if (arguments.credentials.certificate.empty() && !arguments.credentials.insecure)
      print_stderr("agon: without certificates only sites on this machine can join\n");
    const auto processes = open_server(
        address, arguments.sites, [list](const JoinRequest& request) { return list->receive(request); },
        [list](const std::string& name) { return list->leave(name); }, late, names);
    const std::string manifest = broadcast_manifest(*processes, [&] { return list->manifest(); });
    if (before.empty()) folder.save_sites(json_text(json::parse(manifest).at("sites")));
    RunSetup run = make_run_setup(manifest, to_score);
    settings = std::move(run.settings);
    return run.data;
  };
  while (true) {
    try {
      return train(arguments, gather);
    } catch (const AllWorkersFailed&) {  // perhaps it is this machine's own cable that was cut
      if (stop_was_requested()) throw;
      lost_all = true;
      print_stderr("agon: all sites are lost; the run goes on from its last checkpoint when they are back\n");
    } catch (const ProcessFailure&) {
      if (stop_was_requested()) throw;
      print_stderr("agon: a site was lost before the run had begun; waiting for all of them again\n");
    }
    reset_stop_handlers();                   // there is nothing to save while it waits
    set_communicator(local_communicator());  // closes the port
    arguments.resume = true;
  }
}

// ---- A site ---------------------------------------------------------------------------------------------------------

struct JoinArguments {
  std::string server, data, name, device = "auto", out;
  Credentials credentials;
  bool check = false, json = false, quiet = false;
};

/// That of the certificate, which agon certificates names as its file. Without one, the machine's; in a trial on one
/// machine, also the data's.
std::string default_name(const Address& address, const std::string& data) {
  if (const std::string& certificate = address.credentials.certificate; !certificate.empty())
    return utf8_text(std::filesystem::path(certificate).stem().string());
  char host[65] = "";
  gethostname(host, sizeof(host) - 1);
  return utf8_text(is_localhost(address.host) ? fmt::format("{}-{}", host, data) : host);
}

/// Where a site keeps its workers' models of all runs.
std::string default_folder(const std::string& site) {
  const std::string cache = cache_folder();
  return cache.empty() ? "agon-" + site : cache + "/sites/" + site;
}

/// Makes a folder for the models of this site's workers, which include traces of its data, for the case that the run is
/// resumed. Nobody else may look into it.
std::string own_folder(const std::string& folder, const std::string& run) {
  if (run.empty() || run.find_first_not_of("0123456789abcdef") != std::string::npos)  // it might lead elsewhere
    fail(ErrorCode::kData, "the server gives its run no name that could be one: \"{}\"", utf8_text(run));
  const std::string path = fmt::format("{}/{}", folder, run);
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
  check(!response.contains("invitation") || has_string("invitation"), "a string \"invitation\"");
  return response;
}

/// What a run makes of a site's data.
std::string purpose(const std::string& algorithm, double noise) {
  if (noise > 0) return fmt::format("{} with privacy.noise_multiplier = {}", algorithm, noise);
  return fmt::format("{} without privacy.noise_multiplier", algorithm);
}
std::string purpose_in(const json& answer) {
  return purpose(answer.at("algorithm").get<std::string>(), answer.at("noise").get<double>());
}
std::string purpose_in(const Settings& settings) {
  return purpose(settings.text("algorithm.name"),
                 settings.has("privacy.noise_multiplier") ? settings.number("privacy.noise_multiplier") : 0);
}

/// Prints a warning if the run does not use differential privacy. --quiet does not suppress it.
void warn_if_not_private(const json& answer) {
  if (answer.at("noise").get<double>() > 0) return;
  print_stderr(
      "agon: warning: this run does not use differential privacy (privacy.noise_multiplier = 0), so the server's "
      "operator can "
      "reconstruct this site's images; take part only if you trust the operator with them\n");
}

/// Takes part until the run ends. False if the connection was lost before.
bool take_part(const JoinResponse& response, const Site& own, const JoinArguments& arguments) {
  const bool returns = response.iteration >= 0;  // to a run that has begun
  const json answer = parse_join_response(response.answer);
  const std::string folder = own_folder(arguments.out, answer.at("run").get<std::string>());
  try {
    const RunSetup run =
        make_run_setup(returns ? answer.value("invitation", "") : receive_manifest(*response.processes), own,
                       response.processes->rank(), arguments.device);
    if (purpose_in(run.settings) != purpose_in(answer))
      fail(ErrorCode::kUsage, "this site has joined for {}, but the server begins {}", purpose_in(answer),
           purpose_in(run.settings));
    Trainer trainer(run.settings, run.data, response.processes);
    trainer.set_checkpoint_folder(folder);
    if (returns)
      trainer.rejoin_at(response.iteration);
    else if (run.resumes)
      trainer.resume();
    if (!arguments.quiet) {
      print_stderr(
          "agon: models of this site are kept in {}, so that the run can go on; they can be removed after it\n",
          folder);
      trainer.add_observer(std::make_shared<Progress>());
    }
    const Summary summary = trainer.fit();
    response.processes->wait_for_root();  // it may fail to write the results, and go on later
    set_communicator(local_communicator());
    if (!arguments.quiet)
      print_stderr("agon: the server has {} the run after {} iterations{}\n",
                   summary.interrupted ? "interrupted" : "finished", format_count(summary.iterations),
                   summary.interrupted ? "" : fmt::format("; {} can be removed, unless it is to be prolonged", folder));
    if (arguments.json)
      fmt::print("{}\n", json_text({{"site", own.metadata.site},
                                    {"iterations", summary.iterations},
                                    {"interrupted", summary.interrupted},
                                    {"seconds_training", summary.seconds_training}}));
    return true;
  } catch (const ProcessFailure&) {  // before the run had begun
  } catch (const RootFailure&) {
  } catch (const Evicted& error) {
    if (error.code() != ErrorCode::kRun) throw;
  }
  return false;
}

/// Joins the server again after each loss of the connection, whether the cable was cut or the server begins anew.
void join(JoinArguments arguments) {
  std::signal(SIGPIPE, SIG_IGN);
  if (const std::string cache = cache_folder(); !cache.empty()) try {  // which others may use, too
      make_folder(cache);
    } catch (const Error&) {
    }
  umask(077);  // nobody else may read what is kept here
  using Clock = std::chrono::steady_clock;
  constexpr std::chrono::hours kTimeout(24);
  const Address address = address_of(arguments.server, arguments.credentials);
  if (arguments.credentials.certificate.empty() && !arguments.credentials.insecure && !is_localhost(address.host))
    fail(ErrorCode::kUsage,
         "{} is another machine; give --cert, --key and --ca, or --insecure to send everything without encryption",
         address.host);
  if (arguments.name.find('/') != std::string::npos || arguments.name.size() > 100)
    fail(ErrorCode::kUsage, "--name is {}, expected a word without / and of at most 100 characters", arguments.name);
  Site own = load_site(arguments.data, arguments.name);
  if (arguments.name.empty()) own.metadata.site = default_name(address, own.metadata.site);
  JoinRequest request{own.metadata.site, own.metadata.to_json(), /*stays=*/!arguments.check};
  DatasetMetadata::from_json(request.metadata);  // the name may be none
  if (!arguments.quiet) print_stderr("agon: site {} with {}\n", own.metadata.site, described(own.metadata));
  if (arguments.check) {
    const json answer = parse_join_response(join_server(address, request).answer);
    if (!arguments.quiet) print_stderr("agon: the server can use these data, for {}\n", purpose_in(answer));
    warn_if_not_private(answer);
    if (arguments.json)
      fmt::print("{}\n", json_text({{"site", own.metadata.site},
                                    {"fits", true},
                                    {"algorithm", answer.at("algorithm")},
                                    {"noise", answer.at("noise")}}));
    return;
  }
  if (arguments.out.empty()) arguments.out = default_folder(own.metadata.site);
  make_folder(arguments.out);  // or the others would begin in vain
  std::string purpose;         // what this site has joined for
  std::string trouble, told;   // with the connection
  std::optional<Clock::time_point> lost;
  const auto answered = [&](const std::string& text) {
    trouble.clear(), told.clear();
    const json answer = parse_join_response(text);
    const std::string now = purpose_in(answer);
    if (!purpose.empty() && now != purpose)
      fail(ErrorCode::kUsage, "this site has joined for {}, but the server goes on with {}; join anew if you agree",
           purpose, now);
    if ((purpose.empty() || lost) && !arguments.quiet)
      print_stderr("agon: taking part in {}{}\n", now,
                   answer.contains("invitation") ? "" : ", when all sites are there");
    if (purpose.empty()) warn_if_not_private(answer);
    purpose = now;
    json metadata = json::parse(own.metadata.to_json());
    metadata["run"] = answer.at("run");  // it comes back to this run alone
    request.metadata = json_text(metadata);
  };
  while (true) {
    std::optional<JoinResponse> response;
    try {
      response = join_server(address, request, answered);
    } catch (const RootFailure&) {  // while it waited for the other sites
    } catch (const Error& error) {
      if (!lost || error.code() != ErrorCode::kRun || Clock::now() - *lost > kTimeout) throw;
      if (trouble == error.what() && told != trouble) print_stderr("agon: {}\n", told = trouble);
      trouble = error.what();  // what comes only once may be the end of a cut
      std::this_thread::sleep_for(std::chrono::seconds(1));
      continue;
    }
    if (response) {
      if (take_part(*response, own, arguments)) return;
      set_communicator(local_communicator());  // the server must see that the old connection is closed
    }
    lost = Clock::now();
    print_stderr("agon: the connection to the server is lost; trying to come back, Ctrl-C to give up\n");
  }
}

}  // namespace

void add_serve(CLI::App& program) {
  const auto arguments = std::make_shared<ServeArguments>();
  CLI::App* command =
      program.add_subcommand("serve", "Runs the server for federated training on the data of sites that join");
  add_training_options(*command, *arguments);
  command->get_option("--data")->description("Data used only for scores (default: the preset's, if they are found)");
  command->add_option("--sites", arguments->sites, "How many sites take part")->required()->type_name("K");
  command
      ->add_option(
          "--late", arguments->late,
          "How many of the sites may join after the run has begun; each must have run agon join --check before")
      ->type_name("L");
  command->add_option("--listen", arguments->listen, "Where they find this server; 0.0.0.0 listens on all interfaces")
      ->required()
      ->type_name("HOST:PORT");
  add_credentials(*command, arguments->credentials);
  command->footer(
      "Example, with the files that agon certificates makes:\n"
      "  agon serve md-gan-xray-dcgan --sites 3 --listen 0.0.0.0:7000 --cert keys/server.crt --key keys/server.key\n"
      "    --ca keys/ca.crt\n"
      "Each site types agon join. Without certificates all must be on this machine, unless all give --insecure.\n"
      "Without differential privacy (privacy.noise_multiplier), the server's operator can reconstruct the sites' "
      "images.");
  command->callback([arguments] { serve(*arguments); });
}

void add_join(CLI::App& program) {
  const auto arguments = std::make_shared<JoinArguments>();
  CLI::App* command =
      program.add_subcommand("join", "Takes part in a run of agon serve, training on this site's local data");
  command->add_option("HOST:PORT", arguments->server, "The server; one outgoing connection is all")->required();
  command
      ->add_option("--data", arguments->data,
                   "A data file or folder; in a folder of packed files, each file is one worker's data")
      ->required()
      ->type_name("PATH");
  add_credentials(*command, arguments->credentials);
  command
      ->add_option("--name", arguments->name,
                   "The site's name (default: the certificate's, or the machine's and the data's)")
      ->type_name("NAME");
  command->add_flag("--check", arguments->check, "Only ask whether the server can use these data");
  add_plugin_option(*command);
  command->add_option("--device", arguments->device, "auto, cpu, cuda or cuda:K")->type_name("DEVICE");
  command
      ->add_option("--out", arguments->out, "Where this site keeps its part of checkpoints (default: a cache folder)")
      ->type_name("DIR");
  command->add_flag("--json", arguments->json, "Print what became of it as the last line of stdout");
  command->add_flag("--quiet", arguments->quiet, "No progress");
  command->footer(
      "Example:\n"
      "  agon join server.example.org:7000 --data xrays.safetensors --cert site-1.crt --key site-1.key --ca ca.crt\n"
      "Ctrl-C leaves the run, which goes on without this site.\n"
      "Without differential privacy (privacy.noise_multiplier), the server's operator can reconstruct this site's "
      "images.\n"
      "--check shows whether the run uses it.");
  command->callback([arguments] { join(*arguments); });
}

}  // namespace agon::cli
