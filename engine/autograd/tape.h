// The records behind Value and Model. A backward rule computes with Values too, so gradients can be differentiated.
#pragma once

#include <array>
#include <deque>
#include <functional>
#include <list>
#include <set>
#include <thread>

#include "engine/autograd/model.h"
#include "engine/nn/optim/ema.h"

namespace agon {

/// Holds the sizes of a value: batch, height, width and channels.
using Sizes = std::array<int64_t, 4>;

/// Holds the arguments of a backward rule.
///
/// Constant factors, such as a loss's weight or the 1 / b of a mean, are not multiplied into the gradients, but travel
/// beside them as `scale` until an operation can apply them for free. Every rule is linear, so most can ignore that.
struct BackwardContext {
  const std::vector<Value>& inputs;
  std::vector<Value> dy;    ///< gradient of each output; undefined if none has arrived
  double scale;             ///< multiplies `dy`, and what the rule returns; the rule may change it
  std::vector<bool> needs;  ///< for each input, whether its gradient is wanted
  bool records;             ///< true if the backward pass is recorded, for a second derivative
  std::vector<double> factors = std::vector(inputs.size(), 1.0);  ///< extra scale of each input's gradient
  std::optional<double> weight_scale = {};                        ///< scale of the weight gradients; empty: skip them
  bool fuses_step = false;  ///< true if the rule must also apply the optimizer step
};

/// Describes how some values were computed.
struct TapeEntry {
  std::vector<Value> inputs;
  std::function<std::vector<Value>(BackwardContext&)> rule;  ///< returns the gradients of the inputs
  std::shared_ptr<ModelImpl> model = {};                     ///< the model whose weights the rule reads, or null
  bool can_fuse_step = false;
  std::string obstacle = {};         ///< if not empty, the error message for backpropagating through this entry
  std::string weight_obstacle = {};  ///< if not empty, the error message for requesting weight gradients
};

/// Represents one node of the autograd graph, like a grad_fn in PyTorch. Its output values keep it alive.
struct TapeNode {
  ~TapeNode();
  /// Frees the inputs and the saved activations. No gradient can pass afterwards.
  void cut();

  std::shared_ptr<Tape> tape;
  TapeEntry entry;
  size_t outputs = 0;
  int64_t scope = 0;                  ///< TapeScope::id when the node was recorded
  int64_t version = 0;                ///< ModelImpl::version of entry.model when the node was recorded
  std::set<const ModelImpl*> models;  ///< the models on which the outputs depend
};

/// Holds what copies of a Value share.
struct ValueImpl : std::enable_shared_from_this<ValueImpl> {
  std::shared_ptr<Tape> tape;
  Tensor tensor;
  std::shared_ptr<void> memory;    ///< keeps the block alive, and then returns it to the tape's pool
  int64_t block_floats = 0;        ///< size of the block, in floats per replica
  int64_t spare_floats = 0;        ///< unused floats after `tensor`, to which cat() may append
  int64_t iteration = 0;           ///< the iteration in which the value was created
  int64_t scope = 0;               ///< TapeScope::id when the value was created
  int64_t classes = 0;             ///< positive for labels, whose memory holds int32
  std::shared_ptr<TapeNode> node;  ///< null for a constant
  size_t index = 0;                ///< position among the outputs of `node`
  bool has_own_elements = false;   ///< true if no other ValueImpl refers to the same elements
  bool is_one = false;             ///< comes from Tape::one()
  const char* origin = nullptr;    ///< what a DataLoader read it as, such as "masks"; kept by reshaping
  bool is_probability = false;     ///< comes from a sigmoid or a softmax
};

/// Holds what copies of a Model share.
struct ModelImpl {
  /// Increments `version`, because the function named `call` is about to change the weights. Throws Error(kUsage) if
  /// the model has gradients that were not applied yet.
  void change_weights(const char* call);
  /// Throws Error(kUsage) if this is an EMA that needs Model::update_bn().
  void check_buffers() const;
  /// Throws Error(kUsage) if the tape computes for a worker that does not hold this model.
  void check_present() const;
  /// Returns the name of the network.
  const std::string& name() const { return batched.network().name(); }

