#include "algorithms/gan/r3gan.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <nlohmann/json.hpp>

namespace agon {
namespace {

using nlohmann::json;

struct Stage {
  Size2d size;
  int64_t channels;
};

/// Returns the stages, finest first. Odd sides are rounded up in the generator, and down in the discriminator.
std::vector<Stage> r3gan_stages(const Shape& image, int64_t width, bool rounds_up) {
  std::vector<Stage> stages;
  for (Size2d size{image.height, image.width};; size = {(size.height + rounds_up) / 2, (size.width + rounds_up) / 2}) {
    const auto longer = static_cast<uint64_t>(std::max(image.height, image.width) >> stages.size());
    const bool is_last = (std::min(image.height, image.width) >> stages.size()) < 8;
    // The channels halve with each doubling of the longer side from 64 pixels on, and are rounded up to a multiple
    // of 8.
    const int64_t channels = is_last ? width : width >> std::bit_width(longer / 64);
    stages.push_back({size, std::max<int64_t>(8, (channels + 7) / 8 * 8)});
    if (is_last) return stages;
  }
}

json r3gan_conv(int64_t channels, double gain, bool bias = false) {
  return {{"layer", "conv2d"}, {"out_channels", channels}, {"kernel_size", 1}, {"bias", bias}, {"init_gain", gain}};
}

json r3gan_linear(int64_t features) {
  return {{"layer", "linear"}, {"out_features", features}, {"bias", false}, {"init_gain", 1}};
}

/// Returns a depthwise convolution between one pixel and the coarsest `stage`.
json r3gan_basis(const char* layer, const Stage& stage, double gain) {
  return {{"layer", layer},
          {"out_channels", stage.channels},
          {"groups", stage.channels},
          {"kernel_size", {stage.size.height, stage.size.width}},
          {"bias", false},
          {"init_gain", gain}};
}

/// Appends the two inverted bottlenecks of a stage, with groups of 16 channels and Fixup's initialization.
void add_r3gan_blocks(json& layers, int64_t channels, size_t stages) {
  // The gain of leaky_relu(0.2), sqrt(2 / (1 + 0.2^2)), times Fixup's factor (number of blocks)^(-1/4).
  const double gain = std::sqrt(2 / 1.04) * std::pow(2.0 * static_cast<double>(stages), -0.25);
  const json expand = r3gan_conv(2 * channels, std::round(gain * 1e6) / 1e6, /*bias=*/true);
  json grouped = expand;
  grouped.update({{"kernel_size", 3}, {"padding", 1}, {"groups", channels / 8}});
  const json block{{"layer", "residual"},
                   {"body", {expand, "leaky_relu 0.2", grouped, "leaky_relu 0.2", r3gan_conv(channels, 0)}}};
  layers.insert(layers.end(), 2, block);
}

/// Appends the blur [1, 2, 1] with zero padding, as two average poolings. Together with the adjacent up- or
/// downsampling, it gives R3GAN's resampling filter [1, 3, 3, 1].
void add_r3gan_filter(json& layers) {
  for (const int padding : {1, 0})
    layers.push_back({{"layer", "avg_pool2d"}, {"kernel_size", 2}, {"stride", 1}, {"padding", padding}});
}

}  // namespace

json r3gan_generator(const Shape& image, int64_t width) {
  const std::vector<Stage> stages = r3gan_stages(image, width, /*rounds_up=*/true);
  const Stage* before = &stages.back();
  json layers{r3gan_linear(before->channels),
              r3gan_basis("conv_transpose2d", *before, std::sqrt(static_cast<double>(before->size.area())))};
  for (auto stage = stages.rbegin(); stage != stages.rend(); ++stage) {
    if (stage->channels != before->channels) layers.push_back(r3gan_conv(stage->channels, 1));
    if (stage != stages.rbegin()) {
      layers.push_back("upsample 2");
      add_r3gan_filter(layers);
      if (const Size2d size = stage->size; size.height % 2 || size.width % 2)
        layers.push_back({{"layer", "crop"}, {"height", size.height}, {"width", size.width}});
    }
    add_r3gan_blocks(layers, stage->channels, stages.size());
    before = &*stage;
  }
  layers.push_back(r3gan_conv(image.channels, 1));
  return layers;
}

json r3gan_features(const Shape& image, int64_t width, double p) {
  const std::vector<Stage> stages = r3gan_stages(image, width, /*rounds_up=*/false);
  json layers{{{"layer", "augment_pipe"}, {"p", p}}, r3gan_conv(stages.front().channels, 1)};
  for (size_t i = 0; i < stages.size(); ++i) {
    if (i > 0) {
      add_r3gan_filter(layers);
      layers.push_back("avg_pool2d 2");
      if (stages[i].channels != stages[i - 1].channels) layers.push_back(r3gan_conv(stages[i].channels, 1));
    }
    add_r3gan_blocks(layers, stages[i].channels, stages.size());
  }
  layers.push_back(r3gan_basis("conv2d", stages.back(), 1));
  return layers;
}

json r3gan_head(int64_t classes, int64_t width) {
  if (classes == 0) return json::array({r3gan_linear(1)});
  const auto features = static_cast<double>(width);
  return {r3gan_linear(width),
          {{"layer", "class_embedding"}, {"classes", classes}, {"init_gain", 1 / std::sqrt(features)}},
          {{"layer", "reshape"}, {"height", width}, {"width", 1}, {"channels", 1}},  // These three sum the features.
          "adaptive_avg_pool2d 1",
          {{"layer", "scale"}, {"factor", features}}};
}

}  // namespace agon
