// Tests MapReduce, the softmax and resizing against loops in double precision.
#include <gtest/gtest.h>

#include <numbers>
#include <numeric>

#include "kernels/error.h"
#include "tests/kernels/guarded.h"

namespace agon {
namespace tensor_kernels_test {

using namespace guarded;
using Axes = ops::MapReduce::Axes;

double value_of(Function function, double x) {
  switch (function) {
    case Function::kIdentity:
    case Function::kSaturate:
      return x;
    case Function::kRelu:
      return std::max(x, 0.);
    case Function::kAbs:
      return std::abs(x);
    case Function::kExp:
      return std::exp(x);
    case Function::kRsqrt:
      return 1 / std::sqrt(x);
    case Function::kGelu:
      return x * std::erfc(-x / std::numbers::sqrt2) / 2;
    case Function::kSilu:
      return x / (1 + std::exp(-x));
    case Function::kHardswish:
      return x * std::clamp(x + 3, 0., 6.) / 6;
    case Function::kHardsigmoid:
      return std::clamp(x + 3, 0., 6.) / 6;
    case Function::kLog:
      return std::log(x);
    case Function::kSqrt:
      return std::sqrt(x);
    case Function::kReciprocal:
      return 1 / x;
    case Function::kSigmoid:
      return 1 / (1 + std::exp(-x));
    case Function::kSoftplus:
      return std::log1p(std::exp(x));
    case Function::kTanh:
      return std::tanh(x);
  }
  return 0;
}

/// Returns a derivative by central differences.
double derivative_of(Function function, int order, double x) {
  constexpr double kStep = 0x1p-13;
  if (order == 0) return value_of(function, x);
  return (derivative_of(function, order - 1, x + kStep) - derivative_of(function, order - 1, x - kStep)) / (2 * kStep);
}

ops::MapReduce elementwise(int64_t replicas, int64_t count, const Blocks& b, Function function, int order,
                           bool intra_op) {
  const Axes dense{0, 0, 0, 0, 1};
  return {replicas, {1, 1, 1, 1, count}, b[0], dense, {}, {}, b[1], dense, function, order, 1.f, false, intra_op};
}

TEST(MapReduce, EvaluatesFunctionsAndTheirDerivatives) {
  constexpr int64_t kCount = 601;
  for (int f = 0; f <= static_cast<int>(Function::kTanh); ++f)
    for (const int order : {0, 1, 2}) {
      const auto function = static_cast<Function>(f);
      Operands make(1, 1);
      const bool is_singular =
          function == Function::kRsqrt || (function >= Function::kLog && function <= Function::kReciprocal);
      Operand x = make.uniform(kCount, is_singular ? 0.5f : -9.f, function == Function::kExp ? 3 : 9);
      for (float& value : x.values) value = (std::floor(value * 64) + 0.4f) / 64;  // away from the kinks
      run_check({.name = fmt::format("function {}, derivative {}", f, order),
                 .replicas = 1,
                 .operands = {x, make.output(kCount, 1)},
                 .run = [&](Device& device, const Blocks& b,
                            bool intra_op) { device.run(elementwise(1, kCount, b, function, order, intra_op)); },
                 .reference =
                     [&](Values& v, int64_t) {
                       for (int64_t i = 0; i < kCount; ++i) v[1][i] = derivative_of(function, order, v[0][i]);
                     },
                 .tolerance = 1e-6});
    }
}

TEST(MapReduce, HasTheDerivativesOfPyTorchAtKinksAndFarOut) {
  const std::pair<Function, std::vector<double>> rows[] = {{Function::kRelu, {0, 0, 0, 1, 1}},
                                                           {Function::kAbs, {-1, -1, 0, 1, 1}},
                                                           {Function::kHardswish, {0, 0, 0.5, 1, 1}},
                                                           {Function::kHardsigmoid, {0, 0, 1. / 6, 0, 0}},
                                                           {Function::kGelu, {0, -0.01194565, 0.5, 1.01194565, 1}},
                                                           {Function::kSilu, {0, -0.08810411, 0.5, 1.08810411, 1}}};
  for (const auto& row : rows)
    run_check({.name = fmt::format("function {}", static_cast<int>(row.first)),
               .replicas = 1,
               .operands = {{{-1e30f, -3.f, 0.f, 3.f, 1e30f}}, Operands(1, 1).output(5, 1)},
               .run = [&](Device& device, const Blocks& b,
                          bool intra_op) { device.run(elementwise(1, 5, b, row.first, 1, intra_op)); },
               .reference = [&](Values& v, int64_t) { v[1] = row.second; }});
}

/// Describes a MapReduce as einsum does. The axes are named a to e; an operand lists its own, outermost first.
struct Contraction {
  Axes sizes;
  std::string a, b, y;  // b is "-" if it is absent, and y is "=a" or "=b" for an operation in place

