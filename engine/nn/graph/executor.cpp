#include "engine/nn/graph/executor.h"

#include <algorithm>
#include <numeric>

namespace agon {
namespace {

/// Assigns arrays to buffers, which grow to the largest array that they ever hold.
class BufferPlanner {
 public:
  /// Returns the index of the smallest free buffer that is large enough, or else of the largest, or else of a new one.
  int64_t take(int64_t floats) {
    const int64_t size = (floats + 15) / 16 * 16;  // whole cache lines
    const auto best = std::ranges::min_element(free_, {}, [&](int64_t buffer) {
      return std::pair{sizes_[buffer] < size, std::abs(sizes_[buffer] - size)};
    });
    const int64_t buffer = best == free_.end() ? std::ssize(sizes_) : *best;
    if (best == free_.end()) sizes_.push_back(0);
    std::erase(free_, buffer);
    sizes_[buffer] = std::max(sizes_[buffer], size);
    return buffer;
  }
  void release(int64_t buffer) { free_.push_back(buffer); }
  /// Returns the offset of each buffer, followed by the total size.
  std::vector<int64_t> offsets() const {
    std::vector<int64_t> offsets(sizes_.size() + 1);
    std::partial_sum(sizes_.begin(), sizes_.end(), offsets.begin() + 1);
    return offsets;
  }

