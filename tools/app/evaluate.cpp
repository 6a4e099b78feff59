#include "tools/app/evaluate.h"

#include <spdlog/spdlog.h>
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
#include "tools/app/audit_data.h"
#include "tools/app/errors.h"
#include "tools/app/progress.h"
#include "tools/app/samples.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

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
  if (arguments.samples) settings.set_integer("eval.samples", *arguments.samples);
  if (!arguments.extractor.empty()) settings.set_text("eval.extractor", arguments.extractor);
  return settings;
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

}  // namespace

Scores evaluate(const EvalArguments& arguments, const Frontend& frontend) {
  check_range("--samples", arguments.samples, 2);
  const Settings settings = eval_settings(arguments);
  if (!std::filesystem::exists(arguments.source)) generator_file(arguments.source);  // Throws "not found".
  const auto device = open_device(arguments.device);
  ReadOptions options = read_options(settings);
  std::optional<Generator> generator;
  const auto open = [&] { generator.emplace(open_generator(device, arguments.source, frontend, arguments.mean)); };
  if (!run_folder_of(arguments.source).empty()) {  // Real images of mixed sizes get the generator's size.
    open();
    options.default_height = generator->spec().sample.height;
    options.default_width = generator->spec().sample.width;
  }
  const DataSource data = open_dataset(arguments.data, options, arguments.seed, frontend);
  std::optional<Dataset> generated = load_samples(arguments.source, data.train, options);
  // Report mismatches before spending time on training a feature extractor.
  if (data.train.is_points() && !arguments.extractor.empty())
    fail(ErrorCode::kUsage, "--extractor applies to images, but {} contains 2D points; remove --extractor",
         arguments.data);
  if (!data.train.windows().empty())
    frontend.print("agon: float samples are scored as images, with each channel's window in 256 levels\n");
  Progress progress(frontend);
  if (generated) {
    if (arguments.mean)
      fail(ErrorCode::kUsage, "--mean applies to a checkpoint, but {} contains samples; remove --mean",
           arguments.source);
    check_comparable(data.train, *generated);
    return Evaluator(device, settings, data, progress.extractor_watch()).evaluate(*generated);
  }
  if (!generator) open();
  check_comparable(data.train, generator->spec());
  warn_about_other_data(run_folder_of(arguments.source), generator->spec(), data.train);
  const DataSource real = rescale(data, generator->spec().units);
  generator->set_conditions(conditions_of(real.test ? *real.test : real.train, generator->spec().condition_channels));
  return Evaluator(device, settings, real, progress.extractor_watch()).evaluate(*generator, arguments.seed, 0);
}

}  // namespace agon::app
