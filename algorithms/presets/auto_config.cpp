// The rules of the preset `auto`. Accuracies beside them are those of a classifier that was trained on samples and
// tested on real images, with 10 IID workers and one seed; docs/results/auto.md has the whole search.
#include "algorithms/presets/auto_config.h"

#include <spdlog/spdlog.h>

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>

#include "algorithms/checkpoint/pretrained.h"
#include "algorithms/core/aggregation.h"
#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/mean_embedding/mean_embedding.h"
#include "algorithms/multi_discriminator/class_aware.h"
#include "algorithms/plan/plan.h"
#include "algorithms/presets/preset_files.h"
#include "algorithms/presets/resolve_settings.h"
#include "engine/config/toml.h"

namespace agon {
namespace {

using nlohmann::json;

constexpr int64_t kMaxAutoSide = 512, kMaxAutoValues = 256 * 256;
constexpr double kMnistPixels = 28 * 28;

/// Describes one level of an automatic generator.
struct Level {
  int64_t channels;  ///< of its input
  int64_t kernel;    ///< of its transposed convolution
};

/// Holds what the rules depend on.
struct Problem {
  Shape image;
  int64_t classes;  ///< 0: unconditional
  int64_t count;    ///< training images of all workers
  double tflop;     ///< budget
  bool is_private;  ///< differential privacy
  bool has_target;  ///< privacy.epsilon
  bool is_gan;      ///< false: dp-merf
  bool is_iid;      ///< the workers' shards are known to be alike
  bool is_float;    ///< the samples are floats, not pixels
  /// The rules of docs/results/color.md apply: MD-GAN without privacy, on RGB images of at least 32 x 32 pixels.
  bool is_color;
  std::vector<Level> inherited = {};  ///< the levels of the generator that the run starts from, coarsest first

