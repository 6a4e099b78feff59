// Tests the optimizer steps, unfused and fused, against their formulas in double precision.
#include <gtest/gtest.h>

#include "tests/kernels/guarded.h"

namespace agon {
namespace optimizers_test {

using namespace guarded;
using Kind = ops::Optimizer::Kind;

constexpr int kSteps = 4;  // so that moments and step counts carry over

struct Row {
  const char* name;
  Kind kind;
  float beta1 = 0.5f;
  float clip = 0.f;
  bool has_m() const { return kind == Kind::kAdam || (kind == Kind::kSgd && beta1 > 0); }
  bool has_v() const { return kind != Kind::kSgd; }
};
const Row kRows[] = {
    {"adam", Kind::kAdam},
    {"adam with beta1 0.9", Kind::kAdam, 0.9f},
    {"sgd", Kind::kSgd, 0.f},
    {"sgd with momentum, clipped", Kind::kSgd, 0.9f, 0.5f},
    {"rmsprop, clipped", Kind::kRmsProp, 0.f, 0.25f},
};

/// Returns operands 0 to 4 of every check: w, m, v, learning rate, step count.
std::vector<guarded::Operand> state(Operands& make, int64_t count) {
  return {make.uniform(count), make.uniform(count, -0.1f, 0.1f), make.uniform(count, 0.001f, 0.1f),
          make.uniform(1, 1e-3f, 1e-2f), make.labels(1, 50)};
}

ops::Optimizer optimizer(const Row& row, const Blocks& b) {
  return {.kind = row.kind,
          .w = b[0],
          .m = row.has_m() ? b[1] : StridedPtr<float>{},
          .v = row.has_v() ? b[2] : StridedPtr<float>{},
          .learning_rate = b[3],
          .steps = b.ints(4),
          .beta1 = row.beta1,
          .beta2 = 0.99f,
          .scale = 0.25f,
          .clip = row.clip};
}

/// Applies one reference step with gradients g to a replica.
void expected_step(const Row& row, Values& values, const std::vector<double>& g) {
  std::vector<double>&w = values[0], &m = values[1], &v = values[2];
  const double rate = values[3][0], t = ++values[4][0], b1 = row.beta1, b2 = 0.99f, epsilon = 1e-8f;
  for (size_t i = 0; i < w.size(); ++i) {
    const double gradient = 0.25 * g[i];
    if (row.kind == Kind::kSgd) {
      const double moment = (row.has_m() ? b1 * m[i] : 0) + gradient;
      if (row.has_m()) m[i] = moment;
      w[i] -= rate * moment;
    } else {
      v[i] = b2 * v[i] + (1 - b2) * gradient * gradient;
      if (row.kind == Kind::kAdam) {
        m[i] = b1 * m[i] + (1 - b1) * gradient;
        w[i] -= rate * m[i] / (1 - std::pow(b1, t)) / (std::sqrt(v[i] / (1 - std::pow(b2, t))) + epsilon);
      } else {
        w[i] -= rate * gradient / (std::sqrt(v[i]) + epsilon);
      }
    }
    if (row.clip > 0) w[i] = std::clamp<double>(w[i], -row.clip, row.clip);
  }
}

TEST(Step, FollowsTheFormulas) {
  for (const Row& row : kRows)
    for (const int64_t count : {1, 19, 40001}) {
      constexpr int64_t R = 3;
      Operands make(R, 3);
      std::vector<guarded::Operand> operands = state(make, count);
      operands.push_back(make.uniform(count));
      run_check({.name = fmt::format("{}, {} weights", row.name, count),
                 .replicas = R,
                 .operands = operands,
                 .run =
                     [&](Device& device, const Blocks& b, bool intra_op) {
                       for (int step = 0; step < kSteps; ++step) {
                         device.run(ops::Count{R, b.ints(4)});
                         device.run(ops::Step{R, count, b[5], optimizer(row, b), intra_op});
                       }
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       for (int step = 0; step < kSteps; ++step) expected_step(row, v, v[5]);
                     }});
    }
}

struct DenseShape {
  int64_t R, rows, in, out;
  bool bias = true;
};
const DenseShape kDense[] = {
    {3, 1, 1, 1},      {2, 3, 7, 33, false}, {2, 7, 33, 7},    {1, 20, 100, 512}, {2, 18, 13, 64},
    {1, 300, 9, 1115}, {2, 49, 70, 47},      {1, 20, 784, 64}, {2, 18, 72, 68},   {2, 520, 9, 6},
};

/// Returns the operands of a DenseStep: those of state(), then dbias, x and dy.
std::vector<guarded::Operand> dense_operands(const DenseShape& s, Operands& make) {
  std::vector<guarded::Operand> operands = state(make, (s.in + s.bias) * s.out);
  for (const int64_t count : {s.out, s.rows * s.in, s.rows * s.out}) operands.push_back(make.uniform(count));
  return operands;
}

ops::DenseStep dense_step(const DenseShape& s, const Row& row, const Blocks& b, bool intra_op) {
  return {.replicas = s.R,
          .rows = s.rows,
          .in = s.in,
          .out = s.out,
          .x = b[6],
          .dy = b[7],
          .dbias = s.bias ? b[5] : StridedPtr<float>{},
          .optimizer = optimizer(row, b),
          .intra_op = intra_op};
}

TEST(DenseStep, FollowsTheFormulas) {
  for (const DenseShape& s : kDense)
    for (const Row& row : kRows) {
      Operands make(s.R, 4);
      run_check({.name = fmt::format("{}, {} x {}, {} rows", row.name, s.in, s.out, s.rows),
                 .replicas = s.R,
                 .operands = dense_operands(s, make),
                 .run =
                     [&](Device& device, const Blocks& b, bool intra_op) {
                       device.run(ops::Count{s.R, b.ints(4)});
                       device.run(dense_step(s, row, b, intra_op));
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       std::vector<double> g(s.in * s.out);
                       for (int64_t t = 0; t < s.rows; ++t)
                         for (int64_t i = 0; i < s.in; ++i)
                           for (int64_t j = 0; j < s.out; ++j)
                             g[i * s.out + j] += v[6][t * s.in + i] * v[7][t * s.out + j];
                       if (s.bias) g.insert(g.end(), v[5].begin(), v[5].end());
                       expected_step(row, v, g);
                     },
                 .tolerance = 5e-6});
    }
}

/// The fused step must be bitwise identical to Gemm followed by Step.
TEST(DenseStep, EqualsGemmAndStep) {
  for (const DenseShape& s : kDense) {
    if (s.rows >= 256) continue;  // GPUs use split-K for these
    for (const Precision precision : {Precision::kFp32, Precision::kBf16})
      for (const Row& row : {kRows[0], kRows[4]})  // the CPU interleaves Adam with the GEMM, but not RMSProp
        for (const bool intra_op : {false, true}) {
          const auto device = test_device(2);
          const auto weights_after = [&](bool at_once) {
            Operands make(s.R, 5);
            std::vector<Buffer<float>> buffers;
            std::vector<StridedPtr<float>> blocks;
            for (const guarded::Operand& operand : dense_operands(s, make)) {
              buffers.emplace_back(device, std::ssize(operand.values)).set(operand.values);
              blocks.push_back({buffers.back().data(), std::ssize(operand.values) / s.R});
            }
            const Blocks b(blocks);
            device->run(ops::Count{s.R, b.ints(4)});
            ops::DenseStep op = dense_step(s, row, b, intra_op);
            op.precision = precision;
            if (at_once) {
              device->run(op);
              return buffers[0].host();
            }
            const int64_t count = (s.in + s.bias) * s.out;
            const Buffer<float> gradients(device, s.R * count);
            const StridedPtr<float> g{gradients.data(), count};
            device->run(ops::Gemm{.replicas = s.R,
                                  .m = s.in,
                                  .n = s.out,
                                  .k = s.rows,
                                  .transpose_a = true,
                                  .a = op.x,
                                  .b = op.dy,
                                  .c = g,
                                  .precision = precision,
                                  .intra_op = intra_op});
            if (s.bias) device->run(ops::Axpby{s.R, s.out, op.dbias, {g.data + s.in * s.out, count}, 0.f, 1.f});
            device->run(ops::Step{s.R, count, g, op.optimizer, intra_op});
            return buffers[0].host();
          };
          const std::vector<float> expected = weights_after(false), found = weights_after(true);
          for (size_t i = 0; i < expected.size(); ++i)
            ASSERT_EQ(found[i], expected[i])
                << row.name << ", " << s.in << " x " << s.out << ", precision " << static_cast<int>(precision)
                << ", split " << intra_op << ", weight " << i;
        }
  }
}

/// A 512 x 512 color image has more inputs than gridDim.y can cover.
TEST(DenseStep, TakesMoreInputsThanAGridHasRows) {
  constexpr int64_t kIn = 524'281;
  const auto device = test_device(1);
  Buffer<float> w(device, kIn), x(device, kIn), rest(device, 3);
  x.set(std::vector<float>(kIn, 1.f));
  rest.set(std::vector<float>{2.f, 0.5f, 0.f});  // dy, learning rate, steps
  device->run(ops::DenseStep{
      .replicas = 1,
      .rows = 1,
      .in = kIn,
      .out = 1,
      .x = {x.data(), 0},
      .dy = {rest.data(), 0},
      .optimizer = optimizer(kRows[2], Blocks({{w.data(), 0}, {}, {}, {rest.data() + 1, 0}, {rest.data() + 2, 0}}))});
  const std::vector<float> found = w.host();
  EXPECT_EQ(found.front(), -0.25f);
  EXPECT_EQ(found.back(), -0.25f);
}

}  // namespace optimizers_test
}  // namespace agon
