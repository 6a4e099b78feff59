#include "tools/sample/evaluate.h"

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <sstream>

#include "algorithms/core/rights.h"
#include "algorithms/metrics/evaluation.h"
#include "algorithms/metrics/metrics.h"
#include "algorithms/train/run_files.h"
#include "algorithms/train/run_folder.h"
#include "datasets/class_names.h"
#include "datasets/convert/convert.h"
#include "datasets/float_samples.h"
#include "datasets/io/npz.h"
#include "datasets/pixel_text.h"
#include "engine/config/assignments.h"
#include "engine/io/files.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "tools/app/errors.h"
#include "tools/app/outputs.h"
#include "tools/app/sample_files.h"
#include "tools/app/samples.h"
#include "tools/app/sources.h"
#include "tools/app/train/progress.h"

namespace agon::app {
namespace {

/// Converts `arguments` to the settings that an Evaluator takes. The real data are read as the source's run read them.
Settings eval_settings(const EvalArguments& arguments) {
  Settings settings;
  settings.declare({{"data.path", "\"\"", "the real data"}, {"run.seed", "1", "seed"}});
  settings.declare(evaluation_options());
  settings.declare(read_keys());
  for (const std::string& assignment : read_like_run(arguments.source, arguments.data, arguments.reading))
    settings.set(assignment, "command line");
  settings.set_text("data.path", arguments.data);
  settings.set_integer("run.seed", static_cast<int64_t>(arguments.seed));
  if (arguments.samples) settings.set_integer("eval.samples", *arguments.samples);
  if (arguments.extractor_size) settings.set_integer("eval.size", *arguments.extractor_size);
  if (!arguments.extractor.empty()) settings.set_text("eval.extractor", arguments.extractor);
  download_if_unpinned(arguments.extractor);
  return settings;
}

/// Throws Error(kData) if the generator and the `real` data share some classes, and each has others too. Samples are
/// drawn only of the shared classes, so a class that is merely spelled differently would count as missing.
void check_classes_match(const SamplingSpec& spec, const Dataset& real) {
  const auto is_real = [&](const std::string& name) {
    return std::ranges::count(real.class_names(), name, utf8_text) > 0;
  };
  const std::string difference =
      class_difference(spec.class_names, "the generator", real.class_names(), real.name(), /*subset_is_fine=*/true);
  if (!difference.empty() && std::ranges::any_of(spec.class_names, is_real))
    fail(ErrorCode::kData, "{}; to score all classes as they are, write samples with agon sample, and evaluate these",
         difference);
}

/// Throws Error(kData) if the `real` data have another window than the data of the run, so that equal pixels mean other
/// values, unless the user has given the window. Prints the other differences, which the scores rightly measure.
void check_pixels_match(const SamplingSpec& spec, const Dataset& real, const EvalArguments& arguments,
                        const Frontend& frontend) {
  const auto differences = [&](const PixelInfo& of_run, const PixelInfo& of_real) {
    return pixel_differences(of_run, "the run's training data", of_real, real.name());
  };
  const PixelInfo pixels = real.pixel_info().released();
  if (spec.pixels.window && pixels.window && !assigns(arguments.reading, "data.window")) {
    PixelInfo with_other_window = spec.pixels;
    with_other_window.window = pixels.window;
    if (!differences(spec.pixels, with_other_window).empty())
      fail(ErrorCode::kData,
           "the window is {0} in the run's training data, but {1} in {2}, which would distort the scores; read or "
           "convert "
           "the data with --window {0}, or, if they have other units, confirm their window with --window {1}",
           window_text(*spec.pixels.window), window_text(*pixels.window), real.name());
  }
  for (const std::string& difference : differences(spec.pixels, pixels))
    frontend.print("agon: the scores also measure that {}\n", difference);
}

/// Holds the statistics of real features in the format of pytorch-fid.
struct StatisticsFile {
  FeatureStatistics statistics;
  std::string extractor_hash;  ///< empty in the files of other programs

