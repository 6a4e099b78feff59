#include "algorithms/generator/segmenter.h"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/generator/generator_spec.h"

namespace agon {

nlohmann::json unet_layers(const Shape& image, int64_t classes, const nlohmann::json& norm) {
  nlohmann::json layers = nlohmann::json::array();
  const auto block = [&](int64_t channels, int64_t stride, const std::string& name) {
    layers.push_back(
        {{"layer", "conv2d"}, {"out_channels", channels}, {"kernel_size", 3}, {"stride", stride}, {"padding", 1}});
    layers.push_back(norm);
    layers.push_back({{"layer", "relu"}, {"name", "unet_" + name}});
  };
  const auto side = [](int64_t pixels, int64_t level) { return ((pixels - 1) >> level) + 1; };
  const auto channels = [](int64_t level) { return 16 * std::min<int64_t>(level, 4); };
  int64_t levels = 3;
  while (side(std::max(image.height, image.width), levels) >= 16) ++levels;

  for (int64_t level = 1; level <= levels; ++level) block(channels(level), 2, fmt::format("down{}", level));
  block(channels(levels), 1, "middle");
  for (int64_t level = levels - 1; level >= 1; --level) {
    const std::string larger = fmt::format("unet_larger{}", level);
    layers.push_back(
        {{"layer", "interpolate"}, {"size", {side(image.height, level), side(image.width, level)}}, {"name", larger}});
    layers.push_back(
        {{"layer", "cat"}, {"inputs", nlohmann::json::array({larger, fmt::format("unet_down{}", level)})}});
    block(8 + channels(level) / 2, 1, fmt::format("up{}", level));
  }
  layers.push_back({{"layer", "conv2d"}, {"out_channels", 4 * classes}, {"kernel_size", 1}});
  layers.push_back("pixel_shuffle 2");
  if (image.height % 2 || image.width % 2)
    layers.push_back({{"layer", "crop"}, {"height", image.height}, {"width", image.width}});
  return layers;
}

void segmentation_loss_gradient(const Math& math, const Tensor& logits, const Tensor& truth, float scale,
                                const Tensor& gradient) {
  if (math.replicas == 0) return;
  const int64_t classes = logits.shape.channels, pixels = logits.size_per_replica() / classes;
  const View t(truth.block(), {pixels, classes}), g(gradient.block(), {pixels, classes});
  const View p = math.evaluate({pixels, classes}, View(logits.block(), {pixels, classes}));
  math.device.run(
      ops::BiasActivation{math.replicas, pixels, classes, p.data, {.activation = Activation::kSigmoid}, math.intra_op});

  // Dice = (1 + 2 sum(p t)) / (1 + sum(p) + sum(t))
  const View overlap = math.temporary({classes}), inverse = math.temporary({classes});
  for (const View& sum : {overlap, inverse}) math.device.run(ops::Fill{math.replicas, classes, sum.data, 1.f});
  math.add(overlap, 2 * Factor(p) * t);
  math.add(inverse, p);
  math.add(inverse, t);
  math.assign(inverse, apply(Function::kRsqrt, inverse));
  math.assign(inverse, inverse * inverse);

  scale /= static_cast<float>(classes);
  math.assign(g, math.evaluate({classes}, overlap * inverse));
  math.add(g, -2 * Factor(t));
  math.assign(g, scale * Factor(g) * inverse);  // the derivative of -Dice by p
  const View slope = math.evaluate({pixels, classes}, p);
  math.add(slope, -1 * Factor(p) * p);
  math.assign(g, g * slope);
  math.add(g, scale / static_cast<float>(pixels) * Factor(p));
  math.add(g, -scale / static_cast<float>(pixels) * Factor(t));
}

nlohmann::json SegmenterSplit::layer(const Shape& image, int64_t classes) {
  // Batch statistics would be those of two images, and of one site.
  const nlohmann::json unet = unet_layers(image, classes, {{"layer", "group_norm"}, {"num_groups", 4}});
  return {
      {"layer", "cat"}, {"name", "segmenter"}, {"branches", nlohmann::json::array({nlohmann::json::array(), unet})}};
}

// An `add` named "bias_field" directly before the segmenter belongs to neither part, so it is never trained.
std::optional<SegmenterSplit> SegmenterSplit::of(const std::shared_ptr<const Network>& generator, int64_t classes) {
  const Network::Node* const last = generator->producer(generator->outputs().front());
  if (!last || last->spec.type != "cat" || last->spec.name != "segmenter" || last->inputs.size() != 2)
    return std::nullopt;
  const std::vector<size_t> image{last->inputs[0]}, logits{last->inputs[1]};
  const Network::Node* const before = generator->producer(image.front());
  const bool is_perturbed = before && before->spec.type == "add" && before->spec.name == "bias_field";
  const std::vector<size_t> drawn{is_perturbed ? before->inputs.front() : image.front()};
  const SegmenterSplit split{std::make_shared<Network>(generator, drawn),
                             std::make_shared<Network>(generator, logits, image)};
  if (split.logits->output().channels != classes)
    fail(ErrorCode::kUsage,
         "the generator's segmenter outputs {}, expected a channel for each of the masks' {} classes",
         split.logits->output().text(), classes);
  return split;
}

}  // namespace agon
