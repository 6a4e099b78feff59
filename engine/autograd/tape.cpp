#include "engine/autograd/tape.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <map>
#include <numeric>

#include "kernels/common/mixing.h"

namespace agon {
namespace {

thread_local bool is_recording = true;  // see is_grad_enabled()

/// Sets is_recording while it exists.
class RecordingMode {
 public:
  explicit RecordingMode(bool records) : before_(std::exchange(is_recording, records)) {}
  ~RecordingMode() { is_recording = before_; }

 private:
  const bool before_;
};

/// Returns the nodes on which `root` depends, each after its inputs. The order is the same on every rank.
std::vector<TapeNode*> topological_order(TapeNode* root) {
  std::vector<TapeNode*> order;
  std::set<TapeNode*> seen{nullptr};
  std::vector<std::pair<TapeNode*, size_t>> path;  // depth-first stack of nodes, each with its next input to visit
  if (root) path.emplace_back(root, 0);
  while (!path.empty()) {
    auto& [node, next] = path.back();
    if (next == node->entry.inputs.size()) {
      order.push_back(node);
      path.pop_back();
    } else {
      TapeNode* const input = node->entry.inputs[next].impl().node.get();
      ++next;
      const bool is_new = seen.insert(input).second;
      if (is_new) path.emplace_back(input, 0);
    }
  }
  return order;
}

/// Throws Error(kUsage) unless a gradient can pass through `node`, and reach its weights if it `trains`.
void check_passable(const TapeNode& node, bool trains) {
  const TapeEntry& entry = node.entry;
  if (entry.inputs.empty())
    fail(ErrorCode::kUsage,
         "cannot backpropagate through a value of an earlier iteration; compute it again, or detach() it. To "
         "accumulate gradients, call backward(loss) in each iteration");
  if (node.scope != node.tape->scope().id)
    fail(ErrorCode::kUsage,
         "cannot backpropagate through a value that was computed for other workers; call the model within the same "
         "world.on() as its step()");
  if (entry.model && entry.model->version != node.version)
    fail(ErrorCode::kUsage,
         "cannot backpropagate through the {}, because {} has changed its weights since the forward pass; call the "
         "model again, or first call backward(loss) for each model with its own loss, and then step() for each",
         entry.model->name(), entry.model->changed_by);
  if (!entry.obstacle.empty()) throw Error(ErrorCode::kUsage, entry.obstacle);
  if (trains && !entry.weight_obstacle.empty()) throw Error(ErrorCode::kUsage, entry.weight_obstacle);
}

/// Represents `scale` times `value`; see BackwardContext.
struct Gradient {
  Value value;
  double scale = 1;
};

/// Adds `term` to `sum`. Works in place unless the addition is recorded or another value shares the sum's memory.
void accumulate(Gradient& sum, Gradient term) {
  // Multiply an extreme scale into its value, so that the ratios of scales below stay finite.
  constexpr double kLimit = 1e12;
  const bool has_moderate_scale = std::abs(term.scale) < kLimit && std::abs(term.scale) > 1 / kLimit;
  if (!has_moderate_scale) term = {term.value * term.scale};
  if (!sum.value.defined()) {
    sum = std::move(term);
  } else if (is_recording) {
    sum.value = add(sum.value, term.value, term.scale / sum.scale);
  } else {
    Tape& tape = *sum.value.impl().tape;
    if (!is_exclusive(sum.value)) sum.value = tape.copy(sum.value);
    tape.math.add(tensor_of(sum.value), static_cast<float>(term.scale / sum.scale) * Factor(tensor_of(term.value)));
  }
}

/// Returns the arguments for the backward rule of `entry`. A rule takes one scale for all of its output `gradients`, so
/// they are rescaled to the scale of the first defined one.
BackwardContext context_of(const TapeEntry& entry, std::vector<Gradient> gradients) {
  const auto first = std::ranges::find_if(gradients, [](const Gradient& gradient) { return gradient.value.defined(); });
  BackwardContext c{.inputs = entry.inputs, .scale = first->scale, .records = is_recording};
  for (auto& [value, scale] : gradients)
    c.dy.push_back(value.defined() && scale != c.scale ? value * (scale / c.scale) : std::move(value));
  return c;
}

/// Holds the arguments and the state of one call of backpropagate().
class Backpropagation {
 public:
  Backpropagation(const Value& output, const Value& input, const std::set<const ModelImpl*>& models, bool may_step)
      : output_(output),
        tape_(*output.impl().tape),
        target_(input.defined() ? &input.impl() : nullptr),
        models_(models),
        may_step_(may_step),
        order_(topological_order(output.impl().node.get())) {}