  /// Reads `path`, or returns nullopt unless it is an .npz file with `mu` and `sigma`.
  static std::optional<StatisticsFile> read(const std::string& path) {
    if (!path.ends_with(".npz") || !std::filesystem::is_regular_file(path)) return std::nullopt;
    const auto file = std::make_shared<const MappedFile>(path);
    std::map<std::string, NamedArray> arrays;
    for (const NamedArray& array : parse_npz({file->bytes(), file}, path)) arrays[array.name] = array;
    if (!arrays.contains("mu") || !arrays.contains("sigma")) return std::nullopt;
    const NamedArray& mu = arrays["mu"];
    const NamedArray& sigma = arrays["sigma"];
    const NamedArray& hash = arrays["extractor_hash"];
    constexpr int64_t kMaxWidth = 8192;
    const bool is_mean = mu.type.is_float() && mu.shape.size() == 1 && mu.size() >= 1 && mu.size() <= kMaxWidth;
    const bool are_moments = is_mean && sigma.type.is_float() && sigma.shape == std::vector{mu.size(), mu.size()};
    if (!are_moments)
      fail(ErrorCode::kData, "expected floats mu [D] and sigma [D, D] in {}, got {} and {}; D may be at most {}", path,
           mu.text(), sigma.text(), kMaxWidth);
    const auto numbers = [&](const NamedArray& array) {
      const ArrayElements elements(array, path);
      std::vector<double> values(array.size());
      for (int64_t i = 0; i < array.size(); ++i) {
        values[i] = elements.number(i);
        if (!std::isfinite(values[i]))
          fail(ErrorCode::kData, "expected finite values in {} of {}, got {}", array.name, path, values[i]);
      }
      return values;
    };
    return StatisticsFile{statistics_from_moments(numbers(mu), numbers(sigma)),
                          hash.type.is_string() && hash.size() == 1 ? ArrayElements(hash, path).string(0) : ""};
  }

