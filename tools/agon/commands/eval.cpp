// agon eval: scores of a trained generator, or of images that came from elsewhere.
#include <CLI/CLI.hpp>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>

#include "algorithms/metrics/evaluation.h"
#include "algorithms/train/run_folder.h"
#include "datasets/dataset.h"
#include "datasets/formats/reader.h"
#include "datasets/image/image.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/options.h"
#include "tools/agon/common/progress.h"
#include "tools/agon/common/sources.h"
#include "tools/agon/report/scores.h"

namespace agon::cli {
namespace {

struct EvalArguments {
  std::string source, data, extractor, device = "auto";
  int64_t samples = 0;
  uint64_t seed = 1;
  bool mean = false, json = false;
};

Settings score_settings(const EvalArguments& arguments) {
  Settings settings;
  settings.declare({{"data.path", "\"\"", "the real data"}, {"run.seed", "1", "seed"}});
  settings.declare(evaluation_options());
  settings.set_text("data.path", arguments.data);
  settings.set_integer("run.seed", static_cast<int64_t>(arguments.seed));
  if (arguments.samples != 0) settings.set_integer("eval.samples", arguments.samples);
  if (!arguments.extractor.empty()) settings.set_text("eval.extractor", arguments.extractor);
  return settings;
}

void print_scores(const Scores& scores) {
  if (scores.real_samples > 0)
    fmt::print("{} samples against {} real ones ({}); compare only with scores of as many\n",
               format_count(scores.samples), format_count(scores.real_samples), scores.split);
  else if (scores.samples > 0)
    fmt::print("{} samples\n", format_count(scores.samples));
  if (!scores.extractor.empty())
    fmt::print(
        "feature extractor trained on {}, {}{}\n", scores.extractor,
        scores.extractor_accuracy ? fmt::format("which recognizes {:.2f}%, ", 100 * *scores.extractor_accuracy) : "",
        scores.extractor_hash);
  if (const std::string remark = scores.remark(); !remark.empty()) fmt::print("{}\n", remark);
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

/// Gray images as color ones, or the other way round: some programs save only one kind.
Dataset in_channels(const Dataset& images, int64_t channels) {
  const int64_t from = images.channels(), pixels = images.height() * images.width();
  if (images.is_points() || from == channels || std::min(from, channels) != 1 || std::max(from, channels) != 3)
    return images;
  const auto values = std::make_shared<std::vector<uint8_t>>(images.count() * channels * pixels);
  for (int64_t i = 0; i < images.count(); ++i)
    convert_planes(images.images() + i * from * pixels, from, values->data() + i * channels * pixels, channels, pixels);
  return Dataset({.name = images.name(),
                  .count = images.count(),
                  .channels = channels,
                  .height = images.height(),
                  .width = images.width(),
                  .images = values->data(),
                  .storage = values});
}

/// Images or points that somebody has made; none if the source is a generator. Those of a folder are scaled as real
/// ones are.
std::optional<Dataset> made_elsewhere(const EvalArguments& arguments, const Dataset& real) {
  const std::filesystem::path source(arguments.source);
  const bool is_run = exists(source / "config.toml") || exists(source / "generator.safetensors");
  if (is_directory(source) && !is_run) {
    const int64_t side = !real.is_points() && real.height() == real.width() ? real.height() : 0;
    return in_memory(read_raw(recognized(source), source, {.size = side}).train);
  }
  const std::string file = generator_file(arguments.source);
  if (std::filesystem::path(file).extension() != ".safetensors")
    fail(ErrorCode::kUsage, "{} is no .safetensors file; expected one, a run folder or a folder of pictures", file);
  const SafetensorsFile contents = SafetensorsFile::open(file);
  if (!contents.contains("images")) return std::nullopt;
  return load_data(file, arguments.seed).train;
}

void evaluate(const EvalArguments& arguments) {
  const Settings settings = score_settings(arguments);
  if (!std::filesystem::exists(arguments.source)) generator_file(arguments.source);  // says so
  const auto device = open_device(arguments.device);
  const DataSource data = open_data(settings);
  std::optional<Dataset> generated = made_elsewhere(arguments, data.train);
  const auto print = [&](const Scores& scores) {
    arguments.json ? fmt::print("{}\n", json_text(scores.complete_json())) : print_scores(scores);
  };
  // What does not fit is said before a feature extractor is trained.
  if (data.train.is_points() && !arguments.extractor.empty())
    fail(ErrorCode::kUsage, "--extractor is for images, but {} holds points, which need no scorer", arguments.data);
  Progress progress;
  if (generated) {
    if (arguments.mean) fail(ErrorCode::kUsage, "--mean is for a checkpoint, but {} holds samples", arguments.source);
    generated = in_channels(*generated, data.train.channels());
    check_comparable(data.train, *generated);
    return print(Evaluator(device, settings, data, progress.extractor_watch()).evaluate(*generated));
  }
  Generator generator = open_generator(device, arguments.source, arguments.mean);
  check_comparable(data.train, generator.spec());
  print(Evaluator(device, settings, data, progress.extractor_watch()).evaluate(generator, arguments.seed, 0));
}

}  // namespace

void add_eval(CLI::App& program) {
  const auto arguments = std::make_shared<EvalArguments>();
  CLI::App* command = program.add_subcommand("eval", "Scores a generator against real data");
  command
      ->add_option("RUN|CHECKPOINT", arguments->source,
                   "A run folder, a checkpoint in one, a generator file, or images: a packed file, or a folder, whose "
                   "images are scaled as the real ones are")
      ->required();
  command->add_option("--data", arguments->data, "The real data")->type_name("PATH|NAME")->required();
  command
      ->add_option(
          "--extractor", arguments->extractor,
          "A file of `agon extractor` or `agon data convert inception` (default: trained once for the data, cached)")
      ->type_name("FILE");
  add_integer_option(*command, "--samples", arguments->samples, 2, "How many samples (default 500, as in the papers)")
      ->type_name("N");
  command->add_flag("--mean", arguments->mean,
                    "Of a checkpoint: averages the weights of all workers' generators first");
  add_seed_option(*command, arguments->seed, "Of the noise");
  add_plugin_option(*command);
  command->add_option("--device", arguments->device, "auto, cpu, cuda or cuda:K")->type_name("DEVICE");
  command->add_flag("--json", arguments->json, "As JSON on one line");
  command->footer(
      "Examples:\n"
      "  agon eval runs/md-gan-mnist-mlp-1 --data mnist/ --samples 10000\n"
      "  agon eval theirs/ --data mnist/                 a folder of images that another program has made");
  command->callback([arguments] { evaluate(*arguments); });
}

}  // namespace agon::cli
