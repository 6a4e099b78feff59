// Tests GAN losses and softmax cross-entropy against their definitions in double precision, and their gradients against
// central differences.
#include <gtest/gtest.h>

#include "kernels/common/formulas.h"
#include "tests/kernels/guarded.h"
#include "tests/support/refused.h"

namespace agon {
namespace loss_test {

using namespace guarded;
using ops::GanLossKind;
using ops::GanRole;

double log1p_exp(double x) { return std::max(x, 0.) + std::log1p(std::exp(-std::abs(x))); }

/// Returns the loss of one logit as the papers define it, with log D = -log(1 + exp(-l)), log(1 - D) = -log(1 +
/// exp(l)).
double loss_of(GanLossKind kind, GanRole role, double l) {
  const double log_real = -log1p_exp(-l), log_fake = -log1p_exp(l);
  switch (kind) {
    case GanLossKind::kMinimax:
      return role == GanRole::kReal ? -log_real : role == GanRole::kFake ? -log_fake : log_fake;
    case GanLossKind::kNonSaturating:
      return role == GanRole::kFake ? -log_fake : -log_real;
    case GanLossKind::kLeastSquares:
      return role == GanRole::kFake ? l * l / 2 : (l - 1) * (l - 1) / 2;
    case GanLossKind::kSquaredProbability:
      return std::exp(2 * (role == GanRole::kFake ? log_real : log_fake));
    case GanLossKind::kHinge:
      return role == GanRole::kReal ? std::max(0., 1 - l) : role == GanRole::kFake ? std::max(0., 1 + l) : -l;
    case GanLossKind::kWasserstein:
      return role == GanRole::kFake ? l : -l;
  }
  return 0;
}

double cross_entropy(const double* logits, int64_t classes, int64_t label) {
  double largest = logits[0], sum = 0;
  for (int64_t c = 0; c < classes; ++c) largest = std::max(largest, logits[c]);
  for (int64_t c = 0; c < classes; ++c) sum += std::exp(logits[c] - largest);
  return std::log(sum) + largest - logits[label];
}

/// Returns f'(x) by a fourth-order central difference.
template <class F>
double derivative(double x, F f) {
  const double h = 1e-3;
  return (8 * (f(x + h) - f(x - h)) - (f(x + 2 * h) - f(x - 2 * h))) / (12 * h);
}

constexpr GanLossKind kKinds[] = {GanLossKind::kMinimax,      GanLossKind::kNonSaturating,
                                  GanLossKind::kLeastSquares, GanLossKind::kSquaredProbability,
                                  GanLossKind::kHinge,        GanLossKind::kWasserstein};
constexpr GanRole kRoles[] = {GanRole::kReal, GanRole::kFake, GanRole::kGenerator};

TEST(GanLoss, EqualsItsDefinitionAndGradient) {
  for (const GanLossKind kind : kKinds)
    for (const GanRole role : kRoles)
      for (const int64_t classes : {0, 1, 10})
        for (const int64_t batch : {1, 7, 40}) {
          constexpr int64_t R = 3;
          const int64_t cols = 1 + classes;
          const double scale = 0.25f;
          Operands make(R, 1);
          auto logits = make.uniform(batch * cols, -4, 4);
          for (float& l : logits.values)  // the hinge has no derivative at +-1, and a difference must not cross it
            if (std::abs(std::abs(l) - 1) < 0.01f) l = 0.5f;
          run_check({.name = fmt::format("kind {} role {} classes {} batch {}", static_cast<int>(kind),
                                         static_cast<int>(role), classes, batch),
                     .replicas = R,
                     .operands = {logits, make.labels(batch, std::max<int>(static_cast<int>(classes), 1)),
                                  make.output(batch * cols), make.uniform(1)},
                     .run =
                         [&](Device& device, const Blocks& b, bool) {
                           device.run(ops::GanLoss{kind, role, R, batch, classes, b[0], b.ints(1), b[2], b[3],
                                                   static_cast<float>(scale)});
                         },
                     .reference =
                         [&](Values& v, int64_t) {
                           for (int64_t i = 0; i < batch; ++i) {
                             double* l = &v[0][i * cols];
                             const auto sample = [&] {
                               return loss_of(kind, role, l[0]) +
                                      (classes ? cross_entropy(l + 1, classes, static_cast<int64_t>(v[1][i])) : 0);
                             };
                             v[3][0] += sample() / static_cast<double>(batch);
                             for (int64_t c = 0; c < cols; ++c) {
                               const double logit = l[c];
                               v[2][i * cols + c] = scale * derivative(logit, [&](double moved) {
                                                      l[c] = moved;
                                                      return sample();
                                                    });
                               l[c] = logit;
                             }
                           }
                         }});
        }
}

TEST(GanLoss, IsStableForHugeLogits) {
  for (const GanLossKind kind : {GanLossKind::kMinimax, GanLossKind::kNonSaturating})
    for (const GanRole role : kRoles)
      for (const float l : {-1e4f, -100.f, -20.f, 0.f, 20.f, 100.f, 1e4f}) {
        const formulas::ValueAndGrad found = formulas::gan_loss(kind, role, l);
        const double value = loss_of(kind, role, l);
        const double sigmoid = l < -700 ? 0 : 1 / (1 + std::exp(-static_cast<double>(l)));
        const double mirrored = l > 700 ? 0 : 1 / (1 + std::exp(static_cast<double>(l)));
        const bool is_fake = role == GanRole::kFake,
                   minimax_generator = role == GanRole::kGenerator && kind == GanLossKind::kMinimax;
        const double grad = is_fake ? sigmoid : minimax_generator ? -sigmoid : -mirrored;
        ASSERT_TRUE(std::isfinite(found.value) && std::isfinite(found.grad)) << l;
        EXPECT_NEAR(found.value, value, 1e-6 * std::abs(value) + 1e-37) << l;
        EXPECT_NEAR(found.grad, grad, 1e-6 * std::abs(grad) + 1e-37) << l;
      }
}

TEST(GanLoss, IsRelativisticWithPairedLogits) {
  constexpr int64_t R = 2, batch = 5, cols = 3;
  Operands make(R, 4);
  run_check({.name = "relativistic",
             .replicas = R,
             .operands = {make.uniform(batch * cols, -4, 4), make.labels(batch, 2), make.output(batch * cols),
                          make.uniform(1), make.uniform(batch * cols, -4, 4)},
             .run =
                 [&](Device& device, const Blocks& b, bool) {
                   device.run(ops::GanLoss{GanLossKind::kNonSaturating, GanRole::kGenerator, R, batch, cols - 1, b[0],
                                           b.ints(1), b[2], b[3], 1.f, b[4]});
                 },
             .reference =
                 [&](Values& v, int64_t) {
                   for (int64_t i = 0; i < batch; ++i) {
                     double* l = &v[0][i * cols];
                     const double other = v[4][i * cols];
                     const auto label = static_cast<int64_t>(v[1][i]);
                     const auto sample = [&] {
                       return std::log1p(std::exp(other - l[0])) + cross_entropy(l + 1, cols - 1, label);
                     };
                     v[3][0] += sample() / batch;
                     for (int64_t c = 0; c < cols; ++c) {
                       const double logit = l[c];
                       v[2][i * cols + c] = derivative(logit, [&](double moved) { return l[c] = moved, sample(); });
                       l[c] = logit;
                     }
                   }
                 }});
}

TEST(GradientPenalty, EqualsItsDefinitionAndGradient) {
  constexpr int64_t R = 3, batch = 4;
  for (const int64_t cols : {1, 37, 3000})
    for (const float target : {0.f, 1.f}) {
      Operands make(R, 5);
      run_check({.name = fmt::format("{} values, target {}", cols, target),
                 .replicas = R,
                 .operands = {make.uniform(batch * cols), make.output(batch * cols), make.uniform(1)},
                 .run =
                     [&](Device& device, const Blocks& b, bool) {
                       device.run(ops::GradientPenalty{R, batch, cols, b[0], b[1], b[2], 3.f, target});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       for (int64_t b = 0; b < batch; ++b) {
                         double squares = 0;
                         for (int64_t i = 0; i < cols; ++i) squares += std::pow(v[0][b * cols + i], 2);
                         const double norm = std::sqrt(squares);
                         v[2][0] += 1.5 * std::pow(norm - target, 2) / batch;
                         for (int64_t i = 0; i < cols; ++i)
                           v[1][b * cols + i] = 3 * (norm - target) / norm * v[0][b * cols + i] / batch;
                       }
                     }});
    }
}

TEST(OneHot, ManyLabelsSurviveARoundTrip) {
  const auto device = test_device(2);
  std::vector<int32_t> values(2 * 700);
  for (size_t i = 0; i < values.size(); ++i) values[i] = static_cast<int32_t>(i % 3);
  Buffer<float> x(device, 2 * 700 * 3);
  Buffer<int32_t> labels(device, 2 * 700), decoded(device, 2 * 700);
  labels.set(values);
  device->run(ops::OneHot{2, 700, 3, {labels.data(), 700}, {x.data(), 2100}});
  device->run(ops::OneHot{2, 700, 3, {decoded.data(), 700}, {x.data(), 2100}, /*argmax=*/true});
  EXPECT_EQ(decoded.host(), values);
}

TEST(OneHot, EncodesAndFindsTheFirstLargest) {
  const auto device = test_device(2);
  Buffer<float> x(device, 12);
  Buffer<int32_t> labels(device, 4);
  labels.set(std::vector<int32_t>{2, 0, 3, 1});
  device->run(ops::OneHot{2, 2, 3, {labels.data(), 2}, {x.data(), 6}});
  EXPECT_EQ(x.host(), (std::vector<float>{0, 0, 1, 1, 0, 0, 0, 0, 0, 0, 1, 0}));
  x.set(std::vector<float>{0, 1, 0, 1, 1, 0, 0, 0.9f, 0, 0, 0, 1});
  device->run(ops::OneHot{2, 2, 3, {labels.data(), 2}, {x.data(), 6}, /*argmax=*/true});
  EXPECT_EQ(labels.host(), (std::vector<int32_t>{1, 0, 1, 2}));
}

}  // namespace loss_test
}  // namespace agon
