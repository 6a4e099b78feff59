#pragma once

#include <memory>
#include <span>
#include <string>
#include <vector>

#include "engine/nn/graph/node.h"
#include "engine/nn/graph/weights.h"
#include "engine/nn/optim/optimizer.h"
#include "engine/random.h"

namespace agon {

class CostTrace;
class FoldedWeights;
struct Executor;

/// Holds the FLOPs of one replica's passes.
struct PassFlops {
  double forward = 0;
  double backward[3] = {};  ///< indexed by Grads
};

/// Counts the FLOPs of passes over `batch` samples by a dry run, which computes no values.
PassFlops count_flops(std::shared_ptr<const Network> network, int64_t batch = 1, int64_t groups = 1);

/// Configures one forward pass of a BatchedModel.
struct PassOptions {
  int64_t groups = 1;               ///< equal parts of the batch with separate batch statistics
  bool training = true;             ///< false: PyTorch's eval() mode
  float calibration_momentum = 0;   ///< see LayerContext::calibration_momentum
  float augmentation = 1;           ///< see LayerContext::augmentation
  float truncation = 1;             ///< see LayerContext::truncation
  Labels labels = {};               ///< [R, B]; required if the network takes labels
  RandomKey key = {};               ///< for dropout and augmentation
  std::vector<Tensor> inputs = {};  ///< [R or 1, B, ...] the network's inputs after the first; a surplus is ignored
  /// If set, this subnetwork runs in place of the whole network. The backward pass leaves the gradients of the other
  /// layers unchanged.
  std::shared_ptr<const Network> part = nullptr;
  bool saves_activations = true;       ///< false: layers reuse each other's memory, and no backward pass can follow
  bool has_all_losses = false;         ///< the caller will write every output_gradient(), so they need not start at 0
  StridedPtr<float> activations = {};  ///< [R, PassMemory::activations]; if set, the pass keeps its activations there
  StridedPtr<float> gradients = {};    ///< [R, PassMemory::gradients]; the backward pass needs it with `activations`
  std::vector<Tensor> output_gradients = {};  ///< see Executor::output_gradients
  StridedPtr<float> state = {};               ///< [R, S]; if set, it replaces state()

  /// Returns true in training mode, except in a calibration pass. Dropout and augmentation apply only then.
  bool is_training_step() const { return training && calibration_momentum == 0; }
};

/// Holds device memory use, in bytes, without the padding between replicas.
struct ModelMemory {
  int64_t weights;      ///< including the state and, in the first model to use them, frozen parameters
  int64_t gradients;    ///< gradients of the weights
  int64_t moments;      ///< optimizer state
  int64_t activations;  ///< for the largest pass so far
  /// Returns the sum.
  int64_t total() const { return weights + gradients + moments + activations; }
};

/// Holds R replicas of one network on a device, like torch.func.stack_module_state. A pass queues each layer's
/// operations once for all replicas. With zero replicas, passes compute nothing, so every process can run the same
/// code.
///
/// Each kind of value lives in one arena, whose replica stride is padded to a multiple of 128 bytes:
///   weights [R, P]   state [R, S] (PyTorch's buffers)   gradients [R, P] (allocated on demand)
/// Frozen parameters [F] are shared by all replicas, and by all models of the network on the device.
///
/// P counts the trained parameters. The "active" replicas are those that passes currently compute: all, unless
/// set_replicas() or a ReplicaSlice has restricted them.
///
/// This class has no autograd: its callers keep track of buffers and gradients. Training loops use Model.
class BatchedModel {
 public:
  /// Allocates and initializes the replicas. Without options.shared_init, replica r is seeded by replica_ids[r]
  /// (default: r), so that a worker's weights do not depend on its process.
  BatchedModel(std::shared_ptr<Device> device, std::shared_ptr<const Network> network, const ModelOptions& options,
               const std::vector<int64_t>& replica_ids = {});
  ~BatchedModel();
  /// Moves the model together with its optimizer.
  BatchedModel(BatchedModel&& other) noexcept;

  /// Returns the architecture.
  const Network& network() const { return *network_; }
  /// Returns the architecture, for building another model.
  std::shared_ptr<const Network> shared_network() const { return network_; }
  /// Returns the device.
  Device& device() const { return *device_; }
  /// Returns the device, for allocating buffers.
  const std::shared_ptr<Device>& shared_device() const { return device_; }
  /// Returns the attached optimizer.
  Optimizer& optimizer() { return *optimizer_; }
  /// Returns the attached optimizer, read-only.
  const Optimizer& optimizer() const { return *optimizer_; }
  /// Returns ModelOptions::trains.
  bool trains() const { return options_.trains; }
  /// Returns true if its passes can be backpropagated to their inputs.
  bool is_differentiable() const { return options_.trains || options_.differentiable; }
  /// Returns ModelOptions::on_server.
  bool on_server() const { return options_.on_server; }
  /// Returns ModelOptions::intra_op.
  bool intra_op() const { return options_.intra_op; }
  /// Returns ModelOptions::precision.
  Precision precision() const { return options_.precision; }

