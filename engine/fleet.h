#pragma once

#include <memory>
#include <span>
#include <string>
#include <vector>

#include "engine/passage.h"
#include "engine/random.h"

namespace agon {

struct OptimiserOptions {
  std::string kind = "adam";  ///< adam, sgd, rmsprop; none: another fleet steps with the gradients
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

  /// The numbers that the optimiser keeps for each weight.
  int moments() const {
    if (kind == "none") return 0;
    return kind == "adam" ? 2 : kind == "rmsprop" || momentum != 0 ? 1 : 0;
  }
};

class Journal;

struct FleetOptions {
  int64_t replicas = 1;
  bool split = false;  ///< one logical replica: operations may be spread over threads
  Precision precision = Precision::kFp32;
  OptimiserOptions optimiser;
  Init init = Init::kGlorot;
  uint64_t seed = 0;
  uint32_t init_stream = 0;  ///< keeps the initial weights of different networks apart
  bool same_start = true;    ///< all replicas start from the same weights
  bool trains = true;        ///< false: no gradients and moments (evaluation only)
  /// With trains = false: input gradients can be computed nevertheless (for opponents whose weights are fixed).
  bool differentiable = false;
  bool of_server = false;      ///< belongs to the server: only the server's process has a replica
  Journal* journal = nullptr;  ///< if given, records all passes and steps, also in processes without a replica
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
///   gradients [R][P] where they are asked for; learn() needs at most those of one layer at a time
/// A pass of the fleet is one queued operation per layer for all replicas.
class Fleet {
 public:
  Fleet(std::shared_ptr<Device> device, std::shared_ptr<const Network> network, const FleetOptions& options,
        const std::vector<int64_t>& replica_ids = {});
  ~Fleet();
  Fleet(Fleet&&) noexcept;

  const Network& network() const { return *network_; }
  std::shared_ptr<const Network> shared_network() const { return network_; }
  int64_t replicas() const { return replicas_; }
  Device& device() const { return *device_; }

  struct Pass {
    int64_t groups = 1;
    bool training = true;
    float measures = 0;  ///< LayerCall::measures
    Labels labels = {};
    RandomKey key = {};
    int64_t counted = 0;  ///< samples for the journal if each process has another number of them; 0: B
  };
  /// x [R or 1, B, input] -> [R, B, output], in the fleet's workspace until the next forward pass.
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
  /// One optimiser step with the gradients times grad_scale.
  void step(double grad_scale = 1.0) { step_with(gradients(), grad_scale); }
  /// One optimiser step with the gradients of another fleet of the same network.
  void step_with(const Floats& gradients, double grad_scale = 1.0);
  /// backward(Grads::kParams) and step() at once, for who does not ask for the gradients: those of dense layers do not
  /// pass through memory, and the others only need room for one layer. The weights get the same bits.
  void learn(double grad_scale = 1.0) { learn(output_gradient(), grad_scale); }
  void learn(const Tensor& dy, double grad_scale = 1.0) { learn(dy, grad_scale, {}); }
  /// Normal numbers that are added to the gradients before they are scaled.
  struct Noise {
    double deviation = 0;
    RandomKey key = {};
  };
  void learn(const Tensor& dy, double grad_scale, const Noise& noise);
  /// Adds to squares [R, B'] how large the gradient of each of the first B' samples of the latest forward pass is, as
  /// the squared norm over all weights. dy [R, B', output] is overwritten. All weights must be in layers that give
  /// norms.
  void add_norms(const Tensor& dy, const Floats& squares);
  /// Overwrites gradients() with the sum of the per-sample gradients, each clipped to an L2 norm of at most `max_norm`.
  /// Call it after add_norms(), with the same values in dy. Samples whose squared norm is not finite contribute zero.
  /// Overwrites dy, `squares` and the input and activations of those samples. Synchronizes with the device.
  ///
  /// Each layer clips its own gradient. Scaling dy instead would not bound the result: in floating point the backward
  /// pass is not linear in dy, and a network can amplify the difference without limit.
  void backward_clipped(const Tensor& dy, const Floats& squares, float max_norm);

  /// Adds to gradients(), which backward(Grads::kParams) has written, those of a penalty: weight / 2 times the mean
  /// over x of (|slope| - target)^2, the slope that of the network's first output at x. Adds the penalty's value to
  /// `value` [R]. Needs a network without a curved_layer(): then the derivative of the slope is one more pass forward
  /// and back.
  void penalise(const Tensor& x, const Pass& pass, double weight, double target, const Floats& value);

