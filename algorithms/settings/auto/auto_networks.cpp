// The networks of the preset `auto`. An "accuracy" in the comments is that of a classifier that was trained on
// generated samples and tested on real images; see recipes.cpp.
#include <bit>
#include <cmath>
#include <nlohmann/json.hpp>

#include "algorithms/gan/pretrained.h"
#include "algorithms/settings/auto/auto_rules.h"
#include "engine/nn/graph/node.h"

namespace agon::auto_rules {
namespace {

using nlohmann::json;

/// Rounds `channels` to the nearest multiple of 16, which fills whole SIMD vectors. Returns 8 for fewer than 12.
int64_t rounded_channels(double channels) { return channels < 12 ? 8 : 16 * std::llround(channels / 16); }

/// Returns the discriminator's channels after `level` halvings: the generator's, divided by
/// ConvNets::discriminator_divisor unless the generator is already narrow.
int64_t discriminator_channels(const Problem& problem, const ConvNets& nets, int64_t level) {
  const int64_t divisor = nets.channels_at(problem, problem.levels()) > 32 ? nets.discriminator_divisor : 1;
  return rounded_channels(nets.channels_at(problem, level) / divisor);
}

/// Appends a linear layer whose output is an image.
void start_image(json& layers, Size2d size, int64_t channels) {
  layers.push_back({{"layer", "linear"}, {"out_features", size.area() * channels}});
  layers.push_back({{"layer", "reshape"}, {"height", size.height}, {"width", size.width}, {"channels", channels}});
}

/// Appends the normalization of the generator's feature maps at `level`. This is batch norm, unless the generator
/// learns each site's style. A training batch then comes from a single site, so each site gets its own batch statistics
/// and a learned bias.
void add_normalization(json& layers, const Problem& problem, const ConvNets& nets, int64_t level) {
  if (nets.site_looks == 0) return layers.push_back("batch_norm");
  const auto name = [&](const char* kind) { return fmt::format("{}{}", kind, level); };
  layers.back()["name"] = name("level");
  layers.push_back(
      {{"layer", "domain_batch_norm"}, {"inputs", json::array({name("level"), "site"})}, {"name", name("norm")}});
  layers.push_back({{"layer", "linear"},
                    {"out_features", nets.channels_at(problem, level)},
                    {"bias", false},
                    {"input", "site"},
                    {"name", name("bias")}});
  layers.push_back({{"layer", "add"}, {"inputs", json::array({name("norm"), name("bias")})}});
}

}  // namespace

void add_attribute_projection(json& layers, int64_t features) {
  layers.push_back({{"layer", "flatten"}, {"name", "features"}});
  layers.push_back({{"layer", "linear"}, {"out_features", features}, {"input", "condition"}, {"name", "embedding"}});
  layers.push_back({{"layer", "mul"}, {"inputs", {"features", "embedding"}}, {"name", "product"}});
  layers.push_back({{"layer", "cat"}, {"inputs", {"features", "product"}}});
}

// With generator.init_from, the inherited levels keep their channels, and each finer level has half as many as the one
// before. Otherwise, levels 3 and above have all `channels`, level 2 has half of them, and level 1 a quarter.
int64_t ConvNets::channels_at(const Problem& problem, int64_t level) const {
  if (!inherited.empty()) {
    const int64_t depth = problem.levels() - level;  // 0 for the coarsest level
    const int64_t inherited_count = std::ssize(inherited);
    if (depth < inherited_count) return inherited[depth].channels;
    return rounded_channels(inherited.back().channels >> (depth - inherited_count + 1));
  }
  return rounded_channels(channels / (1 << std::max<int64_t>(0, 3 - level)));
}

std::vector<Level> inherited_levels(const Settings& settings, const Problem& problem) {
  const std::optional<GeneratorSpec> source = initial_generator(settings);
  std::vector<Level> levels;
  if (!source) return levels;
  for (const Network::Node& node : source->network->nodes()) {
    if (!node.traits.is(LayerGeometry::Kind::kConvTranspose)) continue;
    const int64_t level = problem.levels() - std::ssize(levels);
    if (level < 1) return {};
    // conv_generator() makes kernels of 3 or 4, on feature maps of exactly these sizes.
    const int64_t kernel = node.traits.geometry->kernel.height;
    const bool has_expected_size =
        node.in.height == problem.at(level).height && node.in.width == problem.at(level).width;
    if (!has_expected_size || kernel < 3 || kernel > 4) return {};
    levels.push_back({node.in.channels, kernel});
  }
  return levels;
}

int64_t inherited_r3gan_width(const Settings& settings) {
  const std::optional<GeneratorSpec> source = initial_generator(settings);
  if (!source) return 0;
  // R3GAN's generator is recognized by its "basis" layer, a depthwise transposed convolution of a flat input.
  const Network::Node* const basis = source->network->find([](const Network::Node& node) {
    return node.traits.is(LayerGeometry::Kind::kConvTranspose) && node.in.flat() &&
           node.spec.integer("groups", 1) == node.in.channels;
  });
  return basis ? basis->in.channels : 0;
}

int64_t embedding_size(const Settings& settings, const Problem& problem, int64_t wanted) {
  const std::optional<GeneratorSpec> source = initial_generator(settings);
  if (source) {
    const Network::Node* const embedding = source->network->find([](const Network::Node& node) {
      return node.traits.input_embedding && node.traits.computes == Computes::kConcatenation;
    });
    if (embedding) return embedding->out.channels - embedding->in.channels;
  }
  const uint64_t largest_label = std::max<int64_t>(0, problem.classes - 1);
  // A generator that has learned without classes gets few new inputs, so that its first layer stays mostly as it is.
  return std::max<int64_t>(source ? 4 : wanted, 1 + std::bit_width(largest_label));
}

json generator_inputs(const Problem& problem, int64_t embedding, bool with_site) {
  json layers = json::array();
  json inputs = json::array({"input"});
  if (problem.has_attributes) {
    layers.push_back({{"layer", "flatten"}, {"input", "condition"}, {"name", "given"}});
    inputs.push_back("given");
  }
  // Tell the generator which site it imitates. Otherwise, each turn of cyclic pulls all samples toward one site's
  // images, and the largest site displaces the others.
  if (with_site) {
    layers.push_back({{"layer", "worker_one_hot"}, {"classes", problem.classes}, {"input", "input"}, {"name", "site"}});
    inputs.push_back("site");
  }
  if (inputs.size() > 1) layers.push_back({{"layer", "cat"}, {"inputs", inputs}});
  // The class enters only here. Adding conditional batch norm gains nothing (accuracy on MNIST: 92.8% with it, 93.2%
  // without), while removing batch norm altogether loses 2.5 percentage points of accuracy.
  if (problem.classes > 0)
    layers.push_back({{"layer", "concatenate_class"}, {"classes", problem.classes}, {"features", embedding}});
  return layers;
}

json conv_generator(const Problem& problem, const ConvNets& nets) {
  json layers = generator_inputs(problem, nets.embedding, nets.site_looks > 0);
  const auto add = [&](std::initializer_list<json> more) { std::ranges::copy(more, std::back_inserter(layers)); };
  const int64_t levels = problem.levels();
  const int64_t channels = problem.image.channels;
  if (levels == 0) add({"linear 128", "relu", "linear 128", "relu"});  // points, or images too small for convolutions
  start_image(layers, problem.at(levels), levels > 0 ? nets.channels_at(problem, levels) : channels);
  for (int64_t level = levels - 1; level >= 0; --level) {
    const int64_t filters = level > 0 ? nets.channels_at(problem, level) : channels;
    // A transposed convolution alone leaves a checkerboard. One box blur after it equals nearest-neighbor upsampling
    // with a 3x3 convolution at a quarter of the FLOPs, and costs no accuracy (MNIST: 93.6% with the blur, 93.5%
    // without). X-rays of 64 x 64 pixels still show a coarser grid, so the inner levels of larger images get a second
    // blur, which equals bilinear upsampling.
    const size_t depth = levels - 1 - level;
    int64_t blurs = 1;
    if (depth + 1 < nets.inherited.size())
      blurs = nets.inherited[depth].kernel - 2;  // as in the generator of generator.init_from
    else if (level > 0 && levels > 2)
      blurs = 2;
    add_normalization(layers, problem, nets, level + 1);
    add({"relu",
         {{"layer", "conv_transpose2d"}, {"out_channels", filters}, {"kernel_size", 2 + blurs}, {"stride", 2}}});
    for (int64_t i = 0; i < blurs; ++i) layers.push_back({{"layer", "avg_pool2d"}, {"kernel_size", 2}, {"stride", 1}});
    if (const Size2d size = problem.at(level); size.height % 2 || size.width % 2)
      layers.push_back({{"layer", "crop"}, {"height", size.height}, {"width", size.width}});
  }
  if (!problem.image.flat()) layers.push_back(nets.output);
  return layers;
}

json conv_discriminator(const Problem& problem, const ConvNets& nets) {
  json layers = json::array();
  const auto add = [&](std::initializer_list<json> more) { std::ranges::copy(more, std::back_inserter(layers)); };
  for (int64_t level = 1; level <= problem.levels(); ++level) {
    const Size2d in = problem.at(level - 1);  // a kernel of 3 rounds an odd side up
    const json conv = {{"layer", "conv2d"},
                       {"out_channels", discriminator_channels(problem, nets, level)},
                       {"kernel_size", {4 - in.height % 2, 4 - in.width % 2}},
                       {"stride", 2},
                       {"padding", 1}};
    add({conv, "leaky_relu 0.2"});
  }
  layers.push_back("flatten");
  if (problem.is_below_8_pixels()) add({"linear 128", "leaky_relu 0.2"});
  // A hidden linear layer needs fewer FLOPs than a third convolution, and is better (accuracy on MNIST at 5
  // TFLOP: 95.3% against 94.4%).
  add({"linear 64", "leaky_relu 0.2"});
  if (problem.has_attributes) add_attribute_projection(layers, 64);
  layers.push_back("linear heads");  // a linear layer with as many outputs as the loss needs
  if (problem.classes > 0) layers.push_back("projection");
  return layers;
}

json backbone_with_heads(const Problem& problem, const std::string& model) {
  // Small images are enlarged, because the backbone was pretrained on objects that are about 100 pixels wide.
  const int64_t side = std::max(problem.image.height, problem.image.width);
  const int64_t resized_side = side > 128 ? std::min<int64_t>(side, 256) : std::clamp<int64_t>(2 * side, 96, 128);
  const auto scaled = [&](int64_t pixels) { return std::max<int64_t>(48, pixels * resized_side / side); };
  json layers = json::array();
  const auto add = [&](std::initializer_list<json> more) { std::ranges::copy(more, std::back_inserter(layers)); };
  // The frozen backbone, in three parts that end at its stages 2, 3 and 4.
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
  // One feature discriminator on each stage. That of stage 2 outputs a logit per patch, the others one per image.
  for (const int stage : {2, 3, 4}) {
    layers.push_back({{"layer", "group_norm"}, {"num_groups", 1}, {"input", fmt::format("stage{}", stage)}});
    if (stage < 4) add({conv(32, stage == 2 ? 4 : 3, 2), "leaky_relu 0.2"});
    if (stage > 2) add({conv(64, 1, 1), "leaky_relu 0.2"});
    if (stage > 2 && problem.needs_classifier())
      layers.push_back({{"layer", "adaptive_avg_pool2d"}, {"output_size", 1}});
    if (stage == 2)
      layers.push_back({{"layer", "conv2d"}, {"out_channels", 1}, {"kernel_size", 3}});
    else
      add({"flatten", {{"layer", "linear"}, {"out_features", 1}}});
    layers.back().update({{"name", fmt::format("head{}", stage)}, {"output", true}});
  }
  // The classes are left to a linear classifier on normalized features. Projections in the feature discriminators
  // would get too few images of each class, and drive all classes to one texture (docs/results/labels.md).
  if (problem.needs_classifier()) {
    add({{{"layer", "adaptive_avg_pool2d"}, {"output_size", 1}, {"input", "stage4"}}, "flatten", "pixel_norm"});
    layers.push_back({{"layer", "linear"},
                      {"out_features", 2 * problem.classes},
                      {"init_gain", 0},
                      {"name", "classes"},
                      {"output", true}});
  }
  return layers;
}

}  // namespace agon::auto_rules
