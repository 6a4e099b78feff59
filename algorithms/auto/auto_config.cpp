// The rules of the preset `auto`. Accuracies beside them are those of a classifier that was trained on samples and
// tested on real images, with 10 IID workers and one seed; docs/results/auto.md has the whole search.
#include "algorithms/auto/auto_config.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <nlohmann/json.hpp>

#include "algorithms/auto/auto_rules.h"
#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/gan/aggregation.h"
#include "algorithms/metrics/extractor.h"
#include "algorithms/multi_discriminator/class_aware.h"
#include "algorithms/plan/plan.h"
#include "algorithms/presets/preset_files.h"
#include "algorithms/presets/resolve_settings.h"
#include "engine/config/toml.h"
#include "engine/nn/graph/model_hub.h"
#include "kernels/runtime/log.h"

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

}  // namespace auto_rules

namespace {

using namespace auto_rules;
using nlohmann::json;

constexpr int64_t kMaxAutoSide = 512, kMaxAutoValues = 256 * 256;
// Workers that each get a discriminator, which takes 2.7 MB for images of 28 x 28, and the number that more share.
constexpr int64_t kMaxDiscriminators = 2048, kSharedDiscriminators = 50;

// More sites would each get too few turns to learn a look of their own.
constexpr int64_t kMaxSiteLooks = 16;

// Fractions of the budget, with which the teacher takes about 1,000 steps on images of 64 x 64.
constexpr double kClassTeacherShare = 1. / 8, kMaskTeacherShare = 1. / 4;

// ---- The algorithm ------------------------------------------------------------------------------------------------

/// Returns `settings` with the keys of the algorithm `name`.
Settings with_algorithm(const Settings& settings, const std::string& name) {
  std::string toml;
  for (const Settings::Option& option : settings.options())
    if (settings.is_set(option.key)) toml += fmt::format("{} = {}\n", option.key, to_toml(settings.raw(option.key)));
  return resolve_settings(fmt::format("{}algorithm.name = \"{}\"", toml, name), "the run's settings", {});
}

/// Returns true for 8-bit images of at least 32 x 32 pixels.
bool is_large_image(const DataShape& data) {
  return data.value_bytes == 1 && std::min(data.sample.height, data.sample.width) >= 32;
}

const Recipe& recipe_for(const Settings& settings, const DataShape& data) {
  return is_large_image(data) && algorithm_of(settings).has_discriminators ? kImagesRecipe : kSmallRecipe;
}

/// Returns true if cyclic should replace md-gan, which over sites sends 35 times the bytes for images of 64 x 64
/// (docs/results/sites.md), and cannot keep attributes there. A key that only md-gan has,
/// such as algorithm.aggregation, asks for md-gan.
bool prefers_cyclic(const Settings& settings, const DataShape& data) {
  const std::vector<Settings::Option>& shared = algorithm_kind("cyclic").options;
  const auto asks_for_md_gan = [&](const Settings::Option& option) {
    return settings.is_set(option.key) && std::ranges::count(shared, option.key, &Settings::Option::key) == 0;
  };
  const bool has_attributes = !data.annotations.attributes.empty() || config_of(settings).gan.site_condition;
  return !data.workers.empty() && (is_large_image(data) || has_attributes) &&
         std::ranges::none_of(algorithm_of(settings).options, asks_for_md_gan);
}

// ---- Budget and batch -----------------------------------------------------------------------------------------------

/// 10 TFLOP take about three minutes on two cores. Larger images get more: 23 for 64 x 64, and 91 for 256 x 256. Very
/// small datasets get less, because longer training would only memorize them.
double default_gan_tflop(const DataShape& data) {
  if (data.sample.flat()) return 0.1;
  if (data.value_bytes > 1 && data.sample.height == 1)  // signals: as many iterations as for images
    return std::clamp(std::round(static_cast<double>(data.sample.width) / 100), 1.0, 100.0);
  const double pixels = std::max(kMnistPixels, static_cast<double>(data.sample.height * data.sample.width));
  const double share = data.annotations.mask_channels() > 0 ? 1 - kMaskTeacherShare : 1;  // Masks cost the GAN nothing.
  return std::round(10 * std::sqrt(pixels / kMnistPixels) / share *
                    std::clamp(static_cast<double>(data.count) / 500, 0.2, 1.0));
}

/// Returns Problem::is_gaussian.
bool is_gaussian(const Settings& settings, const DataShape& data) {
  if (algorithm_of(settings).has_discriminators || data.value_bytes > 1 || !is_open(settings, "generator"))
    return false;
  const std::string features = settings.has("algorithm.features") ? settings.text("algorithm.features") : "auto";
  return features == "quadratic" || (features == "auto" && !data.sample.flat());
}

/// dp-merf fits its generator in a few thousand steps, however many samples there are.
double default_tflop(const Settings& settings, const DataShape& data) {
  if (algorithm_of(settings).has_discriminators) return default_gan_tflop(data);
  if (is_gaussian(settings, data))
    return 0.75 * std::ceil(static_cast<double>(data.sample.height * data.sample.width) / (128 * 128));
  return data.sample.flat() ? 0.1
                            : std::ceil(static_cast<double>(data.sample.height * data.sample.width) / kMnistPixels);
}

/// A discriminator that sees only a few hundred images overfits them, so small datasets get fewer workers.
int64_t default_workers(const Settings& settings, const Problem& problem) {
  if (algorithm_of(settings).single_worker || problem.has_summaries) return 1;
  if (algorithm_of(settings).takes_turns) return std::max<int64_t>(1, problem.gpus);
  const int64_t workers = std::clamp<int64_t>(problem.count / 500, 1, problem.recipe->max_workers);
  return problem.gpus > 1 ? std::max<int64_t>(1, workers / problem.gpus) * problem.gpus : workers;
}

/// Returns the number of discriminators that train in a step.
int64_t active_discriminators(const Settings& settings) {
  return algorithm_of(settings).takes_turns ? 1 : model_owners(settings);
}

/// Returns the generator's steps in an iteration.
int64_t steps_per_turn(const Settings& settings) {
  return algorithm_of(settings).takes_turns ? config_of(settings).algorithm.local_steps : 1;
}

/// Larger images get smaller batches, so that the default budget still buys thousands of iterations. At sites, each
/// iteration of md-gan is a round trip, which calls for the larger batches of small images.
int64_t batch_size(const Problem& problem, int64_t workers, int64_t discriminators, bool at_sites) {
  const Recipe& recipe = at_sites ? kSmallRecipe : *problem.recipe;
  const auto max = static_cast<double>(recipe.batch);
  const double total =
      std::clamp(max * std::sqrt(kMnistPixels / problem.pixels()), static_cast<double>(recipe.min_batch), max);
  const int64_t each = std::clamp<int64_t>(std::lround(total / static_cast<double>(discriminators)), 2, 32);
  return std::clamp<int64_t>(problem.count / workers, 1, each);
}

// ---- Applying the rules ---------------------------------------------------------------------------------------------

void choose_hyperparameters(Settings& settings, const Problem& problem, const DataShape& data) {
  const auto choose = [&](const std::string& key, const json& value) { set_default(settings, key, value); };
  const AlgorithmKind& algorithm = algorithm_of(settings);
  const bool one_class = config_of(settings).data.partition.kind == "one-class";
  choose("world.workers", one_class ? std::max<int64_t>(1, data.classes) : default_workers(settings, problem));
  choose("eval.extractor", "random");  // training one takes about as long as the GAN
  choose("eval.extended", false);
  if (!problem.is_gan) {
    // With fewer latent variables than coefficients, a classifier tells the classes apart by the noise in their means.
    choose("gan.latent_dim", problem.is_gaussian ? std::min<int64_t>(256, data.sample.size()) : 32);
    choose("generator.learning_rate", problem.is_gaussian ? 3e-3 : 1e-2);
    choose("generator.beta1", 0.9);
    choose("generator.beta2", 0.99);
    choose("generator.schedule", "linear");
    return;
  }
  const int64_t workers = config_of(settings).world.workers;
  if (workers > kMaxDiscriminators && settings.has("algorithm.data_parallel") && data.workers.empty() &&
      settings.raw("algorithm.data_parallel") == false)
    choose("algorithm.discriminators", kSharedDiscriminators);
  // The recipe for images has the smallest batch that batch norm tolerates. Workers can split it only if the server
  // generates their batches in one pass.
  const bool splits_batch = algorithm.scatters_by_class || (problem.is_small() && !algorithm.takes_turns);
  choose("algorithm.batch_size",
         splits_batch ? batch_size(problem, workers, active_discriminators(settings), !data.workers.empty())
                      : batch_size(problem, algorithm.takes_turns ? 1 : workers, 1, /*at_sites=*/false));
  if (settings.has("algorithm.skip_discriminator")) choose("algorithm.skip_discriminator", 0);
  choose("gan.latent_dim", 64);  // MNIST: 92.5 with 16, 93.5 with 64, 93.3 with 160
  // Deeper networks need lower rates: on X-rays (four levels) the discriminators' loss explodes at 5e-3, and not at
  // 2.5e-3. Wide generators of larger images get them as a precaution against collapse.
  const Recipe& recipe = *problem.recipe;
  const double slowdown =
      std::max(1.0, static_cast<double>(problem.levels()) / static_cast<double>(recipe.levels)) *
      (problem.is_small() ? 1 : std::max(1.0, static_cast<double>(channels_at(problem, problem.levels())) / 64));
  for (const auto& [network, learning_rate] :
       {std::pair{"generator.", 2e-3 / slowdown}, {"discriminator.", recipe.discriminator_rate / slowdown}}) {
    choose(network + std::string("learning_rate"), learning_rate);
    choose(network + std::string("beta1"), 0.0);
    choose(network + std::string("beta2"), 0.99);
    choose(network + std::string("schedule"), "linear");
  }
  choose("generator.ema_decay", algorithm.takes_turns ? 0.9 : 0.995);
  if (algorithm.takes_turns) choose("algorithm.model_bits", 16);
  // With labels, swaps only make discriminators relearn their classes (one digit per worker: 93.6 against 95.0).
  // Without, a swap in every iteration keeps the generator from blending the shards (Frechet distance 96 against 427).
  if (algorithm.swaps_discriminators)
    choose("algorithm.swap_epochs", problem.classes == 0 && !problem.is_iid ? json("every-iteration") : json(0.0));
  // Class-aware scatter gives each worker its own batch, which rules out robust aggregation and a choice of kappa.
  if (algorithm.scatters_by_class && settings.get<AggregationOptions>().rule.value == Aggregation::Rule::kMean &&
      settings.get<ScatterOptions>().kappa.value == 1)
    choose("algorithm.scatter", "class-aware");
  // R1 + R2 (Huang et al. 2024) is the largest single gain: Fashion-MNIST reaches 77.3, against 69.4 with spectral
  // normalization and 64.6 with neither. The weight is uncritical between 0.2 and 1 on MNIST.
  choose("discriminator.penalty", "r1r2");
  choose("discriminator.penalty_weight", problem.image.flat() ? 0.01 : recipe.penalty_weight);
  choose("discriminator.penalty_every", 4);
  // The memory savers. Discriminators that stayed in place would leave out the other workers' data.
  if (algorithm.swaps_discriminators && active_discriminators(settings) < workers) {
    choose("algorithm.swap_epochs", "every-iteration");
    choose("algorithm.swap_optimizer_state", "transfer");
  }
  if (const char* key = "algorithm.workers_per_chunk"; settings.has(key) && settings.integer(key) > 0) {
    choose("algorithm.optimizer_state", "reset");
    choose("generator.ema_decay", 0.0);
    choose("discriminator.penalty_every", 1);
  }
}

/// Returns true if the GPUs should share md-gan's generator. Batch norm, which R3GAN lacks, then sees one worker's
/// batch, which must be large enough and have the classes of all data.
bool prefers_data_parallel(const Settings& settings, const Problem& problem) {
  const auto is_set = [&](const char* key) { return settings.is_set(key); };
  const bool suits_batch_norm =
      (problem.is_iid || problem.classes == 0) && config_of(settings).algorithm.batch_size >= 8;
  return problem.gpus > 1 && settings.has("algorithm.data_parallel") && (suits_batch_norm || problem.r3gan_width > 0) &&
         active_discriminators(settings) == config_of(settings).world.workers &&
         std::ranges::none_of(
             std::array{"gan.shared_init", "algorithm.kappa", "algorithm.discriminators", "algorithm.compress_batches",
                        "algorithm.compress_feedback", "algorithm.byzantine_workers", "algorithm.aggregation"},
             is_set);
}

/// Returns the model of discriminator.backbone, or "" for none. Warns once if the default cannot be had.
std::string choose_backbone(const Settings& settings, const Problem& problem) {
  const RunConfig& config = config_of(settings);
  if (config.discriminator.backbone != "auto")
    return config.discriminator.backbone == "none" ? "" : config.discriminator.backbone;
  // In a short run, computing the features of the real images would take most of the time.
  const AlgorithmKind& algorithm = algorithm_of(settings);
  const int64_t steps = algorithm.iterates_over_epochs
                            ? problem.count / (config.world.workers * config.algorithm.batch_size)
                            : (algorithm.takes_turns ? 20 : 1);  // in an iteration, roughly
  const bool is_short =
      config.run.iterations.word.empty() ? config.run.iterations.value * steps < 1000 : problem.relative_tflop() < 0.5;
  static bool is_missing = false;  // Each try may wait for the network.
  if (!problem.recipe->has_heads || problem.r3gan_width > 0 ||
      (problem.image.channels != 1 && problem.image.channels != 3) || is_short || is_missing)
    return "";
  const std::string reason = model_problem(kDefaultBackbone);
  if (reason.empty()) return kDefaultBackbone;
  is_missing = true;
  log_warning(
      "warning: training without a pretrained backbone, with which samples are much sharper (a Frechet distance "
      "that is lower by a third to three quarters): {}. Name the folder as discriminator.backbone, or set that to "
      "none",
      reason);
  return "";
}

/// Puts heads on the frozen `model` beside the `pixel` discriminator, late in the run, as Kumari et al.
/// (2022) do. From the start and with the full weight, they made the generator collapse. Returns all layers.
json add_heads(Settings& settings, const Problem& problem, const std::string& model, json pixel) {
  json layers = backbone_with_heads(problem, model), terms = config_of(settings).gan.terms;
  if (problem.levels() == 0)
    fail(ErrorCode::kUsage, "discriminator.backbone needs images of at least 8 x 8 pixels, got {}; remove it",
         problem.image.text());
  if (!pixel.front().contains("inputs")) pixel.front()["input"] = "input";
  layers.insert(layers.end(), pixel.begin(), pixel.end());
  for (const char* head : {"head2", "head3", "head4"})
    terms.push_back({{"term", "hinge"}, {"output", head}, {"weight", 0.1}});
  settings.set("gan.terms=" + to_toml(terms));
  set_default(settings, "discriminator.backbone_start", 0.625);
  return layers;
}

/// Adjusts the defaults to what tuning has found for the algorithm (docs/results/benchmark.md). Its factors hold only
/// for the small recipe.
void apply_tuned_settings(Settings& settings, const Problem& problem) {
  const PresetFile file = *std::ranges::find(preset_files(), "presets/parts/tuned", &PresetFile::path);
  const json tuned =
      parse_toml(std::string(file.text), "tuned.toml").value(config_of(settings).algorithm.name, json::object());
  const json factors = problem.is_small() ? tuned.value("scale", json::object()) : json::object();
  const json values = tuned.value("set", json::object());
  const int64_t max_batch = std::max<int64_t>(1, problem.count / config_of(settings).world.workers);
  for (const auto& [key, factor] : factors.items()) {
    const double value = settings.number(key) * factor.get<double>();
    set_default(settings, key,
                key == "algorithm.batch_size"
                    ? json(std::clamp<int64_t>(std::lround(value), std::min<int64_t>(2, max_batch), max_batch))
                    : json(std::stod(fmt::format("{:.3g}", value))));
  }
  for (const auto& [key, value] : values.items())  // A round in iterations would override one that was set in epochs.
    if (key != "algorithm.round_iterations" || !settings.is_set("algorithm.round_epochs"))
      set_default(settings, key, value);
}

/// Returns `settings` with the networks that are open, and their hyperparameters.
Settings with_networks(Settings settings, const Problem& problem, const DataShape& data) {
  choose_hyperparameters(settings, problem, data);
  if (!problem.has_summaries) apply_tuned_settings(settings, problem);  // The benchmark adds no noise.
  if (problem.r3gan_width > 0) choose_r3gan_hyperparameters(settings, problem);
  if (data.workers.empty() && prefers_data_parallel(settings, problem))
    set_default(settings, "algorithm.data_parallel", true);
  if (is_open(settings, "generator")) settings.set("generator.layers=" + to_toml(auto_generator(problem)));
  if (is_open(settings, "discriminator")) {
    json layers = auto_discriminator(problem);
    if (const std::string model = problem.is_gan ? choose_backbone(settings, problem) : ""; !model.empty())
      layers = add_heads(settings, problem, model, std::move(layers));
    settings.set("discriminator.layers=" + to_toml(layers));
  }
  return settings;
}

/// Sets the Problem's R3GAN: that of generator.init_from, or else the widest for which the budget buys half of the
/// burn-in, if any. Its batch is halved until the run fits into memory.
void consider_r3gan(const Settings& open, Problem& problem, const DataShape& data, const Hardware& hardware) {
  if (algorithm_of(open).name != "md-gan" || problem.is_small() || !is_open(open, "generator") ||
      !is_open(open, "discriminator"))
    return;
  const auto use_width = [&](int64_t width) {
    problem.r3gan_width = width;
    problem.r3gan_batch = std::llround(r3gan_settings(problem).batch) * width / R3ganSettings::kWidth;
    problem.embedding = embedding_size(open, problem);
    return width;
  };
  const auto is_affordable = [&] {
    const Settings settings = with_networks(open, problem, data);
    const int64_t batch = model_owners(settings) * config_of(settings).algorithm.batch_size;
    const double images = static_cast<double>(batch) * problem.tflop * 1e12 / run_flops(settings, data).per_iteration;
    return 2 * images >= R3ganSettings::kBurnIn * static_cast<double>(problem.r3gan_width) / R3ganSettings::kWidth;
  };
  if (!config_of(open).generator.init_from.empty())
    use_width(inherited_r3gan_width(open));
  else if (problem.relative_tflop() > kMeasuredTflop)
    for (int64_t width = R3ganSettings::kWidth; use_width(width) > 0 && !is_affordable();)
      width = width > R3ganSettings::kMinWidth ? width / 2 : 0;
  if (problem.r3gan_width == 0) return;

  constexpr double kCpuMemory = 16e9, kUsable = 0.7;  // The settings of CPUs must not depend on the machine.
  const double memory = kUsable * (hardware.gpu.memory > 0 ? static_cast<double>(hardware.gpu.memory) : kCpuMemory);
  for (; !open.is_set("algorithm.batch_size"); problem.r3gan_batch /= 2) {
    const Settings settings = with_networks(open, problem, data);
    const json bytes = plan_memory(first_iterations(settings), data, hardware.gpu);
    const int64_t sharing = settings.raw("algorithm.data_parallel") == true ? std::max<int64_t>(1, hardware.gpus) : 1;
    const double shard = bytes["data"].get<double>() / static_cast<double>(std::max<int64_t>(1, hardware.gpus));
    const double left = memory - (hardware.gpu.keeps_dataset(shard) ? shard : 0);
    if (config_of(settings).algorithm.batch_size == 1 ||
        bytes["total"].get<double>() - bytes["data"].get<double>() <= left * static_cast<double>(sharing))
      return;
  }
}

/// Returns the width of R3GAN if `settings` have its automatic networks, and else 0.
int64_t r3gan_width_of(const Settings& settings) {
  for (const json& layer : config_of(settings).generator.layers)
    if (layer.is_object() && layer.value("layer", "") == "conv_transpose2d" && layer.contains("init_gain") &&
        layer.value("groups", json()).is_number_integer())
      return layer["groups"];
  return 0;
}

/// Returns the fraction of the budget that a teacher gets, or 0 if the run needs none. FedAvg cannot teach classes that
/// no worker sees side by side.
double teacher_share(const Settings& settings, const DataShape& data) {
  if (!algorithm_of(settings).has_discriminators || data.sample.flat()) return 0;
  if (data.annotations.mask_channels() > 0) return kMaskTeacherShare;
  const RunConfig::Gan& gan = config_of(settings).gan;
  const auto has_two_classes = [](const std::vector<int64_t>& counts) {
    return std::ranges::count_if(counts, [](int64_t count) { return count > 0; }) > 1;
  };
  return is_open(settings, "generator") && is_large_image(data) && data.classes > 1 && gan.conditional != "no" &&
                 gan.condition_channels == 0 &&
                 (data.workers.empty() ? config_of(settings).data.partition.kind != "one-class"
                                       : std::ranges::any_of(data.workers, has_two_classes))
             ? kClassTeacherShare
             : 0;
}

/// Gives the teacher its `share` of the run's FLOPs. Classes do without one that would be too weak to improve them.
void choose_teacher_steps(Settings& settings, const Problem& problem, const DataShape& data, double share) {
  constexpr double kMinClassSteps = 200, kMaxTeacherSteps = 4000;
  const double flops = config_of(settings).run.iterations.word == "auto"
                           ? problem.tflop * 1e12
                           : run_flops(settings, data).total(iterations_of(settings)) / (1 - share);
  settings.set_integer("teacher.steps", 1);
  const double steps = std::floor(share * flops / teacher_flops(settings, data));
  const bool is_needless = steps < kMinClassSteps && data.annotations.mask_channels() == 0;
  settings.set_integer("teacher.steps", is_needless ? 0 : std::llround(std::clamp(steps, 1., kMaxTeacherSteps)));
}

/// Makes turns as short as the traffic allows, because the networks forget the other sites during a long one.
void choose_turn_length(Settings& settings, const Problem& problem, const DataShape& data) {
  constexpr double kMinTurns = 100;
  // 18 MB for a TFLOP take 3 seconds at 50 Mbit/s, and the TFLOP itself 20 to 40 on a CPU core.
  constexpr double kBytesPerFlop = 18e-6;
  set_default(settings, "algorithm.local_steps", 1);
  if (settings.is_set("algorithm.local_steps")) return;
  const GanConfig gan = make_gan_config(first_iterations(settings), data);
  const double step = run_flops(settings, data).per_iteration;
  const auto bytes = static_cast<double>(2 * (gan.generator.network->parameters() + gan.discriminator_parameters()) *
                                         settings.integer("algorithm.model_bits") / 8);
  const double steps = std::min(bytes / (kBytesPerFlop * step), problem.tflop * 1e12 / step / kMinTurns);
  set_default(settings, "algorithm.local_steps", std::clamp<int64_t>(std::llround(steps), 1, kMaxSteps));
  if (steps <= kMaxSteps) return;
  const int64_t larger = std::llround(static_cast<double>(gan.batch) * steps / kMaxSteps);  // instead of more steps
  set_default(settings, "algorithm.batch_size", std::min(larger, std::max(gan.batch, problem.count / gan.workers)));
}

}  // namespace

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
  if (!settings.is_set("algorithm.name")) {
    if (data.summaries > 0)
      settings = with_algorithm(settings, "dp-merf");
    else if (is_open(settings, "discriminator") && prefers_cyclic(settings, data))
      settings = with_algorithm(settings, "cyclic");
  }
  const bool takes_turns = algorithm_of(settings).takes_turns;
  const double share = teacher_share(settings, data);
  const bool chooses_teacher = config_of(settings).teacher.steps.word == "auto";
  if (chooses_teacher) settings.set_integer("teacher.steps", 0);
  const double given = config_of(settings).run.tflop;
  Problem problem{
      .image = data.sample,
      .classes = config_of(settings).gan.conditional == "no" ? 0 : data.classes,
      .count = data.count,
      .tflop = given > 0 ? given : default_tflop(settings, data),
      .has_summaries = data.summaries > 0,
      .is_gan = algorithm_of(settings).has_discriminators,
      .is_iid = data.workers.empty() && config_of(settings).data.partition.kind == "iid",
      .is_float = data.value_bytes > 1,
      .recipe = &recipe_for(settings, data),
      .mask_channels = algorithm_of(settings).has_discriminators ? 0 : data.annotations.mask_channels(),
      .has_attributes = !data.annotations.attributes.empty() ||
                        (config_of(settings).gan.site_condition && !data.worker_sites.empty()),
      .has_one_site_in_a_batch = takes_turns && config_of(settings).gan.site_condition && !data.worker_sites.empty(),
      .is_gaussian = is_gaussian(settings, data),
      .gpus = hardware.gpus};
  Settings open;
  const bool chooses_networks = is_open(settings, "generator") || is_open(settings, "discriminator");
  if (chooses_networks) {
    if (config_of(settings).gan.condition_channels > 0)
      fail(ErrorCode::kUsage,
           "automatic settings have no networks for gan.condition_channels; give generator.layers and "
           "discriminator.layers, as tools/examples/networks/pix2pix.toml does");
    if (problem.is_float && problem.pixels() > kMaxAutoValues)
      fail(ErrorCode::kData,
           "the samples are {}, but automatic settings support at most {} values in a channel; cut or downsample them",
           data.sample.text(), kMaxAutoValues);
    if (!problem.is_float && std::max(data.sample.height, data.sample.width) > kMaxAutoSide)
      fail(ErrorCode::kData,
           "the images are {0}, but automatic settings support at most {1} x {1} pixels; shrink them with --size, such "
           "as --size 64",
           data.sample.text(), kMaxAutoSide);
    problem.inherited = inherited_levels(settings, problem);
    problem.embedding = embedding_size(settings, problem);
    if (const int64_t workers = std::ssize(data.workers); takes_turns && !problem.is_small() &&
                                                          !problem.has_one_site_in_a_batch && workers > 1 &&
                                                          workers <= kMaxSiteLooks)
      problem.site_looks = workers;
    if (hardware.gpu.compute_capability >= 80) set_default(settings, "run.precision", "tf32");
    open = settings;
    consider_r3gan(open, problem, data, hardware);
    settings = with_networks(open, problem, data);
    if (takes_turns) choose_turn_length(settings, problem, data);
  }
  if (chooses_teacher && share > 0) choose_teacher_steps(settings, problem, data, share);
  const bool spends_budget = config_of(settings).run.iterations.word == "auto";
  if (spends_budget) {
    const FlopEstimate flops = run_flops(settings, data);
    const double once = flops.once / 1e12, each = flops.per_iteration / 1e12;
    if (once + each > problem.tflop) {
      const double minutes = config_of(settings).run.minutes,
                   enough = std::max(once + each, default_tflop(settings, data));
      fail(ErrorCode::kUsage,
           "the budget is {:g} TFLOP, but one iteration takes {:.3g}; raise run.tflop to about {:.3g}, or --minutes to "
           "about {:g} ({})",
           problem.tflop, once + each, enough, std::ceil(enough * (minutes > 0 ? minutes / problem.tflop : 0.3)),
           minutes > 0 ? "on this machine" : "on two CPU cores");
    }
    const double max = problem.is_gan                      ? 999'999'999
                       : problem.is_gaussian && given == 0 ? 2'000
                                                           : 10'000;  // By then dp-merf has converged.
    settings.set_integer("run.iterations", std::llround(std::min(max, std::floor((problem.tflop - once) / each))));
    settings.set(fmt::format("run.tflop={}", problem.tflop));
  }
  if (problem.r3gan_width > 0) {
    choose_r3gan_schedule(settings, problem, spends_budget);
  } else if (chooses_networks && problem.is_gan && is_open(open, "discriminator")) {  // Augmentation adds no FLOPs.
    problem.epochs = planned_epochs(settings, data);
    if (augments(problem))
      settings.set("discriminator.layers=" + to_toml(with_networks(open, problem, data).raw("discriminator.layers")));
  }
  if (chooses_networks) {  // An evaluation costs as much as a few iterations.
    const int64_t unit = algorithm_of(settings).iterates_over_epochs ? 1 : takes_turns ? 10 : 100;
    const int64_t tenth = (iterations_of(settings) + 10 * unit - 1) / (10 * unit) * unit;
    set_default(settings, "run.evaluate_every", problem.has_summaries ? 0 : tenth);  // Scores need real samples.
    set_default(settings, "run.sample_every", tenth);
    set_default(settings, "run.log_every", problem.pixels() > 64 * 64 ? (unit + 4) / 5 : unit);
    set_default(settings, "eval.samples", problem.pixels() > 64 * 64 ? 200 : 500);
  }
  return settings;
}