  std::shared_ptr<Tape> tape;
  BatchedModel& batched;
  bool training;
  bool has_gradients = false;
  bool has_used_gradients = false;  ///< true once step() has applied gradients, or gradients() has read them
  double gradient_scale = 1;        ///< multiplies BatchedModel::gradients()
  int64_t version = 0;
  const char* changed_by = "";
  int64_t number = 0;  ///< index among the models of its World
  std::weak_ptr<TapeNode> last_loss = {};
  std::list<std::pair<Model, Ema>> averages = {};
  bool has_stale_buffers = false;                          ///< true for an EMA that needs Model::update_bn()
  float calibration_momentum = 0;                          ///< see Model::update_bn()
  Scratch scratch{batched};                                ///< temporary memory for second derivatives
  std::list<std::shared_ptr<const Network>> resized = {};  ///< networks for other image sizes, most recent first
  std::unique_ptr<BatchedModel> owned = {};                ///< owns `batched` for a standalone model; else null
  std::vector<int64_t> holders = {};                       ///< the workers that it lives on, sorted; empty: all
  bool is_present = true;                                  ///< false unless the tape computes only for `holders`
};

/// Describes the replicas that a tape computes for.
struct TapeScope {
  /// Identifies the scope. The scope of a single worker has the ID -1 - worker, so that its values are still valid when
  /// it is entered again.
  int64_t id = 0;
  int64_t first = 0;  ///< index of the first replica among this process's workers
  int64_t replicas = 0;
};

/// Creates the values of the server or of the workers, records how they were computed, and owns their memory. A World
/// has one tape for each of the two. The same sequence of calls uses the same addresses, so that a GPU can replay it.
class Tape : public std::enable_shared_from_this<Tape> {
  Scratch no_scratch_;  // empty; declared first because `math` refers to it

 public:
  /// Creates a tape for `replicas` replicas, which a shared_ptr must own. Random layers get `key`.
  Tape(std::shared_ptr<Device> device, int64_t replicas, bool intra_op, const RandomKey& key = {});
  virtual ~Tape() = default;

  /// Returns an uninitialized constant [batch, shape], like torch.empty. Reserves room for `spare` more samples after
  /// it, into which cat() can append without copying.
  Value empty(int64_t batch, const Shape& shape, int64_t spare = 0);
  Value empty(const Sizes& s) { return empty(s[0], {s[1], s[2], s[3]}); }
  /// Returns labels that the caller writes, like empty().
  Value empty_labels(int64_t batch, int64_t classes, int64_t spare = 0);
  /// Returns a constant filled with `value`, like torch.full.
  Value full(const Sizes& sizes, double value);
  /// Returns the number 1 without queuing an operation.
  Value one();
  /// Wraps `tensor` as a constant without copying. The tensor must not change while the constant is in use.
  Value borrow(const Tensor& tensor);
  /// Returns a constant that refers to `batch` labels, like borrow().
  Value borrow(const Labels& labels, int64_t batch, int64_t classes);
  /// Returns a constant that shares the memory of `x`, as [batch, shape] from float number `offset` on.
  Value view(const Value& x, int64_t offset, int64_t batch, const Shape& shape);
  /// Returns a copy of `tensor`, or zeros if it is null.
  Value copy(const Tensor& tensor, int64_t batch, const Shape& shape);
  /// Returns a constant copy of floats or labels.
  Value copy(const Value& x);
  /// Overwrites the elements of `to` with those of `from`, which may be labels.
  void assign(const Value& to, const Value& from);
  /// Makes `outputs` the results of `entry`, and returns the first. Records nothing unless is_grad_enabled().
  Value record(const std::vector<Value>& outputs, TapeEntry entry);
  /// Queues an operation unless there are no replicas.
  template <class Operation>
  void run(const Operation& operation) {
    if (math.replicas > 0) math.device.run(operation);
  }

  /// Starts iteration `number`: frees the autograd graph of the previous iteration, and resets `changes`.
  void begin_iteration(int64_t number);
  /// Returns the replicas for which the tape currently computes.
  const TapeScope& scope() const { return scope_; }
  /// Returns the scope of all local replicas.
  const TapeScope& whole() const { return whole_; }
  /// Computes for `scope` from now on, which is whole() or a part of it.
  void enter(const TapeScope& scope);
  /// Returns an ID that no scope has had.
  int64_t new_scope_id() { return ++scopes_; }
  /// Changes the number of local replicas, which invalidates the values of whole().
  void resize(int64_t replicas);
  /// Throws Error(kUsage) if the World is gone.
  void check_open() const;
  /// Throws Error(kUsage) if the tape is suspended, or if it belongs to another thread.
  void check_can_compute() const;
  /// Throws Error(kUsage) if the tape `is_read_only`, so that `call` must not change a model, a buffer or a metric.
  void check_may_change(std::string_view call) const;
  /// Mixes `number`, which describes an operation, into the hashes `history` and `digest`.
  void note(double number);
  /// Returns the size of the pool in bytes.
  int64_t memory() const;

  /// Returns the key for the next random draw: from `keys` if that is set, and otherwise from new_key().
  RandomKey next_key(RandomStream stream) { return keys ? keys(stream) : new_key(stream); }
  /// Returns the elements of all replicas on all ranks.
  virtual std::vector<float> read(const Value& x);
  /// Returns the weights and buffers of the replica of `worker` on the rank that writes files, and nothing elsewhere.
  virtual std::optional<GeneratorWeights> fetch(const BatchedModel& model, int64_t worker);
  /// Sets all replicas to what `read` returns on the rank that reads files.
  virtual void distribute(BatchedModel& model, const std::function<GeneratorWeights()>& read);

