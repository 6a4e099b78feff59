#pragma once

#include <memory>
#include <span>
#include <string>
#include <vector>

#include "engine/nn/executor.h"
#include "engine/random.h"

namespace agon {

struct OptimizerOptions {
  std::string kind = "adam";  ///< adam, sgd, rmsprop; none: another batched model steps with the gradients
  double learning_rate = 2e-4;
  double beta1 = 0.5, beta2 = 0.999, epsilon = 1e-8;
  double momentum = 0.0;  ///< of sgd
  double clip = 0.0;      ///< > 0: weights are clipped to +-clip after each step (WGAN)

  /// How the learning rate goes on: it rises for `warmup` iterations, and then falls to 0 at `last`, or stays.
  enum class Schedule { kConstant, kLinear, kCosine };
  Schedule schedule = Schedule::kConstant;
  int64_t warmup = 0, last = 0;
  bool scheduled() const { return schedule != Schedule::kConstant || warmup > 0; }
  double rate(int64_t iteration) const;

  /// The numbers that the optimizer keeps for each weight.
  int moments() const {
    if (kind == "none") return 0;
    return kind == "adam" ? 2 : kind == "rmsprop" || momentum != 0 ? 1 : 0;
  }
};

class Trace;

struct ModelOptions {
  int64_t replicas = 1;
  bool split = false;  ///< one logical replica: operations may be spread over threads
  Precision precision = Precision::kFp32;
  OptimizerOptions optimizer;
  Init init = Init::kGlorot;
  uint64_t seed = 0;
  uint32_t init_stream = 0;  ///< keeps the initial weights of different networks apart
  bool shared_init = true;   ///< all replicas start from the same weights
  bool trains = true;        ///< false: no gradients and moments (evaluation only)
  /// With trains = false: input gradients can be computed nevertheless (for opponents whose weights are fixed).
  bool differentiable = false;
  bool of_server = false;  ///< belongs to the server: only the server's process has a replica
  Trace* trace = nullptr;  ///< if given, records all passes and steps, also in processes without a replica
};

/// Floating-point operations of passes through one replica, counted where they are issued.
struct PassFlops {
  double forward = 0;
  double backward[3] = {};  ///< by Grads
};
PassFlops count_flops(std::shared_ptr<const Network> network, int64_t batch = 1, int64_t groups = 1);

/// R replicas of one network on a device. A process whose participants have no such network has 0 replicas, and passes
/// do nothing there. Every kind of number lives in one arena:
///   weights [R][P]   moments: Adam's m and v [R][P] each   state [R][S] (running statistics)
///   gradients [R][P] where they are asked for; train_step() needs at most those of one layer at a time
/// A pass of the batched model is one queued operation per layer for all replicas.
class BatchedModel {
 public:
  BatchedModel(std::shared_ptr<Device> device, std::shared_ptr<const Network> network, const ModelOptions& options,
               const std::vector<int64_t>& replica_ids = {});
  ~BatchedModel();
  BatchedModel(BatchedModel&&) noexcept;

  const Network& network() const { return *network_; }
  std::shared_ptr<const Network> shared_network() const { return network_; }
  int64_t replicas() const { return replicas_; }
  Device& device() const { return *device_; }