  Floats weights() const { return {weights_.data() + first_ * network_->parameters(), network_->parameters()}; }
  /// Memory is taken when they are first asked for.
  Floats gradients() { return gradients(network_->parameters()); }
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
  /// Sets the learning rate of this iteration if the optimiser has a schedule.
  void follow_schedule(int64_t iteration);
  const OptimiserOptions& optimiser() const { return options_.optimiser; }
  std::vector<float> learning_rates() const { return learning_rates_.host(); }
  void set_learning_rates(const std::vector<float>& rates) { learning_rates_.set(rates); }
  Block<float> learning_rate_block() const { return {learning_rates_.data() + first_, 1}; }
  Block<int32_t> step_block() const { return {step_counts_.data() + first_, 1}; }

  std::vector<float> replica_weights(int64_t replica) const;  ///< [P], downloaded
  std::vector<float> replica_state(int64_t replica) const;
  void set_replica(int64_t replica, std::span<const float> weights, std::span<const float> state);
  /// Copies weights and running statistics from another fleet of the same network: its replicas `first`, `first` + 1,
  /// ... (`count` of them) to this fleet's replicas `to`, `to` + 1, ...
  void take(const Fleet& other, int64_t first, int64_t count, int64_t to = 0);
  /// weights <- decay weights + (1 - decay) other's, and copies its running statistics: a running average of a fleet
  /// with as many replicas.
  void approach(const Fleet& other, double decay);
  /// Copies the running statistics of another fleet that has as many replicas.
  void take_statistics(const Fleet& other);
  /// Finds the singular vectors of spectrally normalised layers anew: the mean of several models' is not that of their
  /// mean weights.
  void find_singular_vectors();
  /// Restarts all optimisers: sets the moments and step counts of every replica to 0.
  void restart_optimisers();
  /// Copies weights, state, moments and step count of replica `from` to replica `to`, when a worker is lost or joins.
  void copy_replica(int64_t from, int64_t to);
  /// Uses only the first `replicas` replicas from now on; at most capacity(), the number that the fleet was made with.
  void set_replicas(int64_t replicas);
  int64_t capacity() const { return capacity_; }
  /// The first replica in focus, 0 without a Focus.
  int64_t first() const { return first_; }
  bool trains() const { return options_.trains; }
  bool of_server() const { return options_.of_server; }

  /// Bytes held: weights, gradients, moments, and the activations of the largest pass so far.
  struct Memory {
    int64_t weights, gradients, moments, activations;
    int64_t total() const { return weights + gradients + moments + activations; }
  };
  Memory memory() const;
  /// Floats that are sent when one replica's model is sent, with or without its optimiser's moments.
  int64_t model_floats(bool with_moments) const;

 private:
  friend class Focus;
  struct Layout;
  const Layout& layout(int64_t batch, int64_t groups);
  /// Equal for all layouts: a thread may take one replica through passes of different sizes before another thread has
  /// begun with the next replica, so these must not overlap.
  int64_t workspace_stride() const { return workspace_.size() / capacity_; }
  Passage passage() const;  ///< the latest
  /// Backpropagates; with an optimiser, also steps, layer by layer; with squares, computes norms in place of gradients.
  Tensor backward(const Tensor& dy, Grads wanted, const ops::Optimiser* optimiser, const Floats& squares = {});
  /// Returns the scratch memory of layers that compute per-sample gradients.
  Floats sample_gradients();
  /// Begins a step.
  ops::Optimiser begin_step(double grad_scale);
  /// Memory for `count` gradients of each replica, or more.
  Floats gradients(int64_t count);
  void expect_training_pass(Grads wanted) const;
  /// Records operations in the journal, whether this process or another one computes them.
  void record_work(double flops, int64_t floats_a_weight) const;

  std::shared_ptr<Device> device_;
  std::shared_ptr<const Network> network_;
  FleetOptions options_;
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

/// Restricts passes and steps of a fleet to `count` replicas from `first` on, as long as this object lives:
/// fleet.replicas() is `count`, and the other replicas do not change. Replica numbers stay as they are. It costs
/// nothing, and does not change the bits of any replica.
class Focus {
 public:
  Focus(Fleet& fleet, int64_t first, int64_t count);
  ~Focus();
  Focus(const Focus&) = delete;
  Focus& operator=(const Focus&) = delete;

 private:
  Fleet& fleet_;
  const int64_t first_before_, replicas_before_;
};

}  // namespace agon