  Math math;                 ///< for the replicas of scope()
  KeySource keys;            ///< see KeyOverride
  int64_t participants = 1;  ///< replicas on all ranks
  bool on_server = false;
  bool is_standalone = false;  ///< true for the tape of load_model(), which has no World
  bool is_open = true;
  bool is_suspended = false;  ///< true for the server's tape within World::on()
  bool is_read_only = false;  ///< true within TrainingLoop::preview()
  bool is_in_loop = false;    ///< true once a World's training loop has begun
  int64_t iteration = 1;      ///< 0 before a World's loop begins
  int64_t changes = 0;        ///< number of changes to models and buffers in this iteration
  uint64_t history = 0;       ///< hash of the operations so far, to detect ranks that diverge
  /// Hashes the operations like `history`, but for comparing different builds of a program. It ignores what may depend
  /// on the compiler: the order of the operations, and the last bits of constants.
  uint64_t digest = 0;

 private:
  friend struct TapeNode;
  struct Block {
    int64_t floats;  // per replica
    int64_t replicas = 0;
    Buffer<float> memory = {};
  };

  virtual RandomKey new_key(RandomStream) { return key_; }
  /// Removes a block with at least `floats` from the free ones, or adds one. Returns its index.
  size_t take_block(int64_t floats);

  std::shared_ptr<Device> device_;
  RandomKey key_;
  std::thread::id thread_ = std::this_thread::get_id();
  TapeScope whole_, scope_;
  int64_t scopes_ = 0;
  Buffer<float> one_;
  std::deque<Block> blocks_;
  std::set<std::pair<int64_t, size_t>> free_;      // floats, and index into blocks_
  std::set<TapeNode*> nodes_;                      // the nodes that have not been cut
  std::vector<std::weak_ptr<ValueImpl>> pinning_;  // this iteration's values for which pins_memory() is true
};

/// Makes a tape take its random numbers from `keys`, unless that is empty, while this object exists.
class KeyOverride {
 public:
  KeyOverride(Tape& tape, const KeySource& keys) : tape_(tape), before_(tape.keys) {
    if (keys) tape.keys = keys;
  }
  ~KeyOverride() { tape_.keys = before_; }
  KeyOverride(const KeyOverride&) = delete;

 private:
  Tape& tape_;
  const KeySource before_;
};

/// Returns false within a NoGradGuard, and in a backward pass whose results will not be differentiated.
bool is_grad_enabled();

/// Returns a model with `weights`, like one from load_model().
Model standalone_model(const std::shared_ptr<Device>& device, std::shared_ptr<const Network> network,
                       const GeneratorWeights& weights);

/// Returns the memory of floats or labels, for the replicas of the tape's scope. Throws Error(kUsage) if the value does
/// not exist for them.
Tensor memory_of(const Value& x);
/// Returns memory_of() a value. Throws Error(kUsage) for labels.
Tensor tensor_of(const Value& x);
/// Returns memory_of() labels, or null if they are undefined. Throws Error(kUsage) for floats.
Labels labels_of(const Value& x);
/// Returns true if nothing but `x` itself can read its elements, so that its holder may overwrite them.
bool is_exclusive(const Value& x);
/// Returns true if `x` keeps much more memory alive than it needs, as a network's output does with the activations.
bool pins_memory(const Value& x);
/// Returns the dimensions of a value.
Sizes sizes_of(const Value& x);
/// Formats the dimensions of a value for messages: "[64, 28x28x1]".
std::string shape_text(const Value& x);
/// Checks that all `values` are on the same tape, and returns that tape. If `expected` is not null, it must be that
/// tape. Throws Error(kUsage) otherwise, with a message that names the operation `call`.
Tape& checked_tape(std::string_view call, const std::vector<Value>& values, Tape* expected = nullptr);
/// Reorders the elements of `x` from channels last to `format` if `to_format` is true, and back otherwise. Throws
/// Error(kUsage) if `format` is empty although `x` holds images with several channels.
Value convert_format(const Value& x, std::optional<MemoryFormat> format, bool to_format);

/// Backpropagates from the sum of `output`, and accumulates the weight gradients of `models`. Returns the gradient of
/// `input` if that is defined. With `may_step`, a model's optimizer step may be fused into the backward pass. Validates
/// the whole graph before it changes anything.
Value backpropagate(const Value& output, const Value& input, const std::set<const ModelImpl*>& models, bool may_step);

}  // namespace agon