  // Forward and backward.

  using Pass = PassOptions;
  /// Runs a forward pass. A single input is broadcast to all replicas. The result is valid until the next forward pass.
  ///   x [R or 1, B, input] -> [R, B, output], the first output
  /// Throws Error(kUsage) if the shapes do not match or labels are missing.
  Tensor forward(const Tensor& x, const Pass& pass);
  /// Runs a forward pass in training mode, without labels.
  Tensor forward(const Tensor& x) { return forward(x, Pass{}); }
  /// Returns an output [R, B, ...] of the latest forward pass; see Network::outputs().
  Tensor output(size_t index = 0) const;
  /// Returns the buffer [R, B, ...] into which a loss writes d(loss)/d(output) for the latest forward pass.
  Tensor output_gradient(size_t index = 0);
  /// Backpropagates `dy`, and output_gradient() of each output but the first, through the latest forward pass.
  /// Overwrites these output gradients. Unlike PyTorch, it overwrites gradients() rather than accumulating.
  ///   dy [R, B, output] -> dx [R, B, input], null for Grads::kParams
  /// Throws Error(kUsage) unless that pass was in training mode; see also ModelOptions::differentiable.
  Tensor backward(const Tensor& dy, Grads wanted);
  /// Backpropagates output_gradient().
  Tensor backward(Grads wanted);
  /// Returns the gradient [R, B, ...] of an input after backward(), or null if it got none. Requires a replica.
  Tensor input_gradient(size_t index) const { return input_gradients_.at(index); }

  // Parameters and buffers.

  /// Returns the weights [R, P] of the active replicas.
  StridedPtr<float> weights() const;
  /// Returns the state [R, S] of the active replicas.
  StridedPtr<float> state() const { return active_rows(state_); }
  /// Returns the gradients [R, P] of the active replicas, allocating them on first use.
  StridedPtr<float> gradients() { return gradients(network_->parameters()); }

  /// Describes one per-replica array, for mixing, checkpoints and migration.
  struct Arena {
    /// Tells the arenas of a model apart.
    enum class Kind { kWeights, kState, kMoment1, kMoment2 };
    Kind kind;
    std::string name;         ///< "weights", "state", "moment1" or "moment2"; stored in checkpoints
    int64_t count;            ///< floats per replica
    ReplicaRows<float> rows;  ///< [capacity, count]; the stride includes padding
    bool moment;              ///< true for optimizer state
  };
  /// Returns the weights, then the state and the optimizer's moments where they exist.
  std::vector<Arena> arenas() const;
  /// Returns the number of floats needed to send one replica.
  int64_t model_floats(bool with_optimizer_state) const;

  /// Downloads one replica's weights [P].
  std::vector<float> replica_weights(int64_t replica) const;
  /// Downloads one replica's state [S].
  std::vector<float> replica_state(int64_t replica) const;
  /// Uploads one replica's weights [P] and state [S]. Throws Error(kData) if the sizes are wrong.
  void set_replica(int64_t replica, std::span<const float> weights, std::span<const float> state);
  /// Copies the weights and state of replicas [first, first + count) of `other`, which has the same network, to
  /// replicas [to, to + count).
  void copy_from(const BatchedModel& other, int64_t first, int64_t count, int64_t to = 0);
  /// Copies the state of the active replicas of `other`, which has the same network and as many of them.
  void copy_running_stats(const BatchedModel& other);
  /// Recomputes the singular vectors of spectrally normalized layers. Call it after averaging models: the mean of their
  /// singular vectors is not the singular vector of their mean weights.
  void find_singular_vectors();

  /// Promises that from now on, only set_replica(), copy_from() and this model's own passes change its weights and
  /// state. Passes in evaluation mode that save no activations then fold batch norms and other constants into the
  /// weights, and let the device pack those, once after each change. Their results change only by rounding.
  void fix_weights();
  /// Withdraws the promise of fix_weights(), for good.
  void unfix_weights();

  // Replicas.

  /// Returns R, the number of active replicas.
  int64_t replicas() const { return replicas_; }
  /// Returns the number of allocated replicas.
  int64_t capacity() const { return capacity_; }
  /// Returns the index of the first active replica, which is 0 outside a ReplicaSlice.
  int64_t first() const { return first_; }
  /// Activates only the first `replicas` replicas. Throws Error(kUsage) if that exceeds capacity().
  void set_replicas(int64_t replicas);
  /// Copies replica `from` over replica `to`, including its optimizer state.
  void copy_replica(int64_t from, int64_t to);

  using Memory = ModelMemory;
  /// Returns the memory allocated so far by the model and its training parts.
  Memory memory() const { return memory_; }

