#include "engine/autograd/losses.h"

#include "engine/autograd/tape.h"

namespace agon {
namespace {

/// Queues the operations that write the loss (one float per replica; skipped if `loss` is null) and its gradient with
/// respect to each input.
using LossKernel = std::function<void(const StridedPtr<float>& loss, const std::vector<Tensor>& gradients)>;

/// Runs `kernel`, and returns the gradient of each input. The gradients are adjacent in one block of memory, so that
/// concatenating them needs no copy.
std::vector<Value> run_kernel(const std::vector<Value>& inputs, const LossKernel& kernel,
                              const StridedPtr<float>& loss) {
  Tape& tape = *inputs[0].impl().tape;
  const Tensor x = tensor_of(inputs[0]);
  const Value block = tape.empty(std::ssize(inputs) * x.batch, x.shape);
  std::vector<Value> gradients;
  std::vector<Tensor> tensors;
  for (int64_t i = 0; i < std::ssize(inputs); ++i) {
    const Value& gradient = gradients.emplace_back(tape.view(block, i * x.size_per_replica(), x.batch, x.shape));
    gradient.impl().has_own_elements = true;
    tensors.push_back(tensor_of(gradient));
  }
  kernel(loss, tensors);
  return gradients;
}

/// Returns the loss that `kernel` computes from `inputs`, which have equal sizes. The kernel also writes the gradients,
/// which the backward rule multiplies by `scale`. The first backward pass may overwrite the saved gradients, so later
/// backward passes run the kernel again.
Value fused_loss(const std::vector<Value>& inputs, const LossKernel& kernel, double scale = 1) {
  Tape& tape = checked_tape("a loss", inputs);
  const Value loss = tape.empty(1, {});
  auto rule = [&tape, kernel, scale,
               saved = run_kernel(inputs, kernel, tensor_of(loss).block())](BackwardContext& c) mutable {
    std::vector<Value> dx = saved.empty() ? run_kernel(c.inputs, kernel, {}) : std::exchange(saved, {});
    c.scale *= scale;
    if (c.records)
      tape.record(dx, {.inputs = c.inputs,
                       .obstacle = "cannot differentiate this loss twice; take grad() of the logits, or write the "
                                   "loss with operations such as softplus()"});
    if (!c.dy[0].impl().is_one)
      for (Value& gradient : dx) gradient = gradient * c.dy[0];
    return dx;
  };
  return tape.record({loss}, {inputs, std::move(rule)});
}

/// Returns the mean hinge loss or binary cross-entropy of `logits` whose samples are all real or all generated.
Value adversarial_loss(const Value& logits, ops::GanLossKind kind, bool is_real) {
  // The fused kernel uses only one thread block on a GPU, so large inputs take separate operations.
  constexpr int64_t kMaxFused = 1 << 14;
  if (tensor_of(logits).size_per_replica() > kMaxFused) {
    const Value errors = logits * (is_real ? -1 : 1);
    return (kind == ops::GanLossKind::kHinge ? (errors + 1).relu() : errors.softplus()).mean();
  }
  return fused_loss({logits}, [=](const StridedPtr<float>& loss, const std::vector<Tensor>& gradients) {
    const Tensor x = tensor_of(logits);
    logits.impl().tape->run(ops::GanLoss{.kind = kind,
                                         .role = is_real ? ops::GanRole::kReal : ops::GanRole::kFake,
                                         .replicas = x.replicas,
                                         .batch = x.size_per_replica(),
                                         .logits = x.block(),
                                         .dlogits = gradients[0].block(),
                                         .loss = loss,
                                         .scale = 1.f / static_cast<float>(x.size_per_replica()),
                                         .accumulate = false});
  });
}

void check_are_logits(const char* loss, const Value& logits) {
  if (logits.impl().is_probability)
    fail(ErrorCode::kUsage, "{} expected logits, got the output of a sigmoid or a softmax; remove that", loss);
}

const Value& checked_target(const char* loss, const Value& input, const Value& target) {
  checked_tape(loss, {input, target});
  if (sizes_of(input) != sizes_of(target))
    fail(ErrorCode::kUsage, "{} expected a target of {}, like its input, got {}", loss, shape_text(input),
         shape_text(target));
  return target;  // NOLINT(bugprone-return-const-ref-from-parameter): callers use it within the expression
}

/// Builds the loss operation for the logits in `scored.images`. The caller sets its outputs, `loss` and `dlogits`. A
/// relativistic loss compares the logits with those in `paired`. The gradient is not yet divided by the batch size.
ops::GanLoss gan_loss(const AdversarialLoss& loss, ops::GanRole role, const Samples& scored, const Samples& paired) {
  check_are_logits("an adversarial loss", scored.images);
  const Tensor logits = tensor_of(scored.images);
  const int64_t patches = logits.shape.height * logits.shape.width;
  const int64_t classes = logits.shape.channels - 1;  // Channels after the first are an auxiliary classifier's.
  const auto has_matching_labels = [&] {
    return scored.labels.defined() && scored.labels.classes() == classes && scored.labels.batch() == logits.batch;
  };
  if (classes > 0 && (patches > 1 || !has_matching_labels()))
    fail(ErrorCode::kUsage,
         "an adversarial loss expected one channel, or 1 + classes features and labels, got {} and {}",
         shape_text(scored.images), scored.labels.defined() ? shape_text(scored.labels) : "no labels");
  if (classes > 0) checked_tape("an adversarial loss", {scored.images, scored.labels});
  ops::GanLoss op{.kind = loss.kind,
                  .role = role,
                  .replicas = logits.replicas,
                  .batch = logits.batch * patches,
                  .classes = classes,
                  .logits = logits.block(),
                  .scale = 1.f / static_cast<float>(patches),
                  .accumulate = role == ops::GanRole::kFake};
  if (classes > 0) op.labels = labels_of(scored.labels).block();
  if (loss.relativistic)
    op.paired_logits = tensor_of(checked_target("a relativistic loss", scored.images, paired.images)).block();
  return op;
}

}  // namespace

Value bce_with_logits(const Value& logits, double target) {
  check_are_logits("bce_with_logits()", logits);
  if (!(target >= 0 && target <= 1))
    fail(ErrorCode::kUsage, "bce_with_logits() expected a target in [0, 1], got {}", target);
  // For a soft target t, the loss is softplus(x) - t x: the loss for the target 0, minus t x.
  const Value hard = adversarial_loss(logits, ops::GanLossKind::kNonSaturating, target == 1);
  return target == 0 || target == 1 ? hard : hard - target * logits.mean();
}

Value bce_with_logits(const Value& logits, const Value& target) {
  const Value overlap = (checked_target("bce_with_logits()", logits, target) * logits).mean();
  return bce_with_logits(logits, 0) - overlap;
}

Value cross_entropy(const Value& logits, const Value& target) {
  if (target.classes() > 0) return cross_entropy(logits, target.one_hot());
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
  const Value gradient = grad(output, input);
  return fused_loss({gradient}, [=](const StridedPtr<float>& loss, const std::vector<Tensor>& dg) {
    Tape& tape = *gradient.impl().tape;
    const Tensor g = tensor_of(gradient);
    if (loss) tape.run(ops::Fill{g.replicas, 1, loss});
    tape.run(ops::GradientPenalty{.replicas = g.replicas,
                                  .batch = g.batch,
                                  .cols = g.row_size(),
                                  .g = g.block(),
                                  .dg = dg[0].block(),
                                  .value = loss,
                                  .weight = 2,
                                  .target = static_cast<float>(target)});
  });
}

Value AdversarialLoss::discriminator(const Samples& real, const Samples& fake) const {
  checked_target("an adversarial loss", real.images, fake.images);
  const auto kernel = [self = *this, real, fake](const StridedPtr<float>& loss, const std::vector<Tensor>& gradients) {
    std::array terms{gan_loss(self, ops::GanRole::kReal, real, fake), gan_loss(self, ops::GanRole::kFake, fake, real)};
    for (size_t i = 0; i < terms.size(); ++i) {
      ops::GanLoss& op = terms[i];
      op.dlogits = gradients[i].block();
      op.loss = loss;
      op.scale /= static_cast<float>(real.images.batch());
      real.images.impl().tape->run(op);
    }
  };
  return fused_loss({real.images, fake.images}, kernel);
}

// The kernel writes the gradient of each sample's own loss, which is what MD-GAN's workers send. The factor 1 / batch
// of the mean is therefore passed to fused_loss() separately.
Value AdversarialLoss::generator(const Samples& real, const Samples& fake) const {
  const auto kernel = [self = *this, real, fake](const StridedPtr<float>& loss, const std::vector<Tensor>& gradients) {
    ops::GanLoss op = gan_loss(self, ops::GanRole::kGenerator, fake, real);
    op.dlogits = gradients[0].block();
    op.loss = loss;
    fake.images.impl().tape->run(op);
  };
  return fused_loss({fake.images}, kernel, 1 / static_cast<double>(fake.images.batch()));
}

}  // namespace agon