  /// Finds the nodes through which gradients must pass. Throws Error(kUsage) if they cannot. Computes nothing.
  void plan() {
    for (const TapeNode* node : order_) {
      if (!is_on_path(*node)) continue;
      check_passable(*node, models_.contains(node->entry.model.get()));
      gradients_[node].resize(node->outputs);
      ++calls_[node->entry.model.get()];
    }
    for (const ModelImpl* model : models_)
      if (!calls_.contains(model))
        fail(ErrorCode::kUsage, "the loss does not depend on the {}; look for a detach() or a NoGradGuard in between",
             model->name());
    if (!is_needed(output_))
      fail(ErrorCode::kUsage,
           "grad() expected an output that was computed from its input; look for a detach() or a NoGradGuard in "
           "between");
  }

  /// Runs the rules of the planned nodes, the last one first. Returns the gradient of the input, if there is one.
  const Gradient& run() {
    // A model on the server minimizes the mean of the workers' losses. If all models are on the server, the factor 1 /
    // workers goes into the initial gradient, so that the reduction over the workers can apply it.
    mean_ = 1 / static_cast<double>(tape_.participants);
    averages_first_ =
        !models_.empty() && std::ranges::all_of(models_, [&](const ModelImpl* model) { return is_elsewhere(*model); });
    const bool is_number = tensor_of(output_).size_per_replica() == 1;
    accumulate(sum_of(output_), {is_number ? tape_.one() : full_like(output_, 1), averages_first_ ? mean_ : 1});
    for (auto node = order_.rbegin(); node != order_.rend(); ++node)
      if (gradients_.contains(*node)) run_rule(**node);
    return result_;
  }

 private:
  /// Returns whether the gradient of `x` is wanted, or leads to one that is.
  bool is_needed(const Value& x) const { return &x.impl() == target_ || gradients_.contains(x.impl().node.get()); }

  /// Returns whether any input of `entry` is_needed().
  bool has_needed_input(const TapeEntry& entry) const {
    return std::ranges::any_of(entry.inputs, [&](const Value& x) { return is_needed(x); });
  }

  /// Returns whether `node` may lie between the output and a wanted gradient. Its inputs must already be planned.
  bool is_on_path(const TapeNode& node) const {
    const bool is_cut = node.entry.inputs.empty();
    // A cut node has lost its inputs, so a target from an earlier iteration may lie behind it. Counting the node as on
    // the path makes plan() report that.
    const bool may_hide_target =
        target_ && is_cut && target_->iteration != tape_.iteration && &node != target_->node.get();
    const bool depends_on_models = std::ranges::find_first_of(node.models, models_) != node.models.end();
    return may_hide_target || has_needed_input(node.entry) || depends_on_models;
  }

  /// Returns whether `model` is in another place than the output, as the server's is for a loss of the workers.
  bool is_elsewhere(const ModelImpl& model) const { return model.tape.get() != &tape_; }

  /// Returns the sum of the gradients that have reached `x` so far.
  Gradient& sum_of(const Value& x) {
    return &x.impl() == target_ ? result_ : gradients_.at(x.impl().node.get())[x.impl().index];
  }

  /// Runs the rule of `node`, and adds its results to the gradients of the node's inputs.
  void run_rule(const TapeNode& node) {
    const TapeEntry& entry = node.entry;
    BackwardContext c = context_of(entry, std::move(gradients_[&node]));
    for (const Value& x : entry.inputs) c.needs.push_back(is_needed(x));
    if (models_.contains(entry.model.get())) request_weight_gradient(entry, c);
    std::vector<Value> dx = entry.rule(c);
    c.dy.clear();
    for (size_t i = 0; i < entry.inputs.size(); ++i)
      if (c.needs[i]) accumulate(sum_of(entry.inputs[i]), {std::move(dx[i]), c.scale * c.factors[i]});
  }

