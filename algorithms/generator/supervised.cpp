#include "algorithms/generator/supervised.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numbers>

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
  const double initial = peak_rate / 25, now = static_cast<double>(step), peak = 0.3 * static_cast<double>(steps) - 1;
  return now < peak ? anneal(initial, peak_rate, now / peak)
                    : anneal(peak_rate, initial / 1e4, (now - peak) / (static_cast<double>(steps - 1) - peak));
}

void supervised_step(BatchedModel& model, Scratch& scratch, const SupervisedTask& task, const SupervisedBatch& batch,
                     const RandomKey& key, int64_t step, int64_t steps) {
  constexpr double kPeakRate = 1e-2;
  const Math math = model.math(scratch);
  const int64_t R = math.replicas, B = batch.images.batch, K = task.classes;
  const auto augmented = [&](const Tensor& x, float curve) {
    if (R == 0) return x;
    const Tensor y = math.temporary_like(x);
    math.device.run(ops::RandomAffine{R, B, x.shape.height, x.shape.width, x.shape.channels, batch.flips,
                                      /*rotation=*/0.25f, /*zoom=*/0.1f, /*translation=*/0.05f, curve, x.block(),
                                      y.block(), key});
    return y;
  };
  model.forward(augmented(batch.images, task.mask_channels > 0 ? 0.14f : 0.f));
  if (R > 0 && task.mask_channels > 0)
    segmentation_loss_gradient(math, model.output(), augmented(batch.masks, 0), model.output_gradient());
  if (R > 0 && K > 0) {
    const Tensor logits = model.output(task.class_output()), gradient = model.output_gradient(task.class_output());
    const float scale = 1.f / static_cast<float>(B);
    if (batch.soft_labels) {
      math.device.run(ops::Softmax{R, B, K, logits.block(), gradient.block()});
      math.assign(gradient, scale * Factor(gradient));
      math.add(gradient, -scale * Factor(batch.soft_labels));
    } else {
      math.device.run(ops::SoftmaxLoss{R, B, K, logits.block(), batch.labels.block(), gradient.block(), {}, scale});
    }
  }
  model.optimizer().set_learning_rates(
      std::vector(model.capacity(), static_cast<float>(one_cycle(kPeakRate, step, steps))));
  model.optimizer().backward_and_step();
}

void segmentation_loss_gradient(const Math& math, const Tensor& logits, const Tensor& truth, const Tensor& gradient) {
  const int64_t classes = logits.shape.channels, pixels = logits.size_per_replica() / classes;
  const View signs(truth.block(), {pixels, classes}), g(gradient.block(), {pixels, classes});
  const Factor t = apply(Function::kRelu, signs);
  const View p = math.evaluate({pixels, classes}, View(logits.block(), {pixels, classes}));
  math.device.run(
      ops::BiasActivation{math.replicas, pixels, classes, p.data, {.activation = Activation::kSigmoid}, math.intra_op});
  // With p = t = 0, an ignored pixel adds to no sum, and has no gradient.
  math.assign(g, signs * signs);
  math.assign(p, p * g);

  // Dice = (1 + 2 sum(p t)) / (1 + sum(p) + sum(t))
  const View overlap = math.temporary({classes}), inverse = math.temporary({classes});
  for (const View& sum : {overlap, inverse}) math.device.run(ops::Fill{math.replicas, classes, sum.data, 1.f});
  math.add(overlap, 2 * t * p);
  math.add(inverse, p);
  math.add(inverse, t);
  math.assign(inverse, apply(Function::kRsqrt, inverse));
  math.assign(inverse, inverse * inverse);

  const float scale = 1.f / static_cast<float>(classes);
  math.assign(g, math.evaluate({classes}, overlap * inverse));
  math.add(g, -2 * t);
  math.assign(g, scale * Factor(g) * inverse);  // the derivative of -Dice by p
  const View slope = math.evaluate({pixels, classes}, p);
  math.add(slope, -1 * Factor(p) * p);
  math.assign(g, g * slope);
  math.add(g, scale / static_cast<float>(pixels) * Factor(p));
  math.add(g, -scale / static_cast<float>(pixels) * t);
}

}  // namespace agon