std::vector<std::string> budget_warnings(const Settings& settings, const DataShape& data) {
  constexpr int64_t kMinIterations = 500, kMinImages = 200, kMinPerClass = 10;
  std::vector<std::string> warnings;
  if (const AlgorithmKind& algorithm = algorithm_of(settings); algorithm.fits_summaries && data.summaries == 0)
    warnings.push_back(algorithm.name +
                       " adds no noise without privacy.epsilon, so this run is not differentially private");
  if (!algorithm_of(settings).has_discriminators && !data.annotations.mask_values.empty())
    warnings.push_back(algorithm_of(settings).name +
                       " draws only smooth images, and masks that are blobs of about the right area; look at them");
  if (algorithm_of(settings).has_discriminators && !data.annotations.mask_values.empty() &&
      settings.raw("teacher.steps") == 0)
    warnings.push_back("teacher.steps is 0, so the data's masks are not used, and samples get none");
  if (const int64_t steps = config_of(settings).teacher.steps.value; steps > 0 && steps < TeacherConfig::kMinSteps)
    warnings.push_back(
        fmt::format("{} steps are too few for the teacher, whose masks and labels need at least {}; raise run.tflop or "
                    "teacher.steps",
                    steps, TeacherConfig::kMinSteps));
  if (config_of(settings).generator.net != "auto") return warnings;
  const int64_t steps = steps_per_turn(settings), workers = config_of(settings).world.workers;
  if (workers > kMaxDiscriminators && active_discriminators(settings) == kSharedDiscriminators)
    warnings.push_back(
        fmt::format("to save memory, the {} workers take turns with {} discriminators; algorithm.discriminators = 0 "
                    "gives each its own",
                    workers, kSharedDiscriminators));
  if (const int64_t width = r3gan_width_of(settings); width > 0)
    warnings.push_back(fmt::format(
        "the networks are R3GAN's (Huang et al. 2024), with {} of its {} channels, which agon has tested only in short "
        "runs; its penalty was chosen for faces and CIFAR-10, so look at the samples during the run, and raise "
        "discriminator.penalty_weight if they collapse",
        width, R3ganSettings::kWidth));
  else if (const double tflop = config_of(settings).run.tflop; tflop > measured_tflop(data))
    warnings.push_back(fmt::format(
        "the budget is {:g} TFLOP, but the automatic settings were measured only up to {:.0f} for such images; the "
        "networks stay as they are and train for longer, so look at the samples during the run",
        tflop, measured_tflop(data)));
  if (const int64_t iterations = iterations_of(settings);
      iterations * steps < kMinIterations && !algorithm_of(settings).iterates_over_epochs)
    warnings.push_back(fmt::format(
        "{} iterations are too few for recognizable samples, which take at least {}; raise --minutes or run.tflop",
        iterations, (kMinIterations + steps - 1) / steps));
  if (data.summaries > 0) return warnings;
  if (data.count < kMinImages)
    warnings.push_back(fmt::format(
        "with only {} training images, the generator is likely to copy them; run `agon audit` before releasing samples",
        data.count));
  if (config_of(settings).gan.conditional == "no") return warnings;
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
