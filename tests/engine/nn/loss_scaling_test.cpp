// Gradients in fp16 are those of fp32, up to its rounding, however small or large they are.
#include <gtest/gtest.h>

#include <cmath>

#include "engine/distributed/world.h"
#include "engine/nn/graph/network.h"
#include "tests/support/devices.h"

namespace agon {
namespace loss_scaling_test {

using Floats = std::vector<float>;
constexpr Shape kImage{4, 4, 4};

// A rounding error can flip a leaky ReLU, so its slope is close to 1.
const std::map<std::string, std::vector<std::string>> kNetworks{
    {"dense", {"flatten; linear 12; tanh; linear 12 name=h; leaky_relu 0.984375; linear 12 name=g; add inputs=h,g"}},
    {"residual",
     {"conv2d 4 kernel_size=3 padding=1 spectral_norm=true; leaky_relu 0.984375 name=h",
      "equalized_conv2d 4 kernel_size=3 padding=1 name=body; add inputs=h,body; leaky_relu 0.984375",
      "conv_transpose2d 3 kernel_size=2 stride=2; tanh"}},
    {"modulated",
     {"adaptive_avg_pool2d 1 name=w", "modulated_conv2d 6 inputs=input,w upsample=true; tanh name=h",
      "modulated_conv2d 2 inputs=h,w kernel_size=1 demodulate=false"}},
    {"attention", {"conv2d 4 kernel_size=1 name=q", "scaled_dot_product_attention inputs=q,input,q; tanh"}},
    {"minibatch", {"flatten; linear 6; tanh; minibatch_discrimination 3"}},
};

/// Returns the gradients of the input, of the weights, and of the weights for a penalty on the first. Those of worker 0
/// arrive with the factor `size`.
std::vector<Floats> gradients_of(const std::vector<std::string>& layers, Precision precision, float size) {
  World world(test_device(), /*workers=*/2, /*seed=*/1, {.precision = precision});
  const Model model = world.worker_model(sequential("f", kImage, layers, {.twice_differentiable = true}));
  world.next_iteration();
  const Value x = world.randn(4, kImage, Place::kWorkers);
  const Value sizes = world.from_workers(1, {}, [&](int64_t worker) { return Floats{worker == 0 ? size : 1}; });
  const Value y = model(x);
  const Value direction = randn_like(y);
  const Value loss = (y * direction * sizes).sum();
  std::vector<Floats> results{(grad(loss, x) / sizes).to_host(MemoryFormat::kChannelsLast)};
  model.backward(loss);
  const Value first = model.gradients();
  results.push_back((first / sizes).to_host());
  model.set_gradients(full_like(first, 0));
  model.backward((grad(y * direction, x).square() * sizes).sum());
  results.push_back((model.gradients() / sizes).to_host());
  return results;
}

double relative_error(const Floats& found, const Floats& expected) {
  double error = 0, size = 0;
  for (size_t i = 0; i < expected.size(); ++i) {
    error += std::pow(double{found.at(i)} - expected[i], 2);
    size += std::pow(expected[i], 2);
  }
  return std::sqrt(error / size);
}

TEST(LossScaling, KeepsGradientsOfAnySize) {
  for (const auto& [name, layers] : kNetworks) {
    const std::vector<Floats> expected = gradients_of(layers, Precision::kFp32, 1);
    for (const float size : {1e-12f, 1e-6f, 1.f, 1e9f}) {
      const std::vector<Floats> found = gradients_of(layers, Precision::kFp16, size);
      for (size_t i = 0; i < expected.size(); ++i) {
        const double error = relative_error(found[i], expected[i]);
        EXPECT_LT(error, 5e-3) << name << ", size " << size << ", result " << i;
        EXPECT_TRUE(error > 1e-5 || !testing_cpu()) << name << " was not rounded";
      }
    }
  }
}

TEST(LossScaling, AZeroGradientStaysZero) {
  World world(test_device(), /*workers=*/1, /*seed=*/1, {.precision = Precision::kFp16});
  const Model model = world.server_model(sequential("f", {.channels = 2}, {"linear 1"}));
  world.next_iteration();
  model.backward((model(world.randn(2, {.channels = 2})) * world.full(2, {}, 0)).sum());
  EXPECT_EQ(model.gradients().to_host(), Floats(3, 0.f));
}

}  // namespace loss_scaling_test
}  // namespace agon