  struct Pass {
    int64_t groups = 1;
    bool training = true;
    float calibration_momentum = 0;  ///< LayerContext::measures
    Labels labels = {};
    RandomKey key = {};
    int64_t counted = 0;  ///< samples for the journal if each process has another number of them; 0: B
  };
  /// x [R or 1, B, input] -> [R, B, output], in the batched model's workspace until the next forward pass.
  /// Throws Error(kUsage) when shapes do not fit.
  Tensor forward(const Tensor& x, const Pass& pass);
  Tensor forward(const Tensor& x) { return forward(x, Pass{}); }
  /// The output of a step of the latest forward pass, [R, B, shape]: features of an inner layer. A layer that works in
  /// place, or a fused activation, has already changed it.
  Tensor step_output(size_t step) const;
  /// Where the loss writes d(loss)/d(output) for the latest forward pass.
  Tensor output_gradient();
  /// Backpropagates output_gradient() (or dy) through the latest forward pass, which must have been a training one.
  /// Gradients are overwritten, and so is dy.
  /// Returns dx [R, B, input] (null with Grads::kParams).
  Tensor backward(Grads wanted);
  Tensor backward(const Tensor& dy, Grads wanted);
  /// One optimizer step with the gradients times grad_scale.
  void step(double grad_scale = 1.0) { step_with(gradients(), grad_scale); }
  /// One optimizer step with the gradients of another batched model of the same network.
  void step_with(const StridedPtr<float>& gradients, double grad_scale = 1.0);
  /// backward(Grads::kParams) and step() at once, for who does not ask for the gradients: those of dense layers do not
  /// pass through memory, and the others only need room for one layer. The weights get the same bits.
  void train_step(double grad_scale = 1.0) { train_step(output_gradient(), grad_scale); }
  void train_step(const Tensor& dy, double grad_scale = 1.0) { train_step(dy, grad_scale, {}); }
  /// Normal numbers that are added to the gradients before they are scaled.
  struct Noise {
    double stddev = 0;
    RandomKey key = {};
  };
  void train_step(const Tensor& dy, double grad_scale, const Noise& noise);
  /// Adds to squares [R, B'] how large the gradient of each of the first B' samples of the latest forward pass is, as
  /// the squared norm over all weights. dy [R, B', output] is overwritten. All weights must be in layers that give
  /// norms.
  void add_norms(const Tensor& dy, const StridedPtr<float>& squares);
  /// Overwrites gradients() with the sum of the per-sample gradients, each clipped to an L2 norm of at most `max_norm`.
  /// Call it after add_norms(), with the same values in dy. Samples whose squared norm is not finite contribute zero.
  /// Overwrites dy, `squares` and the input and activations of those samples. Synchronizes with the device.
  ///
  /// Each layer clips its own gradient. Scaling dy instead would not bound the result: in floating point the backward
  /// pass is not linear in dy, and a network can amplify the difference without limit.
  void backward_clipped(const Tensor& dy, const StridedPtr<float>& squares, float max_norm);

  /// Adds to gradients(), which backward(Grads::kParams) has written, those of a penalty: weight / 2 times the mean
  /// over x of (|slope| - target)^2, the slope that of the network's first output at x. Adds the penalty's value to
  /// `value` [R]. Needs a network without a curved_layer(): then the derivative of the slope is one more pass forward
  /// and back.
  void penalize(const Tensor& x, const Pass& pass, double weight, double target, const StridedPtr<float>& value);

  StridedPtr<float> weights() const {
    return {weights_.data() + first_ * network_->parameters(), network_->parameters()};
  }
  /// Memory is taken when they are first asked for.
  StridedPtr<float> gradients() { return gradients(network_->parameters()); }
  /// Every array that describes replica r, for mixing, checkpoints and faults: name, floats per replica, memory.
  struct Arena {
    std::string name;  ///< "weights", "state", "moment1", "moment2"
    int64_t count;     ///< floats per replica
    float* data;
    bool moment;
  };
  std::vector<Arena> arenas() const;
  std::vector<int32_t> steps() const { return step_counts_.host(); }
  void set_steps(const std::vector<int32_t>& steps) { step_counts_.set(steps); }
  /// Sets the learning rate of this iteration if the optimizer has a schedule.
  void follow_schedule(int64_t iteration);
  const OptimizerOptions& optimizer() const { return options_.optimizer; }
  std::vector<float> learning_rates() const { return learning_rates_.host(); }
  void set_learning_rates(const std::vector<float>& rates) { learning_rates_.set(rates); }
  StridedPtr<float> learning_rate_block() const { return {learning_rates_.data() + first_, 1}; }
  StridedPtr<int32_t> step_block() const { return {step_counts_.data() + first_, 1}; }