  bool is_signal() const { return is_float && image.height == 1; }
  double pixels() const { return static_cast<double>(image.height * image.width); }
  /// Returns the budget that would buy as much for images of 28 x 28 pixels.
  double relative_tflop() const { return tflop * kMnistPixels / std::max(pixels(), kMnistPixels); }
  /// Returns how often the image is halved until both sides are below 8 pixels.
  int64_t levels() const {
    int64_t levels = 0;
    while (std::max(at(levels).height, at(levels).width) >= 8) ++levels;
    return levels;
  }
  /// Returns the size of the feature maps after `level` halvings, rounding up.
  Size2d at(int64_t level) const { return {((image.height - 1) >> level) + 1, ((image.width - 1) >> level) + 1}; }
};

// ---- Budget and batch -----------------------------------------------------------------------------------------------

/// 10 TFLOP take about three minutes on two cores. Larger images get more: 23 for 64 x 64, and 91 for 256 x 256. Very
/// small datasets get less, because longer training would only memorize them.
double default_gan_tflop(const DataShape& data) {
  if (data.sample.flat()) return 0.1;
  if (data.value_bytes > 1 && data.sample.height == 1)  // signals: as many iterations as for images
    return std::clamp(std::round(static_cast<double>(data.sample.width) / 100), 1.0, 100.0);
  const double pixels = std::max(kMnistPixels, static_cast<double>(data.sample.height * data.sample.width));
  return std::round(10 * std::sqrt(pixels / kMnistPixels) *
                    std::clamp(static_cast<double>(data.count) / 500, 0.2, 1.0));
}

/// dp-merf fits its generator in a few thousand steps, however many samples there are.
double default_tflop(const Settings& settings, const DataShape& data) {
  if (algorithm_of(settings).has_discriminators) return default_gan_tflop(data);
  return data.sample.flat() ? 0.1
                            : std::ceil(static_cast<double>(data.sample.height * data.sample.width) / kMnistPixels);
}

/// A discriminator that sees only a few hundred images overfits them, so small datasets get fewer workers. For a target
/// epsilon there is one, because each adds its own noise.
int64_t default_workers(const Settings& settings, const Problem& problem) {
  if (algorithm_of(settings).single_worker) return 1;
  return problem.has_target ? 1 : std::clamp<int64_t>(problem.count / 500, 1, problem.is_color ? 4 : 10);
}

/// Aims at 100 images per iteration over all workers (MNIST: 93.2, against 92.5 with 50). Larger images get fewer, so
/// that the default budget still buys thousands of iterations. Color images need iterations more than anything
/// (blood cells at 5 TFLOP: Frechet distance 2,148 with 44 images, 1,187 with 16 and 1,030 with 8), but at sites each
/// iteration is a round trip.
int64_t batch_size(const Problem& problem, int64_t workers, bool at_sites) {
  const double total =
      problem.is_color && !at_sites ? 8 : std::clamp(100 * std::sqrt(kMnistPixels / problem.pixels()), 16.0, 100.0);
  const int64_t each = std::clamp<int64_t>(std::lround(total / static_cast<double>(workers)), 2, 32);
  return std::clamp<int64_t>(problem.count / workers, 1, each);
}

// ---- Networks -------------------------------------------------------------------------------------------------------

/// Returns the channels of the feature maps after `level` >= 1 halvings, in both networks. Iterations count for more
/// than width: 16 channels with five times the budget of 8 gain under 2 points on MNIST. The steps above 16 are
/// extrapolated. A run that continues another keeps its channels, and halves them for each further level.
int64_t channels_at(const Problem& problem, int64_t level) {
  if (const int64_t depth = problem.levels() - level, known = std::ssize(problem.inherited); known > 0)
    return depth < known ? problem.inherited[depth].channels
                         : std::max<int64_t>(8, problem.inherited.back().channels >> (depth - known + 1));
  const double budget = problem.relative_tflop();
  const int64_t width = problem.has_target || !problem.is_gan ? 16
                        : budget < 2                          ? 8
                        : budget < 50                         ? 16
                        : budget < 800                        ? 32
                                                              : 64;
  return width << std::min<int64_t>(level - 1, 2);
}

/// Returns the levels of the generator in generator.init_from, if `auto` made it for these or for smaller images.
std::vector<Level> inherited_levels(const Settings& settings, const Problem& problem) {
  const std::optional<GeneratorSpec> source = initial_generator(settings);
  std::vector<Level> levels;
  if (!source || problem.is_signal()) return levels;
  for (const Network::Node& node : source->network->nodes()) {
    if (node.spec.type != "conv_transpose2d") continue;
    const int64_t level = problem.levels() - std::ssize(levels), kernel = node.traits.geometry->kernel.height;
    if (level < 1 || node.in.height != problem.at(level).height || node.in.width != problem.at(level).width ||
        kernel < 3 || kernel > 4)
      return {};
    levels.push_back({node.in.channels, kernel});
  }
  return levels;
}

json auto_generator(const Problem& problem) {
  json layers = json::array();
  const auto add = [&](std::initializer_list<json> more) { std::ranges::copy(more, std::back_inserter(layers)); };
  const auto start_image = [&](Size2d size, int64_t channels) {
    add({{{"layer", "linear"}, {"out_features", size.area() * channels}},
         {{"layer", "reshape"}, {"height", size.height}, {"width", size.width}, {"channels", channels}}});
  };
  // Conditional batch norm in addition gains nothing (MNIST: 92.8 against 93.2); no batch norm at all loses 2.5 points.
  if (problem.classes > 0) layers.push_back({{"layer", "concatenate_class"}, {"classes", problem.classes}});
  const int64_t levels = problem.levels();
  if (levels == 0) add({"linear 128", "relu", "linear 128", "relu"});  // points, or images too small for convolutions
  // A hidden layer lets each class have its own linear map from z, which is what quadratic features describe.
  if (levels > 0 && (problem.has_target || !problem.is_gan)) add({"linear 128", "batch_norm", "relu"});
  start_image(problem.at(levels), levels > 0 ? channels_at(problem, levels) : problem.image.channels);
  for (int64_t level = levels - 1; level >= 0; --level) {
    const int64_t filters = level > 0 ? channels_at(problem, level) : problem.image.channels;
    if (problem.is_signal()) {
      add({"batch_norm",
           "relu",
           {{"layer", "conv_transpose2d"},
            {"out_channels", filters},
            {"kernel_size", {1, 8 - problem.at(level).width % 2}},
            {"stride", 2},
            {"padding", {0, 3}}}});
      continue;
    }
    // A transposed convolution alone leaves a checkerboard. One box blur after it equals nearest-neighbor upsampling
    // with a 3x3 convolution at a quarter of the FLOPs, and is as accurate on MNIST (93.6 against 93.5). X-rays of 64 x
    // 64 then still show a coarser grid, so their inner levels get a second blur (bilinear upsampling).
    const size_t depth = levels - 1 - level;
    const int64_t blurs = depth + 1 < problem.inherited.size() ? problem.inherited[depth].kernel - 2
                          : level > 0 && levels > 2            ? 2
                                                               : 1;
    add({"batch_norm",
         "relu",
         {{"layer", "conv_transpose2d"}, {"out_channels", filters}, {"kernel_size", 2 + blurs}, {"stride", 2}}});
    for (int64_t i = 0; i < blurs; ++i) layers.push_back({{"layer", "avg_pool2d"}, {"kernel_size", 2}, {"stride", 1}});
    if (const Size2d size = problem.at(level); size.height % 2 || size.width % 2)
      layers.push_back({{"layer", "crop"}, {"height", size.height}, {"width", size.width}});
  }
  if (!problem.image.flat()) layers.push_back("tanh");
  return layers;
}

/// For color images, the discriminator's FLOPs are better spent on iterations. DP-SGD adds noise to every weight.
int64_t discriminator_channels(const Problem& problem, int64_t level) {
  const int64_t channels = channels_at(problem, level);
  if (problem.has_target) return channels / 2;
  return problem.is_color && channels_at(problem, problem.levels()) > 32 ? std::max<int64_t>(8, channels / 2)
                                                                         : channels;
}

json auto_discriminator(const Problem& problem) {
  json layers = json::array();
  const auto add = [&](std::initializer_list<json> more) { std::ranges::copy(more, std::back_inserter(layers)); };
  // On small images, augmentation costs accuracy (Fashion-MNIST, 290 epochs: 73.7 against 80.0), but prevents copies in
  // very long runs (1,450 epochs: 0.5% against 10%). Larger images need it sooner: without it, X-rays of 64 x 64 have
  // stripes and lack ribs. A TFLOP buys about 70,000 images of 28 x 28.
  const double epochs = 70'000 * problem.relative_tflop() / static_cast<double>(problem.count);
  if (!problem.is_float && !problem.has_target && problem.levels() > 0 && epochs > (problem.levels() > 3 ? 100 : 500))
    layers.push_back({{"layer", "augment"}, {"color", 0.5}, {"translation", 0.06}, {"cutout", 0}});
  // Input dropout is among the best settings that were found for dp-gan (docs/results/privacy.md).
  if (!problem.is_float && problem.has_target && problem.levels() > 0) layers.push_back("dropout 0.2");
  for (int64_t level = 1; level <= problem.levels(); ++level) {
    const Size2d in = problem.at(level - 1);  // a kernel of 3 rounds an odd side up
    json conv = {{"layer", "conv2d"},
                 {"out_channels", discriminator_channels(problem, level)},
                 {"kernel_size", {4 - in.height % 2, 4 - in.width % 2}},
                 {"stride", 2},
                 {"padding", 1}};
    if (problem.is_signal()) conv.update({{"kernel_size", {1, 8 - in.width % 2}}, {"padding", {0, 3}}});
    add({conv, "leaky_relu 0.2"});
  }
  layers.push_back("flatten");
  if (problem.levels() == 0) add({"linear 128", "leaky_relu 0.2"});
  // A hidden layer is better than a third convolution, with fewer FLOPs (MNIST at 5 TFLOP: 95.3 against 94.4).
  // DP-SGD adds noise to every weight, and that layer has most of them.
  add({problem.has_target ? "linear 32" : "linear 64", "leaky_relu 0.2"});
  layers.push_back("linear heads");
  if (problem.classes > 0) layers.push_back("projection");
  return layers;
}

/// Returns stages 2 to 4 of the pretrained `model`, and a small head on each (Sauer et al. 2021), as the outputs
/// "head2" to "head4". The first judges patches, and the others whole images with their class.
json backbone_with_heads(const Problem& problem, const std::string& model) {
  // Small images are enlarged, because the model has learned objects of a hundred pixels.
  const int64_t side = std::max(problem.image.height, problem.image.width);
  const int64_t wanted = side > 128 ? std::min<int64_t>(side, 256) : std::clamp<int64_t>(2 * side, 96, 128);
  const auto scaled = [&](int64_t pixels) { return std::max<int64_t>(48, pixels * wanted / side); };
  json layers = json::array();
  const auto add = [&](std::initializer_list<json> more) { std::ranges::copy(more, std::back_inserter(layers)); };
  for (const int stage : {2, 3, 4})
    layers.push_back({{"layer", "pretrained"},
                      {"model", model},
                      {"first_stage", stage == 2 ? 0 : stage},
                      {"last_stage", stage},
                      {"name", fmt::format("stage{}", stage)}});
  layers.front()["size"] = {scaled(problem.image.height), scaled(problem.image.width)};
  const auto conv = [](int channels, int kernel, int stride) {
    return json{{"layer", "conv2d"}, {"out_channels", channels},    {"kernel_size", kernel},
                {"stride", stride},  {"padding", (kernel - 1) / 2}, {"spectral_norm", true}};
  };
  for (const int stage : {2, 3, 4}) {
    layers.push_back({{"layer", "group_norm"}, {"num_groups", 1}, {"input", fmt::format("stage{}", stage)}});
    if (stage < 4) add({conv(32, stage == 2 ? 4 : 3, 2), "leaky_relu 0.2"});
    if (stage > 2) add({conv(64, 1, 1), "leaky_relu 0.2"});
    if (stage == 2)
      layers.push_back({{"layer", "conv2d"}, {"out_channels", 1}, {"kernel_size", 3}});
    else
      add({"flatten", {{"layer", "linear"}, {"out_features", "heads"}}});
    if (stage > 2 && problem.classes > 0) layers.push_back({{"layer", "projection"}});
    layers.back().update({{"name", fmt::format("head{}", stage)}, {"output", true}});
  }
  return layers;
}

// ---- Applying the rules ---------------------------------------------------------------------------------------------

/// Replaces the default of `key`, so that a value that was set explicitly stays.
void set_default(Settings& settings, const std::string& key, const json& value) {
  settings.raw(key);  // Throws if there is no such key.
  settings.declare({{key, to_toml(value)}});
}

bool is_open(const Settings& settings, const std::string& network) {
  const RunConfig::Model& model = config_of(settings).model(network);
  return model.net == "auto" && model.layers.empty();
}

int64_t smallest_shard(const Settings& settings, const DataShape& data) {
  return std::ranges::min(sizes_of(worker_class_counts(settings, data)));
}

void choose_hyperparameters(Settings& settings, const Problem& problem, const DataShape& data) {
  const auto choose = [&](const std::string& key, const json& value) { set_default(settings, key, value); };
  const AlgorithmKind& algorithm = algorithm_of(settings);
  const bool one_class = config_of(settings).data.partition.kind == "one-class";
  choose("world.workers", one_class ? std::max<int64_t>(1, data.classes) : default_workers(settings, problem));
  choose("eval.extractor", "random");  // training one takes about as long as the GAN
  choose("eval.extended", false);
  if (!problem.is_gan) {
    choose("gan.latent_dim", 32);
    choose("generator.learning_rate", 1e-2);
    choose("generator.beta1", 0.9);
    choose("generator.beta2", 0.99);
    choose("generator.schedule", "linear");
    return;
  }
  const int64_t batch = batch_size(problem, config_of(settings).world.workers, !data.workers.empty());
  choose("algorithm.batch_size",
         problem.is_private ? std::clamp<int64_t>(smallest_shard(settings, data), 1, batch) : batch);
  if (algorithm.evolves_learning_rates) return;
  choose("gan.latent_dim", 64);  // MNIST: 92.5 with 16, 93.5 with 64, 93.3 with 160
  // MNIST loses about a point if either rate is halved, if both are raised two- to threefold, or with beta1 = 0.5.
  // Deeper networks need lower rates: on X-rays (four levels) the discriminators' loss explodes at 5e-3, and not at
  // 2.5e-3. Lowering their rate alone, below the generator's, costs variety (Frechet distance 5.9 against 3.1).
  // Noisy gradients need lower rates too.
  const double slowdown = std::max(1.0, static_cast<double>(problem.levels()) / 2) * (problem.has_target ? 2 : 1);
  for (const auto& [network, learning_rate] :
       {std::pair{"generator.", 2e-3 / slowdown}, {"discriminator.", 5e-3 / slowdown}}) {
    choose(network + std::string("learning_rate"), learning_rate);
    choose(network + std::string("beta1"), 0.0);
    choose(network + std::string("beta2"), 0.99);
    choose(network + std::string("schedule"), "linear");
  }
  choose("generator.ema_decay", 0.995);
  // With labels, swaps only make discriminators relearn their classes (one digit per worker: 93.6 against 95.0).
  // Without, a swap in every iteration keeps the generator from blending the shards (Frechet distance 96 against 427).
  if (algorithm.swaps_discriminators)
    choose("algorithm.swap_epochs", problem.classes == 0 && !problem.is_iid ? json("every-iteration") : json(0.0));
  // Class-aware scatter needs exact class counts. It gives each worker its own batch, which rules out robust
  // aggregation and a choice of kappa.
  if (!problem.is_private && algorithm.scatters_by_class &&
      settings.get<AggregationOptions>().rule.value == Aggregation::Rule::kMean &&
      settings.get<ScatterOptions>().kappa.value == 1)
    choose("algorithm.scatter", "class-aware");
  // R1 + R2 (Huang et al. 2024) is the largest single gain: Fashion-MNIST reaches 77.3, against 69.4 with spectral
  // normalization and 64.6 with neither. The weight is uncritical between 0.2 and 1 on MNIST.
  // R1 uses real samples, which DP-SGD does not allow.
  choose("discriminator.penalty", problem.is_private ? "r2" : "r1r2");
  choose("discriminator.penalty_weight", problem.image.flat() ? 0.01 : 1.0);
  choose("discriminator.penalty_every", problem.is_private ? 1 : 4);
}

/// Returns the model of discriminator.backbone, or "" for none. Warns once if the default cannot be had.
std::string choose_backbone(const Settings& settings, const Problem& problem) {
  constexpr const char* kDefault = "timm/mobilenetv3_small_100.lamb_in1k";
  const RunConfig& config = config_of(settings);
  if (config.discriminator.backbone != "auto")
    return config.discriminator.backbone == "none" ? "" : config.discriminator.backbone;
  // In a short run, computing the features of the real images would take most of the time.
  const bool is_short =
      config.run.iterations.word.empty() ? config.run.iterations.value < 1000 : problem.relative_tflop() < 0.5;
  static bool is_missing = false;  // Each try may wait for the network.
  if (!problem.is_color || is_short || is_missing) return "";
  const std::string reason = model_problem(kDefault);
  if (reason.empty()) return kDefault;
  is_missing = true;
  spdlog::warn(
      "warning: training without a pretrained backbone, with which color samples are much sharper (a Frechet distance "
      "that is lower by a third to three quarters): {}. Name the folder as discriminator.backbone, or set that to "
      "none",
      reason);
  return "";
}

/// Puts heads on the frozen `model` beside the `pixel` discriminator, late in the run, as Kumari et al.
/// (2022) do. From the start and with the full weight, they made the generator collapse. Returns all layers.
json add_heads(Settings& settings, const Problem& problem, const std::string& model, json pixel) {
  json layers = backbone_with_heads(problem, model), terms = config_of(settings).gan.terms;
  if (problem.is_private) fail(ErrorCode::kUsage, "discriminator.backbone is not for private runs; remove it");
  if (problem.levels() == 0)
    fail(ErrorCode::kUsage, "discriminator.backbone needs images of at least 8 x 8 pixels, got {}; remove it",
         problem.image.text());
  pixel.front()["input"] = "input";
  layers.insert(layers.end(), pixel.begin(), pixel.end());
  for (const char* head : {"head2", "head3", "head4"})
    terms.push_back({{"term", "hinge"}, {"output", head}, {"weight", 0.1}});
  settings.set("gan.terms=" + to_toml(terms));
  set_default(settings, "discriminator.backbone_start", 0.625);
  return layers;
}

/// Adjusts the defaults to what tuning has found for the algorithm (docs/results/benchmark.md).
void apply_tuned_settings(Settings& settings, const Problem& problem) {
  const PresetFile file = *std::ranges::find(preset_files(), "presets/parts/tuned", &PresetFile::path);
  const json tuned =
      parse_toml(std::string(file.text), "tuned.toml").value(config_of(settings).algorithm.name, json::object());
  const json factors = tuned.value("scale", json::object()), values = tuned.value("set", json::object());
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

// ---- A target epsilon -----------------------------------------------------------------------------------------------

constexpr const char* kEmbeddingNoise = "privacy.embedding_noise_multiplier";

/// Returns whether the budget is split between a release and DP-SGD.
bool splits_budget(const Settings& settings) {
  return algorithm_of(settings).releases_statistic && algorithm_of(settings).has_discriminators;
}

/// Returns whether the generator is fitted to a released statistic before DP-SGD begins.
bool has_warm_start(const Settings& settings) {
  return algorithm_of(settings).warm_starts && settings.get<WarmStartOptions>().steps > 0;
}

/// Returns whether there is a target epsilon, and a key that must still be derived from it.
bool needs_privacy_keys(const Settings& settings) {
  const PrivacyOptions& privacy = config_of(settings).privacy;
  return privacy.epsilon > 0 && (privacy.noise_multiplier == 0 || privacy.delta == 0 ||
                                 (splits_budget(settings) && privacy.embedding_noise_multiplier == 0) ||
                                 (algorithm_of(settings).has_discriminators && privacy.max_grad_norm == 0));
}

/// Returns privacy.epsilon, and privacy.delta or its default. Throws Error(kUsage) if they make no sense for `data`.
PrivacyBudget privacy_target(const Settings& settings, const DataShape& data) {
  const double epsilon = config_of(settings).privacy.epsilon, delta = config_of(settings).privacy.delta;
  if (epsilon < 0.01)
    fail(ErrorCode::kUsage,
         "privacy.epsilon is {:g}, which cannot be reached; expected at least 0.01 (1 is strict, and 10 is weak)",
         epsilon);
  if (delta * static_cast<double>(data.count) >= 1)
    fail(ErrorCode::kUsage,
         "privacy.delta is {}, expected less than 1 / {} (the number of samples); a larger delta allows a whole sample "
         "to leak",
         delta, data.count);
  return {epsilon, delta > 0 ? delta : default_delta(data.count)};
}

/// Returns the samples per class over the noise in a sum over all workers, if one release spent the whole budget. The
/// quality of a private generator depends mostly on this ratio.
double signal_to_noise(const Settings& settings, const DataShape& data, int64_t workers, PrivacyBudget budget) {
  const int64_t classes = config_of(settings).gan.conditional == "no" ? 1 : std::max<int64_t>(1, data.classes);
  return static_cast<double>(data.count) / static_cast<double>(classes) /
         (calibrate_noise(budget.epsilon, budget.delta) * std::sqrt(static_cast<double>(workers)));
}

/// Returns `settings` with the keys of dp-merf, whose samples trained the best classifiers at every epsilon that was
/// measured (docs/results/privacy.md).
Settings with_dp_merf(const Settings& settings) {
  std::string toml;
  for (const Settings::Option& option : settings.options())
    if (settings.is_set(option.key)) toml += fmt::format("{} = {}\n", option.key, to_toml(settings.raw(option.key)));
  return resolve_settings(toml + "algorithm.name = \"dp-merf\"", "the run's settings", {});
}

/// Sets `key` to `noise`, rounded up to four digits. Throws Error(kUsage) if it is infinite.
void set_noise(Settings& settings, const char* key, double noise) {
  if (!(noise < 1e5))
    fail(ErrorCode::kUsage,
         "privacy.epsilon = {:g} cannot be reached at privacy.delta = {:g} with any {}; raise one of them{}",
         config_of(settings).privacy.epsilon, config_of(settings).privacy.delta, key,
         splits_budget(settings) ? fmt::format(", or {}", kEmbeddingNoise) : "");
  const double unit = std::pow(10, std::floor(std::log10(noise)) - 3);
  settings.set(fmt::format("{}={:.3e}", key, std::ceil(noise / unit) * unit));
}

/// Chooses everything about privacy that the length of the run depends on, and sets a provisional noise multiplier.
void choose_privacy_keys(Settings& settings, const Problem& problem, const DataShape& data) {
  constexpr double kEmbeddingShare = 0.2;  // of the Renyi divergence
  const PrivacyBudget target = privacy_target(settings, data);
  settings.set("privacy.delta=" + to_toml(target.delta));
  const double noise = calibrate_noise(target.epsilon, target.delta);
  if (config_of(settings).privacy.noise_multiplier == 0) set_noise(settings, "privacy.noise_multiplier", noise);
  if (splits_budget(settings) && config_of(settings).privacy.embedding_noise_multiplier == 0)
    set_noise(settings, kEmbeddingNoise, noise / std::sqrt(has_warm_start(settings) ? kEmbeddingShare : 0.01));
  set_default(settings, "run.evaluate_every", 0);  // Epsilon does not cover scores.
  if (!problem.is_gan) return;
  if (config_of(settings).privacy.max_grad_norm == 0) settings.set("privacy.max_grad_norm=2");
  set_default(settings, "privacy.clip_fakes", true);
  // Larger batches have less noise per sample, so a larger budget buys those, and about 600 iterations of dp-gan.
  const int64_t smallest = smallest_shard(settings, data);
  const auto affordable = static_cast<int64_t>(100 * problem.relative_tflop()) / config_of(settings).world.workers;
  set_default(settings, "algorithm.batch_size",
              std::clamp<int64_t>(std::min(affordable, smallest / 16), std::min<int64_t>(smallest, 16), 1024));
}

/// Sets the smallest noise multiplier with which the whole run stays within the target.
void calibrate(Settings& settings, const DataShape& data) {
  const PrivacyBudget target = privacy_target(settings, data);
  Accountant others;
  const auto add = [&](const GaussianMechanism& other) { others.compose({other.sample_rate, other.noise_multiplier}); };
  if (splits_budget(settings)) add({1, config_of(settings).privacy.embedding_noise_multiplier});
  double sample_rate = 1;
  int64_t steps = 1;
  if (algorithm_of(settings).has_discriminators) {
    Settings unlimited = settings;
    unlimited.set("privacy.epsilon=0");
    const json dp_sgd = plan(unlimited, data)["privacy"]["mechanisms"].back();
    sample_rate = dp_sgd["sample_rate"];
    steps = dp_sgd["steps"];
    // If workers take turns, the budget must still allow a turn of the busiest in the last iterations.
    const int64_t L = config_of(settings).algorithm.local_steps;
    if (steps != L * iterations_of(settings)) steps += 2 * L;
  }
  set_noise(settings, "privacy.noise_multiplier",
            calibrate_noise(target.epsilon, target.delta, sample_rate, steps, others));
}

/// Returns what a user should know before a run spends its privacy budget.
std::vector<std::string> privacy_warnings(const Settings& settings, const DataShape& data) {
  std::vector<std::string> warnings;
  if (config_of(settings).run.evaluate_every > 0 && data.workers.empty())
    warnings.push_back(
        "the scores compare with real samples, which epsilon does not cover; do not release them, or set "
        "run.evaluate_every to 0");
  if (config_of(settings).privacy.epsilon == 0) return warnings;
  if (const std::string reason = too_few_samples(settings, data, privacy_target(settings, data)); !reason.empty())
    warnings.push_back(reason);
  return warnings;
}

}  // namespace

std::string too_few_samples(const Settings& settings, const DataShape& data, PrivacyBudget budget) {
  constexpr double kMinSignalToNoise = 50;
  const int64_t workers = data.workers.empty() ? config_of(settings).world.workers : std::ssize(data.workers);
  const double ratio = signal_to_noise(settings, data, workers, budget);
  if (ratio >= kMinSignalToNoise) return "";
  return fmt::format(
      "{} samples are too few for privacy.epsilon = {:.3g}, so expect mostly noise; useful samples need about {:.0f}, "
      "or a larger epsilon{}",
      data.count, budget.epsilon, 100 * std::ceil(static_cast<double>(data.count) * kMinSignalToNoise / ratio / 100),
      workers > 1 ? fmt::format(", or fewer than {} workers, each of which adds its own noise", workers) : "");
}

bool needs_auto_config(const Settings& settings) {
  return config_of(settings).run.iterations.word == "auto" || is_open(settings, "generator") ||
         is_open(settings, "discriminator") || needs_privacy_keys(settings);
}

Settings auto_config(Settings settings, const DataShape& data) {
  if (!needs_auto_config(settings)) return settings;
  const bool chooses_privacy = needs_privacy_keys(settings);
  const bool calibrates = chooses_privacy && config_of(settings).privacy.noise_multiplier == 0;
  if (chooses_privacy && !settings.is_set("algorithm.name") && is_open(settings, "discriminator"))
    settings = with_dp_merf(settings);
  const double given = config_of(settings).run.tflop;
  Problem problem{.image = data.sample,
                  .classes = config_of(settings).gan.conditional == "no" ? 0 : data.classes,
                  .count = data.count,
                  .tflop = given > 0 ? given : default_tflop(settings, data),
                  .is_private = is_private(settings),
                  .has_target = config_of(settings).privacy.epsilon > 0,
                  .is_gan = algorithm_of(settings).has_discriminators,
                  .is_iid = data.workers.empty() && config_of(settings).data.partition.kind == "iid",
                  .is_float = data.value_bytes > 1,
                  .is_color = config_of(settings).algorithm.name == "md-gan" && !is_private(settings) &&
                              data.value_bytes == 1 && data.sample.channels == 3 &&
                              std::min(data.sample.height, data.sample.width) >= 32};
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
    if (!data.workers.empty()) settings.set_integer("world.workers", std::ssize(data.workers));
    problem.inherited = inherited_levels(settings, problem);
    choose_hyperparameters(settings, problem, data);
    if (!problem.is_private) apply_tuned_settings(settings, problem);  // The benchmark adds no noise.
    if (is_open(settings, "generator")) settings.set("generator.layers=" + to_toml(auto_generator(problem)));
    if (is_open(settings, "discriminator")) {
      json layers = auto_discriminator(problem);
      if (const std::string model = problem.is_gan ? choose_backbone(settings, problem) : ""; !model.empty())
        layers = add_heads(settings, problem, model, std::move(layers));
      settings.set("discriminator.layers=" + to_toml(layers));
    }
  }
  if (chooses_privacy) choose_privacy_keys(settings, problem, data);
  if (config_of(settings).run.iterations.word == "auto") {
    const FlopEstimate flops = estimate_flops(settings, data);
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
    const double max = problem.is_gan ? 999'999'999 : 10'000;  // By then dp-merf has converged.
    settings.set_integer("run.iterations", std::llround(std::min(max, std::floor((problem.tflop - once) / each))));
    settings.set(fmt::format("run.tflop={}", problem.tflop));
  }
  if (calibrates) calibrate(settings, data);
  if (chooses_networks) {  // An evaluation costs as much as a few iterations.
    const int64_t tenth = (iterations_of(settings) + 999) / 1000 * 100;
    set_default(settings, "run.evaluate_every", problem.is_private ? 0 : tenth);
    set_default(settings, "run.sample_every", tenth);
    set_default(settings, "run.log_every", problem.pixels() > 64 * 64 ? 20 : 100);
    set_default(settings, "eval.samples", problem.pixels() > 64 * 64 ? 200 : 500);
  }
  return settings;
}

std::vector<std::string> auto_config_warnings(const Settings& settings, const DataShape& data) {
  constexpr int64_t kMinIterations = 500, kMinImages = 200, kMinPerClass = 10;
  std::vector<std::string> warnings;
  if (is_private(settings))
    warnings = privacy_warnings(settings, data);
  else if (const AlgorithmKind& algorithm = algorithm_of(settings); algorithm.expects_privacy)
    warnings.push_back(algorithm.name +
                       " adds no noise without privacy.epsilon, so this run is not differentially private");
  const std::vector<int64_t> sizes = sizes_of(data.workers);  // empty without sites
  const int64_t min_size = std::max(kMinPerClass, config_of(settings).algorithm.batch_size);
  if (const auto tiny = std::ranges::count_if(sizes, [&](int64_t size) { return size < min_size; });
      tiny > 0 && !is_private(settings) && algorithm_of(settings).has_discriminators)
    warnings.push_back(fmt::format(
        "{} of the sites' {} workers {} fewer than {} images (the smallest has {}); they take part with repeated "
        "images, which the generator is likely to copy; run `agon audit` there before releasing samples",
        tiny, sizes.size(), tiny == 1 ? "has" : "have", min_size, std::ranges::min(sizes)));
  if (config_of(settings).generator.net != "auto") return warnings;
  if (const int64_t iterations = iterations_of(settings);
      iterations < kMinIterations && !algorithm_of(settings).iterates_over_epochs && !has_warm_start(settings))
    warnings.push_back(fmt::format(
        "{} iterations are too few for recognizable samples, which take at least {}; raise --minutes or run.tflop",
        iterations, kMinIterations));
  if (is_private(settings)) return warnings;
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
