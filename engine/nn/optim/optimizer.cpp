#include "engine/nn/optim/optimizer.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/executor.h"

namespace agon {
namespace {

/// Returns the floats per replica that the SharedGradientBuffer for `network` needs.
int64_t shared_gradient_floats(const Network& network) {
  constexpr int64_t kMaxSharing = 1 << 17;  // floats in the buffer, unless one layer needs more
  int64_t largest = 0;                      // gradients that one layer stores
  int64_t total = 0;                        // weights of all layers that share an ops::Step
  for (const Network::Node& node : network.nodes()) {
    largest = std::max(largest, node.unfused_weights().size());
    if (!node.traits.outer_product) total += node.weights().size();
  }
  return std::max(largest, std::min(total, kMaxSharing));
}

/// Collects the weight gradients of consecutive layers, so that one ops::Step updates them all. The backward pass
/// visits the last layer first, so the buffer fills from its end.
class SharedGradientBuffer {
 public:
  /// Uses `memory` [R, capacity].
  SharedGradientBuffer(BatchedModel& model, const ops::Optimizer& update, StridedPtr<float> memory, int64_t capacity)
      : model_(model), update_(update), memory_(memory), capacity_(capacity) {}

  /// Returns the last `count` floats of the buffer.
  StridedPtr<float> last(int64_t count) const { return {memory_.data + capacity_ - count, memory_.stride}; }

  /// Returns memory for the gradients of `weights`, which are pending from now on. Updates the earlier pending weights
  /// first, unless the new ones directly precede them and fit in.
  StridedPtr<float> add_pending(const WeightRange& weights) {
    if (weights.size() > 0) {
      const bool extends_pending = weights.end == pending_.begin && pending_.size() + weights.size() <= capacity_;
      if (!extends_pending) step_pending();
      pending_ = {weights.begin, pending_.size() > 0 ? pending_.end : weights.end};
    }
    return last(pending_.size());
  }

  /// Updates the pending weights, which empties the buffer.
  void step_pending() {
    const WeightRange weights = std::exchange(pending_, {});
    if (weights.size() == 0) return;
    model_.device().run(ops::Step{.replicas = model_.replicas(),
                                  .count = weights.size(),
                                  .g = last(weights.size()),
                                  .optimizer = update_.from(weights.begin),
                                  .intra_op = model_.intra_op()});
  }