  std::vector<float> replica_weights(int64_t replica) const;  ///< [P], downloaded
  std::vector<float> replica_state(int64_t replica) const;
  void set_replica(int64_t replica, std::span<const float> weights, std::span<const float> state);
  /// Copies weights and running statistics from another batched model of the same network: its replicas `first`,
  /// `first` + 1,
  /// ... (`count` of them) to this batched model's replicas `to`, `to` + 1, ...
  void copy_from(const BatchedModel& other, int64_t first, int64_t count, int64_t to = 0);
  /// weights <- decay weights + (1 - decay) other's, and copies its running statistics: a running average of a batched
  /// model with as many replicas.
  void ema_update(const BatchedModel& other, double decay);
  /// Copies the running statistics of another batched model that has as many replicas.
  void copy_running_stats(const BatchedModel& other);
  /// Finds the singular vectors of spectrally normalized layers anew: the mean of several models' is not that of their
  /// mean weights.
  void find_singular_vectors();
  /// Restarts all optimizers: sets the moments and step counts of every replica to 0.
  void reset_optimizers();
  /// Copies weights, state, moments and step count of replica `from` to replica `to`, when a worker is lost or joins.
  void copy_replica(int64_t from, int64_t to);
  /// Uses only the first `replicas` replicas from now on; at most capacity(), the number that the batched model was
  /// made with.
  void set_replicas(int64_t replicas);
  int64_t capacity() const { return capacity_; }
  /// The first replica in focus, 0 without a ReplicaSlice.
  int64_t first() const { return first_; }
  bool trains() const { return options_.trains; }
  bool of_server() const { return options_.of_server; }

  /// Bytes held: weights, gradients, moments, and the activations of the largest pass so far.
  struct Memory {
    int64_t weights, gradients, moments, activations;
    int64_t total() const { return weights + gradients + moments + activations; }
  };
  Memory memory() const;
  /// Floats that are sent when one replica's model is sent, with or without its optimizer's moments.
  int64_t model_floats(bool with_optimizer_state) const;

 private:
  friend class ReplicaSlice;
  struct Layout;
  const Layout& layout(int64_t batch, int64_t groups);
  /// Equal for all layouts: a thread may take one replica through passes of different sizes before another thread has
  /// begun with the next replica, so these must not overlap.
  int64_t workspace_stride() const { return workspace_.size() / capacity_; }
  Executor executor() const;  ///< the latest
  /// Backpropagates; with an optimizer, also steps, layer by layer; with squares, computes norms in place of gradients.
  Tensor backward(const Tensor& dy, Grads wanted, const ops::Optimizer* optimizer,
                  const StridedPtr<float>& squares = {});
  /// Returns the scratch memory of layers that compute per-sample gradients.
  StridedPtr<float> sample_gradients();
  /// Begins a step.
  ops::Optimizer begin_step(double grad_scale);
  /// Memory for `count` gradients of each replica, or more.
  StridedPtr<float> gradients(int64_t count);
  void check_training_pass(Grads wanted) const;
  /// Records operations in the journal, whether this process or another one computes them.
  void record_work(double flops, int64_t floats_a_weight) const;

  std::shared_ptr<Device> device_;
  std::shared_ptr<const Network> network_;
  ModelOptions options_;
  int64_t first_ = 0, replicas_ = 0, capacity_ = 0;
  Buffer<float> weights_, gradients_, moment1_, moment2_, state_, workspace_;
  Buffer<float> sample_gradients_;  // [R, parameters of one layer]
  Buffer<float> learning_rates_;    // [R]
  Buffer<int32_t> step_counts_;     // [R]
  // Of penalties: a pass through the derivative, its gradients [R][P], and the number 1.
  Buffer<float> slopes_, slope_gradients_, one_;
  std::vector<std::unique_ptr<Layout>> layouts_;
  const Layout* latest_ = nullptr;
  const Layout* counted_ = nullptr;  // what the journal is told of the latest pass
  Tensor latest_input_;
  Pass latest_pass_;
};

/// Restricts passes and steps of a batched model to `count` replicas from `first` on, as long as this object lives:
/// fleet.replicas() is `count`, and the other replicas do not change. Replica numbers stay as they are. It costs
/// nothing, and does not change the bits of any replica.
class ReplicaSlice {
 public:
  ReplicaSlice(BatchedModel& model, int64_t first, int64_t count);
  ~ReplicaSlice();
  ReplicaSlice(const ReplicaSlice&) = delete;
  ReplicaSlice& operator=(const ReplicaSlice&) = delete;

 private:
  BatchedModel& model_;
  const int64_t first_before_, replicas_before_;
};

}  // namespace agon
