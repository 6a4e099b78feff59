// agon train, agon serve, agon join and agon summarize.
#include <cerrno>
#include <cstring>
#include <filesystem>

#include "algorithms/core/options.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/commands/options.h"
#include "tools/app/format.h"
#include "tools/app/outputs.h"
#include "tools/app/sites/join.h"
#include "tools/app/sites/serve.h"
#include "tools/app/summarize/summarize.h"
#include "tools/app/summarize/summary_page.h"

namespace agon::cli {
namespace {

/// Adds the flags that `agon train` and `agon serve` share, and returns where parsing stores --json.
std::shared_ptr<bool> add_training_options(CLI::App& command, TrainArguments& arguments) {
  add_settings_options(command, arguments);
  command.add_option("--out", arguments.out, "Run folder (default: runs/PRESET-SEED)")->type_name("DIR");
  command.add_flag("--resume", arguments.resume, "Resume from the latest checkpoint in the run folder");
  const auto as_json = add_json_flag(command, "Print the summary as JSON on the last line of stdout");
  command.add_flag("--quiet", arguments.quiet, "Do not print progress");
  return as_json;
}

void add_tls_options(CLI::App& command, Credentials& files) {
  command.add_option("--cert", files.certificate, "TLS certificate of this machine (PEM)")->type_name("FILE");
  command.add_option("--key", files.key, "Private key for --cert (PEM)")->type_name("FILE");
  command
      .add_option("--ca", files.authority, "Certificate of the CA that signed the server's and the sites' certificates")
      ->type_name("FILE");
  command
      .add_option("--crl", files.revocations,
                  "List of the certificates that the CA has revoked (PEM or DER); read again for each connection")
      ->type_name("FILE");
  command.add_flag("--insecure", files.insecure,
                   "Connect between machines without encryption or authentication; use only on a trusted network");
}

void add_metrics_option(CLI::App& command, std::string& address) {
  command
      .add_option("--metrics", address,
                  "Serve a health check (/healthz) and Prometheus metrics (/metrics); a bare port listens on 127.0.0.1")
      ->type_name("[HOST:]PORT");
}

void print_summary(const SummarizeArguments& arguments, bool as_json) {
  const std::string page = std::filesystem::path(arguments.out).replace_extension(".html");
  check_may_replace(page, terminal());
  const auto [summary, counts, ledger, is_repeated] = summarize(arguments, terminal());
  const nlohmann::json privacy = guarantee_of(summary);
  nlohmann::json result = {{"site", summary.site}, {"privacy", privacy}, {"ledger", ledger}, {"repeated", is_repeated}};
  result.update(counts);
  if (!arguments.check) {
    write_atomically(page, summary_page(summary, ledger));
    result.update({{"summary", arguments.out}, {"page", page}});
  }
  if (as_json) fmt::print("{}\n", json_text(result));
  if (is_repeated)
    print_stderr(
        "agon: {} has answered this request before; this is the same summary, at no cost, even if the data have "
        "changed. A new one needs another algorithm.request\n",
        summary.site);
  if (arguments.quiet) return;
  if (!privacy.is_null())
    print_stderr("agon: epsilon {:g} per {} at delta {:g}{}; the ledger has spent {:.3g} of {:g}\n",
                 summary.request.epsilon, summary.request.unit, summary.request.delta,
                 summary.aggregation.honest > 0 ? fmt::format(", or {:.3g} if all other sites collude",
                                                              privacy["epsilon_if_all_collude"].get<double>())
                                                : "",
                 ledger["epsilon"].get<double>(), ledger["max_epsilon"].get<double>());
  if (arguments.check) return print_stderr("agon: nothing was spent or written; to do so, leave out --check\n");
  print_stderr("agon: wrote {} ({}); {} shows all that is in it\n", arguments.out,
               format_bytes(static_cast<double>(std::filesystem::file_size(arguments.out))), page);
}

/// Calls `run`, which is train() or serve(), with signals as requests to stop. With `as_json`, prints the summary.
void run_training(const TrainArguments& arguments, bool as_json, const std::function<TrainResult()>& run) {
  if (arguments.quiet) hide_read_progress();
  const bool prints = as_json && communicator()->rank() == 0;
  terminal().on_waiting = reset_stop_handlers;
  terminal().on_stoppable = [prints](const std::string& folder) {
    install_stop_handlers(terminal().resume_hint(folder), [prints, summary = folder + "/summary.json"] {
      if (!std::filesystem::exists(summary)) return false;
      if (prints) fmt::print("{}\n", json_text(parse_json(read_text(summary))));
      if (std::fflush(stdout) != 0) fail(ErrorCode::kRun, "cannot write to stdout: {}", std::strerror(errno));
      return true;
    });
  };
  const TrainResult result = run();
  if (prints) fmt::print("{}\n", json_text(result.summary.to_json()));
}

void print_terms(const SiteTerms& terms) {
  const auto& [site, offer, settings, cost, limits] = terms;
  fmt::print("{}\n", printable(settings.to_toml(), /*keep_newlines=*/true));
  if (!offer.manifest && config_of(offer.settings).run.minutes > 0)
    fmt::print("The run's length follows from the server's speed; this assumes that of this machine.\n");
  if (!offer.manifest && offer.missing_sites > 0)
    fmt::print("Not all sites have joined; this assumes that the other {} have data like this one's.\n",
               offer.missing_sites);
  fmt::print("sends      {}\n", printable(site.to_json()));
  fmt::print("memory     {} of {} (--max-memory)\n", format_bytes(cost.memory), format_bytes(limits.memory));
  fmt::print("disk       {} of {} (--max-disk)\n", format_bytes(cost.disk), format_bytes(limits.disk));
  fmt::print("threads    {} (--threads)\n", limits.threads);
  fmt::print("traffic    {} out, {} in\n", format_bytes(cost.sent), format_bytes(cost.received));
  std::fflush(stdout);
}

void print_check(const JoinArguments& arguments, bool as_json) {
  const CheckResult result = check_site(arguments, terminal(), as_json ? nullptr : print_terms);
  if (as_json)
    fmt::print("{}\n", json_text(result.to_json()));
  else
    fmt::print("settings   {}\n", result.consent());
  std::fflush(stdout);
  if (!arguments.quiet)
    print_stderr("agon: the server accepts this dataset; to join only with these settings, pass --consent {}\n",
                 result.consent());
}

}  // namespace

void add_train(CLI::App& program) {
  const auto arguments = std::make_shared<TrainArguments>();
  CLI::App* command =
      program.add_subcommand("train", "Train a GAN on a dataset, with automatic settings, a preset or a file");
  const auto as_json = add_training_options(*command, *arguments);
  command
      ->add_option("--summaries", arguments->summaries,
                   "Train on these files of agon summarize, or on folders of them, in place of --data")
      ->type_name("FILE");
  command
      ->add_option("--ca", arguments->authority.certificate,
                   "Accept only summaries that are signed with a certificate of this CA")
      ->type_name("FILE");
  command
      ->add_option("--crl", arguments->authority.revocations,
                   "List of the certificates that this CA has revoked (PEM or DER)")
      ->type_name("FILE");
  command->footer(
      "Ctrl-C stops the run within seconds; --resume continues from its latest checkpoint.\n"
      "Examples:\n"
      "  agon train --data my-images/\n"
      "  agon train --data my-images/ --minutes 10 --workers 3\n"
      "  agon train md-gan-mnist-mlp --data mnist/ --seed 1\n"
      "  agon train md-gan-mnist-mlp --data mnist/ --set algorithm.kappa=1 --set world.workers=25 --out runs/k1\n"
      "  agon train --summaries site-1.safetensors site-2.safetensors --out runs/study\n"
      "  agon train mine.toml --data strokes --iterations 2000\n"
      "  agon train --resume --out runs/md-gan-mnist-mlp-1 --iterations 100000");
  command->callback([=] {
    terminal().resume_hint = [](const std::string& folder) {
      return "resume with: agon train --resume --out " + shell_quote(folder);
    };
    run_training(*arguments, *as_json, [&] { return train(*arguments, terminal()); });
  });
}

void add_serve(CLI::App& program) {
  const auto arguments = std::make_shared<ServeArguments>();
  CLI::App* command =
      program.add_subcommand("serve", "Run the server for federated training; sites connect with agon join");
  const auto as_json = add_training_options(*command, *arguments);
  command->get_option("--data")->description(
      "Dataset used only for evaluation (default: the preset's dataset, if it is found)");
  command->add_option("--sites", arguments->sites, "Number of sites in the run")->required()->type_name("K");
  command
      ->add_option("--continue-from", arguments->continue_from,
                   "Start from the settings and networks of an earlier run, with sites and data that may have changed")
      ->type_name("RUN");
  command
      ->add_option("--late", arguments->late,
                   "Number of sites that may join after the start; each must first register with agon join --check")
      ->type_name("L");
  command->add_option("--listen", arguments->listen, "Address to listen on; use 0.0.0.0:PORT for all interfaces")
      ->required()
      ->type_name("HOST:PORT");
  command
      ->add_option("--allow", arguments->allow,
                   "Names of the sites that may join (default: every certificate of the CA)")
      ->delimiter(',')
      ->allow_extra_args(false)
      ->type_name("NAME,...");
  command->remove_option(command->get_option("--classes"));  // Here it limits the sites, not --data.
  command
      ->add_option("--classes", arguments->classes,
                   "Names of the classes that sites may have (default: any, up to 1,000)")
      ->delimiter(',')
      ->allow_extra_args(false)
      ->type_name("NAME,...");
  command
      ->add_option("--max-workers", arguments->max_workers, "Number of workers that one site may bring (default: 32)")
      ->type_name("N");
  command
      ->add_option("--rejoin-delay", arguments->rejoin_delay,
                   "Time that a site waits after leaving twice in quick succession; doubles each time (default: 1)")
      ->type_name("SECONDS");
  add_metrics_option(*command, arguments->metrics);
  add_tls_options(*command, arguments->credentials);
  command->footer(
      "The server and the sites can learn about each site's images, and any of them can spoil the model.\n"
      "For differential privacy, see agon summarize.\n"
      "Create the TLS files with agon certificates. Without them, all sites must run on this machine,\n"
      "unless the server and all sites pass --insecure.\n\n"
      "Examples:\n"
      "  agon serve --sites 3 --minutes 10 --listen 0.0.0.0:7000 \\\n"
      "    --cert keys/server.crt --key keys/server.key --ca keys/ca.crt\n"
      "  agon serve --sites 4 --continue-from runs/first --out runs/second --listen 127.0.0.1:7000");
  command->callback([=] {
    terminal().resume_hint = [](const std::string&) { return "resume with the same command and --resume"; };
    run_training(*arguments, *as_json, [&] { return serve(*arguments, terminal()); });
  });
}

void add_join(CLI::App& program) {
  const auto arguments = std::make_shared<JoinArguments>();
  CLI::App* command = program.add_subcommand("join", "Join a run of agon serve as a site, and train on local data");
  command
      ->add_option("SERVER", arguments->server,
                   "HOST:PORT of the server; the site opens one outbound connection, and no port without --metrics")
      ->required();
  command
      ->add_option("--data", arguments->data,
                   "Dataset file or folder; a folder of .safetensors files gives one worker per file")
      ->required()
      ->type_name("PATH");
  command->add_flag("--trust-server", arguments->trust_server,
                    "Accept that the server and the other sites can learn about this site's images, or reconstruct "
                    "them, and that any of them can spoil the model; required");
  command
      ->add_option_function<std::string>("--max-epsilon",
                                         [](const std::string&) {
                                           fail(ErrorCode::kUsage,
                                                "agon join has no differential privacy, and so no --max-epsilon; to "
                                                "take part without trusting anybody, "
                                                "run agon summarize --max-epsilon, or else pass --trust-server");
                                         })
      ->group("");  // not in the help
  const auto only_checks = std::make_shared<bool>();
  command->add_flag("--check", *only_checks, "Print the run's settings, memory and traffic, and exit without training");
  command
      ->add_option("--consent", arguments->consent,
                   "Join only with the settings for which --check has printed this value")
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
  add_metrics_option(*command, arguments->metrics);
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
  const auto as_json = add_json_flag(*command, "Print the result as JSON on the last line of stdout");
  command->add_flag("--quiet", arguments->quiet, "Do not print progress");
  add_read_options(*command, arguments->reading);
  command->footer(
      "To take part without trusting anybody, use agon summarize instead.\n"
      "Ctrl-C leaves the run, which continues without this site.\n"
      "If /etc/agon/policy.toml exists, it overrides weaker flags.\n\n"
      "Examples:\n"
      "  agon join server.example.org:7000 --data xrays.safetensors --trust-server --check \\\n"
      "    --cert site-1.crt --key site-1.key --ca ca.crt");
  command->callback([=] {
    if (arguments->quiet) hide_read_progress();
    if (*only_checks) return print_check(*arguments, *as_json);
    const JoinResult result = join(*arguments, terminal());
    if (*as_json) fmt::print("{}\n", json_text(result.to_json()));
  });
}

void add_summarize(CLI::App& program) {
  const auto arguments = std::make_shared<SummarizeArguments>();
  CLI::App* command = program.add_subcommand(
      "summarize", "Write a site's private summary for agon train --summaries, without a network");
  command->add_option("REQUEST.toml", arguments->request,
                      "What the server asks for: epsilon, its unit, and the size, channels and classes of the images");
  command->add_option("--data", arguments->data, "Dataset file or folder")->required()->type_name("PATH");
  command->add_option("--out", arguments->out, "The summary; a page with the same name shows what is in it")
      ->required()
      ->check(writable)
      ->type_name("FILE.safetensors");
  command
      ->add_option("--max-epsilon", arguments->max_epsilon,
                   "Refuse a request that would bring the ledger above epsilon E, over all its summaries")
      ->type_name("E");
  command->add_option("--delta", arguments->delta, "Delta for --max-epsilon (default: 1e-5)")->type_name("D");
  command
      ->add_option(
          "--ledger", arguments->ledger,
          "Name of the budget to pay from, in ~/.local/state/agon/ledgers, or a folder if it has a / (default: "
          "default)")
      ->type_name("NAME|DIR/");
  command
      ->add_option("--unit", arguments->unit,
                   "What epsilon protects: an image, or a group such as a patient; group overrides the request")
      ->check(CLI::IsMember({"image", "group"}).description(""))
      ->type_name("image|group");
  command->add_flag("--trust-server", arguments->trust_server,
                    "Add no noise; the summary can then reveal single images");
  command->add_flag("--check", arguments->check, "Count the patients and what would be left out, and spend nothing");
  command->add_flag("--allow-hopeless", arguments->allow_hopeless,
                    "Spend the budget although the request expects too few records for useful samples");
  command
      ->add_option_function<std::vector<std::string>>(
          "--set",
          [arguments](const std::vector<std::string>& more) {
            std::ranges::copy(more, std::back_inserter(arguments->assignments));
          },
          "Override a key of the request (repeatable)")
      ->allow_extra_args(false)
      ->type_name("KEY=VALUE");
  command->add_option("--name", arguments->name, "Site name (default: the name in --cert, or that of the dataset)")
      ->type_name("NAME");
  command
      ->add_option("--cert", arguments->certificate, "Certificate of this site (PEM), with which the summary is signed")
      ->type_name("FILE");
  command->add_option("--key", arguments->key, "Private key for --cert (PEM)")->type_name("FILE");
  command
      ->add_option("--peers", arguments->peers,
                   "Certificates of all other sites; the server can then read only the sum of all summaries (secure "
                   "aggregation)")
      ->type_name("FILE");
  add_integer_option(*command, "--honest", arguments->honest, 0,
                     "Number of --peers that are trusted not to collude with the server, which lets this site add less "
                     "noise (default: 0)")
      ->type_name("H");
  const auto as_json =
      add_json_flag(*command, "Print the result as JSON on the last line of stdout; it is not private");
  command->add_flag("--quiet", arguments->quiet, "Do not print progress, and do not ask before spending");
  add_read_options(*command, arguments->assignments);
  add_force_flag(*command);
  command->footer(
      "Either --max-epsilon or --trust-server is required. The process gives up its access to the network before it "
      "opens the data.\nIf /etc/agon/policy.toml exists, it overrides weaker flags.\n\n"
      "Examples:\n"
      "  agon summarize request.toml --data scans/ --max-epsilon 3 --out site-1.safetensors\n"
      "  agon summarize request.toml --data scans/ --max-epsilon 3 --out site-1.safetensors \\\n"
      "    --cert site-1.crt --key site-1.key --peers site-2.crt site-3.crt --honest 2");
  command->callback([=] {
    if (arguments->quiet) hide_read_progress();
    print_summary(*arguments, *as_json);
  });
}

}  // namespace agon::cli
