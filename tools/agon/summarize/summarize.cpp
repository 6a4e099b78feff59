// agon summarize.
#include <filesystem>

#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/commands/options.h"
#include "tools/app/format.h"
#include "tools/app/summarize/summarize.h"
#include "tools/report/report_page.h"
#include "tools/report/summary/summary_page.h"

namespace agon::cli {
namespace {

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

void add_summarize(CLI::App& program) {
  const auto arguments = std::make_shared<SummarizeArguments>();
  CLI::App* command = program.add_subcommand(
      "summarize", "Write a site's private summary, without a network (experimental and not independently audited)");
  command->add_option("REQUEST.toml", arguments->request,
                      "What the server asks for: epsilon, and the size, channels and classes of the images");
  command->add_option("--data", arguments->data, "CSV table of the images (see agon data index), or file of arrays")
      ->required()
      ->type_name("PATH");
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
                   "What epsilon protects: an image, or a group such as a patient; required with --max-epsilon")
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
  command->add_option("--name", arguments->name, "Site name (default: the name in --cert, or else a hash)")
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
      "  agon summarize request.toml --data scans.csv --unit group --max-epsilon 3 --out site-1.safetensors\n"
      "  agon summarize request.toml --data scans.csv --unit group --max-epsilon 3 --out site-1.safetensors \\\n"
      "    --cert site-1.crt --key site-1.key --peers site-2.crt site-3.crt --honest 2");
  command->callback([=] {
    if (arguments->quiet) hide_read_progress();
    print_summary(*arguments, *as_json);
  });
}

[[maybe_unused]] const auto kSummaryPage =
    page_of_summary_file = [](const std::string& path) { return summary_page(DataSummary::load(path)); };
const CommandRegistration kSummarizeCommand("summarize", add_summarize);

}  // namespace
}  // namespace agon::cli
