#include "algorithms/generator/supervised.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numbers>

#include "engine/autograd/losses.h"
#include "engine/autograd/tape.h"
#include "engine/nn/graph/layer_list.h"

namespace agon {

std::shared_ptr<const Network> SupervisedTask::network(const std::string& name) const {
  using nlohmann::json;
  if (image.flat() || classes + mask_channels == 0)
    fail(ErrorCode::kUsage, "expected images with classes or masks for the {}, got {}", name, image.text());
  json layers = json::array();
  const auto block = [&](int64_t channels, int64_t stride, const std::string& output) {
    layers.push_back({{"layer", "conv2d"},
                      {"out_channels", channels},
                      {"kernel_size", 3},
                      {"stride", stride},
                      {"padding", 1},
                      {"bias", false}});
    layers.push_back("batch_norm");
    layers.push_back({{"layer", "relu"}, {"name", output}});
  };
  // The encoder halves the image at least three times, and until its sides are below 16 pixels.
  const auto side = [](int64_t pixels, int64_t level) { return ((pixels - 1) >> level) + 1; };
  const auto channels = [](int64_t level) { return 16 * std::min<int64_t>(level, 4); };
  int64_t levels = 3;
  while (side(std::max(image.height, image.width), levels) >= 16) ++levels;

  if (mask_channels > 0)
    layers.push_back({{"layer", "group_norm"}, {"num_groups", image.channels}, {"eps", 4e-3}, {"frozen", true}});
  for (int64_t level = 1; level <= levels; ++level) block(channels(level), 2, fmt::format("down{}", level));
  block(channels(levels), 1, "middle");
  if (classes > 0) {
    block(64, 2, "features");
    layers.insert(layers.end(), {"adaptive_avg_pool2d 1", {{"layer", "linear"}, {"out_features", classes}}});
    if (mask_channels > 0) layers.back().update({{"name", "classes"}, {"output", true}});
  }
  if (mask_channels > 0) {
    // The U-Net's decoder: upsample, concatenate the encoder's features of the same size, and convolve.
    for (int64_t level = levels - 1; level >= 1; --level) {
      const std::string larger = fmt::format("larger{}", level);
      layers.push_back({{"layer", "interpolate"},
                        {"size", {side(image.height, level), side(image.width, level)}},
                        {"input", level + 1 == levels ? "middle" : fmt::format("up{}", level + 1)},
                        {"name", larger}});
      layers.push_back({{"layer", "cat"}, {"inputs", json::array({larger, fmt::format("down{}", level)})}});
      block(8 + channels(level) / 2, 1, fmt::format("up{}", level));
    }
    layers.push_back({{"layer", "conv2d"}, {"out_channels", 4 * mask_channels}, {"kernel_size", 1}});
    layers.push_back("pixel_shuffle 2");
    if (image.height % 2 || image.width % 2)
      layers.push_back({{"layer", "crop"}, {"height", image.height}, {"width", image.width}});
  }
  return std::make_shared<Network>(name, image, parse_layers(layers, name, 1));
}

ModelOptions supervised_options(int64_t replicas, uint64_t seed) {
  return {.replicas = replicas, .optimizer = {.beta1 = 0.9}, .init = Init::kTorch, .seed = seed};
}

double one_cycle(double peak_rate, int64_t step, int64_t steps) {
  const auto anneal = [](double from, double to, double fraction) {
    return to + (from - to) * (1 + std::cos(std::numbers::pi * fraction)) / 2;
  };
  // The rate rises during the first 30% of the steps, and then falls.
  const double initial = peak_rate / 25;
  const double now = static_cast<double>(step);
  const double peak = 0.3 * static_cast<double>(steps) - 1;
  return now < peak ? anneal(initial, peak_rate, now / peak)
                    : anneal(peak_rate, initial / 1e4, (now - peak) / (static_cast<double>(steps - 1) - peak));
}

void supervised_step(const Model& model, const SupervisedTask& task, const SupervisedBatch& batch, const RandomKey& key,
                     int64_t step, int64_t steps) {
  constexpr double kPeakRate = 1e-2;
  const std::shared_ptr<Tape>& tape = model.impl().tape;
  model.set_learning_rate(one_cycle(kPeakRate, step, steps));
  const int64_t B = batch.images.batch;
  // Images and masks get the same random affine transform, because they share `key`.
  const auto augmented = [&](const Tensor& x, const Shape& shape, float curve) {
    const Value y = tape->empty(B, shape);
    tape->run(ops::RandomAffine{tape->math.replicas, B, shape.height, shape.width, shape.channels, batch.flips,
                                /*rotation=*/0.25f, /*zoom=*/0.1f, /*translation=*/0.05f, curve, x.block(),
                                tensor_of(y).block(), key});
    return y;
  };
  const std::vector<Value> logits =
      model.outputs({augmented(batch.images, task.image, task.mask_channels > 0 ? 0.14f : 0.f)});
  Value loss;
  if (task.mask_channels > 0) loss = segmentation_loss(logits[0], augmented(batch.masks, logits[0].shape(), 0));
  if (task.classes > 0) {
    const Value labels =
        batch.soft_labels ? tape->borrow(batch.soft_labels) : tape->borrow(batch.labels, B, task.classes);
    const Value entropy = cross_entropy(logits[task.class_output()], labels);
    loss = loss.defined() ? loss + entropy : entropy;
  }
  model.step(loss);
}

Value segmentation_loss(const Value& logits, const Value& truth) {
  const std::vector<Dim> pixels{Dim::kBatch, Dim::kHeight, Dim::kWidth};
  const Value inside = truth.relu();
  const Value is_labeled = truth.square();  // 0 for an ignored pixel, and else 1
  const Value p = logits.sigmoid() * is_labeled;
  const Value overlap = (p * inside).sum(pixels);
  const Value total = (p + inside).sum(pixels);
  const Value entropy = bce_with_logits(logits * truth * is_labeled, 1);
  return entropy + 1 - ((1 + 2 * overlap) / (1 + total)).mean();
}

}  // namespace agon
