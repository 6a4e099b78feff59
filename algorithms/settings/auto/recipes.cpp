// The recipes of the preset `auto`, and their shared parts. An "accuracy" in the comments is that of a classifier that
// was trained on generated samples and tested on real images, with 10 IID workers and one seed unless stated otherwise.
#include <atomic>
#include <chrono>
#include <cmath>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/gan/aggregation.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/gan/r3gan.h"
#include "algorithms/metrics/extractor.h"
#include "algorithms/multi_discriminator/class_aware.h"
#include "algorithms/settings/auto/auto_rules.h"
#include "algorithms/settings/preset_files.h"
#include "engine/config/toml.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon::auto_rules {
namespace {

using nlohmann::json;

// ---- Parts of several recipes ---------------------------------------------------------------------------------------

/// Sets the default of `key` for both networks.
void set_both(Settings& settings, const std::string& key, const json& value) {
  for (const char* network : {"generator.", "discriminator."}) set_default(settings, network + key, value);
}

/// Sets the layers of `network`, unless the user has chosen that network.
void set_layers(Settings& settings, const std::string& network, const json& layers) {
  if (is_automatic(settings, network)) settings.set(network + ".layers=" + to_toml(layers));
}

/// Sets the default number of workers: one for every 500 images, at most `max_workers`, rounded to a multiple of the
/// GPUs. A discriminator that sees fewer images overfits them. Very many workers share their discriminators.
void choose_workers(Settings& settings, const Problem& problem, int64_t max_workers) {
  const int64_t gpus = std::max<int64_t>(1, problem.hardware.gpus);
  int64_t workers = std::max<int64_t>(1, std::min(problem.data.count / 500, max_workers) / gpus) * gpus;
  if (algorithm_of(settings).takes_turns) workers = gpus;
  if (algorithm_of(settings).single_worker) workers = 1;
  if (config_of(settings).data.partition.kind == "one-class") workers = std::max<int64_t>(1, problem.data.classes);
  set_default(settings, "world.workers", workers);
  if (config_of(settings).world.workers > kMaxDiscriminators && settings.has("algorithm.data_parallel") &&
      problem.data.workers.empty() && settings.raw("algorithm.data_parallel") == false)
    set_default(settings, "algorithm.discriminators", kSharedDiscriminators);
}

/// Sets the default batch size so that all discriminators together see about `images` images in a step. A batch has 2
/// to 32 images, but no more than a shard.
void choose_batch(Settings& settings, const Problem& problem, double images) {
  const int64_t per_discriminator = std::clamp<int64_t>(std::lround(images / active_discriminators(settings)), 2, 32);
  const int64_t shards = algorithm_of(settings).takes_turns ? 1 : config_of(settings).world.workers;
  set_default(settings, "algorithm.batch_size", std::clamp<int64_t>(problem.data.count / shards, 1, per_discriminator));
}

/// Returns the images per step of all workers together: 100 for images of 28 x 28 pixels, and down to 16 for larger
/// ones, so that the default budget still buys thousands of iterations.
double large_batch(const Problem& problem) {
  return std::clamp(100 * std::sqrt(kMnistPixels / problem.pixels()), 16., 100.);
}

/// Holds the width of the networks and the batch size that scale_for_budget() chooses.
struct Scale {
  double channels;  ///< see ConvNets
  double batch;     ///< images per step, of all workers together
};

/// Applies the scaling rule of docs/reference/auto.md: the channels grow with the cube root of the budget
/// per pixel, and so do the images seen. Few images limit the channels, so that the generator cannot store them.
Scale scale_for_budget(const Problem& problem) {
  // The reference run, whose networks have 64 channels. `budget` and `width` are relative to it.
  constexpr double kUnitTflop = 17;
  constexpr double kUnitPixels = 64 * 64;
  constexpr double kUnitImages = 256;
  const double budget = problem.tflop * (1 - problem.teacher_share) / kUnitTflop * kUnitPixels / problem.pixels();
  const double affordable = budget < 0.5 ? 0.5 : std::max(1., std::cbrt(budget));
  const double width = std::clamp(std::min(affordable, std::sqrt(problem.data.count / kUnitImages)), 0.5, 8.);
  // The batch is a multiple of 8 images, the fewest that batch norm tolerates. Larger batches cost no quality as long
  // as about 6,000 iterations remain, and a GPU needs them to stay busy.
  const double multiples_of_8 =
      problem.hardware.gpus > 0 ? 4 * std::min({width, budget, 4.}) : std::min(std::pow(width, 3), 4.);
  return {.channels = 64 * width, .batch = 8 * std::max(1., std::floor(multiples_of_8))};
}

/// Sets what all GANs have in common: Adam, EMA, swaps, the scatter and the gradient penalty.
void choose_gan_defaults(Settings& settings, const Problem& problem) {
  const auto choose = [&](const std::string& key, const json& value) { set_default(settings, key, value); };
  const AlgorithmKind& algorithm = algorithm_of(settings);
  if (settings.has("algorithm.skip_discriminator")) choose("algorithm.skip_discriminator", 0);
  choose("gan.latent_dim", 64);  // Accuracy on MNIST: 92.5% with 16 dimensions, 93.5% with 64, and 93.3% with 160.
  set_both(settings, "beta1", 0.0);
  set_both(settings, "beta2", 0.99);
  set_both(settings, "schedule", "linear");
  choose("generator.ema_decay", algorithm.takes_turns ? 0.9 : 0.995);
  if (algorithm.takes_turns) choose("algorithm.model_bits", 16);
  // With labels, swaps only make the discriminators relearn their classes (accuracy on MNIST with one digit per worker:
  // 93.6% with swaps, 95.0% without). On unlabeled non-IID data, a swap in every iteration keeps the generator from
  // blending the shards (Frechet distance: 96 with swaps, 427 without).
  if (algorithm.swaps_discriminators)
    choose("algorithm.swap_epochs", problem.classes == 0 && !problem.is_iid ? json("every-iteration") : json(0.0));
  // Class-aware scatter gives each worker its own batch, which rules out robust aggregation and a choice of kappa.
  if (algorithm.scatters_by_class && settings.get<AggregationOptions>().rule.value == Aggregation::Rule::kMean &&
      settings.get<BatchOptions>().kappa.value == 1)
    choose("algorithm.scatter", "class-aware");
  // The R1 + R2 penalty (Huang et al. 2024) is the largest single gain. Accuracy on Fashion-MNIST: 77.3% with it, 69.4%
  // with spectral normalization instead, and 64.6% with neither.
  choose("discriminator.penalty", "r1r2");
  choose("discriminator.penalty_every", 4);
  // With fewer discriminators than workers, they must keep moving, or most workers' data would never be seen.
  if (algorithm.swaps_discriminators && active_discriminators(settings) < config_of(settings).world.workers) {
    choose("algorithm.swap_epochs", "every-iteration");
    choose("algorithm.swap_optimizer_state", "transfer");
  }
  // Training the workers in chunks, to save memory, requires these settings.
  if (const char* key = "algorithm.workers_per_chunk"; settings.has(key) && settings.integer(key) > 0) {
    choose("algorithm.optimizer_state", "reset");
    choose("generator.ema_decay", 0.0);
    choose("discriminator.penalty_every", 1);
  }
}

/// Turns on algorithm.data_parallel by default if several GPUs can share the work of md-gan's generator. Batch norm
/// then sees only one worker's batch, which must therefore be large enough and contain all classes.
void choose_data_parallel(Settings& settings, const Problem& problem, bool has_batch_norm) {
  const auto is_set = [&](const char* key) { return settings.is_set(key); };
  const bool suits_batch_norm =
      (problem.is_iid || problem.classes == 0) && config_of(settings).algorithm.batch_size >= 8;
  const bool has_gpus_without_sites = problem.hardware.gpus > 1 && problem.data.workers.empty();
  if (!has_gpus_without_sites || !settings.has("algorithm.data_parallel")) return;
  if (has_batch_norm && !suits_batch_norm) return;
  if (active_discriminators(settings) != config_of(settings).world.workers) return;
  // These keys may need the generator on the server.
  const std::array conflicting_keys{"gan.shared_init",
                                    "algorithm.kappa",
                                    "algorithm.discriminators",
                                    "algorithm.compress_batches",
                                    "algorithm.compress_feedback",
                                    "algorithm.byzantine_workers",
                                    "algorithm.aggregation"};
  if (std::ranges::none_of(conflicting_keys, is_set)) set_default(settings, "algorithm.data_parallel", true);
}

/// Returns the pretrained model for the feature discriminators, or "" for none, as when the user has chosen the
/// discriminator. If discriminator.backbone is "auto", returns the default model only if `by_default` is set, the
/// images are gray or RGB, and the run is long enough. Warns if this machine is offline and lacks that model. Throws
/// Error(kData) if its download fails in any other way.
std::string choose_backbone(const Settings& settings, const Problem& problem, bool by_default) {
  if (!is_automatic(settings, "discriminator")) return "";
  const RunConfig& config = config_of(settings);
  if (config.discriminator.backbone != "auto")
    return config.discriminator.backbone == "none" ? "" : config.discriminator.backbone;
  // In a short run, computing the features of the real images would take most of the time.
  const AlgorithmKind& algorithm = algorithm_of(settings);
  int64_t steps = 1;  // in an iteration, roughly
  if (algorithm.iterates_over_epochs)
    steps = problem.data.count / (config.world.workers * config.algorithm.batch_size);
  else if (algorithm.takes_turns)
    steps = 20;
  const bool is_short =
      config.run.iterations.word.empty() ? config.run.iterations.value * steps < 1000 : problem.relative_tflop() < 0.5;
  // Being offline is remembered for a while, because each attempt may wait for a timeout.
  static std::atomic<std::chrono::steady_clock::time_point> offline_until;
  const bool is_gray_or_rgb = problem.image.channels == 1 || problem.image.channels == 3;
  if (!by_default || !is_gray_or_rgb || is_short || std::chrono::steady_clock::now() < offline_until.load()) return "";
  std::string reason;
  try {
    reason = model_problem(kDefaultBackbone);
  } catch (const Error& error) {
    fail(error.code(), "{}; the model is the backbone of `auto`, which discriminator.backbone=none turns off",
         error.what());
  }
  if (reason.empty()) return kDefaultBackbone;
  offline_until = std::chrono::steady_clock::now() + std::chrono::minutes(1);
  log_warning(
      "warning: training without a pretrained backbone, with which samples are much sharper (a Frechet distance "
      "that is lower by a third to three quarters): {}. Name the folder as discriminator.backbone, or set that to "
      "none",
      reason);
  return "";
}

/// Adds the losses of backbone_with_heads() to gan.terms, and sets when they start.
///
/// The feature discriminators start late in the run and have a small loss weight, as in Kumari et al. (2022). From the
/// start and with the full weight, they made the generator collapse.
void add_feature_terms(Settings& settings, const Problem& problem) {
  json terms = config_of(settings).gan.terms;
  const auto add_term = [&](const char* term, const char* output) {
    terms.push_back({{"term", term}, {"output", output}, {"weight", 0.1}});
  };
  const bool has_classifier = problem.needs_classifier();
  for (const char* output : {"head2", "head3", "head4"}) add_term(has_classifier ? "non-saturating" : "hinge", output);
  if (has_classifier) add_term("adc", "classes");
  settings.set("gan.terms=" + to_toml(terms));
  set_default(settings, "discriminator.backbone_start", has_classifier ? 0.45 : 0.625);
}

/// Sets the discriminator's layers to `pixel_layers`, preceded by the frozen `backbone` with feature discriminators,
/// unless `backbone` is empty. Returns the index at which `pixel_layers` begin, or nullopt, without any change, if the
/// user has chosen the discriminator.
std::optional<size_t> set_discriminator(Settings& settings, const Problem& problem, json pixel_layers,
                                        const std::string& backbone) {
  if (!is_automatic(settings, "discriminator")) return std::nullopt;
  json layers = json::array();
  if (!backbone.empty()) {
    if (problem.is_below_8_pixels())
      fail(ErrorCode::kUsage, "discriminator.backbone needs images of at least 8 x 8 pixels, got {}; remove it",
           problem.image.text());
    layers = backbone_with_heads(problem, backbone);
    pixel_layers.front()["input"] = "input";
    add_feature_terms(settings, problem);
  }
  layers.insert(layers.end(), pixel_layers.begin(), pixel_layers.end());
  set_layers(settings, "discriminator", layers);
  return layers.size() - pixel_layers.size();
}

/// Inserts DiffAugment before the discriminator's layer `first`. It adds no FLOPs.
void add_augmentation(Settings& settings, size_t first, double translation) {
  json layers = settings.raw("discriminator.layers");
  json augment = {{"layer", "augment"}, {"color", 0.5}, {"translation", translation}, {"cutout", 0}};
  // If that layer reads the network's input by name, the augmentation now does so in its place.
  if (layers[first].erase("input") > 0) augment["input"] = "input";
  layers.insert(layers.begin() + first, augment);
  settings.set("discriminator.layers=" + to_toml(layers));
}

/// Adjusts the defaults to those that were tuned for the algorithm (presets/parts/tuned.toml; see
/// tools/experiments/reports/benchmark.md). The table "set" there replaces values. The table "scale" multiplies them,
/// and applies only `with_factors`, because its factors were measured for the recipe "small".
void apply_tuned_settings(Settings& settings, const Problem& problem, bool with_factors) {
  const PresetFile file = *std::ranges::find(preset_files(), "presets/parts/tuned", &PresetFile::path);
  const json tuned =
      parse_toml(std::string(file.text), "tuned.toml").value(config_of(settings).algorithm.name, json::object());
  const json factors = with_factors ? tuned.value("scale", json::object()) : json::object();
  const json values = tuned.value("set", json::object());
  const int64_t max_batch = std::max<int64_t>(1, problem.data.count / config_of(settings).world.workers);
  for (const auto& [key, factor] : factors.items()) {
    const double value = settings.number(key) * factor.get<double>();
    set_default(settings, key,
                key == "algorithm.batch_size"
                    ? json(std::clamp<int64_t>(std::lround(value), std::min<int64_t>(2, max_batch), max_batch))
                    : json(parse_double(fmt::format("{:.3g}", value))));
  }
  for (const auto& [key, value] : values.items()) {
    // A round length in iterations would override one that the user has set in epochs.
    if (key == "algorithm.round_iterations" && settings.is_set("algorithm.round_epochs")) continue;
    set_default(settings, key, value);
  }
}

/// Sets the default number of steps in a worker's turn, for algorithms such as cyclic. Turns are as short as the
/// traffic allows, because the networks forget the other sites' data during a long turn.
void choose_turn_length(Settings& settings, const Problem& problem) {
  if (!algorithm_of(settings).takes_turns) return;
  // With 8 turns for each worker, a TurnFloor takes at most half of them from the larger sites.
  const double min_turns = std::max(100., 8. * static_cast<double>(config_of(settings).world.workers));
  // The traffic allowed: 18 MB per TFLOP. Sending them takes 3 seconds at 50 Mbit/s, while computing the TFLOP takes 20
  // to 40 seconds on a CPU core.
  constexpr double kBytesPerFlop = 18e-6;
  set_default(settings, "algorithm.local_steps", 1);
  if (settings.is_set("algorithm.local_steps")) return;
  const GanConfig gan = make_gan_config(first_iterations(settings), problem.data);
  const double flops_per_step = run_flops(settings, problem.data).per_iteration;
  // Both networks travel to the worker and back in each turn.
  const auto bytes_per_turn =
      static_cast<double>(2 * (gan.generator.network->parameters() + gan.discriminator->parameters()) *
                          settings.integer("algorithm.model_bits") / 8);
  const double steps =
      std::min(bytes_per_turn / (kBytesPerFlop * flops_per_step), problem.tflop * 1e12 / flops_per_step / min_turns);
  set_default(settings, "algorithm.local_steps", std::clamp<int64_t>(std::llround(steps), 1, kMaxSteps));
  if (steps <= kMaxSteps) return;
  // A turn cannot have that many steps, so each step gets a larger batch instead.
  const int64_t larger_batch = std::llround(static_cast<double>(gan.batch) * steps / kMaxSteps);
  set_default(settings, "algorithm.batch_size",
              std::min(larger_batch, std::max(gan.batch, problem.data.count / gan.workers)));
}

// ---- The recipes ----------------------------------------------------------------------------------------------------

/// Applies the recipe "small", for small images and for float samples. Its accuracy on MNIST is 93.2%. That drops by
/// about one percentage point with 50 images per iteration, if either learning rate is halved, or if both are raised
/// two- to threefold.
void small_recipe(Settings& settings, const Problem& problem) {
  // More iterations help more than wider networks: twice the channels with five times the budget raise the accuracy on
  // MNIST by less than 2 percentage points.
  const ConvNets nets{.channels = problem.relative_tflop() < 2 ? 32. : 64.,
                      .inherited = inherited_levels(settings, problem),
                      .embedding = embedding_size(settings, problem, 32)};
  choose_workers(settings, problem, /*max_workers=*/10);
  choose_batch(settings, problem, large_batch(problem));
  choose_gan_defaults(settings, problem);
  // Deeper networks need lower learning rates: with four levels, the discriminators' loss explodes at a learning rate
  // of 5e-3, but not at 2.5e-3.
  const double slowdown = std::max(1., problem.levels() / 2.);
  set_default(settings, "generator.learning_rate", 2e-3 / slowdown);
  set_default(settings, "discriminator.learning_rate", 5e-3 / slowdown);
  set_default(settings, "discriminator.penalty_weight", problem.image.flat() ? 0.01 : 1);
  apply_tuned_settings(settings, problem, /*with_factors=*/true);
  choose_data_parallel(settings, problem, /*has_batch_norm=*/true);
  set_layers(settings, "generator", conv_generator(problem, nets));
  const std::string backbone = choose_backbone(settings, problem, /*by_default=*/false);
  const auto first_pixel_layer = set_discriminator(settings, problem, conv_discriminator(problem, nets), backbone);
  choose_turn_length(settings, problem);
  spend_budget(settings, problem);
  // Augmentation costs accuracy (Fashion-MNIST, 290 epochs: 73.7% with it, 80.0% without), but prevents memorization in
  // very long runs (1,450 epochs: 0.5% of the samples are copies with it, 10% without).
  if (first_pixel_layer && !problem.is_float && !problem.is_below_8_pixels() &&
      planned_epochs(settings, problem.data) > kManyEpochs)
    add_augmentation(settings, *first_pixel_layer, /*translation=*/0.06);
}

/// Holds the values of the recipe "images" that depend on whether the discriminator has an auxiliary classifier. The
/// learning rates are those for 64 channels and images of 64 x 64 pixels.
struct Tuning {
  int64_t embedding;  ///< dimensions of the class embedding
  double generator_rate;
  double discriminator_rate;
};
constexpr Tuning kWithoutClassifier{.embedding = 4, .generator_rate = 2e-3, .discriminator_rate = 4e-3};
constexpr Tuning kWithClassifier{.embedding = 12, .generator_rate = 2.8e-3, .discriminator_rate = 2e-3};

/// Applies the recipe "images", for larger 8-bit images. It was tuned on the datasets of
/// docs/results/suite.md, where the number of iterations mattered most. It differs from "small" in that:
///   - the class embedding is small, because a large one drowns out the latent vector until each class is one image;
///   - the generator has no final tanh, because that leaves areas of pure black and white that pass no gradient;
///   - augmentation does not translate, because that made the generator collapse on images of blood cells.
void images_recipe(Settings& settings, const Problem& problem) {
  constexpr int64_t kMaxSiteLooks = 16;  // More sites would each get too few turns to learn their style.
  const AlgorithmKind& algorithm = algorithm_of(settings);
  const int64_t sites = std::ssize(problem.data.workers);
  const bool has_looks = algorithm.takes_turns && sites > 1 && sites <= kMaxSiteLooks;
  const Scale scale = scale_for_budget(problem);
  choose_workers(settings, problem, /*max_workers=*/4);
  // Batch norm needs 8 images. If the server generates all workers' batches in one pass, these can share the 8 images;
  // otherwise each needs 8. With sites, each iteration is then a network round trip, which calls for a larger batch.
  const bool generates_in_one_pass = algorithm.scatters_by_class;
  const int64_t discriminators = active_discriminators(settings);
  double min_images = 8;
  if (!generates_in_one_pass)
    min_images = 8. * discriminators;
  else if (sites > 0)
    min_images = large_batch(problem);
  choose_batch(settings, problem, std::max(min_images, scale.batch));
  choose_gan_defaults(settings, problem);
  const std::string backbone = choose_backbone(settings, problem, /*by_default=*/true);
  const Tuning& tuning = !backbone.empty() && problem.needs_classifier() ? kWithClassifier : kWithoutClassifier;
  const ConvNets nets{.channels = scale.channels,
                      .inherited = inherited_levels(settings, problem),
                      .embedding = embedding_size(settings, problem, tuning.embedding),
                      .discriminator_divisor = 2,
                      .output = "scale 0.3",
                      .site_looks = has_looks ? sites : 0};
  // Deep or wide networks need lower rates. A larger batch makes up for the width only in the generator: the
  // discriminator has no normalization, and its loss would explode.
  const double batch =
      std::max<int64_t>(8, config_of(settings).algorithm.batch_size * (generates_in_one_pass ? discriminators : 1));
  const double depth = std::max(1., problem.levels() / 4.);
  const double width = nets.channels_at(problem, problem.levels()) / 64.;
  set_default(settings, "generator.learning_rate",
              tuning.generator_rate / depth / std::max(1., width / std::sqrt(batch / 8)));
  set_default(settings, "discriminator.learning_rate", tuning.discriminator_rate / depth / std::max(1., width));
  set_default(settings, "discriminator.penalty_weight", 2.);
  apply_tuned_settings(settings, problem, /*with_factors=*/false);
  choose_data_parallel(settings, problem, /*has_batch_norm=*/true);
  set_layers(settings, "generator", conv_generator(problem, nets));
  const auto first_pixel_layer = set_discriminator(settings, problem, conv_discriminator(problem, nets), backbone);
  choose_turn_length(settings, problem);
  spend_budget(settings, problem);
  // Augmentation erases faint lesions, so it is only for runs that might copy their images.
  if (first_pixel_layer && planned_epochs(settings, problem.data) > kManyEpochs)
    add_augmentation(settings, *first_pixel_layer, /*translation=*/0);
}

/// Holds the settings of Huang et al. (2024) for an image size, at their full width.
struct R3ganSettings {
  static constexpr int64_t kWidth = 768;    ///< channels in the paper
  static constexpr int64_t kMinWidth = 96;  ///< fewest channels that the recipe uses
  static constexpr int64_t kLatent = 64;    ///< size of the class embedding
  static constexpr double kBurnIn = 2e7;    ///< length of the hyperparameter schedules, in images