  void write(const std::string& path) const {
    const std::vector<double> covariance = covariance_of(statistics);
    write_npz(path, {{"mu", "<f8", {statistics.width}, std::as_bytes(std::span(statistics.mean))},
                     {"sigma", "<f8", {statistics.width, statistics.width}, std::as_bytes(std::span(covariance))},
                     {"extractor_hash", "|S16", {1}, std::as_bytes(std::span(extractor_hash))}});
  }
};

/// Writes the statistics of the evaluator's real features to `path` (--save-stats), unless that is empty.
void save_real_statistics(const Evaluator& evaluator, const std::string& path) {
  if (path.empty()) return;
  if (!evaluator.extractor()) fail(ErrorCode::kUsage, "--save-stats needs images and a feature extractor; remove it");
  StatisticsFile{evaluator.real_statistics(), evaluator.extractor()->hash()}.write(path);
}

/// Makes `options` read real images like the samples of `spec`. Images of mixed sizes get the generator's size.
void read_like_generator(ReadOptions& options, const SamplingSpec& spec) {
  options.default_height = spec.sample.height;
  options.default_width = spec.sample.width;
  options.condition_channels = spec.condition_channels;
  options.keeps_rgb = spec.sample.channels - options.condition_channels > 1;
}

/// Sets eval.extractor to default_extractor() unless the user has chosen one. Throws Error(kUsage) if the user has, and
/// the `real` data are points.
void choose_eval_extractor(Settings& settings, const EvalArguments& arguments, const Dataset& real,
                           const Frontend& frontend) {
  if (real.is_points() && !arguments.extractor.empty())
    fail(ErrorCode::kUsage, "--extractor applies to images, but {} contains 2D points; remove --extractor",
         arguments.data);
  if (!real.units().empty())
    frontend.print("agon: float samples are scored as images, with each channel's window in 256 levels\n");
  if (!arguments.extractor.empty()) return;
  const std::string model = default_extractor(
      real,
      "scoring with a small network trained on these data (`--extractor auto` silences this), which overlooks "
      "faults that DINOv2 and people see",
      frontend);
  if (!model.empty()) settings.set_text("eval.extractor", model);
}

/// Computes the Fréchet distance between the samples of `arguments.source`, a generator or a dataset, and the saved
/// feature statistics `real`. Throws Error(kData) if these come from another feature extractor.
Scores compare_with_statistics(const EvalArguments& arguments, const EvaluationOptions& options,
                               const StatisticsFile& real, const ReadOptions& reading, const Frontend& frontend) {
  if (arguments.all || !arguments.save_stats.empty())
    fail(ErrorCode::kUsage, "--all and --save-stats need real images, but {} holds their statistics", arguments.data);
  const auto device = open_device(arguments.device);
  Progress progress(frontend);
  Scores scores{.split = "all"};
  const auto checked_extractor = [&](const Shape& shape) {
    FeatureExtractor extractor = open_extractor(device, options, shape);
    extractor.watch(progress.extractor_watch());
    scores.describe(extractor);
    if (!real.extractor_hash.empty() && real.extractor_hash != scores.extractor_hash)
      fail(ErrorCode::kData,
           "{} comes from the feature extractor with the hash {}, but this one has {}; pass the --extractor and "
           "--extractor-size that it was saved with",
           arguments.data, real.extractor_hash, scores.extractor_hash);
    return extractor;
  };
  FeatureExtractor::Output output;
  if (holds_generator(arguments.source)) {
    Generator generator = open_generator(device, arguments.source, frontend, arguments.mean);
    const std::vector<int32_t> labels = generator.spec().cycled_labels(options.samples);
    output = checked_extractor(generator.spec().sample)
                 .extract(generator.images(labels, arguments.seed, RandomStream::kEvaluation, 0), options.samples);
  } else {
    ReadOptions without_split = reading;
    without_split.hold_out = false;
    const Dataset samples = quantize(open_dataset(arguments.source, without_split, arguments.seed, frontend)).train;
    const std::vector<int32_t> indices = evaluation_indices(samples, arguments.samples.value_or(samples.count()));
    output = checked_extractor({samples.height(), samples.width(), samples.channels()}).extract(samples, indices);
  }
  if (output.width != real.statistics.width)
    fail(ErrorCode::kData,
         "{} has the statistics of {} features, but the extractor has {}; pass the --extractor that it "
         "was made with",
         arguments.data, real.statistics.width, output.width);
  scores.samples = output.count;
  scores.fd = frechet_distance(feature_statistics(output.features, output.count, output.width), real.statistics);
  return scores;
}

}  // namespace

std::string default_extractor(const Dataset& real, const std::string& without, const Frontend& frontend) {
  const int64_t side = std::min(real.height(), real.width());
  const bool is_large_enough = (real.channels() == 3 && side >= 16) || (real.channels() == 1 && side >= 32);
  if (real.is_float() || !is_large_enough) return "";
  const std::string reason = model_problem(kDinov2);
  if (reason.empty()) return kDinov2;
  frontend.print("agon: {}: {}\n", without, reason);
  return "";
}

Scores evaluate(const EvalArguments& arguments, const Frontend& frontend) {
  check_range("--samples", arguments.samples, 2);
  if (!arguments.save_stats.empty() && !arguments.save_stats.ends_with(".npz"))
    fail(ErrorCode::kUsage, "--save-stats is {}, expected a name that ends in .npz", arguments.save_stats);
  Settings settings = eval_settings(arguments);
  if (!std::filesystem::exists(arguments.source)) generator_file(arguments.source);  // Throws "not found".
  check_not_overwriting(arguments.save_stats, arguments.source);
  const OutputCheck check =
      check_may_replace(arguments.save_stats, frontend, datasets_of(arguments.source, {arguments.data}));
  ReadOptions options = read_options(settings);
  // --data may name saved feature statistics instead of real images.
  if (const std::optional<StatisticsFile> real = StatisticsFile::read(arguments.data)) {
    if (arguments.extractor.empty()) settings.set_text("eval.extractor", kDinov2);
    return compare_with_statistics(arguments, settings.get<EvaluationOptions>(), *real, options, frontend);
  }
  const auto device = open_device(arguments.device);
  std::optional<Generator> generator;
  const auto load_generator = [&] {
    generator.emplace(open_generator(device, arguments.source, frontend, arguments.mean));
  };
  if (holds_generator(arguments.source) || !run_folder_of(arguments.source).empty()) {
    load_generator();
    read_like_generator(options, generator->spec());
  }
  const DataSource data = open_dataset(arguments.data, options, arguments.seed, frontend);
  const std::optional<Dataset> samples = load_samples(arguments.source, data.train, options);
  choose_eval_extractor(settings, arguments, data.train, frontend);

  // Both branches report mismatches before they create the Evaluator, which may have to train a feature extractor.
  Progress progress(frontend);
  const EvaluationScope scope{.by_class = true, .all_real = arguments.all || !arguments.save_stats.empty()};
  if (samples) {
    if (arguments.mean)
      fail(ErrorCode::kUsage, "--mean applies to a checkpoint, but {} contains samples; remove --mean",
           arguments.source);
    check_comparable(data.train, *samples);
    if (scope.all_real && !arguments.samples)
      settings.set_integer("eval.samples", std::min<int64_t>(samples->count(), 1'000'000));
    Evaluator evaluator(device, settings, data, progress.extractor_watch(), /*fallback_folder=*/"", scope);
    save_real_statistics(evaluator, arguments.save_stats);
    return evaluator.evaluate(*samples);
  }
  if (!generator) load_generator();
  check_comparable(data.train, generator->spec());
  check_classes_match(generator->spec(), data.train);
  if (!run_folder_of(arguments.source).empty()) check_pixels_match(generator->spec(), data.train, arguments, frontend);
  const DataSource real = rescale(data, generator->spec().units);
  generator->set_conditions(detail::conditions_of(real.test ? *real.test : real.train, generator->spec()));
  Evaluator evaluator(device, settings, real, progress.extractor_watch(), /*fallback_folder=*/"", scope);
  save_real_statistics(evaluator, arguments.save_stats);
  return evaluator.evaluate(*generator, arguments.seed, /*iteration=*/0);
}

}  // namespace agon::app
