// The options of a model: its initial weights, its optimizer and its learning-rate schedule.
#pragma once

#include <cstdint>

#include "kernels/types.h"

namespace agon {

class CostTrace;

/// Describes R3GAN's burn-in (Huang et al. 2024): a first phase in which several hyperparameters follow a cosine
/// schedule.
struct BurnIn {
  int64_t iterations = 0;  ///< 0: none

  /// Returns a factor that goes from `first` to `last` along half a cosine, at `iteration` (counted from 1). Returns 1
  /// if there is no burn-in. The factor changes in at most 256 steps, so that most iterations can replay a CUDA graph.
  double factor(int64_t iteration, double first, double last) const;
};

/// Describes a learning-rate schedule: a constant rate or a decay to zero.
struct LrSchedule {
  /// Selects the shape.
  enum class Kind { kConstant, kLinear, kCosine };

  Kind kind = Kind::kConstant;  ///< the shape of the decay
  int64_t iterations = 0;       ///< length of the run; a decay reaches zero just after the last iteration
  BurnIn burn_in = {};          ///< also lowers the rate to a quarter, and Adam's 1 - beta2 to a tenth

  /// Returns true if the rate depends on the iteration.
  bool varies() const { return kind != Kind::kConstant || burn_in.iterations > 0; }
  /// Returns the learning rate at `iteration`, counted from 1, for a peak rate of `base_rate`.
  double rate(double base_rate, int64_t iteration) const;
};

/// Selects the update rule, as in torch.optim.
enum class OptimizerKind { kAdam, kSgd, kRmsProp };

/// Holds the hyperparameters of a model's optimizer, as in torch.optim.
struct OptimizerOptions {
  OptimizerKind kind = OptimizerKind::kAdam;  ///< the update rule
  double learning_rate = 2e-4;                ///< peak rate of the schedule
  double beta1 = 0.5;                         ///< Adam only
  double beta2 = 0.999;                       ///< Adam only
  double epsilon = 1e-8;                      ///< Adam and RMSprop
  double momentum = 0.0;                      ///< SGD only
  double weight_clip = 0.0;             ///< if positive, clamps the weights to +-weight_clip after each step (WGAN)
  double weight_decay = 0.0;            ///< adds this multiple of each weight to its gradient, as in torch.optim
  bool decoupled_weight_decay = false;  ///< multiplies the weights by 1 - rate * weight_decay instead, as AdamW does
  LrSchedule schedule = {};             ///< constant by default

  /// Returns the scheduled learning rate at `iteration`, counted from 1.
  double learning_rate_at(int64_t iteration) const { return schedule.rate(learning_rate, iteration); }
  /// Returns the number of state values per weight: 2 for Adam, 1 for RMSprop and SGD with momentum, otherwise 0.
  int moments() const;
};

/// Selects the weight initialization.
enum class Init {
  kGlorot,  ///< uniform in +-sqrt(6 / (fan_in + fan_out)), zero biases (Keras's default, used by MD-GAN's authors)
  kTorch,   ///< weights and biases uniform in +-1 / sqrt(fan_in) (PyTorch's default)
  kNormal,  ///< normal with standard deviation 0.02, zero biases (DCGAN)
};

/// Configures a model of World::server_model() or World::worker_model().
struct ModelOptions {
  /// @cond INTERNAL
  int64_t replicas = 1;   ///< R, in this process; may be 0
  bool intra_op = false;  ///< parallelize within each operation; for models that have one replica in the whole run
  /// @endcond
  Precision precision = Precision::kDefault;  ///< of GEMMs and convolutions; weights are always stored in fp32
  OptimizerOptions optimizer;                 ///< Adam by default
  Init init = Init::kGlorot;                  ///< distribution of the initial weights
  /// @cond INTERNAL
  uint64_t seed = 0;         ///< seeds the initial weights
  uint32_t init_stream = 0;  ///< gives different networks independent initial weights
  bool initializes = true;   ///< false: the weights and buffers are zero until the caller sets them
  /// @endcond
  bool shared_init = true;      ///< all workers start from the same weights
  bool trains = true;           ///< false: evaluation only, without gradients or optimizer state
  bool differentiable = false;  ///< allows input gradients although `trains` is false, and in evaluation mode
  /// @cond INTERNAL
  bool on_server = false;      ///< the server's model: only the server's process has a replica
  CostTrace* trace = nullptr;  ///< if set, records every pass and step, even in a process without replicas
  /// @endcond
};

}  // namespace agon
