// agon eval: computes the scores of a trained generator, or of samples from any source.
#include <spdlog/spdlog.h>
#include <CLI/CLI.hpp>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <sstream>

#include "algorithms/metrics/evaluation.h"
#include "algorithms/train/run_folder.h"
#include "datasets/class_names.h"
#include "datasets/float_samples.h"
#include "datasets/formats/pixel_info.h"
#include "datasets/read_options.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/audit_data.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/options.h"
#include "tools/agon/common/progress.h"
#include "tools/agon/common/samples.h"
#include "tools/agon/common/sources.h"
#include "tools/agon/report/scores.h"

namespace agon::cli {
namespace {

struct EvalArguments {
  std::string source, data, extractor, device = "auto";
  std::vector<std::string> reading;
  int64_t samples = 0;
  uint64_t seed = 1;
  bool mean = false, json = false;
};

Settings eval_settings(const EvalArguments& arguments) {
  Settings settings;
  settings.declare({{"data.path", "\"\"", "the real data"}, {"run.seed", "1", "seed"}});
  settings.declare(evaluation_options());
  settings.declare(read_keys());
  for (const std::string& assignment :
       read_like_run(run_folder_of(arguments.source), arguments.data, arguments.reading))
    settings.set(assignment, "command line");
  settings.set_text("data.path", arguments.data);
  settings.set_integer("run.seed", static_cast<int64_t>(arguments.seed));
  if (arguments.samples != 0) settings.set_integer("eval.samples", arguments.samples);
  if (!arguments.extractor.empty()) settings.set_text("eval.extractor", arguments.extractor);
  return settings;
}

void print_scores(const Scores& scores) {
  if (scores.real_samples > 0)
    fmt::print("{} samples against {} real ones ({} split); scores are comparable only at equal sample counts\n",
               format_count(scores.samples), format_count(scores.real_samples), scores.split);
  else if (scores.samples > 0)
    fmt::print("{} samples\n", format_count(scores.samples));
  if (!scores.extractor.empty())
    fmt::print("feature extractor trained on {}, {}hash {}\n", scores.extractor,
               scores.extractor_accuracy ? fmt::format("accuracy {:.2f}%, ", 100 * *scores.extractor_accuracy) : "",
               scores.extractor_hash);
  if (const std::string remark = scores.caveat(); !remark.empty()) fmt::print("{}\n", remark);
  const nlohmann::json values = scores.to_json();
  for (const ScoreKind& score : kScores) {
    if (!values.contains(score.key)) continue;
    const std::string value = std::string_view(score.key) == "modes"
                                  ? fmt::format("{}/{}", *scores.modes, scores.modes_total.value_or(0))
                                  : format_number(values[score.key].get<double>());
    const auto error = scores.standard_error.find(score.key);
    fmt::print("  {:<14}{:>10} {:<10}   {}, {}\n", score.key, value,
               error == scores.standard_error.end() ? "" : "± " + format_number(error->second), score.title,
               score.note);
  }
}

/// Returns the properties of a run's training data, from the comments at the top of its config.toml.
PixelInfo recorded_pixel_info(const std::string& run) {
  constexpr std::string_view kStart = "# Data: ";
  std::istringstream config(read_text(run + "/config.toml"));
  std::vector<std::string> notes;
  for (std::string line; std::getline(config, line) && line.starts_with(kStart);)
    notes.push_back(line.substr(kStart.size()));
  return pixel_info(notes);
}

/// Warns if the real data have other classes than the generator, or other pixels than the data of its run.
void warn_about_other_data(const std::string& run, const GeneratorSpec& spec, const Dataset& real) {
  if (!run.empty())
    warn_about_pixels(recorded_pixel_info(run), "the run's training data", pixel_info(real.notes()), real.name());
  if (const std::string message = class_difference(spec.class_names, "the generator", real.class_names(), real.name(),
                                                   /*subset_is_fine=*/false);
      !message.empty())
    spdlog::warn("warning: {}", message);
}

void evaluate(const EvalArguments& arguments) {
  const Settings settings = eval_settings(arguments);
  if (!std::filesystem::exists(arguments.source)) generator_file(arguments.source);  // Throws "not found".
  const auto device = open_device(arguments.device);
  ReadOptions options = read_options(settings);
  std::optional<Generator> generator;
  const auto open = [&] { generator.emplace(open_generator(device, arguments.source, arguments.mean)); };
  if (!run_folder_of(arguments.source).empty()) {  // Real images of mixed sizes get the generator's size.
    open();
    options.default_height = generator->spec().sample.height;
    options.default_width = generator->spec().sample.width;
  }
  const DataSource data = open_dataset(arguments.data, options, arguments.seed);
  std::optional<Dataset> generated = load_samples(arguments.source, data.train, options);
  const auto print = [&](const Scores& scores) {
    arguments.json ? print_stdout("{}\n", json_text(scores.complete_json())) : print_scores(scores);
  };
  // Report mismatches before spending time on training a feature extractor.
  if (data.train.is_points() && !arguments.extractor.empty())
    fail(ErrorCode::kUsage, "--extractor applies to images, but {} contains 2D points; remove --extractor",
         arguments.data);
  if (!data.train.windows().empty())
    print_stderr("agon: float samples are scored as images, with each channel's window in 256 levels\n");
  Progress progress;
  if (generated) {
    if (arguments.mean)
      fail(ErrorCode::kUsage, "--mean applies to a checkpoint, but {} contains samples; remove --mean",
           arguments.source);
    check_comparable(data.train, *generated);
    return print(Evaluator(device, settings, data, progress.extractor_watch()).evaluate(*generated));
  }
  if (!generator) open();
  check_comparable(data.train, generator->spec());
  warn_about_other_data(run_folder_of(arguments.source), generator->spec(), data.train);
  const DataSource real = rescale(data, generator->spec().units);
  print(Evaluator(device, settings, real, progress.extractor_watch()).evaluate(*generator, arguments.seed, 0));
}

}  // namespace

void add_eval(CLI::App& program) {
  const auto arguments = std::make_shared<EvalArguments>();
  CLI::App* command = program.add_subcommand("eval", "Evaluate a generator or its samples against real data");
  command
      ->add_option("RUN|CHECKPOINT", arguments->source,
                   "A run folder, a checkpoint in one, a generator file, a file of samples, or a folder of "
                   "images (resized to match the real ones)")
      ->required();
  command->add_option("--data", arguments->data, "Real dataset to compare with")->type_name("PATH|NAME")->required();
  command
      ->add_option("--extractor", arguments->extractor,
                   "Feature extractor from `agon extractor` or `agon data convert inception` (default: train one on "
                   "the dataset and cache it)")
      ->type_name("FILE");
  add_integer_option(*command, "--samples", arguments->samples, 2, "Number of samples (default: 500, as in the papers)")
      ->type_name("N");
  command->add_flag("--mean", arguments->mean,
                    "Evaluate the average of all workers' generator weights (FedAvg); needs a checkpoint");
  add_seed_option(*command, arguments->seed, "Seed of the latent vectors (default: 1)");
  add_plugin_option(*command);
  command->add_option("--device", arguments->device, "Device: auto (default), cpu, cuda or cuda:K")
      ->type_name("DEVICE");
  command->add_flag("--json", arguments->json, "Print the scores as JSON on one line");
  add_read_options(*command, arguments->reading);
  command->footer(
      "The real data are read with the run's data.size, data.window and so on, unless flags override them.\n"
      "Examples:\n"
      "  agon eval runs/md-gan-mnist-mlp-1 --data mnist/ --samples 10000\n"
      "  agon eval theirs/ --data mnist/                 images generated by another program");
  command->callback([arguments] { evaluate(*arguments); });
}

}  // namespace agon::cli