 private:
  std::vector<int64_t> sizes_;
  std::vector<int64_t> free_;
};

}  // namespace

PassLayout::PassLayout(const Network& network, int64_t batch, int64_t groups, bool backward)
    : batch(batch), groups(groups), slots(network.nodes().size()) {
  plan_activations(network, backward);
  if (backward) plan_gradients(network);
}

void PassLayout::plan_activations(const Network& network, bool backward) {
  const auto storage = [&](size_t value) { return network.values()[value].storage; };
  const auto slot_of = [&](size_t value) -> Slot& { return slots[value - network.inputs()]; };
  std::vector<int> readers(network.values().size());
  for (const size_t output : network.outputs()) ++readers[storage(output)];
  for (const Network::Node& node : network.nodes())
    for (const size_t input : node.inputs) readers[storage(input)] += !node.traits.view;

  BufferPlanner planner;
  std::vector<int> pending = readers;
  for (const Network::Node& node : network.nodes()) {
    if (node.traits.view) continue;
    const size_t first = storage(node.inputs.front());
    const Network::Node* const producer = network.producer(first);
    const bool in_place = node.traits.in_place && producer && !producer->traits.keeps_output && readers[first] == 1;
    Slot& slot = slot_of(node.output);
    slot.y = in_place ? slot_of(first).y : planner.take(batch * node.out.size());
    slot.saved = planner.take(node.layer->saved_floats(node.in, batch, groups));
    if (backward) continue;
    planner.release(slot.saved);
    for (size_t i = in_place; i < node.inputs.size(); ++i)
      if (const size_t input = storage(node.inputs[i]); --pending[input] == 0 && network.producer(input))
        planner.release(slot_of(input).y);
  }
  const std::vector<int64_t> offsets = planner.offsets();
  for (Slot& slot : slots) slot.y = offsets[slot.y], slot.saved = offsets[slot.saved];
  activations = offsets.back();
}

// The first gradient that reaches a value stays in its buffer. Executor::backward() adds the others to it.
void PassLayout::plan_gradients(const Network& network) {
  BufferPlanner planner;
  std::map<size_t, int64_t> buffers;  // by storage
  for (const size_t output : network.outputs()) {
    output_gradients.push_back(planner.take(batch * network.values()[output].shape.size()));
    buffers.emplace(network.values()[output].storage, output_gradients.back());
  }
  for (size_t i = slots.size(); i-- > 0;) {
    const Network::Node& node = network.nodes()[i];
    if (node.traits.view) continue;
    std::vector<int64_t> finished{buffers.at(node.output)};
    for (const size_t input : node.inputs) {
      const Network::Value& value = network.values()[input];
      if (node.traits.in_place && slots[i].dx.empty() && buffers.emplace(value.storage, finished.front()).second) {
        slots[i].dx.push_back(kInPlace);
        finished.clear();
        continue;
      }
      slots[i].dx.push_back(planner.take(batch * value.shape.size()));
      if (!buffers.emplace(value.storage, slots[i].dx.back()).second) finished.push_back(slots[i].dx.back());
    }
    for (const int64_t buffer : finished) planner.release(buffer);
  }
  const std::vector<int64_t> offsets = planner.offsets();
  for (int64_t& buffer : output_gradients) buffer = offsets[buffer];
  for (Slot& slot : slots)
    for (int64_t& buffer : slot.dx) buffer = buffer == kInPlace ? kInPlace : offsets[buffer];
  gradients = offsets.back();
}

Tensor Executor::tensor(const StridedPtr<float>& memory, int64_t offset, const Shape& shape) const {
  return {memory.data + offset, common.replicas, common.batch, shape, memory.stride};
}

Tensor Executor::value(size_t index) const {
  const Network::Value& value = network.values()[index];
  return value.storage < inputs.size() ? tensor(inputs[value.storage].block(), 0, value.shape)
                                       : tensor(activations, slot(value.storage).y, value.shape);
}

Tensor Executor::output_gradient(size_t index) const {
  return tensor(gradients, layout.output_gradients[index], network.output(index));
}

LayerContext Executor::context(const Network::Node& node) const {
  LayerContext c = common;
  c.training &= !node.spec.frozen;
  c.key.draw = common.key.draw * Network::kMaxRandomLayers + node.draw % Network::kMaxRandomLayers;
  for (const size_t input : node.inputs) c.inputs.push_back(value(input));
  c.x = c.inputs.front();
  c.y = value(node.output);
  for (size_t i = 0; i < node.parameters.size(); ++i) {
    const Parameter& p = node.parameters[i];
    const StridedPtr<float> arena = p.frozen ? StridedPtr<float>{frozen, 0} : p.trained() ? weights : state;
    c.parameters.push_back({arena.data + node.offsets[i], arena.stride});
  }
  c.saved = {activations.data + slot(node.output).saved, activations.stride};
  c.scratch.release();
  return c;
}

void Executor::forward() const {
  for (const Network::Node& node : network.nodes()) {
    if (node.traits.view) continue;
    LayerContext c = context(node);
    if (primal) {
      const LayerContext original = primal->context(node);
      c.primal = &original;
      node.layer->jvp(c);
    } else {
      node.layer->forward(c);
    }
  }
}

std::vector<Tensor> Executor::backward(const Tensor& dy, Grads wanted, const Backward& run) const {
  const std::vector<Network::Value>& values = network.values();
  const auto is_needed = [&](size_t value) {
    return (wanted != Grads::kParams && values[value].depends_on_input) ||
           (wanted != Grads::kInput && values[value].depends_on_weights);
  };
  std::vector<StridedPtr<float>> sums(values.size());  // by storage
  const auto add_gradient = [&](size_t value, const StridedPtr<float>& gradient) {
    if (StridedPtr<float>& sum = sums[values[value].storage]; !sum)
      sum = gradient;
    else
      common.device.run(ops::Axpby{.replicas = common.replicas,
                                   .count = common.batch * values[value].shape.size(),
                                   .x = gradient,
                                   .y = sum,
                                   .intra_op = common.intra_op});
  };
  for (size_t i = 0; i < network.outputs().size(); ++i)
    add_gradient(network.outputs()[i], i == 0 ? dy.block() : output_gradient(i).block());

  for (auto node = network.nodes().rbegin(); node != network.nodes().rend(); ++node) {
    if (node->traits.view || !is_needed(node->output)) continue;
    LayerContext c = context(*node);
    const std::optional<LayerContext> original = primal ? std::optional(primal->context(*node)) : std::nullopt;
    c.primal = original ? &*original : nullptr;
    c.dy = tensor(sums[node->output], 0, node->out);
    c.dinputs.resize(node->inputs.size());
    for (size_t i = 0; i < c.dinputs.size(); ++i)
      if (const int64_t offset = slot(node->output).dx[i]; is_needed(node->inputs[i]))
        c.dinputs[i] = offset == PassLayout::kInPlace ? tensor(c.dy.block(), 0, c.inputs[i].shape)
                                                      : tensor(gradients, offset, c.inputs[i].shape);
    c.dx = c.dinputs.front();
    run(*node, c);
    for (size_t i = 0; i < c.dinputs.size(); ++i)
      if (c.dinputs[i]) add_gradient(node->inputs[i], c.dinputs[i].block());
  }
  std::vector<Tensor> dx(inputs.size());
  for (size_t i = 0; i < dx.size() && wanted != Grads::kParams; ++i) dx[i] = tensor(sums[i], 0, network.input(i));
  return dx;
}

}  // namespace agon
