// Tests the cost formulas against hand calculations, and the counting device.
#include "kernels/runtime/counting_device.h"

#include <gtest/gtest.h>

#include "kernels/error.h"

namespace agon {
namespace counting_device_test {

TEST(Cost, MatchesHandCalculation) {
  const auto expect = [](const Cost& found, double flops, double numbers) {
    EXPECT_EQ(found.flops, flops);
    EXPECT_EQ(found.bytes, 4 * numbers);
    EXPECT_EQ(found.launches, 1);
  };
  expect(cost(ops::Gemm{.replicas = 3, .m = 2, .n = 5, .k = 7}), 3 * 2 * 2 * 5 * 7, 3 * (2 * 7 + 7 * 5 + 2 * 5));
  // 8x8x2 to 4x4x5 with 3x3 kernels.
  for (const auto direction : {ops::Convolution::Direction::kForward, ops::Convolution::Direction::kInputGrad,
                               ops::Convolution::Direction::kWeightGrad})
    expect(cost(ops::Convolution{.direction = direction,
                                 .replicas = 2,
                                 .batch = 3,
                                 .height = 8,
                                 .width = 8,
                                 .in_channels = 2,
                                 .out_height = 4,
                                 .out_width = 4,
                                 .out_channels = 5,
                                 .kernel = 3}),
           2. * 2 * 3 * 4 * 4 * 5 * 3 * 3 * 2, 2 * (3 * 8 * 8 * 2 + 3 * 3 * 2 * 5 + 3 * 4 * 4 * 5));
  // Reads w, g, m, v; writes w, m, v.
  float memory = 0;
  const StridedPtr<float> some{&memory, 10};
  const ops::Optimizer adam{.w = some, .m = some, .v = some};
  expect(cost(ops::Step{.replicas = 2, .count = 10, .optimizer = adam}), 0, 2 * 7 * 10);
  // The same for 3 x 5 weights and 5 biases. Only the bias gradients are read, plus 11 rows of x and dy.
  expect(cost(ops::DenseStep{.replicas = 2, .rows = 11, .in = 3, .out = 5, .dbias = some, .optimizer = adam}),
         2. * 2 * 11 * 3 * 5, 2 * (11 * (3 + 5) + 6 * 4 * 5 + 5));
  const auto rows = std::make_shared<ops::Mix::Rows>(
      ops::Mix::Rows{.begin = {0, 2, 2, 3}, .column = {0, 1, 2}, .weight = {.5f, .5f, 1}});
  expect(cost(ops::Mix{.count = 10, .matrix = rows}), 0, 10 * (3 + 2));  // three are read, two written
}

TEST(CountingDevice, AccumulatesCostsAndStoresNothing) {
  const auto device = std::make_shared<CountingDevice>();
  Buffer<float> large(device, int64_t{1} << 40), next(device, 3);
  EXPECT_GE(next.data(), large.data() + large.size()) << "every buffer has addresses of its own";
  next.set(std::vector<float>{1, 2, 3});
  EXPECT_EQ(next.host(), (std::vector<float>{0, 0, 0}));
  const ops::Fill fill{.replicas = 2, .count = 5};
  device->run(fill), device->run(fill);
  device->copy(next.data(), large.data(), 12);
  EXPECT_EQ(device->total().bytes, 2 * cost(fill).bytes + 24);
  EXPECT_EQ(device->total().launches, 3);
  EXPECT_EQ((device->total() - cost(fill)).launches, 2);
  EXPECT_EQ((device->total() * 2).bytes, 2 * device->total().bytes);
}

}  // namespace counting_device_test
}  // namespace agon
