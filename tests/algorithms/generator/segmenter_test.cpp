#include "algorithms/generator/segmenter.h"

#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

#include "engine/nn/graph/batched_model.h"
#include "tests/support/devices.h"

namespace agon {
namespace segmenter_test {

std::vector<float> normal_values(int64_t count, uint64_t seed) {
  HostRandom random(seed, RandomStream::kSampling);
  std::vector<float> values(count);
  for (float& value : values) value = static_cast<float>(random.normal());
  return values;
}

/// Returns the mean over the classes of F.binary_cross_entropy_with_logits plus the soft Dice loss.
double loss_of(const std::vector<double>& logits, const std::vector<float>& truth, size_t classes) {
  double loss = 0;
  for (size_t k = 0; k < classes; ++k) {
    double overlap = 1, total = 1, entropy = 0;
    for (size_t i = k; i < logits.size(); i += classes) {
      const double p = 1 / (1 + std::exp(-logits[i]));
      overlap += 2 * p * truth[i];
      total += p + truth[i];
      entropy -= std::log(truth[i] > 0 ? p : 1 - p);
    }
    loss += entropy / static_cast<double>(logits.size() / classes) + 1 - overlap / total;
  }
  return loss / static_cast<double>(classes);
}

TEST(Segmenter, LossGradientEqualsCentralDifferences) {
  const auto device = test_device();
  const Shape shape{3, 5, 3};
  const std::vector<float> values = normal_values(2 * shape.size(), 1);
  std::vector<float> classes = normal_values(2 * shape.size(), 2);
  for (size_t i = 0; i < classes.size(); ++i) classes[i] = i % 3 < 2 && classes[i] > 0.5f;  // The last class is absent.
  TensorBuffer logits(device, 1, 2, shape), truth(device, 1, 2, shape), gradient(device, 1, 2, shape);
  logits.set(values);
  truth.set(classes);
  BatchedModel owner(
      device,
      std::make_shared<Network>("any", shape, parse_layers(nlohmann::json::array({"flatten", "linear 1"}), "any", 1)),
      {});
  Scratch scratch(owner);
  segmentation_loss_gradient(owner.math(scratch), logits, truth, 4, gradient);

  const std::vector<float> found = to_host<float>(*device, gradient.view().data, std::ssize(values));
  for (size_t i = 0; i < values.size(); ++i) {
    std::vector<double> above(values.begin(), values.end()), below = above;
    above[i] += 1e-4, below[i] -= 1e-4;
    EXPECT_NEAR(found[i], 4 * (loss_of(above, classes, 3) - loss_of(below, classes, 3)) / 2e-4, 1e-6) << i;
  }
}

TEST(Segmenter, ThePartsGiveTheChannelsOfTheWhole) {
  const auto device = test_device();
  const Shape latent{1, 1, 4}, image{5, 6, 2};
  nlohmann::json layers =
      nlohmann::json::parse(R"(["linear 60", {"layer": "reshape", "height": 5, "width": 6, "channels": 2}, "tanh"])");
  EXPECT_FALSE(SegmenterSplit::of(std::make_shared<Network>("G", latent, parse_layers(layers, "G", 1)), 1));
  layers.push_back(SegmenterSplit::layer(image, 1));
  const auto network = std::make_shared<Network>("G", latent, parse_layers(layers, "G", 1));
  EXPECT_THROW(SegmenterSplit::of(network, 2), Error);
  const SegmenterSplit split = SegmenterSplit::of(network, 1).value();

  BatchedModel model(device, network, {});
  TensorBuffer z(device, 1, 1, latent), x(device, 1, 1, image);
  const auto run = [&](const BatchedModel::Pass& pass) {
    const Tensor y = model.forward(z, pass);
    return to_host<float>(*device, y.data, y.size_per_replica());
  };
  z.set(normal_values(4, 1));
  const std::vector<float> whole = run({}), pixels = run({.part = split.image});
  x.set(pixels);
  z.set(normal_values(4, 2));  // The mask depends on the image alone.
  const std::vector<float> logits = run({.inputs = {x}, .part = split.logits});
  ASSERT_EQ(logits.size(), 30u);
  for (size_t p = 0; p < logits.size(); ++p)
    EXPECT_EQ((std::vector{pixels[2 * p], pixels[2 * p + 1], logits[p]}),
              std::vector(&whole[3 * p], &whole[3 * p] + 3));
}

TEST(Segmenter, LargerImagesGetMoreLevels) {
  const Shape image{256, 200, 1};
  const Network network("U-Net", image, parse_layers(unet_layers(image, 2, "batch_norm"), "U-Net", 1));
  EXPECT_EQ(network.output(), (Shape{256, 200, 2}));
  EXPECT_TRUE(network.find([](const Network::Node& node) { return node.out.height == 8; }));
}

}  // namespace segmenter_test
}  // namespace agon