 private:
  BatchedModel& model_;
  const ops::Optimizer& update_;
  const StridedPtr<float> memory_;
  const int64_t capacity_;
  WeightRange pending_;  // the weights whose gradients wait in the buffer
};

}  // namespace

double BurnIn::factor(int64_t iteration, double first, double last) const {
  if (iterations == 0) return 1;
  if (iteration > iterations) return last;
  // Follow half a cosine from `first` to `last`, in at most this many stairs.
  constexpr int64_t kMaxChanges = 256;
  const int64_t stride = (iterations + kMaxChanges - 1) / kMaxChanges;
  const int64_t done = std::max<int64_t>(0, iteration - 1) / stride * stride;
  const double angle = std::acos(-1.0) * static_cast<double>(done) / static_cast<double>(iterations);
  return first + (last - first) * (1 - std::cos(angle)) / 2;
}

double LrSchedule::rate(double base_rate, int64_t iteration) const {
  base_rate *= burn_in.factor(iteration, 1, 0.25);
  if (kind == Kind::kConstant) return base_rate;
  const double length = std::max(1.0, static_cast<double>(iterations));
  // The + 1 keeps the rate of the last iteration above zero.
  const double remaining = std::max(0.0, static_cast<double>(iterations - iteration + 1) / length);
  return base_rate * (kind == Kind::kLinear ? remaining : (1 - std::cos(std::acos(-1.0) * remaining)) / 2);
}

const char* optimizer_name(OptimizerKind kind) {
  if (kind == OptimizerKind::kAdam) return "adam";
  return kind == OptimizerKind::kSgd ? "sgd" : "rmsprop";
}

int OptimizerOptions::moments() const {
  if (kind == OptimizerKind::kAdam) return 2;
  return kind == OptimizerKind::kRmsProp || momentum != 0 ? 1 : 0;
}

Optimizer::Optimizer(BatchedModel& model, const OptimizerOptions& options) : model_(&model), options_(options) {
  if (!model.trains()) return;
  if (!(options.learning_rate >= 0))
    fail(ErrorCode::kUsage, "expected a learning rate of at least 0, got {}", options.learning_rate);
  for (const double decay : {options.beta1, options.beta2, options.momentum})
    if (!(decay >= 0 && decay < 1)) fail(ErrorCode::kUsage, "expected betas and a momentum in [0, 1), got {}", decay);
  for (const double value : {options.epsilon, options.weight_clip, options.weight_decay})
    if (!(value >= 0))
      fail(ErrorCode::kUsage, "expected an epsilon, weight_clip and weight_decay of at least 0, got {}", value);
  const int64_t R = model.capacity();
  const int64_t P = model.network().parameters();
  if (options.moments() > 0) model.reserve(moment1_, P, &BatchedModel::Memory::moments);
  if (options.moments() > 1) model.reserve(moment2_, P, &BatchedModel::Memory::moments);
  learning_rates_ = Buffer<float>(model.shared_device(), R);
  learning_rates_.set(std::vector<float>(R, static_cast<float>(options.learning_rate)));
  step_counts_ = Buffer<int32_t>(model.shared_device(), R);
}

ReplicaRows<int32_t> Optimizer::step_counts_ptr() const {
  return {{step_counts_.data() + model_->first(), 1}, step_counts_.size() - model_->first()};
}

ReplicaRows<float> Optimizer::learning_rates_ptr() const {
  return {{learning_rates_.data() + model_->first(), 1}, learning_rates_.size() - model_->first()};
}

ops::Optimizer Optimizer::begin_step(double grad_scale) {
  constexpr double kRmsPropAlpha = 0.99;  // PyTorch's default
  using Kind = ops::Optimizer::Kind;
  const bool adam = options_.kind == OptimizerKind::kAdam;
  const bool rms_prop = options_.kind == OptimizerKind::kRmsProp;
  if (model_->replicas() > 0) model_->device().run(ops::Count{model_->replicas(), step_counts_ptr()});
  Kind kind = Kind::kSgd;
  if (adam) kind = Kind::kAdam;
  if (rms_prop) kind = Kind::kRmsProp;
  // RMSprop keeps its mean square in moment1_, and the kernel takes it as `v`. SGD's momentum is passed as `beta1`.
  return {.kind = kind,
          .w = model_->weights(),
          .m = rms_prop ? StridedPtr<float>{} : model_->active_rows(moment1_),
          .v = model_->active_rows(rms_prop ? moment1_ : moment2_),
          .learning_rate = learning_rates_ptr(),
          .steps = step_counts_ptr(),
          .beta1 = static_cast<float>(adam ? options_.beta1 : options_.momentum),
          .beta2 = static_cast<float>(adam ? beta2_ : kRmsPropAlpha),
          .epsilon = static_cast<float>(options_.epsilon),
          .scale = static_cast<float>(grad_scale),
          .clip = static_cast<float>(options_.weight_clip)};
}

void Optimizer::step(double grad_scale) {
  const StridedPtr<float> gradients = model_->gradients();
  // A step reads the gradients, and reads and writes the weights and moments.
  model_->record_compute(0, 3 + 2 * options_.moments(), /*steps=*/1);
  const ops::Optimizer update = begin_step(grad_scale);
  if (model_->replicas() == 0) return;
  if (const auto decay = static_cast<float>(options_.weight_decay); decay > 0) {
    Scratch unused(*model_);
    const View w(model_->weights(), {model_->network().parameters()});
    // AdamW shrinks the weights directly. L2 decay is added to the gradients, which the step multiplies by its scale.
    if (options_.decoupled_weight_decay)
      model_->math(unused).add(w, -decay * Factor(w) * View(learning_rates_ptr(), {1}));
    else
      model_->math(unused).add({gradients, w.sizes}, decay / update.scale * Factor(w));
  }
  model_->device().run(ops::Step{.replicas = model_->replicas(),
                                 .count = model_->network().parameters(),
                                 .g = gradients,
                                 .optimizer = update,
                                 .intra_op = model_->intra_op()});
}

void Optimizer::backward_and_step(double grad_scale) { backward_and_step(model_->output_gradient(), grad_scale); }

// Updates the weights during the backward pass, so that the gradients of the whole model are never stored.
void Optimizer::backward_and_step(const Tensor& dy, double grad_scale) {
  BatchedModel& model = *model_;
  // The fused kernels support neither weight decay nor loss scaling.
  if (options_.weight_decay > 0 || model.precision() == Precision::kFp16) {
    model.backward(dy, Grads::kParams);
    return step(grad_scale);
  }
  const int64_t capacity = shared_gradient_floats(model.network());
  StridedPtr<float> gradients;
  if (model.replicas() > 0) {
    model.check_training_pass(Grads::kParams);
    gradients = model.gradients(capacity);
  }
  const ops::Optimizer update = begin_step(grad_scale);
  if (model.begin_backward(Grads::kParams)) {
    model.check_output_gradient(dy);
    SharedGradientBuffer buffer(model, update, gradients, capacity);
    model.executor().backward({dy}, Grads::kParams, [&](const Network::Node& node, LayerContext& c) {
      const WeightRange stored = node.unfused_weights();
      if (node.traits.outer_product) {
        // A linear layer updates itself in its backward pass, and needs the buffer only for the gradient of its bias.
        buffer.step_pending();
        c.optimizer = update.from(node.offsets[0]);
        c.gradients = node.gradient_views(buffer.last(stored.size()), stored);
      } else {
        c.gradients = node.gradient_views(buffer.add_pending(stored), stored);
      }
      node.layer->backward(c);
    });
    buffer.step_pending();
  }
  model.record_compute(0, 2 + 2 * options_.moments(), /*steps=*/1);  // reads and writes weights and moments
}

void Optimizer::follow_schedule(int64_t position) {
  position_ = position;
  if (!model_->trains() || !options_.schedule.varies()) return;
  if (const BurnIn& burn_in = options_.schedule.burn_in; burn_in.iterations > 0)
    beta2_ = std::min(1 - (1 - options_.beta2) * burn_in.factor(position, 1, 0.1), 1 - 1e-7);
  set_peak_rate(options_.learning_rate);
}

void Optimizer::set_peak_rate(double rate) {
  options_.learning_rate = rate;
  set_learning_rates(std::vector<float>(model_->capacity(), static_cast<float>(scheduled(rate))));
}

void Optimizer::reset() {
  const int64_t R = model_->capacity();
  for (const BatchedModel::Arena& arena : model_->arenas())
    if (arena.moment) model_->device().run(ops::Fill{.replicas = R, .count = arena.count, .y = arena.rows});
  set_step_counts(std::vector<int32_t>(R, 0));
}

void Optimizer::copy_counters(int64_t from, int64_t to) {
  model_->device().copy(step_counts_.data() + to, step_counts_.data() + from, sizeof(int32_t));
  model_->device().copy(learning_rates_.data() + to, learning_rates_.data() + from, sizeof(float));
}

}  // namespace agon
