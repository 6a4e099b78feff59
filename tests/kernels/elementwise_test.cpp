// Tests the element-wise formulas and operations: activations, Axpby, spectral normalization and augmentation.
#include <gtest/gtest.h>

#include "kernels/common/augmentation.h"
#include "kernels/common/formulas.h"
#include "tests/kernels/guarded.h"

namespace agon {
namespace elementwise_test {

using namespace guarded;

// The formulas, over their whole range.

/// Returns the largest error of `found` over [low, high], in units in the last place (ULP) of the exact value.
template <class Found, class Exact>
double largest_ulps(double low, double high, Found found, Exact exact) {
  double largest = 0;
  for (int i = 0; i <= 400000; ++i) {
    const float x = static_cast<float>(low + (high - low) * i / 400000);
    const double want = exact(static_cast<double>(x)), got = found(x);
    const double ulp = std::ldexp(1., std::max(std::ilogb(want), -126) - 23);
    EXPECT_TRUE(std::isfinite(got)) << "at " << x;
    largest = std::max(largest, want == 0 ? std::abs(got) * 1e30 : std::abs(got - want) / ulp);
  }
  return largest;
}

TEST(Formulas, StayWithinTwoUnitsInTheLastPlace) {
  using namespace formulas;
  EXPECT_LE(largest_ulps(
                -103, 88.7, [](float x) { return exp(x); }, [](double x) { return std::exp(x); }),
            1.5);
  EXPECT_LE(largest_ulps(
                -2, 2, [](float x) { return exp(x); }, [](double x) { return std::exp(x); }),
            1.5);
  EXPECT_LE(largest_ulps(
                -30, 20, [](float x) { return expm1(x); }, [](double x) { return std::expm1(x); }),
            2);
  EXPECT_LE(largest_ulps(
                -1e-3, 1e-3, [](float x) { return expm1(x); }, [](double x) { return std::expm1(x); }),
            2);
  EXPECT_LE(largest_ulps(
                1e-30, 1e-3, [](float x) { return log(x); }, [](double x) { return std::log(x); }),
            1.5);
  EXPECT_LE(largest_ulps(
                1e-3, 4, [](float x) { return log(x); }, [](double x) { return std::log(x); }),
            1.5);
  EXPECT_LE(largest_ulps(
                4, 1e30, [](float x) { return log(x); }, [](double x) { return std::log(x); }),
            1.5);
  EXPECT_LE(largest_ulps(
                0, 1, [](float x) { return log1p(x); }, [](double x) { return std::log1p(x); }),
            2);
  EXPECT_LE(largest_ulps(
                -12, 12, [](float x) { return tanh(x); }, [](double x) { return std::tanh(x); }),
            3);
  EXPECT_LE(largest_ulps(
                -80, 40, [](float x) { return sigmoid(x); }, [](double x) { return 1 / (1 + std::exp(-x)); }),
            3);
  EXPECT_LE(largest_ulps(
                -80, 1e4, [](float x) { return softplus(x); },
                [](double x) { return x > 0 ? x + std::log1p(std::exp(-x)) : std::log1p(std::exp(x)); }),
            3);
}

TEST(Formulas, ReachTheirLimits) {
  constexpr float kInf = std::numeric_limits<float>::infinity(), kNan = std::numeric_limits<float>::quiet_NaN();
  EXPECT_EQ(formulas::exp(-kInf), 0.f);
  EXPECT_EQ(formulas::exp(-1e4f), 0.f);
  EXPECT_EQ(formulas::exp(0.f), 1.f);
  EXPECT_EQ(formulas::exp(kInf), kInf);
  EXPECT_EQ(formulas::log(1.f), 0.f);
  EXPECT_EQ(formulas::log(kInf), kInf);
  EXPECT_EQ(formulas::tanh(kInf), 1.f);
  EXPECT_EQ(formulas::tanh(-1e30f), -1.f);
  EXPECT_EQ(formulas::tanh(0.f), 0.f);
  EXPECT_EQ(formulas::sigmoid(1e30f), 1.f);
  EXPECT_EQ(formulas::sigmoid(-1e30f), 0.f);
  EXPECT_EQ(formulas::softplus(1e4f), 1e4f);
  EXPECT_EQ(formulas::softplus(-1e4f), 0.f);
  const auto elu = [](float x) { return formulas::Elu{1.f}(x); };
  const auto relu = [](float x) { return formulas::Relu{}(x); };
  for (float (*f)(float) :
       {+[](float x) { return formulas::exp(x); }, +[](float x) { return formulas::log(x); },
        +[](float x) { return formulas::tanh(x); }, +[](float x) { return formulas::sigmoid(x); },
        +[](float x) { return formulas::expm1(x); }, +[](float x) { return formulas::softplus(x); }})
    EXPECT_TRUE(std::isnan(f(kNan)));
  EXPECT_TRUE(std::isnan(elu(kNan)));
  EXPECT_TRUE(std::isnan(relu(kNan)));
}

// Bias and activation.

struct ActivationRow {
  const char* name;
  Activation kind;
  double (*f)(double x);
  double (*derivative)(double y);
};
constexpr double kSlope = static_cast<double>(0.2f);
const ActivationRow kActivations[] = {
    {"none", Activation::kNone, [](double x) { return x; }, [](double) { return 1.; }},
    {"relu", Activation::kRelu, [](double x) { return std::max(x, 0.); }, [](double y) { return y > 0 ? 1. : 0.; }},
    {"leaky relu", Activation::kLeakyRelu, [](double x) { return x > 0 ? x : kSlope * x; },
     [](double y) { return y > 0 ? 1 : kSlope; }},
    {"tanh", Activation::kTanh, [](double x) { return std::tanh(x); }, [](double y) { return 1 - y * y; }},
    {"sigmoid", Activation::kSigmoid, [](double x) { return 1 / (1 + std::exp(-x)); },
     [](double y) { return y * (1 - y); }},
    {"elu", Activation::kElu, [](double x) { return x > 0 ? x : kSlope * std::expm1(x); },
     [](double y) { return y > 0 ? 1 : y + kSlope; }},
};
struct MatrixShape {
  int64_t R, rows, cols;
};
const MatrixShape kMatrices[] = {{3, 7, 5},   {1, 1, 1},     {2, 3000, 1}, {4, 1, 33},
                                 {2, 777, 3}, {1, 2500, 16}, {5, 10, 512}};

TEST(BiasActivation, EqualsItsFormula) {
  for (const ActivationRow& a : kActivations)
    for (const auto& [R, rows, cols] : kMatrices)
      for (const bool biased : {true, false}) {
        Operands make(R, 1);
        run_check({.name = fmt::format("{} {}x{}x{} bias {}", a.name, R, rows, cols, biased),
                   .replicas = R,
                   .operands = {make.uniform(rows * cols, -3, 3), make.uniform(cols)},
                   .run =
                       [&](Device& device, const Blocks& b, bool intra_op) {
                         device.run(ops::BiasActivation{
                             R,
                             rows,
                             cols,
                             b[0],
                             {biased ? b[1] : StridedPtr<float>{}, a.kind, static_cast<float>(kSlope)},
                             intra_op});
                       },
                   .reference =
                       [&](Values& v, int64_t) {
                         for (int64_t i = 0; i < rows * cols; ++i)
                           v[0][i] = a.f(v[0][i] + (biased ? v[1][i % cols] : 0));
                       }});
      }
}

TEST(BiasActivation, AddsTheResidualKeepsTheArgumentAndMultipliesByADerivative) {
  const auto gate = [](double x) { return std::clamp(x / 6 + 0.5, 0., 1.); };
  for (const auto& [R, rows, cols] : {MatrixShape{3, 7, 5}, {2, 70, 20}})
    for (const bool is_tanh : {false, true}) {  // The CPU has other code for curved activations.
      Operands make(R, 1);
      const int64_t count = rows * cols;
      run_check({.name = fmt::format("{}x{}x{} tanh {}", R, rows, cols, is_tanh),
                 .replicas = R,
                 .operands = {make.uniform(count, -3, 3), make.uniform(cols), make.uniform(count), make.output(count),
                              make.uniform(count, -4, 4)},
                 .run =
                     [&](Device& device, const Blocks& b, bool intra_op) {
                       const Epilogue epilogue{b[1], is_tanh ? Activation::kTanh : Activation::kHardswish,
                                               0,    b[2],
                                               b[3], {b[4], Activation::kHardswish}};
                       device.run(ops::BiasActivation{R, rows, cols, b[0], epilogue, intra_op});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       for (int64_t i = 0; i < count; ++i) {
                         const double x = v[3][i] = v[0][i] + v[1][i % cols] + v[2][i], at = v[4][i];
                         v[0][i] =
                             (is_tanh ? std::tanh(x) : x * gate(x)) * (gate(at) + (std::abs(at) < 3 ? at / 6 : 0));
                       }
                     }});
    }
}

TEST(BiasActivationGrad, EqualsItsFormulaAndSumsTheBias) {
  for (const ActivationRow& a : kActivations)
    for (const auto& [R, rows, cols] : kMatrices)
      for (const bool biased : {true, false}) {
        Operands make(R, 2);
        auto y = make.uniform(rows * cols, a.kind == Activation::kSigmoid ? 0 : -0.19f, 0.99f);
        run_check({.name = fmt::format("{} {}x{}x{} bias {}", a.name, R, rows, cols, biased),
                   .replicas = R,
                   .operands = {make.uniform(rows * cols), y, biased ? make.output(cols) : make.uniform(cols)},
                   .run =
                       [&](Device& device, const Blocks& b, bool intra_op) {
                         device.run(ops::BiasActivationGrad{R, rows, cols, b[0], b[1],
                                                            biased ? b[2] : StridedPtr<float>{}, a.kind,
                                                            static_cast<float>(kSlope), intra_op});
                       },
                   .reference =
                       [&](Values& v, int64_t) {
                         if (biased) v[2].assign(cols, 0.);
                         for (int64_t i = 0; i < rows * cols; ++i) {
                           v[0][i] *= a.derivative(v[1][i]);
                           if (biased) v[2][i % cols] += v[0][i];
                         }
                       }});
      }
}

TEST(Activations, DerivativesAreThoseOfTheFormulas) {
  for (const ActivationRow& a : kActivations)
    for (double x = -2.95; x < 3; x += 0.1) {
      const double h = 1e-5, numeric = (a.f(x + h) - a.f(x - h)) / (2 * h);
      EXPECT_NEAR(a.derivative(a.f(x)), numeric, 1e-9) << a.name << " at " << x;
    }
}

constexpr int64_t kCounts[] = {1, 19, 40001};

TEST(Fill, WritesTheValue) {
  Operands make(3, 7);
  run_check({.name = "fill",
             .replicas = 3,
             .operands = {make.output(777)},
             .run =
                 [&](Device& device, const Blocks& b, bool) {
                   device.run(ops::Fill{3, 777, b[0], 1.5f});
                 },
             .reference = [](Values& v, int64_t) { v[0].assign(777, 1.5); },
             .tolerance = 0});
}

TEST(Copy, MovesBytesAtAnyAlignment) {
  constexpr int64_t kBytes = 6000, kMargin = 32;
  const auto device = test_device();
  std::vector<uint8_t> source(kBytes + kMargin);
  for (size_t i = 0; i < source.size(); ++i) source[i] = static_cast<uint8_t>(1 + i % 251);
  for (const auto& [to, from] : {std::pair{16, 0}, {4, 20}, {4, 8}, {3, 1}}) {
    Buffer<uint8_t> x(device, kBytes + kMargin), y(device, kBytes + kMargin);
    x.set(source);
    device->copy(y.data() + to, x.data() + from, kBytes);
    std::vector<uint8_t> expected(kBytes + kMargin);
    std::copy_n(source.begin() + from, kBytes, expected.begin() + to);
    EXPECT_EQ(y.host(), expected) << "from " << from << " to " << to;
  }
}

TEST(Axpby, AddsAndReplaces) {
  for (const int64_t count : kCounts)
    for (const float a : {0.f, 1.f, -0.75f}) {
      Operands make(3, 8);
      run_check({.name = fmt::format("{} elements, a = {}", count, a),
                 .replicas = 3,
                 .operands = {make.uniform(count), a == 0.f ? make.output(count) : make.uniform(count)},
                 .run =
                     [&](Device& device, const Blocks& b, bool intra_op) {
                       device.run(ops::Axpby{3, count, b[0], b[1], a, 0.3f, intra_op});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       for (int64_t i = 0; i < count; ++i)
                         v[1][i] = (a == 0.f ? 0 : a * v[1][i]) + static_cast<double>(0.3f) * v[0][i];
                     }});
    }
}

TEST(Axpby, AddsRowsWithGaps) {
  for (const auto& [rows, count, x_step, y_step] :
       {std::array<int64_t, 4>{5, 3, 3, 7}, {300, 33, 40, 33}, {2, 1, 2, 1}})
    for (const float a : {0.f, 1.f}) {
      Operands make(3, 9);
      run_check({.name = fmt::format("{} rows of {}, a = {}", rows, count, a),
                 .replicas = 3,
                 .operands = {make.uniform(rows * x_step), make.uniform(rows * y_step)},
                 .run =
                     [&](Device& device, const Blocks& b, bool intra_op) {
                       device.run(ops::Axpby{3, count, b[0], b[1], a, 1.f, intra_op, rows, x_step, y_step});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       for (int64_t i = 0; i < rows; ++i)
                         for (int64_t j = 0; j < count; ++j)
                           v[1][i * y_step + j] = a * v[1][i * y_step + j] + v[0][i * x_step + j];
                     }});
    }
}

TEST(Blend, InterpolatesWithAPerSampleWeight) {
  constexpr int64_t R = 2, batch = 6, cols = 11;
  const RandomKey key{.seed = 9, .stream = 3, .draw = 2};
  Operands make(R, 10);
  run_check({.name = "blend",
             .replicas = R,
             .operands = {make.uniform(batch * cols), make.uniform(batch * cols)},
             .run =
                 [&](Device& device, const Blocks& b, bool) {
                   device.run(ops::Blend{R, batch, cols, b[0], b[1], key});
                 },
             .reference =
                 [&](Values& v, int64_t r) {
                   for (int64_t i = 0; i < batch * cols; ++i) {
                     const auto b = static_cast<uint32_t>(i / cols);
                     const double u = formulas::uniform(RandomWords(key, r).block(b / 4).word[b % 4]);
                     v[1][i] = u * v[0][i] + (1 - u) * v[1][i];
                   }
                 }});
}

TEST(SpectralNorm, OperationsEqualTheirFormulas) {
  constexpr int64_t R = 2;
  for (const auto& [rows, cols] : {std::pair<int64_t, int64_t>{5, 3}, {70, 40}, {260, 253}}) {
    const auto dot = [](const std::vector<double>& a, const std::vector<double>& b) {
      double sum = 0;
      for (size_t i = 0; i < a.size(); ++i) sum += a[i] * b[i];
      return sum;
    };
    Operands make(R, 11);
    const int64_t count = rows * cols;
    for (const bool updates : {false, true})
      run_check({.name = fmt::format("{} x {}, updated: {}", rows, cols, updates),
                 .replicas = R,
                 .operands = {make.uniform(count, 0, 1), make.uniform(cols, 0, 1), make.uniform(rows, 0, 1),
                              make.output(count), make.output(1), make.output(rows)},
                 .run =
                     [&](Device& device, const Blocks& b, bool) {
                       device.run(ops::SpectralNorm{R, rows, cols, b[0], b[1], b[2], b[3], b[4], b[5], updates});
                     },
                 .reference =
                     [&](Values& all, int64_t) {
                       std::vector<double>&w = all[0], &u = all[1], &v = all[2], &wu = all[5];
                       const auto normalize = [&](std::vector<double>& x) {
                         for (const double norm = std::sqrt(dot(x, x)); double& value : x) value /= norm;
                       };
                       if (updates) {
                         u.assign(cols, 0);
                         for (int64_t i = 0; i < count; ++i) u[i % cols] += w[i] * v[i / cols];
                         normalize(u);
                       }
                       wu.assign(rows, 0);
                       for (int64_t i = 0; i < count; ++i) wu[i / cols] += w[i] * u[i % cols];
                       if (updates) normalize(v = wu);
                       all[4][0] = dot(v, wu);
                       for (int64_t i = 0; i < count; ++i) all[3][i] = w[i] / all[4][0];
                     }});
    run_check({.name = "gradient",
               .replicas = R,
               .operands = {make.uniform(count), make.uniform(count), make.uniform(cols), make.uniform(rows),
                            make.uniform(1, 0.5f, 2.f)},
               .run =
                   [&](Device& device, const Blocks& b, bool) {
                     device.run(ops::SpectralGrad{R, rows, cols, b[0], b[1], b[2], b[3], b[4]});
                   },
               .reference =
                   [&](Values& v, int64_t) {
                     const double along = dot(v[0], v[1]);
                     for (int64_t i = 0; i < count; ++i)
                       v[0][i] = (v[0][i] - along * v[3][i / cols] * v[2][i % cols]) / v[4][0];
                   },
               .tolerance = 5e-6});
  }
}

/// Applies the steps of DiffAugment to one sample, one at a time.
std::vector<double> augmented(const ops::Augment& op, const Augmentation& params, std::vector<double> x) {
  const int64_t C = op.channels, pixels = op.height * op.width;
  const auto mean = [](const double* begin, int64_t count) {
    double sum = 0;
    for (int64_t i = 0; i < count; ++i) sum += begin[i] / static_cast<double>(count);
    return sum;
  };
  for (double& value : x) value += params.brightness;
  for (int64_t p = 0; p < pixels; ++p) {
    const double gray = mean(&x[p * C], C);
    for (int64_t c = 0; c < C; ++c) x[p * C + c] = gray + params.saturation * (x[p * C + c] - gray);
  }
  const double all = mean(x.data(), pixels * C);
  for (double& value : x) value = all + params.contrast * (value - all);
  std::vector<double> moved(x.size());
  for (int64_t p = 0; p < pixels; ++p) {
    const int64_t row = p / op.width, col = p % op.width, i = row + params.down, j = col + params.right;
    for (int64_t c = 0; c < C; ++c)
      if (i >= 0 && i < op.height && j >= 0 && j < op.width && !params.in_cutout(i, j))
        moved[(i * op.width + j) * C + c] = x[p * C + c];
  }
  return moved;
}

void expect_augmentation(int64_t H, int64_t W, int64_t C) {
  using Direction = ops::Augment::Direction;
  const int64_t R = 2, batch = 5, size = H * W * C;
  const RandomKey key{.seed = 4, .stream = 5, .draw = 6};
  for (const Direction direction : {Direction::kForward, Direction::kLinear, Direction::kBackward}) {
    const auto op = [&](const StridedPtr<const float>& x, const StridedPtr<float>& y) {
      return ops::Augment{direction, R, batch, H, W, C, 1.f, 0.3f, 0.4f, x, y, key};
    };
    Operands make(R, 12);
    run_check({.name = fmt::format("{}x{}x{}, direction {}", H, W, C, static_cast<int>(direction)),
               .replicas = R,
               .operands = {make.uniform(batch * size), make.output(batch * size)},
               .run = [&](Device& device, const Blocks& b, bool) { device.run(op(b[0], b[1])); },
               .reference =
                   [&](Values& v, int64_t r) {
                     const ops::Augment shape = op({}, {});
                     for (int64_t b = 0; b < batch; ++b) {
                       const Augmentation params(shape, RandomWords(key, r), b);
                       const std::vector<double> x(&v[0][b * size], &v[0][b * size] + size);
                       const std::vector<double> shift = augmented(shape, params, std::vector<double>(size)),
                                                 y = augmented(shape, params, x);
                       for (int64_t i = 0; i < size; ++i) {
                         if (direction != Direction::kBackward) {
                           v[1][b * size + i] = y[i] - (direction == Direction::kLinear ? shift[i] : 0);
                           continue;
                         }
                         std::vector<double> one(size);  // column i of A
                         one[i] = 1;
                         const std::vector<double> column = augmented(shape, params, one);
                         v[1][b * size + i] = 0;
                         for (int64_t j = 0; j < size; ++j) v[1][b * size + i] += (column[j] - shift[j]) * x[j];
                       }
                     }
                   },
               .tolerance = 5e-6});
  }
}

TEST(Augment, EqualsItsStepsAndTheirTransposes) {
  expect_augmentation(5, 6, 2);
  expect_augmentation(4, 37, 1);
  expect_augmentation(3, 35, 3);
  expect_augmentation(1, 1, 1);
}

/// Returns ops::AugmentPipe of one sample `x`, computed on the host.
std::vector<float> piped(const ops::AugmentPipe& op, int64_t r, int64_t b, const std::vector<float>& x) {
  const AugmentPipeline pipeline(op, r, b);
  std::vector<float> y(x.size());
  for (int i = 0; i < op.height * op.width; ++i)
    pipeline.write(x.data(), i / op.width, i % op.width, &y[i * op.channels]);
  return y;
}

TEST(AugmentPipe, IsAnAffineMapWithItsTranspose) {
  using Direction = ops::Augment::Direction;
  const int64_t R = 2, B = 4;
  for (const auto& row : {std::tuple{7, 9, 3, 0.6f}, {11, 4, 1, 1.f}, {5, 5, 2, 0.3f}, {1, 1, 3, 1.f}})
    for (const Direction direction : {Direction::kForward, Direction::kLinear, Direction::kBackward}) {
      const ops::AugmentPipe forward{Direction::kForward, R,  B,  std::get<0>(row), std::get<1>(row), std::get<2>(row),
                                     std::get<3>(row),    {}, {}, {.seed = 4}};
      const int64_t size = forward.height * forward.width * forward.channels;
      const auto run = [&](Device& device, const Blocks& b, bool) {
        ops::AugmentPipe op = forward;
        op.direction = direction, op.x = b[0], op.y = b[1];
        device.run(op);
      };
      const auto reference = [&](Values& v, int64_t r) {
        for (int64_t b = 0; b < B; ++b) {
          const std::vector<float> shift = piped(forward, r, b, std::vector<float>(size));
          double *const x = &v[0][b * size], *const y = &v[1][b * size];
          for (int64_t i = 0; i < size; ++i) y[i] = direction == Direction::kForward ? shift[i] : 0;
          for (int64_t j = 0; j < size; ++j) {
            std::vector<float> one(size);
            one[j] = 1;
            const std::vector<float> column = piped(forward, r, b, one);
            for (int64_t i = 0; i < size; ++i)
              direction == Direction::kBackward ? y[j] += (column[i] - shift[i]) * x[i]
                                                : y[i] += (column[i] - shift[i]) * x[j];
          }
        }
      };
      Operands make(R, 12);
      run_check({.name = fmt::format("{} values, direction {}", size, static_cast<int>(direction)),
                 .replicas = R,
                 .operands = {make.uniform(B * size), make.output(B * size)},
                 .run = run,
                 .reference = reference,
                 .tolerance = 5e-5});
    }
}

TEST(AugmentPipe, TakesEachSamplesProbabilityFromTheDevice) {
  const int64_t R = 2, B = 5, size = 6 * 7 * 3;
  const ops::AugmentPipe constant{
      ops::Augment::Direction::kForward, R, B, 6, 7, 3, 1.f, {}, {}, {.seed = 4}, /*color=*/1.f, /*cutout=*/0.f};
  const auto run = [&](Device& device, const Blocks& b, bool) {
    ops::AugmentPipe op = constant;
    op.x = b[0];
    op.y = b[1];
    op.factors = b[2];
    device.run(op);
  };
  const auto reference = [&](Values& v, int64_t r) {
    for (int64_t b = 0; b < B; ++b) {
      ops::AugmentPipe op = constant;
      op.p = static_cast<float>(std::clamp(v[2][b], 0., 1.));
      std::ranges::copy(piped(op, r, b, {&v[0][b * size], &v[0][b * size] + size}), &v[1][b * size]);
    }
  };
  Operands make(R, 12);
  Operand factors = make.uniform(B);
  for (float& factor : factors.values) factor += 0.5f;  // also below 0 and above 1
  run_check({.name = "factors",
             .replicas = R,
             .operands = {make.uniform(B * size), make.output(B * size), factors},
             .run = run,
             .reference = reference,
             .tolerance = 5e-5});
}

// The expected values are from the authors' code, on the same image: 2,000 draws of R3GAN's pipeline, and 10,000 of
// ADA's "bgc", which has no cutout.
TEST(AugmentPipe, HasTheDistributionOfThePublishedOne) {
  constexpr int64_t kSide = 16, kDraws = 2000;
  std::vector<float> x;
  for (int i = 0; i < kSide * kSide; ++i)
    x.insert(x.end(),
             {(i / kSide) / 8.f - 0.5f, (i % kSide) / 16.f, std::sin((i / kSide + 2 * (i % kSide)) / 3.f) / 2});
  struct Row {
    float p, color, cutout;
    double product, square, zeros;
  };
  for (const auto& [p, color, cutout, product, square, zeros] :
       {Row{0, 0.5, 1, 0.3175, 0.3175, 0}, Row{0.3, 0.5, 1, 0.174, 0.339, 0.055},
        Row{0.55, 0.5, 1, 0.113, 0.368, 0.103}, Row{0.2, 1, 0, 0.197, 0.387, 0}, Row{0.5, 1, 0, 0.093, 0.499, 0}}) {
    const ops::AugmentPipe op{
        ops::Augment::Direction::kForward, 1, kDraws, kSide, kSide, 3, p, {}, {}, {.seed = 1}, color, cutout};
    double sums[3] = {};
    for (int64_t b = 0; b < kDraws; ++b) {
      const std::vector<float> y = piped(op, 0, b, x);
      if (p == 0) {
        ASSERT_EQ(y, x);
      }
      for (size_t i = 0; i < x.size(); ++i)
        sums[0] += x[i] * y[i], sums[1] += y[i] * y[i], sums[2] += y[i] == 0 && x[i] != 0;
    }
    const auto count = static_cast<double>(kDraws * std::ssize(x));
    EXPECT_NEAR(sums[0] / count, product, 0.012) << p;
    EXPECT_NEAR(sums[1] / count, square, 0.08 * square) << p;
    EXPECT_NEAR(sums[2] / count, zeros, 0.008) << p;
  }
}

/// Returns the row and column, in pixels, that RandomAffine shows at (`row`, `col`) for a sample's random `words`.
std::pair<double, double> affine_position(const ops::RandomAffine& op, const PhiloxBlock& words, int64_t row,
                                          int64_t col) {
  const auto uniform = [&](int i, double max) { return max * (std::ldexp(words.word[i], -31) - 1); };
  const double angle = uniform(0, op.rotation), scale = 1 + uniform(1, op.zoom), H = op.height, W = op.width;
  const double v = row + 0.5 - H / 2, u = (op.flip && words.word[0] % 2 ? -1 : 1) * (col + 0.5 - W / 2);
  const double i = (0.5 + uniform(2, op.translation)) * H + scale * (std::sin(angle) * u + std::cos(angle) * v);
  const double j = (0.5 + uniform(3, op.translation)) * W + scale * (std::cos(angle) * u - std::sin(angle) * v);
  return {std::clamp(i - 0.5, 0., H - 1), std::clamp(j - 0.5, 0., W - 1)};
}

TEST(RandomAffine, ShowsTheNearestPixelThroughAToneCurve) {
  const int64_t R = 2, B = 5;
  const RandomKey key{.seed = 4, .stream = 5, .draw = 6};
  for (const ops::RandomAffine& row : {ops::RandomAffine{R, B, 13, 18, 3, true, 0.25f, 0.1f, 0.05f, 0.14f},
                                       {R, B, 33, 7, 1, false, 0.25f, 0.3f, 0.4f, 0.f},
                                       {R, B, 4, 5, 2, false, 0.f, 0.f, 0.f, 0.f},
                                       {R, B, 1, 1, 1, true, 0.5f, 0.1f, 0.1f, 0.5f}}) {
    const int64_t W = row.width, C = row.channels, pixels = row.height * W;
    const auto run = [&](Device& device, const Blocks& b, bool) {
      ops::RandomAffine op = row;
      op.x = b[0], op.y = b[1], op.key = key;
      device.run(op);
    };
    const auto reference = [&](Values& v, int64_t r) {
      const RandomWords words(key, r);
      for (int64_t b = 0; b < B; ++b)
        for (int64_t p = 0; p < pixels; ++p) {
          // Halfway between two pixels, the fixed-point map may pick either.
          const int64_t source = AffineMap(row, words, b).source(p / W, p % W);
          const auto [i, j] = affine_position(row, words.block(b), p / W, p % W);
          ASSERT_NEAR(source / W, i, 0.51);
          ASSERT_NEAR(source % W, j, 0.51);
          for (int64_t c = 0; c < C; ++c) {
            const double g = row.curve * (std::ldexp(words.block(B + b * C + c).word[0], -31) - 1);
            const double x = v[0][(b * pixels + source) * C + c];
            v[1][(b * pixels + p) * C + c] = x + g * std::max(0., 1 - x * x);
          }
        }
    };
    Operands make(R, 13);
    run_check({.name = fmt::format("{}x{}x{}", row.height, W, C),
               .replicas = R,
               .operands = {make.uniform(B * pixels * C, -1.2f, 1.2f), make.output(B * pixels * C, 1)},
               .run = run,
               .reference = reference,
               .tolerance = row.curve > 0 ? 5e-5 : 0});  // g has 16 bits
  }
}

TEST(Advance, CountsAfterEverythingBeforeIt) {
  const auto device = test_device(2);
  Buffer<uint64_t> counter(device, 1);
  for (int i = 0; i < 5; ++i) device->run(ops::Advance{counter.data()});
  EXPECT_EQ(counter.host().at(0), 5u);
}

}  // namespace elementwise_test
}  // namespace agon
