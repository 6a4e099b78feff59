#include "engine/autograd/tape.h"

#include <algorithm>
#include <bit>
#include <map>

namespace agon {
namespace {

/// Returns the nodes on which `root` depends, each after its inputs. The order is the same on every rank.
std::vector<TapeNode*> topological_order(TapeNode* root) {
  std::vector<TapeNode*> order;
  std::set<TapeNode*> seen{nullptr};
  std::vector<std::pair<TapeNode*, size_t>> path;
  if (root) path.emplace_back(root, 0);
  while (!path.empty()) {
    auto& [node, next] = path.back();
    if (next == node->entry.inputs.size()) {
      order.push_back(node);
      path.pop_back();
    } else if (TapeNode* const input = node->entry.inputs[next++].impl().node.get(); seen.insert(input).second) {
      path.emplace_back(input, 0);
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
  if (entry.model && entry.model->version != node.version)
    fail(ErrorCode::kUsage,
         "cannot backpropagate through the {}, because {} has changed its weights since the forward pass; call the "
         "model again, or update all models at once with step({{...}}, loss)",
         entry.model->name(), entry.model->changed_by);
  if (!entry.obstacle.empty()) throw Error(ErrorCode::kUsage, entry.obstacle);
  if (trains && !entry.weight_obstacle.empty()) throw Error(ErrorCode::kUsage, entry.weight_obstacle);
}

}  // namespace

TapeNode::~TapeNode() { cut(); }

// Only the outermost call frees entries, because recursion would overflow the stack in a long chain.
void TapeNode::cut() {
  thread_local std::vector<TapeEntry>* pending = nullptr;
  tape->nodes_.erase(this);
  std::vector<TapeEntry> own;
  (pending ? *pending : own).push_back(std::exchange(entry, {}));
  if (pending) return;
  for (pending = &own; !own.empty();) {
    const TapeEntry last = std::move(own.back());
    own.pop_back();
  }
  pending = nullptr;
}

Value Tape::empty(int64_t batch, const Shape& shape) {
  const auto [H, W, C] = shape;
  if (std::min({batch, H, W, C}) < 1 || 1.0 * batch * H * W * C > 0x1p40)
    fail(ErrorCode::kUsage, "expected positive sizes and at most 2^40 elements, got [{}, {}]", batch, shape.text());
  const int64_t floats = batch * shape.size();
  note(static_cast<double>(floats));
  auto best = free_.lower_bound({floats, 0});
  if (best == free_.end() || best->first > 2 * floats) {
    const bool grows = best != free_.begin() && 10 * std::prev(best)->first > 9 * floats;  // as by repeated cat()
    const int64_t capacity = grows ? floats + floats / 2 : floats;
    blocks_.push_back(math.replicas > 0 ? math.scratch.take(capacity) : StridedPtr<float>());
    best = free_.emplace(capacity, blocks_.size() - 1).first;
  }
  const auto block = free_.extract(best).value();
  const auto [data, stride] = blocks_[block.second];
  Value value = borrow({data, math.replicas, batch, shape, stride});
  value.impl().memory = {data, [tape = shared_from_this(), block](void*) { tape->free_.insert(block); }};
  return value;
}

Value Tape::borrow(const Tensor& tensor) {
  return Value(std::make_shared<ValueImpl>(ValueImpl{shared_from_this(), tensor, nullptr, iteration, ++values_}));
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

Value Tape::one_hot(const Labels& labels, int64_t batch, int64_t classes) {
  const Value y = empty(batch, {.channels = classes});
  run(ops::OneHot{math.replicas, batch, classes, labels.block(), tensor_of(y).block()});
  return y;
}

Value Tape::record(const std::vector<Value>& outputs, TapeEntry entry) {
  const auto node = std::make_shared<TapeNode>();
  node->tape = shared_from_this();
  if (entry.model) {
    node->models = {entry.model.get()};
    node->version = entry.model->version;
  }
  for (const Value& input : entry.inputs)
    if (const auto& before = input.impl().node) node->models.insert(before->models.begin(), before->models.end());
  node->entry = std::move(entry);
  for (const Value& output : outputs) {
    if (output.defined()) std::tie(output.impl().node, output.impl().index) = std::pair(node, node->outputs);
    ++node->outputs;
  }
  nodes_.insert(node.get());
  return outputs.front();
}

void Tape::begin_iteration(int64_t number) {
  while (!nodes_.empty()) (*nodes_.begin())->cut();
  iteration = number;
  is_in_loop = true;
  draws = changes = 0;
}

void Tape::check_open() const {
  if (!is_open)
    fail(ErrorCode::kUsage,
         "a value, a model or a data loader was used after the end of its World; declare the World first");
}

void Tape::note(double number) {
  history = (std::rotl(history, 23) ^ std::bit_cast<uint64_t>(number)) * 0x9e3779b97f4a7c15 + 1;
}

std::optional<GeneratorWeights> Tape::fetch(const BatchedModel& model, int64_t worker) {
  if (math.replicas == 0) return {};
  return GeneratorWeights{model.replica_weights(worker), model.replica_state(worker)};
}

void Tape::distribute(BatchedModel& model, const std::function<GeneratorWeights()>& read) {
  const GeneratorWeights values = math.replicas > 0 ? read() : GeneratorWeights();
  for (int64_t r = 0; r < math.replicas; ++r) model.set_replica(r, values.weights, values.state);
}

Labels as_labels(const Value& x) {
  const Tensor& t = tensor_of(x);
  return {reinterpret_cast<int32_t*>(t.data), t.replicas, t.batch, t.stride};
}

Sizes sizes_of(const Value& x) { return {x.batch(), x.shape().height, x.shape().width, x.shape().channels}; }

std::string shape_text(const Value& x) { return fmt::format("[{}, {}]", x.batch(), x.shape().text()); }

Tape& tape_of(std::string_view call, const std::vector<Value>& values, Tape* expected) {
  if (values.empty()) fail(ErrorCode::kUsage, "{} expected at least one value, got none", call);
  Tape& tape = expected ? *expected : *values.front().impl().tape;
  for (const Value& value : values) {
    const Tape& own = *value.impl().tape;
    if (own.on_server != tape.on_server)
      fail(ErrorCode::kUsage, "{} expected a value on the {}, got {} on the {}", call,
           tape.on_server ? "server" : "workers", shape_text(value),
           own.on_server ? "server; scatter() or broadcast() it, or create it with Place::kWorkers"
                         : "workers; gather() it");
    if (&own != &tape) fail(ErrorCode::kUsage, "{} got a value of another World", call);
  }
  return tape;
}

Value backpropagate(const Value& output, const Value& input, const std::set<const ModelImpl*>& models, bool may_step) {
  Tape& tape = *output.impl().tape;
  const ValueImpl* const target = input.defined() ? &input.impl() : nullptr;
  const std::vector<TapeNode*> order = topological_order(output.impl().node.get());
  std::map<const TapeNode*, std::vector<Value>> gradients;  // of the outputs of the nodes that need them
  std::map<const ModelImpl*, int> calls;
  const auto is_needed = [&](const Value& x) { return &x.impl() == target || gradients.contains(x.impl().node.get()); };
  for (const TapeNode* node : order) {
    const bool may_hide_target =
        target && node->entry.inputs.empty() && target->iteration != tape.iteration && node != target->node.get();
    if (!may_hide_target && std::ranges::none_of(node->entry.inputs, is_needed) &&
        std::ranges::find_first_of(node->models, models) == node->models.end())
      continue;
    check_passable(*node, models.contains(node->entry.model.get()));
    gradients[node].resize(node->outputs);
    ++calls[node->entry.model.get()];
  }
  for (const ModelImpl* model : models)
    if (!calls.contains(model))
      fail(ErrorCode::kUsage, "the loss does not depend on the {}; look for a detach() in between", model->name());
  if (!is_needed(output))
    fail(ErrorCode::kUsage,
         "grad() expected an output that was computed from its input; look for a detach() in between");

  Value result;
  const auto add = [&](const Value& x, const Value& dx) {
    Value& sum = &x.impl() == target ? result : gradients.at(x.impl().node.get())[x.impl().index];
    sum = sum.defined() ? sum + dx : dx;
    if (!target) sum = sum.detach();
  };
  add(output, full_like(output, 1));
  for (auto node = order.rbegin(); node != order.rend(); ++node) {
    if (!gradients.contains(*node)) continue;
    const TapeEntry& entry = (*node)->entry;
    BackwardContext c{entry.inputs, std::move(gradients[*node])};
    for (const Value& x : entry.inputs) c.needs.push_back(is_needed(x));
    if (const ModelImpl* model = entry.model.get(); models.contains(model)) {
      c.weight_scale = model->tape.get() == &tape ? 1 : 1.f / static_cast<float>(tape.participants);
      c.fuses_step = may_step && entry.can_fuse_step && calls[model] == 1 && !model->has_gradients &&
                     std::ranges::none_of(entry.inputs, is_needed);
    }
    const std::vector<Value> dx = entry.rule(c);
    for (size_t i = 0; i < entry.inputs.size(); ++i)
      if (c.needs[i]) add(entry.inputs[i], dx[i]);
  }
  return result;
}

}  // namespace agon