  /// Returns an operand's strides, and sets `count` to its number of elements.
  Axes strides(const std::string& operand, int64_t& count) const {
    Axes result{};
    count = 1;
    for (auto name = operand.rbegin(); name != operand.rend() && *name != '-'; ++name) {
      result.of[*name - 'a'] = count;
      count *= sizes.of[*name - 'a'];
    }
    return result;
  }
};
const Contraction kContractions[] = {
    {{1, 1, 1, 1, 1}, "", "", ""},
    {{1, 1, 2, 3, 3001}, "cde", "cde", "cde"},
    {{1, 1, 1, 7, 301}, "de", "de", "=a"},
    {{1, 1, 1, 7, 301}, "de", "de", "=b"},
    {{1, 1, 1, 7, 301}, "de", "-", "=a"},
    {{1, 1, 3, 130, 19}, "cde", "ce", "cde"},   // squeeze and excitation
    {{1, 1, 1, 75, 33}, "d", "e", "de"},        // outer product
    {{2, 3, 2, 17, 8}, "adbce", "-", "bacde"},  // splits attention heads
    {{1, 1, 2, 50, 45}, "cde", "-", "ced"},     // transposition
    {{1, 1, 3, 130, 19}, "cde", "cde", "ce"},   // the gradient of a gate
    {{1, 1, 1, 3, 2100}, "de", "d", "e"},       // few terms
    {{1, 1, 1, 70, 37}, "de", "e", "d"},        // row sums
    {{3, 4, 5, 6, 7}, "abcde", "ec", "db"},     // alternating axes
    {{1, 1, 1, 2, 9001}, "de", "-", "d"},       // long rows
    {{1, 1, 1, 3001, 3}, "de", "de", "e"},      // long columns
    {{1, 1, 1, 5, 4}, "de", "-", ""},           // one output
    // The innermost axis consists of whole packs of four floats.
    {{1, 1, 3, 70, 24}, "cde", "ce", "cde"},
    {{1, 1, 3, 70, 24}, "cd", "e", "cde"},
    {{1, 1, 1, 7, 300}, "de", "de", "=b"},
    {{1, 1, 3, 1100, 12}, "cde", "cde", "ce"},
    {{1, 1, 1, 9, 1200}, "de", "d", "e"},
    {{1, 1, 1, 300, 24}, "de", "e", "d"},
    {{1, 1, 1, 300, 7}, "de", "-", "d"},
    {{1, 1, 1, 20, 200}, "de", "de", "d"},
    {{1, 1, 3, 2, 5000}, "cde", "e", "d"},
};

TEST(MapReduce, BroadcastsPermutesAndSums) {
  for (const Contraction& c : kContractions)
    for (const bool plain : {true, false}) {
      const int64_t R = plain ? 1 : 2;
      const size_t out = c.y == "=a" ? 0 : c.y == "=b" ? 1 : 2;
      const Function function = plain && out == 2 ? Function::kIdentity : Function::kSilu;
      const float alpha = plain ? 1.f : -0.75f;
      int64_t a_count, b_count, y_count;
      const Axes a = c.strides(c.a, a_count), b = c.strides(c.b, b_count);
      const Axes y = c.strides(out == 2 ? c.y : c.a, y_count);
      Operands make(R, 2);
      run_check({.name = fmt::format("{},{}->{} plain {}", c.a, c.b, c.y, plain),
                 .replicas = R,
                 .operands = {make.uniform(a_count, -1, 2), make.uniform(b_count, -1, 2, b_count < y_count),
                              plain && out == 2 ? make.output(y_count) : make.uniform(y_count)},
                 .run =
                     [&](Device& device, const Blocks& p, bool intra_op) {
                       device.run(ops::MapReduce{R, c.sizes, p[0], a, c.b == "-" ? StridedPtr<float>{} : p[1], b,
                                                 p[out], y, function, 0, alpha, !plain, intra_op});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       std::vector<double> sums = plain ? std::vector<double>(y_count) : v[out];
                       const int64_t count = std::reduce(c.sizes.of, c.sizes.of + 5, int64_t{1}, std::multiplies());
                       for (int64_t i = 0; i < count; ++i) {
                         const auto at = [&](const Axes& strides) {
                           int64_t offset = 0;
                           for (int64_t axis = 0, rest = i; axis < 5; rest /= c.sizes.of[axis++])
                             offset += rest % c.sizes.of[axis] * strides.of[axis];
                           return offset;
                         };
                         sums[at(y)] += alpha * value_of(function, v[0][at(a)]) * (c.b == "-" ? 1 : v[1][at(b)]);
                       }
                       v[out] = sums;
                     }});
    }
}

/// A float accumulator would give 100,958.
TEST(MapReduce, AddsUpAMillionTerms) {
  const auto device = test_device();
  Buffer<float> term(device, 1), sum(device, 1);
  term.set(std::vector{0.1f});
  ops::MapReduce op{1, {1, 1, 1, 1, 1'000'000}, {term.data(), 0}, {}, {}, {}, {sum.data(), 0}, {}};
  device->run(op);
  EXPECT_NEAR(sum.host()[0], 1e5, 0.1);
  op.derivative = 3;
  EXPECT_THROW(device->run(op), Error);
}

struct SoftmaxRow {
  int64_t R, rows, cols;
  float mean;
};
const SoftmaxRow kSoftmaxRows[] = {{3, 1, 1, 0}, {2, 19, 7, -500}, {1, 70, 257, 0}, {2, 3, 2000, 500}};

TEST(Softmax, NormalizesEachRowAndHasAGradient) {
  constexpr float kScale = 0.375f;
  for (const SoftmaxRow& s : kSoftmaxRows)
    for (const size_t out : {0, 1}) {  // in place, or not
      Operands make(s.R, 3);
      const int64_t count = s.rows * s.cols;
      const std::string name = fmt::format("{}x{}x{} into {}", s.R, s.rows, s.cols, out);
      run_check(
          {.name = name,
           .replicas = s.R,
           .operands = {make.uniform(count, s.mean - 10, s.mean + 10), out ? make.output(count) : make.uniform(1)},
           .run =
               [&](Device& device, const Blocks& b, bool intra_op) {
                 device.run(ops::Softmax{s.R, s.rows, s.cols, b[0], b[out], kScale, intra_op});
               },
           .reference =
               [&](Values& v, int64_t) {
                 std::vector<double> sums(s.rows);
                 for (int64_t i = 0; i < count; ++i) sums[i / s.cols] += v[out][i] = std::exp(kScale * v[0][i]);
                 for (int64_t i = 0; i < count; ++i) v[out][i] /= sums[i / s.cols];
               }});
      run_check({.name = name + ", backward",
                 .replicas = s.R,
                 .operands = {make.uniform(count), out ? make.output(count) : make.uniform(1),
                              make.uniform(count, 0, 0.5f / static_cast<float>(s.cols))},
                 .run =
                     [&](Device& device, const Blocks& b, bool intra_op) {
                       device.run(ops::SoftmaxGrad{s.R, s.rows, s.cols, b[2], b[0], b[out], kScale, intra_op});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       std::vector<double> dots(s.rows);
                       for (int64_t i = 0; i < count; ++i) dots[i / s.cols] += v[2][i] * v[0][i];
                       for (int64_t i = 0; i < count; ++i) v[out][i] = kScale * v[2][i] * (v[0][i] - dots[i / s.cols]);
                     }});
    }
}

using Mode = ops::Resize::Mode;

/// Returns the pixels of the input and their weights for pixel o of the output, by the formulas of PyTorch.
std::vector<std::pair<int64_t, double>> taps_of(Mode mode, bool antialias, int64_t in, int64_t out, int64_t o) {
  if (mode == Mode::kNearest) return {{o * in / out, 1.}};
  const double scale = static_cast<double>(in) / static_cast<double>(out), center = scale * (o + 0.5);
  const double stretch = antialias ? std::max(scale, 1.) : 1., a = antialias ? -0.5 : -0.75;
  std::vector<std::pair<int64_t, double>> taps;
  double total = 0;
  for (int64_t i = antialias ? 0 : -2; i < (antialias ? in : in + 2); ++i) {
    const double d = std::abs(i + 0.5 - center) / stretch;
    const double cubic = d < 1   ? (a + 2) * d * d * d - (a + 3) * d * d + 1
                         : d < 2 ? a * (((d - 5) * d + 8) * d - 4)
                                 : 0;
    const bool overlaps = (i + 1) * out > o * in && i * out < (o + 1) * in;
    const double weight = mode == Mode::kArea ? overlaps : mode == Mode::kBilinear ? std::max(1 - d, 0.) : cubic;
    if (weight != 0) taps.emplace_back(std::clamp<int64_t>(i, 0, in - 1), weight);
    total += weight;
  }
  for (auto& tap : taps) tap.second /= total;
  return taps;
}

struct ResizeRow {
  int64_t R, batch, height, width, channels, out_height, out_width;
};
// The widest row has a scale that is exact in fp32, in which PyTorch and agon compute coordinates.
const ResizeRow kResizeRows[] = {{2, 2, 5, 7, 3, 11, 13}, {2, 1, 13, 11, 17, 3, 4}, {1, 3, 4, 9, 1, 9, 4},
                                 {1, 1, 1, 1, 2, 3, 2},   {1, 2, 6, 5, 9, 1, 5},    {1, 1, 2, 170, 2, 2, 340},
                                 {2, 3, 5, 7, 6, 1, 1}};
const std::pair<Mode, bool> kFilters[] = {{Mode::kNearest, false}, {Mode::kArea, false},    {Mode::kBilinear, false},
                                          {Mode::kBilinear, true}, {Mode::kBicubic, false}, {Mode::kBicubic, true}};

void expect_resize(const ResizeRow& s, Mode mode, bool antialias, bool backwards) {
  Operands make(s.R, 4);
  const int64_t in = s.batch * s.height * s.width * s.channels, out = s.batch * s.out_height * s.out_width * s.channels;
  const auto reference = [&](Values& v, int64_t) {
    v[!backwards].assign(backwards ? in : out, 0.);
    for (int64_t pixel = 0; pixel < out / s.channels; ++pixel) {
      const int64_t j = pixel % s.out_width, i = pixel / s.out_width % s.out_height;
      const int64_t top = pixel / s.out_width / s.out_height * s.height;
      for (const auto& [row, vertical] : taps_of(mode, antialias, s.height, s.out_height, i))
        for (const auto& [col, horizontal] : taps_of(mode, antialias, s.width, s.out_width, j))
          for (int64_t c = 0; c < s.channels; ++c) {
            double &x = v[0][((top + row) * s.width + col) * s.channels + c], &y = v[1][pixel * s.channels + c];
            (backwards ? x : y) += vertical * horizontal * (backwards ? y : x);
          }
    }
  };
  run_check(
      {.name = fmt::format("{}x{} to {}x{}, mode {}, antialias {}, backwards {}", s.height, s.width, s.out_height,
                           s.out_width, static_cast<int>(mode), antialias, backwards),
       .replicas = s.R,
       .operands = {backwards ? make.output(in) : make.uniform(in), backwards ? make.uniform(out) : make.output(out)},
       .run =
           [&](Device& device, const Blocks& b, bool intra_op) {
             device.run(ops::Resize{mode, antialias, s.R, s.batch, s.height, s.width, s.channels, s.out_height,
                                    s.out_width, b[0], b[1], backwards, intra_op});
           },
       .reference = reference,
       .tolerance = 1e-5});  // coordinates are rounded to fp32
}

TEST(Resize, EqualsTheFiltersOfPyTorchAndTheirTransposes) {
  for (const ResizeRow& row : kResizeRows)
    for (const auto& [mode, antialias] : kFilters)
      for (const bool backwards : {false, true}) expect_resize(row, mode, antialias, backwards);
}

}  // namespace tensor_kernels_test
}  // namespace agon
