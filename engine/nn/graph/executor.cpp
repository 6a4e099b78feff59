#include "engine/nn/graph/executor.h"

#include <algorithm>
#include <numeric>
#include <utility>

namespace agon {
namespace {

int64_t in_cache_lines(int64_t floats) { return (floats + 15) / 16 * 16; }

/// Assigns arrays to buffers, which grow to the largest array that they ever hold.
class BufferPlanner {
 public:
  /// Returns the index of the smallest free buffer that is large enough, or else of the largest, or else of a new one.
  int64_t take(int64_t floats) {
    const int64_t size = in_cache_lines(floats);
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

/// Works like BufferPlanner, but places the arrays one by one, the largest first, each at the lowest offset that is
/// free during its lifetime (Pisarchyk & Lee 2020). If their sizes differ much, as in dense blocks, this halves the
/// memory.
class OffsetPlanner {
 public:
  int64_t take(int64_t floats) {
    arrays_.push_back({in_cache_lines(floats), ++time_});
    return std::ssize(arrays_) - 1;
  }
  void release(int64_t array) { arrays_[array].end = ++time_; }
  std::vector<int64_t> offsets() const {
    std::vector<size_t> order(arrays_.size());
    std::iota(order.begin(), order.end(), 0);
    std::ranges::stable_sort(order, std::greater(), [&](size_t i) { return arrays_[i].size; });
    std::vector<int64_t> offsets(arrays_.size() + 1);
    std::multimap<int64_t, const Array*> placed;  // by offset
    for (const size_t i : order) {
      const Array& array = arrays_[i];
      for (const auto& [offset, other] : placed) {
        if (offset >= offsets[i] + array.size) break;
        if (other->begin < array.end && array.begin < other->end)
          offsets[i] = std::max(offsets[i], offset + other->size);
      }
      placed.emplace(offsets[i], &array);
      offsets.back() = std::max(offsets.back(), offsets[i] + array.size);
    }
    return offsets;
  }

 private:
  struct Array {
    int64_t size;
    int64_t begin;
    int64_t end = INT64_MAX;
  };
  std::vector<Array> arrays_;
  int64_t time_ = 0;
};

}  // namespace

PassLayout::PassLayout(const Network& network, int64_t batch, int64_t groups, bool backward)
    : batch(batch), groups(groups), slots(network.values().size()) {
  for (const Network::Node& step : network.steps()) slots[step.output].step = &step;
  backward ? plan_activations<BufferPlanner>(network, backward) : plan_activations<OffsetPlanner>(network, backward);
  if (backward) plan_gradients(network);
}

template <class Planner>
void PassLayout::plan_activations(const Network& network, bool backward) {
  const auto storage = [&](size_t value) { return network.values()[value].storage; };
  std::vector<int> readers(slots.size());
  std::vector<bool> is_kept(slots.size());  // for the backward pass
  for (const size_t output : network.outputs()) ++readers[storage(output)];
  for (const Network::Node& step : network.steps()) {
    is_kept[step.output] = backward && step.traits.keeps_output;
    for (size_t i = 0; i < step.inputs.size(); ++i) {
      ++readers[storage(step.inputs[i])];
      if (backward && i + step.has_residual < step.inputs.size() &&
          (!step.traits.discards_inputs || step.weights().size() > 0))
        is_kept[storage(step.inputs[i])] = true;
    }
  }

  Planner planner;
  std::vector<int> pending = readers;
  for (const Network::Node& step : network.steps()) {
    const size_t first = storage(step.inputs.front());
    const Network::Node* const producer = slots[first].step;
    const bool in_place = step.traits.in_place && producer && !producer->traits.keeps_output && readers[first] == 1;
    Slot& slot = slots[step.output];
    slot.y = in_place ? slots[first].y : planner.take(batch * step.out.size());
    if (const int64_t floats = step.layer->saved_floats(step.in, batch, groups); floats > 0) {
      slot.saved = planner.take(floats);
      if (!backward) planner.release(slot.saved);
    }
    if (backward && step.activation.first == Activation::kHardswish)
      slot.preactivation = planner.take(batch * step.out.size());
    for (size_t i = in_place; i < step.inputs.size(); ++i)
      if (const size_t input = storage(step.inputs[i]); --pending[input] == 0 && slots[input].step && !is_kept[input])
        planner.release(slots[input].y);
  }
  const std::vector<int64_t> offsets = planner.offsets();
  for (Slot& slot : slots) {
    slot.y = offsets[slot.y], slot.saved = offsets[slot.saved];
    if (slot.preactivation) slot.preactivation = offsets[*slot.preactivation];
  }
  activations = offsets.back();
}

// Each gradient that reaches a value gets a buffer, to which Executor::backward() adds the sum of the earlier ones.
void PassLayout::plan_gradients(const Network& network) {
  BufferPlanner planner;
  std::map<size_t, int64_t> sums;      // by storage
  std::map<size_t, Slot*> completers;  // likewise
  std::vector<int64_t> finished;
  const auto add = [&](size_t value, int64_t buffer, Slot* completer) {
    const size_t storage = network.values()[value].storage;
    if (sums.contains(storage)) finished.push_back(sums[storage]);
    sums[storage] = buffer;
    completers[storage] = completer;
  };
  for (const size_t output : network.outputs())
    add(output, output_gradients.emplace_back(planner.take(batch * network.values()[output].shape.size())), nullptr);
  for (auto step = network.steps().rbegin(); step != network.steps().rend(); ++step) {
    Slot& slot = slots[step->output];
    const int64_t dy = sums.at(step->output);
    if (!step->traits.in_place && !step->has_residual) finished.push_back(dy);
    for (size_t i = 0; i < step->inputs.size(); ++i) {
      const bool is_dy = step->has_residual ? i + 1 == step->inputs.size() : step->traits.in_place && i == 0;
      slot.dx.push_back(is_dy ? kInPlace : planner.take(batch * network.values()[step->inputs[i]].shape.size()));
      add(step->inputs[i], is_dy ? dy : slot.dx.back(), i == 0 ? &slot : nullptr);
    }
    for (const int64_t buffer : std::exchange(finished, {})) planner.release(buffer);
  }
  for (const auto& [storage, slot] : completers)
    if (slot) slot->completes_dx = true;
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
                                       : tensor(activations, layout.slots[value.storage].y, value.shape);
}

Tensor Executor::output_gradient(size_t index) const {
  if (index < output_gradients.size() && output_gradients[index]) return output_gradients[index];
  return tensor(gradients, layout.output_gradients[index], network.output(index));
}

ActivationGrad Executor::derivative(const Network::Node& step) const {
  if (primal) return primal->derivative(step);
  const auto [activation, slope] = step.activation;
  if (activation == Activation::kNone) return {};
  const PassLayout::Slot& slot = layout.slots[step.output];
  return {{activations.data + slot.preactivation.value_or(slot.y), activations.stride}, activation, slope};
}

LayerContext Executor::context(const Network::Node& step) const {
  const PassLayout::Slot& slot = layout.slots[step.output];
  LayerContext c = common;
  c.training &= !step.spec.frozen;
  c.key.draw = common.key.draw * Network::kMaxRandomLayers + step.draw % Network::kMaxRandomLayers;
  for (size_t i = 0; i + step.has_residual < step.inputs.size(); ++i) c.inputs.push_back(value(step.inputs[i]));
  c.x = c.inputs.front();
  c.y = value(step.output);
  for (size_t i = 0; i < step.parameters.size(); ++i) {
    const Parameter& p = step.parameters[i];
    const StridedPtr<float> arena = p.frozen ? StridedPtr<float>{frozen, 0} : p.trained() ? weights : state;
    c.parameters.push_back({arena.data + step.offsets[i], arena.stride});
  }
  c.saved = {activations.data + slot.saved, activations.stride};
  if (step.has_residual) c.epilogue.residual = value(step.inputs.back()).block();
  if (slot.preactivation) c.epilogue.preactivation = {activations.data + *slot.preactivation, activations.stride};
  if (primal)
    c.epilogue.factor = derivative(step);
  else
    std::tie(c.epilogue.activation, c.epilogue.slope) = step.activation;
  c.scratch.release();
  c.device.annotate(step.spec.where);
  return c;
}

void Executor::forward(const std::function<void(const Network::Node&, LayerContext&)>& run) const {
  for (const Network::Node& step : network.steps()) {
    LayerContext c = context(step);
    if (primal) {
      const LayerContext original = primal->context(step);
      c.primal = &original;
      step.layer->jvp(c);
    } else {
      run ? run(step, c) : step.layer->forward(c);
    }
  }
  common.device.annotate({});
}

std::vector<Tensor> Executor::backward(const std::vector<Tensor>& dy, Grads wanted, const Backward& run) const {
  const std::vector<Network::Value>& values = network.values();
  const auto is_needed = [&](size_t value) {
    return (wanted != Grads::kParams && values[value].depends_on_input) ||
           (wanted != Grads::kInput && values[value].depends_on_weights);
  };
  std::vector<StridedPtr<float>> sums(values.size());  // by storage
  std::vector<bool> has_factor(values.size());         // the sum includes the derivative of the fused activation
  const auto add_gradient = [&](size_t value, const StridedPtr<float>& gradient) {
    if (const StridedPtr<float> earlier = std::exchange(sums[values[value].storage], gradient))
      common.device.run(ops::Axpby{.replicas = common.replicas,
                                   .count = common.batch * values[value].shape.size(),
                                   .x = earlier,
                                   .y = gradient,
                                   .intra_op = common.intra_op});
  };
  for (size_t i = 0; i < network.outputs().size(); ++i)
    add_gradient(network.outputs()[i], (i < dy.size() ? dy[i] : output_gradient(i)).block());

  for (auto step = network.steps().rbegin(); step != network.steps().rend(); ++step) {
    if (!is_needed(step->output)) continue;
    const PassLayout::Slot& slot = layout.slots[step->output];
    LayerContext c = context(*step);
    const std::optional<LayerContext> original = primal ? std::optional(primal->context(*step)) : std::nullopt;
    c.primal = original ? &*original : nullptr;
    c.dy = tensor(sums[step->output], 0, step->out);
    if (!has_factor[step->output]) c.dy_factor = derivative(*step);
    c.dinputs.resize(c.inputs.size());
    for (size_t i = 0; i < c.dinputs.size(); ++i)
      if (is_needed(step->inputs[i]))
        c.dinputs[i] = slot.dx[i] == PassLayout::kInPlace ? tensor(c.dy.block(), 0, c.inputs[i].shape)
                                                          : tensor(gradients, slot.dx[i], c.inputs[i].shape);
    c.dx = c.dinputs.front();
    if (const size_t input = values[step->inputs.front()].storage; c.dx && step->traits.fuses == Fuses::kEpilogue) {
      c.dx_epilogue.residual = std::exchange(sums[input], {});
      // A layer that sums the gradient of its bias multiplies by the derivative in that operation.
      const Network::Node* const before = layout.slots[input].step;
      has_factor[input] = before && slot.completes_dx &&
                          (wanted == Grads::kInput || primal || !before->traits.geometry || before->spec.frozen);
      if (has_factor[input]) c.dx_epilogue.factor = derivative(*before);
    }
    run(*step, c);
    for (size_t i = 0; i < c.dinputs.size(); ++i)
      if (c.dinputs[i]) add_gradient(step->inputs[i], c.dinputs[i].block());
    if (step->has_residual && is_needed(step->inputs.back())) add_gradient(step->inputs.back(), c.dy.block());
  }
  common.device.annotate({});
  std::vector<Tensor> dx(inputs.size());
  for (size_t i = 0; i < dx.size() && wanted != Grads::kParams; ++i) dx[i] = tensor(sums[i], 0, network.input(i));
  return dx;
}

Executor::WithGradients Executor::writing_to(const StridedPtr<float>& all) {
  return [all](const Network::Node& node, LayerContext& c, const std::function<void()>& compute) {
    c.gradients = node.gradient_views(all, {0, INT64_MAX});
    compute();
  };
}

Executor::Curvatures Executor::double_backward(const Math& math, Grads wanted,
                                               const WithGradients& with_gradients) const {
  Curvatures curvatures;
  backward({}, wanted, [&](const Network::Node& node, LayerContext& c) {
    if (node.traits.curvature == Curvature::kCurved) {
      for (const Tensor& dx : c.dinputs) c.curvature.push_back(dx ? math.temporary_like(dx) : dx);
      curvatures[&node] = c.curvature;
    }
    with_gradients(node, c, [&] {
      for (size_t p = 0; p < c.gradients.size(); ++p)
        if (node.parameters[p].is_additive()) c.gradients[p] = {};
      node.layer->double_backward(c);
    });
  });
  return curvatures;
}

std::vector<Tensor> Executor::backward_with(const Curvatures& curvatures, Grads wanted,
                                            const WithGradients& with_gradients) const {
  return backward({}, wanted, [&](const Network::Node& node, LayerContext& c) {
    with_gradients(node, c, [&] { node.layer->backward(c); });
    for (size_t i = 0; i < c.dinputs.size() && curvatures.contains(&node); ++i)
      if (c.dinputs[i]) c.math().add(c.dinputs[i], curvatures.at(&node)[i]);
  });
}

}  // namespace agon
