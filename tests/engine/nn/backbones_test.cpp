// Compares pretrained networks with the values of timm and transformers that record_backbones.py has recorded.
#include <gtest/gtest.h>

#include <cmath>
#include <nlohmann/json.hpp>

#include "engine/io/files.h"
#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_hub.h"
#include "tests/support/folders.h"

namespace agon {
namespace backbones_test {

using nlohmann::json;

constexpr Shape kImage{70, 84, 3};

/// Expects the recorded values, within `tolerance` times the largest one.
void expect_recorded(Device& device, const Tensor& tensor, const json& recorded, double tolerance) {
  const int64_t size = tensor.size_per_replica(), count = std::ssize(recorded["values"]);
  ASSERT_EQ(size, recorded["size"]);
  const std::vector<float> values = to_host<float>(device, tensor.data, size);
  for (int64_t i = 0; i < count; ++i)
    EXPECT_NEAR(values[(i * size / count + i) % size], recorded["values"][i],
                tolerance * recorded["max"].get<double>());
}

class Backbones : public testing::TestWithParam<const char*> {
 protected:
  void SetUp() override {
    try {
      files_ = find_model(GetParam());
    } catch (const Error& error) {
      GTEST_SKIP() << "needs the model hub: " << error.what();
    }
  }
  std::shared_ptr<const Network> build(json layers, const Shape& input = kImage) const {
    for (json& layer : layers) layer.update({{"layer", "pretrained"}, {"model", GetParam()}});
    return std::make_shared<Network>("backbone", input, parse_layers(layers, "backbone", 1),
                                     NetworkOptions{.find_model = [this](const std::string&) { return files_; }});
  }

  ModelFiles files_;
};

TEST_P(Backbones, StagesAndInputGradientEqualTheReference) {
  const json recorded = json::parse(read_text(source_folder() + "/tests/engine/nn/backbones.json"))[GetParam()];
  json layers;
  for (int stage = 0; stage <= 4; ++stage)
    layers.push_back({{"first_stage", stage}, {"last_stage", stage}, {"output", true}});
  const std::shared_ptr<Device> device = open_device("cpu", 1);
  BatchedModel model(device, build(layers), {.trains = false, .differentiable = true});
  EXPECT_EQ(model.network().parameters() + model.network().state(), 0);

  TensorBuffer images(device, 1, 2, kImage);
  std::vector<float> values;
  for (double i = 0; i < 2 * kImage.size(); ++i) values.push_back(0.6 * std::sin(0.013 * i) + 0.4 * std::sin(0.7 * i));
  images.set(values);
  model.forward(images);
  for (size_t stage = 0; stage <= 4; ++stage) {
    SCOPED_TRACE(stage);
    expect_recorded(*device, model.output((stage + 1) % 5), recorded[stage], 1e-5);
  }

  const Tensor dy = model.output_gradient();
  values.clear();
  for (double i = 0; i < dy.size_per_replica(); ++i) values.push_back(std::cos(i));
  device->upload(dy.data, values.data(), values.size() * sizeof(float));
  // The reference is in double precision. Rounding can flip a ReLU, which changes the gradient by a step.
  const bool has_relu = model.network().find([](const Network::Node& node) { return node.spec.type == "relu"; });
  expect_recorded(*device, model.backward(Grads::kInput), recorded[5], has_relu ? 1e-2 : 1e-4);
}

TEST_P(Backbones, RejectWhatTheyCannotTake) {
  EXPECT_THROW(build({{{"last_stage", 5}}}), Error);
  EXPECT_THROW(build({{{"first_stage", 2}}}), Error);
  EXPECT_THROW(build({{{"last_stage", 1}}}, {32, 32, 5}), Error);
  EXPECT_EQ(build({{{"size", 56}}}, {16, 16, 1})->output(), build({{{"last_stage", 4}}}, {56, 56, 3})->output());
}

INSTANTIATE_TEST_SUITE_P(Hub, Backbones,
                         testing::Values("timm/resnet18.a1_in1k", "timm/resnet50.a1_in1k",
                                         "timm/mobilenetv3_small_100.lamb_in1k", "timm/efficientnet_b0.ra_in1k",
                                         "facebook/dinov2-small"));

}  // namespace backbones_test
}  // namespace agon