  double batch;         ///< images per step
  double half_life;     ///< half-life of the EMA, in images
  double gamma;         ///< initial weight of R1 and R2
  double augmentation;  ///< probability of augmentation at the end of the burn-in
};

/// Returns the settings for CIFAR-10 below 64 x 64 pixels, and else those for FFHQ.
R3ganSettings r3gan_settings(const Problem& problem) {
  // The paper's penalty weight gamma is 0.05, 2 and 150 for sides of 32, 64 and 256 pixels. It is interpolated by a
  // power law between these sizes, and grows in proportion to the number of pixels above them.
  const double side = std::sqrt(problem.pixels());
  const double gamma = [&] {
    if (side < 64) return 0.05 * std::pow(40, std::log2(side / 32));
    if (side < 256) return 2 * std::pow(75, std::log2(side / 64) / 2);
    return 150 * problem.pixels() / (256 * 256);
  }();
  // Data that are smaller than CIFAR-10 get its augmentation, which is the strongest that was published.
  const double augmentation = side < 64 || problem.data.count < 50'000 ? 0.55 : 0.3;
  return {.batch = side < 64 ? 512. : 256.,
          .half_life = side < 64 ? 5e6 : 5e5,
          .gamma = parse_double(fmt::format("{:.3g}", gamma)),
          .augmentation = augmentation};
}

/// Returns `settings` with R3GAN's networks of `width` channels. The batch size is the paper's, reduced in proportion
/// to the width and divided by `divisor`.
Settings with_r3gan(Settings settings, const Problem& problem, int64_t width, int64_t divisor = 1) {
  const int64_t batch = std::llround(r3gan_settings(problem).batch) * width / R3ganSettings::kWidth / divisor;
  set_default(settings, "algorithm.batch_size",
              std::max<int64_t>(
                  1, std::min(batch / model_owners(settings), problem.data.count / config_of(settings).world.workers)));
  json G = generator_inputs(problem, embedding_size(settings, problem, R3ganSettings::kLatent));
  if (problem.classes > 0) G.back()["init_gain"] = 1;
  std::ranges::copy(r3gan_generator(problem.image, width), std::back_inserter(G));
  json D = r3gan_features(problem.image, width, r3gan_settings(problem).augmentation);
  if (problem.has_attributes) add_attribute_projection(D, width);
  std::ranges::copy(r3gan_head(problem.classes, width), std::back_inserter(D));
  set_layers(settings, "generator", G);
  set_discriminator(settings, problem, D, choose_backbone(settings, problem, /*by_default=*/false));
  return settings;
}

/// Returns whether a dry run with `settings` fits into 70% of the GPUs' memory, or of 16 GB on CPUs.
bool fits_in_memory(const Settings& settings, const Problem& problem) {
  constexpr double kCpuMemory = 16e9;  // a constant, because the settings for CPUs must not depend on the machine
  constexpr double kUsable = 0.7;
  const DeviceProperties& gpu = problem.hardware.gpu;
  const json bytes = plan_memory(first_iterations(settings), problem.data, gpu);
  // The dataset does not count, because it can be streamed. Each GPU needs its own cuDNN workspace.
  const double gpus = std::max<double>(1, problem.hardware.gpus);
  const double data = bytes["data"];
  const double cudnn = bytes.value("cudnn", 0.0);
  const double available = kUsable * (gpu.memory > 0 ? gpu.memory : kCpuMemory) - cudnn;
  return bytes["total"].get<double>() - data - cudnn <=
         available * (settings.raw("algorithm.data_parallel") == true ? gpus : 1);
}

/// Applies the recipe "r3gan", which follows the train.py of Huang et al. (2024). For narrower networks, all
/// quantities that are counted in images, such as the batch size and the burn-in, shrink by the same factor as the
/// channels. The schedules thus keep their length in iterations.
void r3gan_recipe(Settings& settings, const Problem& problem) {
  if (algorithm_of(settings).name != "md-gan")
    fail(ErrorCode::kUsage, "the recipe r3gan is for md-gan, not for {}; set algorithm.name=md-gan",
         algorithm_of(settings).name);
  choose_workers(settings, problem, /*max_workers=*/4);
  choose_gan_defaults(settings, problem);
  choose_data_parallel(settings, problem, /*has_batch_norm=*/false);
  set_default(settings, "gan.loss", "relativistic");
  set_both(settings, "learning_rate", 2e-4);
  set_both(settings, "beta2", 0.9);
  set_both(settings, "schedule", "constant");
  set_default(settings, "discriminator.penalty_weight", r3gan_settings(problem).gamma);
  set_default(settings, "discriminator.penalty_every", 1);
  // Swap the discriminators every epoch, as in the MD-GAN paper, so that no discriminator overfits one shard.
  if (const int64_t workers = config_of(settings).world.workers;
      problem.is_iid && workers > 1 && model_owners(settings) == workers)
    set_default(settings, "algorithm.swap_epochs", 1.0);

  // Take the widest networks for which the budget buys at least half of the burn-in iterations.
  const Settings without_networks = settings;
  const int64_t inherited = inherited_r3gan_width(without_networks);
  int64_t width = inherited > 0 ? inherited : R3ganSettings::kWidth;
  const auto burn_in_iterations = [&] {
    return R3ganSettings::kBurnIn * width / R3ganSettings::kWidth /
           (model_owners(settings) * config_of(settings).algorithm.batch_size);
  };
  settings = with_r3gan(without_networks, problem, width);
  while (inherited == 0 && width > R3ganSettings::kMinWidth &&
         2e12 * problem.tflop < burn_in_iterations() * run_flops(settings, problem.data).per_iteration) {
    width /= 2;
    settings = with_r3gan(without_networks, problem, width);
  }
  // Halve the batch size until the run fits into memory, unless the user has set it.
  const auto can_halve_batch = [&] {
    return !without_networks.is_set("algorithm.batch_size") && config_of(settings).algorithm.batch_size > 1;
  };
  for (int64_t divisor = 2; can_halve_batch() && !fits_in_memory(settings, problem); divisor *= 2)
    settings = with_r3gan(without_networks, problem, width, divisor);
  spend_budget(settings, problem);

  // With a budget, the burn-in is shortened to fit into the run. An explicit run.iterations is taken as the beginning
  // of a longer run, which keeps the full burn-in.
  double iterations = burn_in_iterations();
  if (config_of(without_networks).run.iterations.word == "auto")
    iterations = std::min<double>(iterations, iterations_of(settings));
  set_default(settings, "gan.burn_in", std::llround(iterations));
  if (const int64_t chosen = config_of(settings).gan.burn_in; chosen > 0) iterations = static_cast<double>(chosen);
  const double decay = std::exp2(-R3ganSettings::kBurnIn / (r3gan_settings(problem).half_life * iterations));
  set_default(settings, "generator.ema_decay", parse_double(fmt::format("{:.7f}", decay)));
}

struct Recipe {
  std::string_view name;  ///< in run.recipe
  void (*apply)(Settings& settings, const Problem& problem);
  int64_t min_side;  ///< smallest side of the 8-bit images that it needs, in pixels; 0: it takes any samples
};

constexpr Recipe kRecipes[] = {
    {"small", small_recipe, 0},
    {"images", images_recipe, 8},
    {"r3gan", r3gan_recipe, kMinLargeSide},
};

}  // namespace

void apply_recipe(Settings& settings, const Problem& problem) {
  const Recipe& recipe = *std::ranges::find(kRecipes, config_of(settings).run.recipe, &Recipe::name);
  if ((problem.is_float ? 0 : std::min(problem.image.height, problem.image.width)) < recipe.min_side)
    fail(ErrorCode::kUsage,
         "run.recipe is {}, which needs 8-bit images of at least {} pixels a side, got {}; set it to auto", recipe.name,
         recipe.min_side, problem.image.text());
  recipe.apply(settings, problem);
}

bool has_augmentation(const Settings& settings) {
  return std::ranges::any_of(settings.raw("discriminator.layers"), [](const json& layer) {
    return layer == "augment" || (layer.is_object() && layer.value("layer", "") == "augment");
  });
}

}  // namespace agon::auto_rules
