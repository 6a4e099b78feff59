// Large activations that are cheap are computed again in the backward pass, with the same gradients.
#include <gtest/gtest.h>

#include <cmath>

#include "engine/distributed/world.h"
#include "engine/nn/graph/executor.h"
#include "tests/support/devices.h"

namespace agon {
namespace recompute_test {

using Floats = std::vector<float>;
constexpr Shape kImage{64, 64, 8};
constexpr int64_t kBatch = 36;
constexpr const char* kFirst = "conv2d 8 kernel_size=1; leaky_relu 0.2 name=h";

// "{}" ends the cheap layer. A second reader there, an output, makes the pass keep its value.
const std::map<std::string, std::string> kGraphs{
    {"product", "adaptive_avg_pool2d 1 name=s; mul inputs=h,s {}; conv2d 2 kernel_size=3"},
    {"blur", "blur padding=2 {}; equalized_conv2d 2 kernel_size=3 stride=2"},
    {"padding", "reflection_pad2d 1 {}; conv2d 2 kernel_size=3 spectral_norm=true; tanh"},
    {"concatenation", "cat inputs=h,input {}; conv_transpose2d 2 kernel_size=2"},
    {"interpolation", "interpolate size=70,66 mode=bilinear {}; conv2d 2 kernel_size=1"}};

std::shared_ptr<const Network> network_of(const std::string& layers) {
  return sequential("f", kImage, {kFirst, layers}, {.twice_differentiable = true});
}

int64_t count_recomputed(const Network& network, int64_t batch) {
  return std::ranges::count_if(PassLayout(network, batch, 1, /*backward=*/true).slots,
                               &PassLayout::Slot::is_recomputed);
}

/// Returns the gradient of the input, that of the weights, and that of the weights for a penalty on the first. They are
/// sums over `parts` equal parts of the batch.
std::vector<Floats> gradients_of(const std::shared_ptr<const Network>& network, int64_t parts,
                                 Precision precision = Precision::kFp32) {
  World world(test_device(), /*workers=*/2, /*seed=*/1, {.precision = precision});
  const Model model = world.worker_model(network);
  world.next_iteration();
  const Value x = world.randn(kBatch, kImage, Place::kWorkers);
  std::vector<Value> outputs;
  for (const Value& part : x.chunk(parts)) outputs.push_back(model.outputs({part}).front());
  const Value y = cat(outputs, Dim::kBatch);
  const Value products = y * randn_like(y);
  const Value dx = grad(products, x);
  std::vector<Floats> results{dx.to_host(MemoryFormat::kChannelsLast)};
  for (const Value& loss : {products.sum(), dx.square().sum()}) {
    model.backward(loss);
    results.push_back(model.gradients().to_host());
    model.set_gradients(full_like(model.gradients(), 0));
  }
  return results;
}

TEST(Recomputation, GivesTheBitsOfKeptActivations) {
  for (const auto& [name, layers] : kGraphs) {
    const auto recomputing = network_of(fmt::format(fmt::runtime(layers), ""));
    const auto keeping = network_of(fmt::format(fmt::runtime(layers), "output=true"));
    EXPECT_EQ(count_recomputed(*recomputing, kBatch), 1) << name;
    EXPECT_EQ(count_recomputed(*keeping, kBatch), 0) << name;
    EXPECT_TRUE(gradients_of(recomputing, 1) == gradients_of(keeping, 1)) << name;
  }
}

TEST(Recomputation, CoversModulatedConvolutions) {
  const auto network = network_of(
      "adaptive_avg_pool2d 1 name=w; modulated_conv2d 8 inputs=h,w; leaky_relu 0.2 name=g;"
      "modulated_conv2d 2 inputs=g,w kernel_size=1 demodulate=false");
  EXPECT_EQ(count_recomputed(*network, kBatch), 2);
  EXPECT_EQ(count_recomputed(*network, kBatch / 2), 0);
  const int64_t values = kBatch * kImage.size();
  EXPECT_LT(PassLayout(*network, kBatch, 1, true).activations,
            2 * PassLayout(*network, kBatch / 2, 1, true).activations - values / 2);
  for (const auto& [precision, tolerance] : {std::pair{Precision::kFp32, 1e-4}, {Precision::kFp16, 1e-2}}) {
    const std::vector<Floats> found = gradients_of(network, 1, precision), kept = gradients_of(network, 2, precision);
    for (size_t i = 0; i < kept.size(); ++i) {
      double error = 0, size = 0;
      for (size_t j = 0; j < kept[i].size(); ++j) {
        error += std::pow(double{found[i].at(j)} - kept[i][j], 2);
        size += std::pow(kept[i][j], 2);
      }
      EXPECT_LT(std::sqrt(error / size), tolerance) << "result " << i;
    }
  }
}

}  // namespace recompute_test
}  // namespace agon
