#include "engine/autograd/losses.h"

#include "engine/autograd/tape.h"

namespace agon {
namespace {

/// Returns the loss of x that one operation adds to `loss` while it writes the `gradient`. The built-in objectives
/// queue the same operations.
template <class MakeOperation>
Value fused_loss(const Value& x, MakeOperation operation) {
  Tape& tape = *x.impl().tape;
  const Value loss = tape.full({1, 1, 1, 1}, 0), gradient = tape.empty(sizes_of(x));
  tape.run(operation(tensor_of(x), tensor_of(loss).block(), tensor_of(gradient).block()));
  tape.record({gradient}, {.inputs = {x},
                           .obstacle = "cannot differentiate this loss twice; take grad() of the logits, or write the "
                                       "loss with operations such as softplus()"});
  return tape.record({loss}, {{x}, [gradient](const BackwardContext& c) { return std::vector{gradient * c.dy[0]}; }});
}

Value adversarial_loss(const Value& logits, ops::GanLossKind kind, bool is_real) {
  if (constexpr int64_t kMaxFused = 1 << 14; tensor_of(logits).size_per_replica() > kMaxFused) {  // one block on a GPU
    const Value errors = logits * (is_real ? -1 : 1);
    return (kind == ops::GanLossKind::kHinge ? (errors + 1).relu() : errors.softplus()).mean();
  }
  return fused_loss(logits, [&](const Tensor& x, StridedPtr<float> loss, StridedPtr<float> gradient) {
    const int64_t count = x.size_per_replica();
    const ops::GanRole role = is_real ? ops::GanRole::kReal : ops::GanRole::kFake;
    return ops::GanLoss{kind,      role, x.replicas, count, /*classes=*/0,
                        x.block(), {},   gradient,   loss,  1.f / static_cast<float>(count)};
  });
}

void check_are_logits(const char* loss, const Value& logits) {
  if (logits.impl().is_probability)
    fail(ErrorCode::kUsage, "{} expected logits, got the output of a sigmoid or a softmax; remove that", loss);
}

const Value& checked_target(const char* loss, const Value& input, const Value& target) {
  tape_of(loss, {input, target});
  if (sizes_of(input) != sizes_of(target))
    fail(ErrorCode::kUsage, "{} expected a target of {}, like its input, got {}", loss, shape_text(input),
         shape_text(target));
  return target;
}

}  // namespace

Value bce_with_logits(const Value& logits, double target) {
  check_are_logits("bce_with_logits()", logits);
  if (!(target >= 0 && target <= 1))
    fail(ErrorCode::kUsage, "bce_with_logits() expected a target in [0, 1], got {}", target);
  const Value hard = adversarial_loss(logits, ops::GanLossKind::kNonSaturating, target == 1);
  return target == 0 || target == 1 ? hard : hard - target * logits.mean();
}

Value bce_with_logits(const Value& logits, const Value& target) {
  const Value overlap = (checked_target("bce_with_logits()", logits, target) * logits).mean();
  return bce_with_logits(logits, 0) - overlap;
}

Value cross_entropy(const Value& logits, const Value& target) {
  check_are_logits("cross_entropy()", logits);
  const auto [B, H, W, C] = sizes_of(checked_target("cross_entropy()", logits, target));
  if (C < 2)
    fail(ErrorCode::kUsage, "cross_entropy() expected a channel for each class, got {}; use bce_with_logits()",
         shape_text(logits));
  return (logits.log_softmax() * target).sum() / static_cast<double>(-B * H * W);
}

Value hinge_loss(const Value& logits, double target) {
  check_are_logits("hinge_loss()", logits);
  if (target != 1 && target != -1) fail(ErrorCode::kUsage, "hinge_loss() expected a target of 1 or -1, got {}", target);
  return adversarial_loss(logits, ops::GanLossKind::kHinge, target == 1);
}

Value l1_loss(const Value& input, double target) { return (input - target).abs().mean(); }
Value l1_loss(const Value& input, const Value& target) {
  return l1_loss(input - checked_target("l1_loss()", input, target), 0);
}
Value mse_loss(const Value& input, double target) { return (input - target).square().mean(); }
Value mse_loss(const Value& input, const Value& target) {
  return mse_loss(input - checked_target("mse_loss()", input, target), 0);
}

Value gradient_penalty(const Value& output, const Value& input, double target) {
  return fused_loss(grad(output, input), [&](const Tensor& g, StridedPtr<float> loss, StridedPtr<float> gradient) {
    return ops::GradientPenalty{g.replicas, g.batch, g.row_size(), g.block(),
                                gradient,   loss,    /*weight=*/2, static_cast<float>(target)};
  });
}

}  // namespace agon
