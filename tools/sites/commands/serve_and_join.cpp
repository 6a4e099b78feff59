// agon serve and agon join.
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "datasets/name_list.h"
#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"
#include "tools/cli/train.h"
#include "tools/sites/join.h"
#include "tools/sites/serve.h"

namespace agon::cli {
namespace {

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
}

void add_metrics_option(CLI::App& command, std::string& address) {
  command
      .add_option("--metrics", address,
                  "Serve a health check (/healthz) and Prometheus metrics (/metrics); a bare port listens on 127.0.0.1")
      ->type_name("[HOST:]PORT");
}

/// Prints the report of `agon join --check`: the run's settings, what this site will send, and its costs and limits.
void print_terms(const SiteTerms& terms) {
  const auto& [site, offer, settings, cost, limits] = terms;
  print_stdout("{}\n", settings.to_toml());
  if (!offer.manifest && config_of(offer.settings).run.minutes > 0)
    print_stdout("The run's length follows from the server's speed; this assumes that of this machine.\n");
  if (!offer.manifest && offer.missing_sites > 0)
    print_stdout("Not all sites have joined; this assumes that the other {} have data like this one's.\n",
                 offer.missing_sites);
  print_stdout("sends      {}\n", site.to_json());
  for (const std::string& tensor : cost.outgoing) print_stdout("           {}\n", tensor);
  if (!main_program())
    print_stdout(
        "           and at the end, eight numbers on how well the generator and its teacher fit these images\n");
  print_stdout("memory     {} of {} (--max-memory)\n", format_bytes(cost.memory), format_bytes(limits.memory));
  print_stdout("disk       {} of {} (--max-disk)\n", format_bytes(cost.disk), format_bytes(limits.disk));
  print_stdout("threads    {} (--threads)\n", limits.threads);
  print_stdout("traffic    {} out, {} in\n", format_bytes(cost.sent), format_bytes(cost.received));
  std::fflush(stdout);
}

void print_check(const JoinArguments& arguments, bool as_json) {
  const CheckResult result = check_site(arguments, terminal(), as_json ? nullptr : print_terms);
  if (as_json)
    print_stdout("{}\n", json_text(result.to_json()));
  else
    print_stdout("settings   {}\n", result.consent());
  std::fflush(stdout);
  if (!arguments.quiet)
    print_stderr("agon: the server accepts this dataset; to join only with these settings, pass --consent {}\n",
                 result.consent());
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
  const auto allow_classes = [arguments](const std::vector<std::string>& lists) {
    for (const std::string& list : lists) std::ranges::copy(split_names(list), std::back_inserter(arguments->classes));
  };
  command
      ->add_option_function<std::vector<std::string>>(
          "--classes", allow_classes, "Names of the classes that sites may have (default: any, up to 1,000)")
      ->allow_extra_args(false)
      ->type_name("NAME,...");
  command->add_option("--rejoin-delay", arguments->rejoin_delay)->group("");  // for tests; not in the help
  add_metrics_option(*command, arguments->metrics);
  add_tls_options(*command, arguments->credentials);
  command->footer(
      "The server and the sites can learn about each site's images, and any of them can spoil the model.\n"
      "Create the TLS files with agon certificates. Without them, all sites must run on this machine.\n\n"
      "Examples:\n"
      "  agon serve --sites 3 --minutes 10 --listen 0.0.0.0:7000 \\\n"
      "    --cert keys/server.crt --key keys/server.key --ca keys/ca.crt\n"
      "  agon serve runs/first --set generator.init_from=runs/first --out runs/second \\\n"
      "    --sites 4 --listen 127.0.0.1:7000");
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
  const auto check_only = std::make_shared<bool>();
  command->add_flag("--check", *check_only, "Print the run's settings, memory and traffic, and exit without training");
  command
      ->add_option("--consent", arguments->consent,
                   "Send the names in the data without asking. The hash from --check also admits only those settings; "
                   "the one that a refusal prints admits only those names")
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
  add_trust_options(*command);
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
      "Names from the data, such as those of the classes, are sent only after a yes at a terminal, --classes or "
      "--consent.\n"
      "Ctrl-C leaves the run, which continues without this site.\n"
      "If /etc/agon/policy.toml exists, it overrides weaker flags.\n\n"
      "Examples:\n"
      "  agon join server.example.org:7000 --data xrays.safetensors --trust-server --check \\\n"
      "    --cert site-1.crt --key site-1.key --ca ca.crt");
  command->callback([=] {
    if (arguments->quiet) hide_read_progress();
    if (*check_only) return print_check(*arguments, *as_json);
    const JoinResult result = join(*arguments, terminal());
    if (*as_json) print_stdout("{}\n", json_text(result.to_json()));
  });
}

const CommandRegistration kServeCommand("serve", add_serve);
const CommandRegistration kJoinCommand("join", add_join);

}  // namespace
}  // namespace agon::cli
