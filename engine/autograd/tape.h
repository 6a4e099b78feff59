// The records behind Value and Model. A backward rule computes with Values too, so gradients can be differentiated.
#pragma once

#include <array>
#include <functional>
#include <set>

#include "engine/autograd/model.h"

namespace agon {

/// Holds B, H, W and C.
using Sizes = std::array<int64_t, 4>;

/// Holds the arguments of a backward rule.
struct BackwardContext {
  const std::vector<Value>& inputs;
  std::vector<Value> dy;    ///< for each output; undefined where none has arrived
  std::vector<bool> needs;  ///< for each input, whether its gradient is wanted
  float weight_scale = 0;   ///< multiplies the gradient of the weights; 0: it is not wanted
  bool fuses_step = false;  ///< nothing else needs the weights, and the rule must update them
};

/// Describes how some values were computed.
struct TapeEntry {
  std::vector<Value> inputs;
  std::function<std::vector<Value>(const BackwardContext&)> rule;  ///< returns the gradients of the inputs
  std::shared_ptr<ModelImpl> model = {};                           ///< whose weights the rule reads
  bool can_fuse_step = false;
  std::string obstacle = {};         ///< why no gradient can pass, if so
  std::string weight_obstacle = {};  ///< why the weights can get none, if so
};

/// Holds an entry for as long as a value needs it.
struct TapeNode {
  ~TapeNode();
  /// Frees the inputs and the saved activations. No gradient can pass afterwards.
  void cut();

  std::shared_ptr<Tape> tape;
  TapeEntry entry;
  size_t outputs = 0;
  int64_t version = 0;                ///< of entry.model at the time
  std::set<const ModelImpl*> models;  ///< on which the outputs depend
};

/// Holds what copies of a Value share.
struct ValueImpl {
  std::shared_ptr<Tape> tape;
  Tensor tensor;
  std::shared_ptr<void> memory;         ///< returns to the tape's pool
  int64_t iteration;                    ///< in which it was made
  int64_t serial;                       ///< distinguishes it from values with other elements
  std::shared_ptr<TapeNode> node = {};  ///< null for a constant
  size_t index = 0;                     ///< among the node's outputs
  bool is_probability = false;          ///< comes from a sigmoid or a softmax
};

/// Holds what copies of a Model share.
struct ModelImpl {
  /// Notes that `call` is about to replace the weights. Throws Error(kUsage) if gradients are pending.
  void change_weights(const char* call);
  /// Returns the name of the network.
  const std::string& name() const { return batched.network().name(); }

  std::shared_ptr<Tape> tape;
  BatchedModel& batched;
  bool training;
  bool has_gradients = false;
  int64_t version = 0;
  const char* changed_by = "";
  int64_t number = 0;  ///< among the models of its World
  std::weak_ptr<TapeNode> last_loss = {};
  std::vector<std::pair<Model, double>> averages = {};  ///< EMAs, with their decays
  Scratch scratch{batched};                             ///< of second derivatives
};

/// Makes and records the values of one place. Its memory comes from Math::scratch, which must not be released
/// meanwhile. Equal sequences of calls use equal addresses, so that a GPU can replay them. A World has two tapes; one
/// by itself differentiates a part of a built-in algorithm.
class Tape : public std::enable_shared_from_this<Tape> {
 public:
  /// Creates a tape, which a shared_ptr must own. Random layers get `key`.
  explicit Tape(const Math& math, const RandomKey& key = {}) : math(math), key_(key) {}
  virtual ~Tape() = default;

  /// Returns a constant whose elements the caller writes.
  Value empty(int64_t batch, const Shape& shape);
  Value empty(const Sizes& s) { return empty(s[0], {s[1], s[2], s[3]}); }
  /// Returns a constant with equal elements.
  Value full(const Sizes& sizes, double value);
  /// Returns a constant that refers to `tensor`, which must not change meanwhile.
  Value borrow(const Tensor& tensor);
  /// Returns a copy of `tensor`, or zeros if it is null.
  Value copy(const Tensor& tensor, int64_t batch, const Shape& shape);
  /// Returns the one-hot vectors [batch, classes] of `labels`.
  Value one_hot(const Labels& labels, int64_t batch, int64_t classes);
  /// Makes `outputs` the results of `entry`, and returns the first.
  Value record(const std::vector<Value>& outputs, TapeEntry entry);
  /// Queues an operation unless there are no replicas.
  template <class Operation>
  void run(const Operation& operation) {
    if (math.replicas > 0) math.device.run(operation);
  }
  /// Cuts all nodes, and resets the counts of this iteration.
  void begin_iteration(int64_t number);
  /// Throws Error(kUsage) if the World is gone.
  void check_open() const;
  /// Adds a number to `history`.
  void note(double number);

  /// Returns a key for new random numbers.
  virtual RandomKey next_key(RandomStream) { return key_; }
  /// Returns the elements of all replicas on all ranks.
  virtual std::vector<float> read(const Tensor& tensor) { return to_host(math.device, tensor); }
  /// Returns a replica on the rank that writes files, and nothing elsewhere.
  virtual std::optional<GeneratorWeights> fetch(const BatchedModel& model, int64_t worker);
  /// Sets all replicas to what `read` returns on the rank that reads files.
  virtual void distribute(BatchedModel& model, const std::function<GeneratorWeights()>& read);

  const Math math;
  int64_t participants = 1;  ///< replicas on all ranks
  bool on_server = false;
  bool is_open = true;
  bool is_in_loop = false;  ///< of a World
  int64_t iteration = 1;    ///< 0 before a World's loop begins
  int64_t draws = 0;        ///< of random numbers in this iteration
  int64_t changes = 0;      ///< of models in this iteration
  uint64_t history = 0;     ///< hash of what was computed, by which ranks are compared

 private:
  friend struct TapeNode;
  RandomKey key_;
  int64_t values_ = 0;
  std::vector<StridedPtr<float>> blocks_;
  std::set<std::pair<int64_t, size_t>> free_;  // floats, and index into blocks_
  std::set<TapeNode*> nodes_;                  // that are not cut
};

/// Returns the memory of a value.
inline const Tensor& tensor_of(const Value& x) { return x.impl().tensor; }
/// Returns the memory of a value [B, 1, 1, 1] for use as integers.
Labels as_labels(const Value& x);
/// Returns the dimensions of a value.
Sizes sizes_of(const Value& x);
/// Formats the dimensions of a value for messages: "[64, 28x28x1]".
std::string shape_text(const Value& x);
/// Returns the tape of `values`. Throws Error(kUsage), naming `call`, unless it is the same for all, and `expected` if
/// given.
Tape& tape_of(std::string_view call, const std::vector<Value>& values, Tape* expected = nullptr);
/// Converts from memory in the order of `format`, or to it. Throws Error(kUsage) if it matters but is not given.
Value convert_format(const Value& x, std::optional<MemoryFormat> format, bool to_format);

/// Backpropagates from the sum of `output`. Returns the gradient of `input`, if that is defined. Adds to the gradients
/// of `models` or, where it `may_step` and can, updates one at once. Checks everything before it changes anything.
Value backpropagate(const Value& output, const Value& input, const std::set<const ModelImpl*>& models, bool may_step);

}  // namespace agon
