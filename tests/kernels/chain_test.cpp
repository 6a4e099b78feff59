// Chains of element-wise operations: they give the bits of the single operations, and join what they should.
#include <gtest/gtest.h>

#include <bit>
#include <random>

#include "kernels/common/elementwise_chain.h"
#include "tests/support/devices.h"

namespace agon {
namespace chain_test {

using Axes = ops::MapReduce::Axes;
using Operation =
    std::variant<ops::MapReduce, ops::Axpby, ops::BiasActivation, ops::BiasActivationGrad, ops::Gemm, ops::Fill>;
constexpr int64_t kArrays = 6;

/// Draws operations on a few arrays [B, P, C] of one arena, so that they often depend on each other.
class RandomProgram {
 public:
  RandomProgram(int seed, bool is_large) : random_(seed) {
    replicas_ = 1 + below(3);
    B_ = 1 + below(3);
    P_ = is_large ? 700 + below(900) : 1 + below(40);
    C_ = std::array{1, 3, 4, 8, 20}[below(5)];
    spacing_ = B_ * P_ * C_ + std::array{0, 0, 4, 5}[below(4)];
    intra_op_ = below(2) == 0;
  }
  int64_t floats() const { return replicas_ * stride(); }

  Operation next(float* arena) {
    std::array<int64_t, kArrays> order{0, 1, 2, 3, 4, 5};
    std::ranges::shuffle(order, random_);
    const auto array = [&](int i) { return StridedPtr<float>{arena + order[i] * spacing_, stride()}; };
    const StridedPtr<float> y = array(0), a = array(1), b = array(2);
    const int64_t rows = B_ * P_, count = rows * C_;
    switch (below(10)) {
      case 0:
        return ops::Axpby{replicas_, count, a, y, std::array{0.f, 1.f, 0.5f}[below(3)], 0.3f, intra_op_};
      case 1: {
        const Epilogue epilogue{.bias = below(2) ? a : StridedPtr<float>(),
                                .activation = static_cast<Activation>(below(7)),
                                .residual = below(2) ? b : StridedPtr<float>(),
                                .preactivation = below(2) ? array(3) : StridedPtr<float>(),
                                .factor = {array(4), below(2) ? Activation::kLeakyRelu : Activation::kNone}};
        return ops::BiasActivation{replicas_, rows, C_, y, epilogue, intra_op_};
      }
      case 2:
        return ops::BiasActivationGrad{replicas_, rows,     C_, y, a, {}, static_cast<Activation>(below(7)),
                                       0.2f,      intra_op_};
      case 3:
        return ops::Gemm{.replicas = replicas_, .m = 1, .n = C_, .k = B_, .a = a, .b = b, .c = y};
      case 4:
        return ops::Fill{replicas_, 1 + below(count), y, 0.25f};
      default:
        return map(y, a, b);
    }
  }

 private:
  int64_t below(int64_t limit) { return std::uniform_int_distribution<int64_t>(0, limit - 1)(random_); }
  int64_t stride() const { return kArrays * spacing_; }

  /// Returns strides that are mostly contiguous, and else broadcast, summed or permuted.
  Axes strides() {
    const Axes others[] = {{{0, 0, C_, 0, 1}}, {{0, 0, P_, 1, 0}}, {{0, 0, 0, 0, 1}}, {{0, 0, P_ * C_, 1, P_}}};
    return below(3) > 0 ? Axes{{0, 0, P_ * C_, C_, 1}} : others[below(4)];
  }

  ops::MapReduce map(StridedPtr<float> y, StridedPtr<float> a, StridedPtr<float> b) {
    ops::MapReduce op{.replicas = replicas_,
                      .sizes = {{1, 1, B_, P_, C_}},
                      .a = a,
                      .a_strides = strides(),
                      .b = below(2) ? b : StridedPtr<float>(),
                      .b_strides = strides(),
                      .y = y,
                      .y_strides = strides(),
                      .function = std::array{Function::kIdentity, Function::kTanh, Function::kSigmoid}[below(3)],
                      .derivative = below(4) == 0,
                      .alpha = below(2) ? 1.f : -0.7f,
                      .accumulate = below(2) == 0,
                      .intra_op = intra_op_};
    if (below(4) == 0 && P_ > 1) {  // A part that begins one row later overlaps other operations' elements.
      --op.sizes.of[3];
      op.y.data += op.y_strides.of[3];
    }
    if (below(4) == 0 && footprints(op).front().is_dense) std::tie(op.a, op.a_strides) = std::tie(op.y, op.y_strides);
    return op;
  }

  std::mt19937 random_;
  int64_t replicas_, B_, P_, C_, spacing_;
  bool intra_op_;
};

/// Returns the bits of the arena after a random program. A flush after each operation leaves nothing to join.
std::vector<uint32_t> result_of(int seed, bool is_large, bool flushes) {
  const std::shared_ptr<Device> device = test_device();
  RandomProgram program(seed, is_large);
  Buffer<float> arena(device, program.floats());
  std::vector<float> values(arena.size());
  std::mt19937 random(seed);
  for (float& value : values) value = std::uniform_real_distribution<float>(-1, 1)(random);
  arena.set(values);
  for (int i = 0; i < 16; ++i) {
    std::visit([&](const auto& op) { device->run(op); }, program.next(arena.data()));
    if (flushes) device->flush();
  }
  std::vector<uint32_t> bits;
  for (const float value : arena.host()) bits.push_back(std::isnan(value) ? 0 : std::bit_cast<uint32_t>(value));
  return bits;
}

TEST(Chains, GiveTheBitsOfTheSingleOperations) {
  for (int seed = 0; seed < (testing_cpu() ? 1000 : 80); ++seed) {
    const bool is_large = seed % (testing_cpu() ? 5 : 20) == 0;
    ASSERT_TRUE(result_of(seed, is_large, /*flushes=*/false) == result_of(seed, is_large, /*flushes=*/true)) << seed;
  }
}

/// Returns the number of operations in each launch that `operations` take.
std::vector<size_t> launches_of(const std::vector<Operation>& operations) {
  std::vector<size_t> sizes;
  const auto run = [&](const auto& due) {
    if constexpr (requires { due.links; })
      sizes.push_back(due.links.size());
    else
      sizes.push_back(1);
  };
  ChainBuilder chains;
  for (const Operation& operation : operations) std::visit([&](const auto& op) { chains.add(op, run); }, operation);
  chains.finish(run);
  return sizes;
}

TEST(Chains, OutlastIndependentOperations) {
  std::array<float, 2 * 400> arena{};
  const auto at = [&](int64_t offset) { return StridedPtr<float>{arena.data() + offset, 400}; };
  const auto add = [&](int64_t from, int64_t to, int64_t count) { return ops::Axpby{2, count, at(from), at(to)}; };
  const ops::BiasActivation biased{2, 25, 4, at(100), {.bias = at(304)}};
  using Sizes = std::vector<size_t>;
  EXPECT_EQ(launches_of({add(0, 100, 100), ops::Fill{2, 4, at(300)}, add(300, 304, 4), biased, add(100, 200, 100)}),
            (Sizes{1, 1, 3}));
  EXPECT_EQ(launches_of({add(0, 100, 100), add(101, 250, 100)}), (Sizes{1, 1})) << "it reads a neighbor's result";
  EXPECT_EQ(launches_of({add(0, 100, 100), ops::Fill{2, 4, at(50)}, add(100, 200, 100)}), (Sizes{1, 1, 1}));
  EXPECT_EQ(launches_of(std::vector<Operation>(10, add(0, 100, 100))), (Sizes{8, 2}));
}

}  // namespace chain_test
}  // namespace agon
