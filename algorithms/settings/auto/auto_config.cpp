// The preset `auto`: selects an algorithm, a budget and a recipe (recipes.cpp), and warns about the result.
#include "algorithms/settings/auto/auto_config.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/presets/resolve_settings.h"
#include "algorithms/settings/auto/auto_rules.h"
#include "algorithms/train/coverage.h"
#include "algorithms/train/plan.h"
#include "engine/config/toml.h"

namespace agon {

namespace auto_rules {

void set_default(Settings& settings, const std::string& key, const nlohmann::json& value) {
  settings.raw(key);  // Throws if there is no such key.
  settings.declare({{key, to_toml(value)}});
}

FlopEstimate run_flops(Settings settings, const DataShape& data) {
  if (!algorithm_of(settings).takes_turns) return estimate_flops(settings, data);
  const auto steps = static_cast<double>(config_of(settings).algorithm.local_steps);
  settings.set_integer("algorithm.local_steps", 1);
  const FlopEstimate flops = estimate_flops(settings, data);
  return {.once = flops.once, .per_iteration = steps * flops.per_iteration};
}

int64_t active_discriminators(const Settings& settings) {
  return algorithm_of(settings).takes_turns ? 1 : model_owners(settings);
}

}  // namespace auto_rules

namespace {

using namespace auto_rules;
using nlohmann::json;

// The largest float sample that the automatic networks support, in values per channel.
constexpr int64_t kMaxAutoValues = 256 * 256;

// Fractions of the FLOP budget that a teacher gets. They buy about 1,000 teacher steps on images of 64 x 64 pixels.
constexpr double kClassTeacherShare = 1. / 8;
constexpr double kMaskTeacherShare = 1. / 4;

// ---- The algorithm ------------------------------------------------------------------------------------------------

/// Returns true for 8-bit images of at least 32 x 32 pixels.
bool is_large_image(const DataShape& data) {
  return !data.is_float && std::min(data.sample.height, data.sample.width) >= kMinLargeSide;
}

/// Returns true if the algorithm cyclic should replace md-gan, which is the case for large images or attributes at
/// sites. There, md-gan sends 24 times as many bytes for images of 64 x 64 pixels
/// (docs/results/ranking.md), and would have to send the attributes to the server. Returns false if the
/// user has set a key that only md-gan has, such as algorithm.aggregation.
bool prefers_cyclic(const Settings& settings, const DataShape& data) {
  const std::vector<Settings::Option>& cyclic_options = algorithm_kind("cyclic").options;
  const auto asks_for_md_gan = [&](const Settings::Option& option) {
    return settings.is_set(option.key) && std::ranges::count(cyclic_options, option.key, &Settings::Option::key) == 0;
  };
  const bool has_sites = !data.workers.empty();
  const bool suits_cyclic = is_large_image(data) || !data.annotations.attributes.empty();
  return has_sites && suits_cyclic && std::ranges::none_of(algorithm_of(settings).options, asks_for_md_gan);
}

// ---- The budget -----------------------------------------------------------------------------------------------------

/// Returns the number of generator steps in one iteration. It exceeds 1 only if the workers take turns, as in cyclic.
int64_t steps_per_turn(const Settings& settings) {
  return algorithm_of(settings).takes_turns ? config_of(settings).algorithm.local_steps : 1;
}

/// Returns the fewest iterations that give recognizable samples.
int64_t recognizable_iterations(const Settings& settings) {
  constexpr int64_t kMinSteps = 500;
  const int64_t steps = steps_per_turn(settings);
  return algorithm_of(settings).iterates_over_epochs ? 1 : (kMinSteps + steps - 1) / steps;
}

/// The most epochs that a budget may buy. In runs up to this length on 300 training images, the generator did not copy
/// them (docs/results/suite.md).
constexpr double kMaxEpochs = 2000;

/// Returns the number of iterations that make kMaxEpochs epochs. The limit was measured only for the automatic
/// generators of the recipes "small" and "images", so other runs get infinity.
double iteration_limit(Settings settings, const DataShape& data) {
  const RunConfig& config = config_of(settings);
  const bool is_measured_recipe = config.run.recipe == "small" || config.run.recipe == "images";
  if (config.generator.net != "auto" || data.sample.flat() || !is_measured_recipe) return INFINITY;
  settings.set_integer("run.iterations", 1);
  return std::ceil(kMaxEpochs / planned_epochs(settings, data));
}

/// Appends to `warnings` if the run is too short for the size of its images, or so long that it may copy them.
void warn_of_length(const Settings& settings, const DataShape& data, std::vector<std::string>& warnings) {
  const double limit = iteration_limit(settings, data);
  if (std::isinf(limit)) return;
  const int64_t iterations = iterations_of(settings);
  if (iterations >= limit) {
    warnings.push_back(fmt::format(
        "the run {} {:.0f} epochs, because {} images may be copied after that; add images, and run `agon "
        "audit` before releasing samples",
        iterations > limit ? "should not exceed" : "leaves the rest of its budget unspent at", kMaxEpochs, data.count));
  } else if (is_large_image(data) && config_of(settings).generator.init_from.empty()) {
    const double tflop = run_flops(settings, data).total(iterations) / 1e12;
    const double enough = sufficient_tflop(data.sample);
    if (tflop < 0.6 * enough)  // The margin allows for the noise in two timings of --minutes.
      warnings.push_back(
          fmt::format("images of {} x {} pixels need about {:.0f} TFLOP, but the run has {:.3g}, so expect blurs or "
                      "streaks; lengthen it, or lower --size",
                      data.sample.height, data.sample.width, std::ceil(enough), tflop));
  }
  // A run that --resume extends keeps the discriminator that was chosen for its first length.
  if (const double epochs = planned_epochs(settings, data);
      epochs > kManyEpochs && !data.is_float && !has_augmentation(settings))
    warnings.push_back(
        fmt::format("the run has {:.0f} epochs without augmentation, and may copy its images after {}; start a new "
                    "one with the automatic discriminator, or run `agon audit` before releasing samples",
                    epochs, kManyEpochs));
}

/// Returns the fraction of the FLOP budget that the teacher gets, or 0 if the run needs no teacher. Masks always need
/// one. Classes get one only for an automatic class-conditional generator of large images.
double teacher_share(const Settings& settings, const DataShape& data) {
  if (data.sample.flat()) return 0;
  if (data.annotations.mask_channels() > 0) return kMaskTeacherShare;
  const RunConfig::Gan& gan = config_of(settings).gan;
  const auto has_two_classes = [](const std::vector<int64_t>& counts) {
    return std::ranges::count_if(counts, [](int64_t count) { return count > 0; }) > 1;
  };
  const bool generates_classes = data.classes > 1 && gan.conditional != "no" && gan.condition_channels == 0;
  if (!is_automatic(settings, "generator") || !is_large_image(data) || !generates_classes) return 0;
  // The teacher is trained by FedAvg, which cannot learn to tell classes apart if each worker has only one.
  const bool a_worker_has_two_classes = data.workers.empty() ? config_of(settings).data.partition.kind != "one-class"
                                                             : std::ranges::any_of(data.workers, has_two_classes);
  return a_worker_has_two_classes ? kClassTeacherShare : 0;
}

/// Sets teacher.steps to as many steps as the fraction `share` of the run's FLOPs buys. A teacher that only classifies
/// is left out if it would get too few steps to improve the labels.
void choose_teacher_steps(Settings& settings, const Problem& problem, const DataShape& data, double share) {
  constexpr double kMinClassSteps = 200;
  constexpr double kMaxTeacherSteps = 4000;
  const double flops = config_of(settings).run.iterations.word == "auto"
                           ? problem.tflop * 1e12
                           : run_flops(settings, data).total(iterations_of(settings)) / (1 - share);
  settings.set_integer("teacher.steps", 1);  // so that teacher_flops() returns the cost of one step
  const double steps = std::floor(share * flops / teacher_flops(settings, data));
  const bool is_needless = steps < kMinClassSteps && data.annotations.mask_channels() == 0;
  settings.set_integer("teacher.steps", is_needless ? 0 : std::llround(std::clamp(steps, 1., kMaxTeacherSteps)));
}

/// Shortens the default length of a communication round, if the run would otherwise end before each worker has had its
/// turns.
void fit_rounds(Settings& settings, const DataShape& data) {
  const char* const key = "algorithm.round_iterations";
  if (!settings.has(key) || settings.is_set(key) || settings.integer(key) == 0) return;
  const int64_t needed = min_iterations(settings, data, kBudgetTurns);
  if (const int64_t iterations = iterations_of(settings); iterations < needed)
    set_default(settings, key, std::max<int64_t>(1, settings.integer(key) * iterations / needed));
}

/// Throws unless automatic networks exist for the `problem`.
void check_supported(const Settings& settings, const Problem& problem) {
  if (config_of(settings).gan.condition_channels > 0)
    fail(ErrorCode::kUsage,
         "automatic settings have no networks for gan.condition_channels; give generator.layers and "
         "discriminator.layers, as tools/examples/networks/pix2pix.toml does");
  if (problem.is_float && problem.pixels() > kMaxAutoValues)
    fail(ErrorCode::kData,
         "the samples are {}, but automatic settings support at most {} values in a channel; cut or downsample them",
         problem.image.text(), kMaxAutoValues);
  if (!problem.is_float && std::max(problem.image.height, problem.image.width) > kMaxAutoSide)
    fail(ErrorCode::kData,
         "the images are {0}, but automatic settings support at most {1} x {1} pixels; shrink them with --size, such "
         "as --size 64",
         problem.image.text(), kMaxAutoSide);
}

/// Sets the defaults of how often a run evaluates, writes samples and logs, and makes evaluations cheap: one then costs
/// as much as a few iterations.
void choose_intervals(Settings& settings, const Problem& problem) {
  // Intervals are rounded up to a multiple of `unit` iterations, which is smaller where an iteration has many steps.
  int64_t unit = 100;
  if (algorithm_of(settings).iterates_over_epochs)
    unit = 1;
  else if (algorithm_of(settings).takes_turns)
    unit = 10;
  const int64_t tenth_of_run = (iterations_of(settings) + 10 * unit - 1) / (10 * unit) * unit;
  const bool is_slow = problem.pixels() > 64 * 64;
  set_default(settings, "run.evaluate_every", tenth_of_run);
  set_default(settings, "run.sample_every", tenth_of_run);
  set_default(settings, "run.log_every", is_slow ? (unit + 4) / 5 : unit);
  set_default(settings, "eval.samples", is_slow ? 200 : 500);
  set_default(settings, "eval.extractor", "random");  // Training an extractor takes about as long as the GAN.
  set_default(settings, "eval.extended", false);
}

}  // namespace

std::string auto_rules::select_recipe(const Settings& settings, const DataShape& data) {
  if (const std::string& named = config_of(settings).run.recipe; named != "auto") return named;
  if (!is_large_image(data)) return "small";
  return is_automatic(settings, "generator") && inherited_r3gan_width(settings) > 0 ? "r3gan" : "images";
}

// Images of 28 x 28 pixels get 10 TFLOP, which take about three minutes on two CPU cores. The budget grows with the
// side of the images: 23 TFLOP for 64 x 64 pixels, and 91 TFLOP for 256 x 256. Datasets of fewer than 500 images get
// less, because longer training would only memorize them.
double auto_rules::default_tflop(const DataShape& data) {
  if (data.sample.flat()) return 0.1;
  const double pixels = std::max(kMnistPixels, static_cast<double>(data.sample.height * data.sample.width));
  // The teacher for masks gets its FLOPs on top, so that the GAN's budget stays the same.
  const double gan_share = data.annotations.mask_channels() > 0 ? 1 - kMaskTeacherShare : 1;
  return std::round(10 * std::sqrt(pixels / kMnistPixels) / gan_share *
                    std::clamp(static_cast<double>(data.count) / 500, 0.2, 1.0));
}

void auto_rules::spend_budget(Settings& settings, const Problem& problem) {
  const DataShape& data = problem.data;
  if (problem.teacher_share > 0) choose_teacher_steps(settings, problem, data, problem.teacher_share);
  if (config_of(settings).run.iterations.word != "auto") return;
  const FlopEstimate flops = run_flops(settings, data);
  const double startup_tflop = flops.once / 1e12;
  const double iteration_tflop = flops.per_iteration / 1e12;
  if (startup_tflop + iteration_tflop > problem.tflop) {
    constexpr double kMinutesPerTflop = 0.3;  // on two CPU cores
    const double minutes = config_of(settings).run.minutes;
    const double enough =
        std::max(std::ceil(10 * (startup_tflop + iteration_tflop * recognizable_iterations(settings))) / 10,
                 default_tflop(data));
    fail(ErrorCode::kUsage,
         "the budget is {:g} TFLOP, but one iteration takes {:.3g}; raise run.tflop to about {:g}, or --minutes to "
         "about {:g} ({})",
         problem.tflop, startup_tflop + iteration_tflop, enough,
         std::ceil(enough * (minutes > 0 ? minutes / problem.tflop : kMinutesPerTflop)),
         minutes > 0 ? "on this machine" : "on two CPU cores");
  }
  const double max_iterations = std::min(999'999'999., iteration_limit(settings, data));
  settings.set_integer(
      "run.iterations",
      std::llround(std::min(max_iterations, std::floor((problem.tflop - startup_tflop) / iteration_tflop))));
  settings.set(fmt::format("run.tflop={}", problem.tflop));
}

double measured_tflop(const DataShape& data) {
  return kMeasuredTflop * std::max(1.0, static_cast<double>(data.sample.height * data.sample.width) / kMnistPixels);
}

double planned_epochs(const Settings& settings, const DataShape& data) {
  const RunConfig::Algorithm& algorithm = config_of(settings).algorithm;
  const auto iterations = static_cast<double>(iterations_of(settings));
  if (algorithm_of(settings).iterates_over_epochs) return iterations;
  return iterations *
         static_cast<double>(algorithm.local_steps * algorithm.batch_size * active_discriminators(settings)) /
         static_cast<double>(data.count);
}

Settings auto_config(Settings settings, const DataShape& data, const Hardware& hardware) {
  if (!needs_auto_config(settings)) return settings;
  if (!settings.is_set("algorithm.name") && is_automatic(settings, "discriminator") && prefers_cyclic(settings, data))
    settings = detail::with_algorithm(settings, "cyclic");
  const RunConfig& config = config_of(settings);
  const bool chooses_teacher = config.teacher.steps.word == "auto";
  const Problem problem{.data = data,
                        .hardware = hardware,
                        .image = data.sample,
                        .classes = config.gan.conditional == "no" ? 0 : data.classes,
                        .tflop = config.run.tflop > 0 ? config.run.tflop : default_tflop(data),
                        .is_iid = data.workers.empty() && config.data.partition.kind == "iid",
                        .is_float = data.is_float,
                        .has_attributes = !data.annotations.attributes.empty(),
                        .teacher_share = chooses_teacher ? teacher_share(settings, data) : 0};
  if (chooses_teacher) settings.set_integer("teacher.steps", 0);
  // If the user has chosen both networks, only the length of the run is left to choose.
  if (!is_automatic(settings, "generator") && !is_automatic(settings, "discriminator")) {
    spend_budget(settings, problem);
    return settings;
  }
  check_supported(settings, problem);
  if (hardware.gpu.compute_capability >= 80) set_default(settings, "run.precision", "tf32");
  if (config_of(settings).run.recipe == "auto") settings.set_text("run.recipe", select_recipe(settings, data));
  apply_recipe(settings, problem);
  fit_rounds(settings, data);
  choose_intervals(settings, problem);
  return settings;
}

std::vector<std::string> budget_warnings(const Settings& settings, const DataShape& data) {
  constexpr int64_t kMinImages = 200;
  constexpr int64_t kMinPerClass = 10;
  std::vector<std::string> warnings;
  if (!data.annotations.mask_values.empty() && settings.raw("teacher.steps") == 0)
    warnings.push_back("teacher.steps is 0, so the data's masks are not used, and samples get none");
  if (const int64_t steps = config_of(settings).teacher.steps.value; steps > 0 && steps < TeacherConfig::kMinSteps)
    warnings.push_back(
        fmt::format("{} steps are too few for the teacher, whose masks and labels need at least {}; raise run.tflop or "
                    "teacher.steps",
                    steps, TeacherConfig::kMinSteps));
  if (config_of(settings).generator.net != "auto" && config_of(settings).discriminator.net != "auto" &&
      config_of(settings).run.recipe != "auto")
    warnings.push_back("run.recipe has no effect, because the networks are not automatic");
  if (config_of(settings).generator.net != "auto") return warnings;
  const int64_t workers = config_of(settings).world.workers;
  if (workers > kMaxDiscriminators && active_discriminators(settings) == kSharedDiscriminators)
    warnings.push_back(
        fmt::format("to save memory, the {} workers take turns with {} discriminators; algorithm.discriminators = 0 "
                    "gives each its own",
                    workers, kSharedDiscriminators));
  if (config_of(settings).run.recipe == "r3gan")
    warnings.push_back(
        "agon has tested R3GAN (Huang et al. 2024) only in short runs, and it needs over a million images; its penalty "
        "was chosen for faces and CIFAR-10, so look at the samples during the run, and raise "
        "discriminator.penalty_weight if they collapse");
  else if (const double tflop = config_of(settings).run.tflop; tflop > measured_tflop(data))
    warnings.push_back(fmt::format(
        "the budget is {:g} TFLOP, but the automatic settings were measured only up to {:.0f} for such images, "
        "so look at the samples during the run",
        tflop, measured_tflop(data)));
  if (const int64_t iterations = iterations_of(settings); iterations < recognizable_iterations(settings))
    warnings.push_back(fmt::format(
        "{} iterations are too few for recognizable samples, which take at least {}; raise --minutes or run.tflop",
        iterations, recognizable_iterations(settings)));
  warn_of_length(settings, data, warnings);
  if (data.count < kMinImages)
    warnings.push_back(fmt::format(
        "with only {} training images, the generator is likely to copy them; run `agon audit` before releasing samples",
        data.count));
  if (config_of(settings).gan.conditional == "no") return warnings;
  // Warn about classes with very few images, counted over all workers.
  std::vector<int64_t> counts(data.classes);
  for (const std::vector<int64_t>& worker : worker_class_counts(settings, data))
    for (size_t y = 0; y < std::min(counts.size(), worker.size()); ++y) counts[y] += worker[y];
  const auto rare = std::ranges::count_if(counts, [](int64_t count) { return count < kMinPerClass; });
  if (rare > 0) {
    const size_t rarest = std::ranges::min_element(counts) - counts.begin();
    warnings.push_back(fmt::format(
        "{} of {} classes {} fewer than {} training images (\"{}\" has {}); expect copies or poor samples there, and "
        "consider merging or removing such classes",
        rare, counts.size(), rare == 1 ? "has" : "have", kMinPerClass,
        rarest < data.class_names.size() ? data.class_names[rarest] : std::to_string(rarest), counts[rarest]));
  }
  return warnings;
}

}  // namespace agon
