// agon audit: measures whether samples are useful, and what they reveal about the training images.
#include <CLI/CLI.hpp>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>

#include "algorithms/metrics/audit.h"
#include "algorithms/train/run_folder.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/audit_data.h"
#include "tools/agon/common/audit_run.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/options.h"
#include "tools/agon/common/progress.h"
#include "tools/agon/common/samples.h"
#include "tools/agon/common/sources.h"
#include "tools/agon/report/audit_page.h"

namespace agon::cli {
namespace {

struct AuditArguments {
  std::string source, data, out, device = "auto";
  std::vector<std::string> reading;
  AuditOptions options;
  int threads = 0;
  bool site = false, json = false;
};

/// Returns the path of the page: --out, or audit.html in the run folder, or else in the current folder.
std::string audit_page_path(const AuditArguments& arguments) {
  const std::string out = arguments.out.empty()
                              ? (std::filesystem::path(run_folder_of(arguments.source)) / "audit.html").string()
                              : arguments.out;
  if (!out.ends_with(".html") && !out.ends_with(".htm"))
    fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .html", out);
  check_writable(out);
  return out;
}

void audit(AuditArguments arguments) {
  if (!std::filesystem::exists(arguments.source)) generator_file(arguments.source);  // Throws "not found".
  const std::string out = audit_page_path(arguments);
  const auto device = open_device(arguments.device, arguments.threads);
  const AuditSource real = open_audit_data(arguments.source, arguments.data, arguments.site, arguments.reading);
  arguments.options.run =
      open_audit_run(arguments.source, real.data, std::max<int64_t>(1, arguments.options.utility.max_workers));
  Progress progress;
  arguments.options.on_progress = [&](const std::string& stage, double done) { progress.show_stage(stage, done); };

  Audit result;
  if (const std::optional<Dataset> samples =
          load_samples(arguments.source, real.data.train, data_options(arguments.reading))) {
    if (arguments.options.samples > 0)
      fail(ErrorCode::kUsage, "--samples applies to a generator, but {} contains samples; remove --samples",
           arguments.source);
    result = audit_samples(device, *samples, real.data, arguments.options);
  } else {
    Generator generator = open_generator(device, arguments.source);
    result = audit_generator(device, generator, real.data, arguments.options);
  }
  result.notes.insert(result.notes.begin(), real.notes.begin(), real.notes.end());

  write_atomically(out, audit_page(result, arguments.source, real.name));
  if (arguments.json) {
    nlohmann::json json = result.to_json();
    json["page"] = out;
    return print_stdout("{}\n", json_text(json));
  }
  fmt::print("{}wrote {}; it shows real training images, so do not release it\n", audit_summary(result), out);
}

}  // namespace

void add_audit(CLI::App& program) {
  const auto arguments = std::make_shared<AuditArguments>();
  AuditOptions& options = arguments->options;
  CLI::App* command = program.add_subcommand(
      "audit", "Check whether samples are useful, and whether they copy or reveal training images");
  command
      ->add_option("RUN|SAMPLES", arguments->source,
                   "A run folder, a checkpoint in one, a generator file, a file of samples, or a folder of "
                   "images with one sub-folder per class")
      ->required();
  command->add_option("--data", arguments->data, "Real dataset that was trained on (default: that of the run)")
      ->type_name("PATH|NAME");
  command->add_flag("--site", arguments->site,
                    "--data is the data of a site, which trains on all of it instead of holding out a tenth (implied "
                    "for a run of `agon serve` and for a generator without its run)");
  command
      ->add_option("--out", arguments->out,
                   "Output file, a self-contained HTML page (default: RUN/audit.html, or audit.html without a run)")
      ->type_name("FILE.html");
  add_integer_option(*command, "--samples", options.samples, 1,
                     "Number of samples to generate and check (default: 20,000, of which 5,000 are checked for "
                     "copies; fewer for a costly generator)",
                     1'000'000)
      ->type_name("N");
  add_integer_option(*command, "--steps", options.utility.steps, 10,
                     "Training steps of each classifier, with 100 images each (default: 600)", 1'000'000)
      ->type_name("N");
  add_integer_option(*command, "--max-workers", options.utility.max_workers, 0,
                     "Most workers to train a classifier for on their own data alone, and most discriminators to "
                     "attack (default: 4)")
      ->type_name("N");
  add_seed_option(*command, options.seed, "Seed of the samples, the classifiers and the attacks (default: 1)");
  add_plugin_option(*command);
  command->add_option("--device", arguments->device, "Device: auto (default), cpu, cuda or cuda:K")
      ->type_name("DEVICE");
  add_integer_option(*command, "--threads", arguments->threads, 0, "CPU threads (default: 0, all cores)", 4096)
      ->type_name("N");
  command->add_flag("--json", arguments->json, "Print the result as JSON on one line");
  add_read_options(*command, arguments->reading);
  command->footer(
      "The page shows real training images: do not release it. The exit code is 0 even if copies are found; scripts "
      "should test flagged and inconclusive, in memorization and in each attack of membership.\n"
      "Examples:\n"
      "  agon audit runs/md-gan-mnist-mlp-1\n"
      "  agon audit fake.safetensors --data mnist/ --out audit.html");
  command->callback([arguments] {
    arguments->options.utility.seed = arguments->options.seed;
    audit(*arguments);
  });
}

}  // namespace agon::cli
