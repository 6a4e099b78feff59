#pragma once

#include <cstdint>
#include <vector>

#include "engine/nn/graph/tensor.h"

namespace agon {

class BatchedModel;

/// Describes R3GAN's burn-in (Huang et al. 2024), over which several hyperparameters follow half a cosine.
struct BurnIn {
  int64_t iterations = 0;  ///< 0: none

  /// Returns the factor at `iteration`, counted from 1, that goes from `first` to `last`, or 1 without a burn-in. It
  /// changes at most 256 times, so that most iterations can replay a CUDA graph.
  double factor(int64_t iteration, double first, double last) const;
};

/// Describes a learning-rate schedule: a constant rate or a decay to zero.
struct LrSchedule {
  /// Selects the shape.
  enum class Kind { kConstant, kLinear, kCosine };

  Kind kind = Kind::kConstant;
  int64_t iterations = 0;  ///< length of the run; a decay reaches zero just after the last iteration
  BurnIn burn_in = {};     ///< also lowers the rate to a quarter, and Adam's 1 - beta2 to a tenth

  /// Returns true if the rate depends on the iteration.
  bool varies() const { return kind != Kind::kConstant || burn_in.iterations > 0; }
  /// Returns the learning rate at `iteration`, counted from 1, for a peak rate of `base_rate`.
  double rate(double base_rate, int64_t iteration) const;
};

/// Selects the update rule, as in torch.optim.
enum class OptimizerKind { kAdam, kSgd, kRmsProp };

/// Returns "adam", "sgd" or "rmsprop", the names used in configurations and checkpoints.
const char* optimizer_name(OptimizerKind kind);

/// Holds the hyperparameters of an Optimizer.
struct OptimizerOptions {
  OptimizerKind kind = OptimizerKind::kAdam;
  double learning_rate = 2e-4;          ///< peak rate of the schedule
  double beta1 = 0.5;                   ///< Adam only
  double beta2 = 0.999;                 ///< Adam only
  double epsilon = 1e-8;                ///< Adam and RMSprop
  double momentum = 0.0;                ///< SGD only
  double weight_clip = 0.0;             ///< if positive, clamps the weights to +-weight_clip after each step (WGAN)
  double weight_decay = 0.0;            ///< adds this multiple of each weight to its gradient, as in torch.optim
  bool decoupled_weight_decay = false;  ///< multiplies the weights by 1 - rate * weight_decay instead, as AdamW does
  LrSchedule schedule = {};

  /// Returns the scheduled learning rate at `iteration`, counted from 1.
  double learning_rate_at(int64_t iteration) const { return schedule.rate(learning_rate, iteration); }
  /// Returns the number of state values per weight: 2 for Adam, 1 for RMSprop and SGD with momentum, otherwise 0.
  int moments() const;
};

/// Updates the weights of a BatchedModel with Adam, SGD or RMSprop. Every replica has its own moments, step count and
/// learning rate. This state travels with its replica (swaps, checkpoints, migration), so the optimizer stays attached
/// to its model: get it from BatchedModel::optimizer().
///
/// Steps apply to the model's active replicas (see ReplicaSlice). Host vectors cover all model.capacity() replicas, and
/// are empty if the model does not train.
class Optimizer {
 public:
  /// Allocates zeroed state, unless the model is for evaluation only.
  Optimizer(BatchedModel& model, const OptimizerOptions& options);

  /// Returns the hyperparameters.
  const OptimizerOptions& options() const { return options_; }

  /// Takes one step with the model's gradients() times `grad_scale`.
  void step(double grad_scale = 1.0);
  /// Fuses model.backward(dy, Grads::kParams) with step(), with bitwise identical results. Each layer is updated as
  /// soon as its gradient is known, so dense weight gradients are never stored and the others share one layer's memory.
  ///   dy [R, B, output], overwritten
  void backward_and_step(const Tensor& dy, double grad_scale = 1.0);
  /// Calls backward_and_step() with the model's output_gradient().
  void backward_and_step(double grad_scale = 1.0);

  /// Goes to `position` in the schedule, counted from 1, and sets beta2 and every replica's learning rate accordingly,
  /// unless the schedule is constant.
  void follow_schedule(int64_t position);
  /// Returns the argument of the last follow_schedule().
  int64_t position() const { return position_; }
  /// Returns what the schedule makes of `peak_rate` at position().
  double scheduled(double peak_rate) const { return options_.schedule.rate(peak_rate, position_); }
  /// Replaces OptimizerOptions::learning_rate, and sets every replica's learning rate as scheduled.
  void set_peak_rate(double rate);
  /// Zeroes the moments and step counts of all replicas.
  void reset();

  /// Downloads the number of steps that each replica has taken.
  std::vector<int32_t> step_counts() const { return step_counts_.host(); }
  /// Uploads the step counts.
  void set_step_counts(const std::vector<int32_t>& counts) { step_counts_.set(counts); }
  /// Downloads each replica's current learning rate.
  std::vector<float> learning_rates() const { return learning_rates_.host(); }
  /// Uploads the learning rates.
  void set_learning_rates(const std::vector<float>& rates) { learning_rates_.set(rates); }
  /// Returns the step counts [R] of the active replicas, on the device.
  ReplicaRows<int32_t> step_counts_ptr() const;
  /// Returns the learning rates [R] of the active replicas, on the device.
  ReplicaRows<float> learning_rates_ptr() const;

 private:
  friend class BatchedModel;  // lists the moments among its arenas, and copies replicas

  /// Advances the step counts and returns the arguments of the update kernels.
  ops::Optimizer begin_step(double grad_scale);
  /// Copies one replica's step count and learning rate to another replica.
  void copy_counters(int64_t from, int64_t to);

  BatchedModel* model_;
  OptimizerOptions options_;
  int64_t position_ = 1;
  double beta2_ = options_.beta2;  // of the current iteration
  Buffer<float> moment1_;          // [R, P]: Adam's m, SGD's velocity or RMSprop's mean square
  Buffer<float> moment2_;          // [R, P]: Adam's v
  Buffer<float> learning_rates_;   // [R]
  Buffer<int32_t> step_counts_;    // [R]
};

}  // namespace agon