  // Building blocks for parts that run their own backward pass (see optimizer.cpp).

  /// Makes `pass` the latest forward pass without running it, so that a backward pass can use the activations that an
  /// earlier call has left in Pass::activations. Validates the arguments and throws like forward().
  void select(const Tensor& x, const Pass& pass);
  /// Holds the sizes of a pass's memory, in floats per replica.
  struct PassMemory {
    int64_t activations;  ///< of Pass::activations
    int64_t gradients;    ///< of Pass::gradients
  };
  /// Returns the memory that `pass` needs for `batch` samples.
  PassMemory pass_memory(int64_t batch, const Pass& pass);
  /// Returns an executor for the latest forward pass. Requires at least one replica.
  Executor executor() const;
  /// Returns arithmetic on the active replicas, with temporary memory from `scratch`.
  Math math(Scratch& scratch) const { return {*device_, replicas_, options_.intra_op, scratch}; }
  /// Returns the frozen parameters [F], or null if there are none.
  float* frozen() const { return frozen_ ? frozen_->data() : nullptr; }
  /// Records a backward pass in the cost trace and calls check_training_pass(). Returns false if there are no replicas.
  bool begin_backward(Grads wanted);
  /// Throws Error(kUsage) unless the latest forward pass allows computing these gradients.
  void check_training_pass(Grads wanted) const;
  /// Throws Error(kUsage) unless `dy` covers every sample of the latest forward pass.
  void check_output_gradient(const Tensor& dy) const;
  /// Returns gradient memory for at least `count` floats per replica.
  StridedPtr<float> gradients(int64_t count);
  /// Grows `buffer` to at least `count` floats per replica, counts it in memory() under `category`, and returns
  /// active_rows(buffer). Growing replaces the contents with zeros.
  StridedPtr<float> reserve(Buffer<float>& buffer, int64_t count, int64_t Memory::*category);
  /// Returns the active replicas' rows of a `buffer` from reserve(), or null if it is empty.
  StridedPtr<float> active_rows(const Buffer<float>& buffer) const;
  /// Returns the FLOPs of the latest forward pass and its backward passes; zero without a cost trace.
  const PassFlops& pass_flops() const;
  /// Records per-replica work in the cost trace: `flops`, `floats_per_weight` * P floats of memory traffic, and the
  /// optimizer's `steps`.
  void record_compute(double flops, int64_t floats_per_weight, int64_t steps = 0) const;

 private:
  friend class ReplicaSlice;
  struct Layout;

  BatchedModel& operator=(BatchedModel&&) noexcept;
  /// Returns the rows of all allocated replicas in a `buffer` from reserve(), or null if it is empty.
  ReplicaRows<float> all_rows(const Buffer<float>& buffer) const;
  /// Returns the cached memory layout of `pass` for a batch size.
  const Layout& layout(int64_t batch, const Pass& pass);

  std::shared_ptr<Device> device_;
  std::shared_ptr<const Network> network_;
  ModelOptions options_;
  int64_t first_ = 0;
  int64_t replicas_ = 0;
  int64_t capacity_ = 0;
  Memory memory_ = {};
  Buffer<float> weights_;    // [capacity, P]
  Buffer<float> state_;      // [capacity, S]
  Buffer<float> gradients_;  // [capacity, at most P]
  std::shared_ptr<const Buffer<float>> frozen_;
  // [capacity, activations + their gradients]. All batch sizes use the same stride: a thread may run several passes for
  // one replica before another thread starts on the next replica, so replicas must never overlap.
  Buffer<float> workspace_;
  mutable Scratch scratch_{*this};  // temporary memory of the layers
  std::unique_ptr<Optimizer> optimizer_;
  std::vector<std::unique_ptr<Layout>> layouts_;
  std::unique_ptr<FoldedWeights> folded_;  // null unless the weights are fixed
  const Layout* latest_ = nullptr;
  Pass latest_pass_;  // its `inputs` include the first input
  std::vector<Tensor> input_gradients_;
};

/// Restricts a model's passes and optimizer steps to replicas [first, first + count) for the lifetime of this object.
/// model.replicas() is then `count`; replica indices keep their meaning. Copies nothing, and each replica's results are
/// bitwise identical to those without a slice.
class ReplicaSlice {
 public:
  /// Activates the slice. Throws Error(kUsage) if it exceeds the active replicas.
  ReplicaSlice(BatchedModel& model, int64_t first, int64_t count);
  /// Restores the previously active replicas.
  ~ReplicaSlice();
  ReplicaSlice(const ReplicaSlice&) = delete;
  ReplicaSlice& operator=(const ReplicaSlice&) = delete;

 private:
  BatchedModel& model_;
  const int64_t previous_first_;
  const int64_t previous_replicas_;
};

}  // namespace agon
