#include "engine/nn/executor.h"

#include <algorithm>

namespace agon {
namespace {

/// Rounds a number of floats up to a multiple of 64 bytes.
int64_t align_to_cache_line(int64_t floats) { return (floats + 15) / 16 * 16; }

}  // namespace

PassLayout::PassLayout(const Network& network, int64_t batch, int64_t groups, bool backward)
    : batch(batch), groups(groups) {
  int64_t largest = network.input().size();
  int64_t previous = -1;                    // offset of the previous output
  const Network::Node* producer = nullptr;  // the node that wrote it
  for (const Network::Node& node : network.nodes()) {
    Slot slot{.y = activations, .saved = 0, .in_place = false};
    const bool may_overwrite = previous >= 0 && producer && !producer->layer->keeps_output();
    if (node.view) {
      slot.y = previous;
    } else {
      slot.in_place = node.layer->in_place() && may_overwrite;
      if (slot.in_place)
        slot.y = previous;
      else
        activations += align_to_cache_line(node.out.size() * batch);
      slot.saved = activations;
      activations += align_to_cache_line(node.layer->saved_floats(node.in, batch, groups));
      producer = &node;
    }
    largest = std::max(largest, node.out.size());
    scratch = std::max(scratch, node.layer->scratch_floats(batch, groups));
    previous = slot.y;
    slots.push_back(slot);
  }
  gradient = backward ? align_to_cache_line(largest * batch) : 0;
  scratch = backward ? 2 * gradient + align_to_cache_line(scratch) : 0;
}

Tensor Executor::tensor(const StridedPtr<float>& memory, int64_t offset, const Shape& shape) const {
  return {memory.data + offset, common.replicas, common.batch, shape, memory.stride};
}

Tensor Executor::output(size_t index) const {
  const int64_t offset = layout.slots[index].y;
  const Shape& shape = network.nodes()[index].out;
  if (offset >= 0) return tensor(activations, offset, shape);
  Tensor input = common.x;
  input.shape = shape;
  return input;
}

Tensor Executor::output_gradient() const { return tensor(scratch, 0, network.output()); }

LayerContext Executor::context(size_t index) const {
  const Network::Node& node = network.nodes()[index];
  LayerContext c = common;
  if (index > 0) c.x = output(index - 1);
  c.x.shape = node.in;
  c.y = output(index);
  for (size_t i = 0; i < node.parameters.size(); ++i) {
    const StridedPtr<float>& arena = node.parameters[i].trained() ? weights : state;
    c.parameters.push_back({arena.data + node.offsets[i], arena.stride});
  }
  c.saved = {activations.data + layout.slots[index].saved, activations.stride};
  c.scratch = {scratch.data + 2 * layout.gradient, scratch.stride};
  c.key.draw += node.number;
  return c;
}

void Executor::forward() const {
  for (size_t i = 0; i < network.nodes().size(); ++i) {
    if (network.nodes()[i].view) continue;
    LayerContext c = context(i);
    const std::optional<LayerContext> original = primal_context(i);
    c.primal = original ? &*original : nullptr;
    network.nodes()[i].layer->forward(c);
  }
}

std::optional<LayerContext> Executor::primal_context(size_t index) const {
  return primal ? std::optional<LayerContext>(primal->context(index)) : std::nullopt;
}

Tensor Executor::backward(const Tensor& dy, Grads wanted, const Backward& run) const {
  const std::vector<Network::Node>& nodes = network.nodes();
  // With Grads::kParams the pass stops at the first layer that has trainable parameters.
  size_t last = 0;
  if (wanted == Grads::kParams)
    while (last < nodes.size() &&
           (nodes[last].view || std::none_of(nodes[last].parameters.begin(), nodes[last].parameters.end(),
                                             [](const Parameter& p) { return p.trained(); })))
      ++last;

  Tensor gradient = dy;
  int64_t free_buffer = dy.data == output_gradient().data ? 1 : 0;
  for (size_t i = nodes.size(); i-- > last;) {
    const Network::Node& node = nodes[i];
    if (node.view) {
      gradient.shape = node.in;
      continue;
    }
    LayerContext c = context(i);
    const std::optional<LayerContext> original = primal_context(i);
    if (original) {
      c.primal = &*original;
      c.y = original->y;
    }
    c.dy = gradient;
    c.dy.shape = node.out;
    if (i > last || wanted != Grads::kParams) {
      if (layout.slots[i].in_place) {
        c.dx = gradient;
        c.dx.shape = node.in;
      } else {
        c.dx = tensor(scratch, free_buffer * layout.gradient, node.in);
        free_buffer = 1 - free_buffer;
      }
    }
    run(node, c);
    gradient = c.dx;
  }
  return wanted == Grads::kParams ? Tensor{} : gradient;
}

}  // namespace agon
