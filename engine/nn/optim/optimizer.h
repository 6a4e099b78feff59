#pragma once

#include <cstdint>
#include <vector>

#include "engine/nn/graph/tensor.h"
#include "engine/nn/model_options.h"

namespace agon {

class BatchedModel;

/// Returns "adam", "sgd" or "rmsprop", the names used in configurations and checkpoints.
const char* optimizer_name(OptimizerKind kind);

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
  /// Returns the learning rate at position() for a schedule that peaks at `peak_rate`.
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