  /// Asks the rule for the gradient of its model's weights. The rule also applies the optimizer step if this call gives
  /// the whole gradient and no input needs one.
  void request_weight_gradient(const TapeEntry& entry, BackwardContext& c) const {
    const ModelImpl& model = *entry.model;
    const bool averages_now = is_elsewhere(model) && !averages_first_;
    c.weight_scale = averages_now ? c.scale * mean_ : c.scale;
    const bool is_whole_gradient = calls_.at(&model) == 1 && !model.has_gradients;
    c.fuses_step = may_step_ && entry.can_fuse_step && is_whole_gradient && !has_needed_input(entry);
  }

  const Value& output_;
  Tape& tape_;
  const ValueImpl* const target_;  // the input; null if only the models get gradients
  const std::set<const ModelImpl*>& models_;
  const bool may_step_;
  const std::vector<TapeNode*> order_;
  std::map<const TapeNode*, std::vector<Gradient>> gradients_;  // output gradients of each planned node
  std::map<const ModelImpl*, int> calls_;                       // number of planned nodes for each model
  double mean_ = 1;                                             // turns a sum over the workers into their mean
  bool averages_first_ = false;                                 // mean_ is part of the output's gradient
  Gradient result_;                                             // gradient of target_
};

}  // namespace

NoGradGuard::NoGradGuard() : was_enabled_(std::exchange(is_recording, false)) {}
NoGradGuard::~NoGradGuard() { is_recording = was_enabled_; }

bool is_grad_enabled() { return is_recording; }

TapeNode::~TapeNode() { cut(); }

// Destroying an entry may destroy the nodes of its inputs, which calls cut() again. That recursion would overflow the
// stack in a long chain, so nested calls only queue their entries, and the outermost call destroys them.
void TapeNode::cut() {
  thread_local std::vector<TapeEntry>* pending = nullptr;
  tape->nodes_.erase(this);
  if (pending) {
    pending->push_back(std::exchange(entry, {}));
    return;
  }
  std::vector<TapeEntry> queue;
  queue.push_back(std::exchange(entry, {}));
  pending = &queue;
  while (!queue.empty()) {
    const TapeEntry last = std::move(queue.back());  // destroyed after pop_back(), when the queue may grow again
    queue.pop_back();
  }
  pending = nullptr;
}

Tape::Tape(std::shared_ptr<Device> device, int64_t replicas, bool intra_op, const RandomKey& key)
    : no_scratch_(device, 0), math{*device, replicas, intra_op, no_scratch_}, device_(std::move(device)), key_(key) {
  resize(replicas);
}

// Among the free blocks of up to twice the requested size, takes the oldest (lowest index) rather than the smallest, so
// that the second iteration gets the same addresses as the first.
size_t Tape::take_block(int64_t floats) {
  constexpr int64_t kLarge = 1 << 20;  // floats
  const auto smallest = free_.lower_bound({floats, 0});
  auto oldest = free_.end();
  // free_ is sorted by (size, index), so it suffices to visit the first block of each size.
  for (auto fit = smallest; fit != free_.end() && fit->first <= 2 * floats;
       fit = free_.lower_bound({fit->first + 1, 0}))
    if (oldest == free_.end() || fit->second < oldest->second) oldest = fit;
  if (oldest != free_.end()) return free_.extract(oldest).value().second;
  // If a free block is less than 10% too small, the value is probably growing, as by repeated cat(): reserve 50% more.
  const bool grows = smallest != free_.begin() && 10 * std::prev(smallest)->first > 9 * floats;
  // The passes of different models share their memory: a large block may fit more loosely, or be replaced if too small.
  if (floats >= kLarge && smallest != free_.end() && smallest->first <= 4 * floats)
    return free_.extract(smallest).value().second;
  if (floats >= kLarge && !grows && smallest != free_.begin() && 2 * std::prev(smallest)->first >= floats) {
    const size_t index = free_.extract(std::prev(smallest)).value().second;
    blocks_[index] = {floats};
    return index;
  }
  blocks_.push_back({grows ? floats + floats / 2 : floats});
  return blocks_.size() - 1;
}

Value Tape::empty(int64_t batch, const Shape& shape, int64_t spare) {
  check_can_compute();
  const auto [H, W, C] = shape;
  if (std::min({batch, H, W, C}) < 1 || 1.0 * batch * H * W * C > 0x1p40)
    fail(ErrorCode::kUsage, "expected positive sizes and at most 2^40 elements, got [{}, {}]", batch, shape.text());
  const size_t index = take_block((batch + spare) * shape.size());
  Block& block = blocks_[index];
  // When the last value that uses the block is destroyed, the deleter returns the block to the pool.
  const std::shared_ptr<void> memory(
      &block, [tape = shared_from_this(), index](void*) { tape->free_.emplace(tape->blocks_[index].floats, index); });
  const int64_t stride = detail::replica_stride(block.floats);
  if (block.replicas < math.replicas) {
    block.memory = Buffer<float>(device_, math.replicas * stride);
    block.replicas = math.replicas;
  }
  const Value value = borrow({math.replicas > 0 ? block.memory.data() : nullptr, math.replicas, batch, shape, stride});
  ValueImpl& impl = value.impl();
  impl.memory = memory;
  impl.block_floats = block.floats;
  impl.spare_floats = spare * shape.size();
  impl.has_own_elements = true;
  return value;
}

Value Tape::empty_labels(int64_t batch, int64_t classes, int64_t spare) {
  if (classes < 1 || classes > INT32_MAX) fail(ErrorCode::kUsage, "expected at least 1 class, got {}", classes);
  const Value labels = empty(batch, {}, spare);
  labels.impl().classes = classes;
  return labels;
}

Value Tape::borrow(const Tensor& tensor) {
  const auto impl = std::make_shared<ValueImpl>();
  impl->tape = shared_from_this();
  impl->tensor = tensor;
  impl->iteration = iteration;
  impl->scope = scope_.id;
  return Value(impl);
}

Value Tape::borrow(const Labels& labels, int64_t batch, int64_t classes) {
  const Value y = borrow({reinterpret_cast<float*>(labels.data), labels.replicas, batch, {}, labels.stride});
  y.impl().classes = classes;
  return y;
}

Value Tape::view(const Value& x, int64_t offset, int64_t batch, const Shape& shape) {
  const Tensor base = memory_of(x);
  const Value y = borrow({base ? base.data + offset : nullptr, base.replicas, batch, shape, base.stride});
  ValueImpl& source = x.impl();
  ValueImpl& impl = y.impl();
  source.has_own_elements = false;
  impl.memory = source.memory;
  impl.block_floats = source.block_floats;
  impl.classes = source.classes;
  impl.is_one = source.is_one;
  impl.is_probability = source.is_probability;
  if (!pins_memory(y)) return y;
  // Remember a small view of a large block, so that begin_iteration() can copy it out and release the block.
  if (pinning_.size() == pinning_.capacity()) std::erase_if(pinning_, std::mem_fn(&std::weak_ptr<ValueImpl>::expired));
  pinning_.push_back(impl.weak_from_this());
  return y;
}

Value Tape::one() {
  if (!one_ && math.replicas > 0) {
    one_ = Buffer<float>(device_, 1);
    one_.set(std::vector{1.f});
  }
  const Value y = borrow({math.replicas > 0 ? one_.data() : nullptr, math.replicas, 1, {}, /*stride=*/0});
  y.impl().is_one = true;
  return y;
}

Value Tape::full(const Sizes& sizes, double value) {
  const Value y = empty(sizes);
  note(value);
  run(ops::Fill{math.replicas, tensor_of(y).size_per_replica(), tensor_of(y).block(), static_cast<float>(value)});
  return y;
}

Value Tape::copy(const Tensor& tensor, int64_t batch, const Shape& shape) {
  const Value y = empty(batch, shape);
  if (tensor)
    math.assign(tensor_of(y), tensor);
  else
    run(ops::Fill{math.replicas, batch * shape.size(), tensor_of(y).block()});
  return y;
}

Value Tape::copy(const Value& x) {
  const Value y = empty(sizes_of(x));
  y.impl().classes = x.classes();
  y.impl().is_probability = x.impl().is_probability;
  assign(y, x);
  return y;
}

void Tape::assign(const Value& to, const Value& from) {
  if (from.classes() == 0) return math.assign(tensor_of(to), tensor_of(from));
  // Labels are integers, which ops::Select copies.
  std::vector<int64_t> replicas(math.replicas);
  std::iota(replicas.begin(), replicas.end(), 0);
  run(ops::Select{from.batch(), labels_of(from).block(), labels_of(to).block(), selection(replicas)});
}

Value Tape::record(const std::vector<Value>& outputs, TapeEntry entry) {
  for (const Value& output : outputs)
    if (output.defined()) note(static_cast<double>(output.impl().tensor.size_per_replica()));
  if (!is_recording) return outputs.front();
  const auto node = std::make_shared<TapeNode>();
  node->tape = shared_from_this();
  node->scope = scope_.id;
  if (entry.model) {
    node->models = {entry.model.get()};
    node->version = entry.model->version;
  }
  for (const Value& input : entry.inputs)
    if (const auto& before = input.impl().node) node->models.insert(before->models.begin(), before->models.end());
  node->entry = std::move(entry);
  for (const Value& output : outputs) {
    if (output.defined()) {
      output.impl().node = node;
      output.impl().index = node->outputs;
    }
    ++node->outputs;
  }
  nodes_.insert(node.get());
  return outputs.front();
}

void Tape::begin_iteration(int64_t number) {
  while (!nodes_.empty()) (*nodes_.begin())->cut();
  thread_ = std::this_thread::get_id();
  // Move the small views that outlive the iteration into blocks of their own, to release the large blocks.
  for (const std::weak_ptr<ValueImpl>& kept : std::exchange(pinning_, {})) {
    const std::shared_ptr<ValueImpl> impl = kept.lock();
    if (!impl || impl->scope != whole_.id) continue;
    const Value compact = copy(Value(impl));
    impl->tensor = compact.impl().tensor;
    impl->memory = compact.impl().memory;
    impl->block_floats = compact.impl().block_floats;
  }
  iteration = number;
  is_in_loop = true;
  changes = 0;
}

void Tape::enter(const TapeScope& scope) {
  scope_ = scope;
  math.replicas = scope.replicas;
}

void Tape::resize(int64_t replicas) {
  whole_ = {.id = new_scope_id(), .first = 0, .replicas = replicas};
  enter(whole_);
}

void Tape::check_can_compute() const {
  if (is_suspended)
    fail(ErrorCode::kUsage, "the server cannot compute within world.on(); compute this before or after it");
  if (std::this_thread::get_id() != thread_)
    fail(ErrorCode::kUsage,
         "{} was used by a second thread; use it only in the thread {}. Its operations use all cores",
         is_standalone ? "a loaded model or its value" : "a World", is_standalone ? "that loaded it" : "of its loop");
}

int64_t Tape::memory() const {
  int64_t floats = 0;
  for (const Block& block : blocks_) floats += block.replicas * block.floats;
  return floats * static_cast<int64_t>(sizeof(float));
}

void Tape::check_open() const {
  if (!is_open)
    fail(ErrorCode::kUsage,
         "a value, a model or a data loader was used after the end of its World; declare the World first");
}

void Tape::note(double number) {
  // The multipliers are those of SplitMix64. `history` depends on the order of the calls. `digest` is a sum over
  // numbers rounded to float, so it depends neither on their order nor on their last bits.
  history = (std::rotl(history, 23) ^ std::bit_cast<uint64_t>(number)) * 0x9e3779b97f4a7c15 + 1;
  const uint64_t bits = (std::bit_cast<uint32_t>(static_cast<float>(number)) + uint64_t{1}) * 0x9e3779b97f4a7c15;
  digest += (bits ^ bits >> 29) * 0xbf58476d1ce4e5b9;
}

void Tape::check_may_change(std::string_view call) const {
  if (is_read_only)
    fail(ErrorCode::kUsage, "{} would make the run depend on when it is sampled or saved; move it to iterate()", call);
}

std::vector<float> Tape::read(const Value& x) { return to_host(math.device, memory_of(x)); }

std::optional<GeneratorWeights> Tape::fetch(const BatchedModel& model, int64_t worker) {
  if (math.replicas == 0) return {};
  return GeneratorWeights{model.replica_weights(worker), model.replica_state(worker)};
}

void Tape::distribute(BatchedModel& model, const std::function<GeneratorWeights()>& read) {
  const GeneratorWeights values = model.replicas() > 0 ? read() : GeneratorWeights();
  for (int64_t r = 0; r < model.replicas(); ++r) model.set_replica(r, values.weights, values.state);
}

Tensor memory_of(const Value& x) {
  const ValueImpl& impl = x.impl();
  const TapeScope& scope = impl.tape->scope();
  Tensor tensor = impl.tensor;
  if (impl.scope == scope.id) return tensor;
  if (impl.scope != impl.tape->whole().id)
    fail(ErrorCode::kUsage,
         "got {}, which was computed for other workers: within world.on(), or before a worker failed or joined; keep "
         "what must last in world.register_buffer()",
         shape_text(x));
  // The value exists for all local replicas, but the tape computes for only some of them: return their rows.
  tensor.data = scope.replicas > 0 ? replica_rows(tensor).slice(scope.first, scope.replicas).data : nullptr;
  tensor.replicas = scope.replicas;
  return tensor;
}

Tensor tensor_of(const Value& x) {
  if (x.classes() > 0) fail(ErrorCode::kUsage, "expected floats, got {}; call one_hot() on them", shape_text(x));
  return memory_of(x);
}

Labels labels_of(const Value& x) {
  if (!x.defined()) return {};
  if (x.classes() == 0)
    fail(ErrorCode::kUsage, "expected labels, got {}; call argmax() on one-hot vectors", shape_text(x));
  const Tensor t = memory_of(x);
  return {reinterpret_cast<int32_t*>(t.data), t.replicas, t.batch, t.stride};
}

bool is_exclusive(const Value& x) { return x.impl().has_own_elements && x.impl().weak_from_this().use_count() == 1; }

bool pins_memory(const Value& x) {
  constexpr int64_t kSmallBlock = 1024;  // floats
  return x.impl().block_floats > std::max(kSmallBlock, 4 * x.impl().tensor.size_per_replica());
}

Sizes sizes_of(const Value& x) { return {x.batch(), x.shape().height, x.shape().width, x.shape().channels}; }

std::string shape_text(const Value& x) {
  if (x.classes() > 0) return fmt::format("{} labels of {} classes", x.batch(), x.classes());
  return fmt::format("[{}, {}]", x.batch(), x.shape().text());
}

Tape& checked_tape(std::string_view call, const std::vector<Value>& values, Tape* expected) {
  if (values.empty()) fail(ErrorCode::kUsage, "{} expected at least one value, got none", call);
  Tape& tape = expected ? *expected : *values.front().impl().tape;
  for (const Value& value : values) {
    const Tape& actual = *value.impl().tape;
    if (&actual != &tape && (actual.is_standalone || tape.is_standalone))
      fail(ErrorCode::kUsage,
           "{} got {} from elsewhere: a model from load_model() takes only values of its own device and thread, and "
           "none of a World; pass one device to load_model() and from_host(), or load() the file into a model of the "
           "World",
           call, shape_text(value));
    if (actual.on_server != tape.on_server)
      fail(ErrorCode::kUsage, "{} expected a value on the {}, got {} on the {}", call,
           tape.on_server ? "server" : "workers", shape_text(value),
           actual.on_server ? "server; scatter() or broadcast() it, or create it with Place::kWorkers"
                            : "workers; gather() it");
    if (&actual != &tape) fail(ErrorCode::kUsage, "{} got a value of another World", call);
  }
  return tape;
}

Value backpropagate(const Value& output, const Value& input, const std::set<const ModelImpl*>& models, bool may_step) {
  Backpropagation pass(output, input, models, may_step);
  pass.plan();
  const RecordingMode mode(/*records=*/input.defined());
  const Gradient& result = pass.run();
  if (!input.defined()) return {};
  if (result.value.impl().is_one) return full_like(input, result.scale);
  return static_cast<float>(result.scale) == 1 ? result.value : result.value * result.scale;
}

}  // namespace agon
