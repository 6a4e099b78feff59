// Prints how many PTX instructions the kernels that only move data execute for each float that they read or write.
#include <fmt/format.h>
#include <gtest/gtest.h>

#include "kernels/runtime/counting_device.h"

extern "C" int64_t ptx_executed_instructions();

namespace agon {
namespace {

constexpr int64_t kB = 2, kSide = 32, kC = 64, kPixels = kB * kSide * kSide, kCount = kPixels * kC;

class InstructionCount : public testing::Test {
 protected:
  /// Prints the instructions of one thread for each float that `operations` move if they run one by one, and checks
  /// them.
  template <class... Operations>
  void expect_at_most(double limit, const char* name, const Operations&... operations) {
    constexpr int64_t kWarpSize = 32;
    device_->synchronize();
    const int64_t before = ptx_executed_instructions();
    (device_->run(operations), ...);
    device_->synchronize();
    const double floats = (cost(operations).bytes + ...) / sizeof(float);
    const double count = static_cast<double>(kWarpSize * (ptx_executed_instructions() - before)) / floats;
    fmt::print("{:6.1f}  {}\n", count, name);
    EXPECT_GT(count, 0) << name;
    EXPECT_LE(count, limit) << name;
  }
  ops::MapReduce product(const ops::MapReduce::Axes& b_strides, const ops::MapReduce::Axes& y_strides) const {
    return {1, {{1, 1, kB, kSide * kSide, kC}}, x_, kWhole, z_, b_strides, y_, y_strides};
  }

  static constexpr ops::MapReduce::Axes kWhole{{0, 0, kSide*kSide*kC, kC, 1}}, kChannels{{0, 0, kC, 0, 1}},
      kByPixel{{0, 0, kSide*kSide, 1, 0}};
  const std::shared_ptr<Device> device_ = open_device("cuda-ptx");
  const Buffer<float> memory_{device_, 12 * kCount};
  const StridedPtr<float> x_{memory_.data()}, y_{memory_.data() + 4 * kCount}, z_{memory_.data() + 8 * kCount};
};

TEST_F(InstructionCount, OfKernelsThatMoveData) {
  using enum ops::Pool::Kind;
  const ops::BiasActivation activation{1, kPixels, kC, y_, {.bias = z_, .activation = Activation::kLeakyRelu}};
  const ops::Blur blur{1, kB, kSide, kSide, kC, 3, 1.f, x_, y_, false, false, 1};
  ops::Blur halving = blur;
  halving.stride = 2;
  ops::Blur doubling = halving;
  doubling.backwards = true;
  expect_at_most(15, "Fill", ops::Fill{1, kCount, y_});
  expect_at_most(8, "Axpby", ops::Axpby{1, kCount, x_, y_});
  expect_at_most(20, "MapReduce, product", product(kWhole, kWhole));
  expect_at_most(30, "MapReduce, factor for each channel", product(kChannels, kWhole));
  expect_at_most(15, "MapReduce, sum over pixels", product(kWhole, kChannels));
  expect_at_most(10, "MapReduce, sum over channels", product(kWhole, kByPixel));
  expect_at_most(12, "BiasActivation", activation);
  expect_at_most(8, "BiasActivationGrad", ops::BiasActivationGrad{1, kPixels, kC, y_, x_, z_, Activation::kLeakyRelu});
  expect_at_most(20, "chain of a factor and BiasActivation", product(kChannels, kWhole), activation);
  expect_at_most(60, "Blur", blur);
  expect_at_most(20, "Blur, down = 2", halving);
  expect_at_most(70, "Blur, up = 2", doubling);
  expect_at_most(15, "Pool, average", ops::Pool{kAverage, 1, kB, kSide, kSide, kC, 16, 16, 2, 2, 0, x_, y_});
  expect_at_most(50, "Pool, maximum", ops::Pool{kMax, 1, kB, kSide, kSide, kC, 16, 16, 2, 2, 0, x_, y_});
  expect_at_most(25, "PoolGrad, average",
                 ops::PoolGrad{kAverage, 1, kB, kSide, kSide, kC, 16, 16, 2, 2, 0, x_, z_, z_, y_});
  expect_at_most(20, "Upsample", ops::Upsample{1, kB, kSide, kSide, kC, 2, x_, y_});
  expect_at_most(12, "UpsampleGrad", ops::UpsampleGrad{1, kB, kSide, kSide, kC, 2, x_, y_});
  expect_at_most(30, "Transpose", ops::Transpose{1, kB, kSide * kSide, kC, x_, y_});
}

}  // namespace
}  // namespace agon
