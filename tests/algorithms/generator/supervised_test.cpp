#include "algorithms/generator/supervised.h"

#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

#include "engine/engine.h"
#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/layer_list.h"
#include "tests/support/devices.h"

namespace agon {
namespace supervised_test {

std::vector<float> normal_values(int64_t count, uint64_t seed) {
  HostRandom random(seed, RandomStream::kSampling);
  std::vector<float> values(count);
  for (float& value : values) value = static_cast<float>(random.normal());
  return values;
}

/// Returns the mean over the classes of F.binary_cross_entropy_with_logits plus the soft Dice loss. `truth` is 1
/// inside, -1 outside, and 0 if ignored.
double loss_of(const std::vector<double>& logits, const std::vector<float>& truth, size_t classes) {
  double loss = 0;
  for (size_t k = 0; k < classes; ++k) {
    double overlap = 1, total = 1, entropy = 0;
    for (size_t i = k; i < logits.size(); i += classes) {
      if (truth[i] == 0) continue;
      const double p = 1 / (1 + std::exp(-logits[i]));
      overlap += 2 * p * (truth[i] > 0);
      total += p + (truth[i] > 0);
      entropy -= std::log(truth[i] > 0 ? p : 1 - p);
    }
    loss += entropy / static_cast<double>(logits.size() / classes) + 1 - overlap / total;
  }
  return loss / static_cast<double>(classes);
}

TEST(Supervised, SegmentationGradientEqualsCentralDifferences) {
  const auto device = test_device();
  const Shape shape{3, 5, 3};
  const std::vector<float> values = normal_values(2 * shape.size(), 1);
  std::vector<float> classes = normal_values(2 * shape.size(), 2);
  for (size_t i = 0; i < classes.size(); ++i)  // The last class is absent, and every fourth pixel is ignored.
    classes[i] = i / 3 % 4 == 0 ? 0.f : i % 3 < 2 && classes[i] > 0.5f ? 1.f : -1.f;
  World world(device, 1, 1);
  constexpr MemoryFormat kOrder = MemoryFormat::kChannelsLast;
  const Value logits = world.from_host(2, shape, values, kOrder);
  const std::vector<float> found =
      grad(segmentation_loss(logits, world.from_host(2, shape, classes, kOrder)), logits).to_host(kOrder);
  for (size_t i = 0; i < values.size(); ++i) {
    std::vector<double> above(values.begin(), values.end()), below = above;
    above[i] += 1e-4, below[i] -= 1e-4;
    EXPECT_NEAR(found[i], (loss_of(above, classes, 3) - loss_of(below, classes, 3)) / 2e-4, 3e-7) << i;
  }
}

// The images and masks are uniform and saturated, so that the augmentation leaves them as they are.
TEST(Supervised, AStepDescendsOnTheSumOfBothLosses) {
  constexpr int64_t B = 3, K = 3, kPixels = 4;
  const auto device = test_device();
  const SupervisedTask task{{2, 2, 2}, K, 1};
  const auto layers = nlohmann::json::parse(R"([
      {"layer": "conv2d", "out_channels": 2, "kernel_size": 1}, {"layer": "tanh", "name": "shared"},
      "flatten", {"layer": "linear", "out_features": 3, "name": "classes", "output": true},
      {"layer": "conv2d", "out_channels": 1, "kernel_size": 1, "input": "shared"}])");
  const auto network = std::make_shared<Network>("both", task.image, parse_layers(layers, "both", 1));
  std::vector<float> pixels, signs;
  for (int64_t i = 0; i < B * kPixels; ++i) {
    pixels.insert(pixels.end(), {i / kPixels == 0 ? -1.f : 1.f, i / kPixels == 1 ? -1.5f : 1.f});
    signs.push_back(i / kPixels != 1 ? 1 : -1);
  }
  TensorBuffer images(device, 1, B, task.image), masks(device, 1, B, {2, 2, 1}), soft(device, 1, B, {1, 1, K});
  LabelBuffer labels(device, 1, B);
  images.set(pixels);
  masks.set(signs);
  labels.set(std::vector<int32_t>{2, 0, 1});

  for (const bool is_soft : {false, true}) {
    const std::vector<float> targets = is_soft ? std::vector{0.1f, 0.2f, 0.7f, 0.5f, 0.5f, 0.f, 0.3f, 0.6f, 0.1f}
                                               : std::vector<float>{0, 0, 1, 1, 0, 0, 0, 1, 0};
    soft.set(targets);
    BatchedModel model(device, network, {.optimizer = {.kind = OptimizerKind::kSgd}, .seed = 1});
    const std::vector<float> before = model.replica_weights(0);
    supervised_step(Model(model), task, {images, labels, is_soft ? soft.view() : Tensor(), masks, /*flips=*/true},
                    {.seed = 2}, /*step=*/2, /*steps=*/10);
    const std::vector<float> after = model.replica_weights(0);

    const auto loss_at = [&](size_t index, float change) {
      std::vector<float> weights = before;
      weights[index] += change;
      model.set_replica(0, weights, {});
      const std::vector<float> mask = to_host(*device, model.forward(images));
      const std::vector<float> logits = to_host(*device, model.output(task.class_output()));
      double loss = loss_of({mask.begin(), mask.end()}, signs, 1);
      for (int64_t i = 0; i < B * K; ++i) {
        double sum = 0;
        for (int64_t k = 0; k < K; ++k) sum += std::exp(logits[i / K * K + k]);
        loss += targets[i] * (std::log(sum) - logits[i]) / B;
      }
      return loss;
    };
    for (size_t i = 0; i < before.size(); ++i)
      EXPECT_NEAR((before[i] - after[i]) / 1e-2, (loss_at(i, 0.01f) - loss_at(i, -0.01f)) / 0.02, 5e-4)
          << "weight " << i << (is_soft ? ", soft labels" : "");
  }
}

TEST(Supervised, OneCycleEqualsPyTorch) {
  for (const auto& [step, rate] : {std::pair{0, 0.04}, {1, 0.52}, {2, 1.}, {5, 0.6112620}, {9, 4e-6}})
    EXPECT_NEAR(one_cycle(1, step, 10), rate, 1e-6) << step;
}

TEST(Supervised, NetworksFitEverySizeAndTask) {
  for (const Shape& image : {Shape{1, 40, 1}, {7, 10, 2}, {33, 31, 3}, {256, 200, 1}}) {
    EXPECT_EQ((SupervisedTask{image, 5}.network("teacher")->output()), (Shape{1, 1, 5}));
    for (const int64_t classes : {0, 5}) {
      const auto network = SupervisedTask{image, classes, 2}.network("teacher");
      EXPECT_EQ(network->output(), (Shape{image.height, image.width, 2}));
      EXPECT_EQ(std::ssize(network->outputs()), classes > 0 ? 2 : 1);
      EXPECT_TRUE(network->find([](const Network::Node& node) { return node.out.width < 16; })) << image.text();
    }
  }
}

}  // namespace supervised_test
}  // namespace agon
