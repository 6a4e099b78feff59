#include "engine/nn/graph/executor.h"

#include <algorithm>
#include <numeric>
#include <utility>

#include "engine/nn/graph/folded_weights.h"
#include "engine/nn/graph/loss_scaling.h"

namespace agon {
namespace {

/// Rounds a number of floats up to whole cache lines of 64 bytes.
int64_t in_cache_lines(int64_t floats) { return (floats + 15) / 16 * 16; }

/// Assigns arrays to buffers, which grow to the largest array that they ever hold.
class BufferPlanner {
 public:
  /// Returns the index of the smallest free buffer that is large enough, or else of the largest, or else of a new one.
  int64_t take(int64_t floats) {
    const int64_t size = in_cache_lines(floats);
    const auto misfit = [&](int64_t buffer) {  // Any buffer that is large enough fits better than one that must grow.
      const bool is_too_small = sizes_[buffer] < size;
      return std::pair{is_too_small, std::abs(sizes_[buffer] - size)};
    };
    const auto best = std::ranges::min_element(free_, {}, misfit);
    const bool needs_new_buffer = best == free_.end();
    const int64_t buffer = needs_new_buffer ? std::ssize(sizes_) : *best;
    if (needs_new_buffer) sizes_.push_back(0);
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
/// free during its lifetime (Pisarchyk & Lee 2020). This halves the memory if the arrays' sizes differ much, as in
/// DenseNet's blocks.
class OffsetPlanner {
 public:
  int64_t take(int64_t floats) {
    arrays_.push_back({in_cache_lines(floats), ++time_});
    return std::ssize(arrays_) - 1;
  }
  void release(int64_t array) { arrays_[array].end = ++time_; }
  /// Returns the offset of each array, followed by the total size, in floats.
  std::vector<int64_t> offsets() const {
    std::vector<size_t> order(arrays_.size());
    std::iota(order.begin(), order.end(), 0);
    std::ranges::stable_sort(order, std::greater(), [&](size_t i) { return arrays_[i].size; });
    std::vector<int64_t> offsets(arrays_.size() + 1);
    int64_t& total_size = offsets.back();
    std::multimap<int64_t, const Array*> placed;  // by offset
    for (const size_t i : order) {
      const Array& array = arrays_[i];
      // Move the array up past those that are alive at the same time, until it fits into the gap before the next one.
      int64_t offset = 0;
      for (const auto& [other_offset, other] : placed) {
        if (offset + array.size <= other_offset) break;
        const bool lifetimes_overlap = other->begin < array.end && array.begin < other->end;
        if (lifetimes_overlap) offset = std::max(offset, other_offset + other->size);
      }
      offsets[i] = offset;
      placed.emplace(offset, &array);
      total_size = std::max(total_size, offset + array.size);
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

/// Returns whether the gradient of input `i` of `step` takes the buffer of dy, and so needs none of its own.
bool shares_buffer_with_dy(const Network::Node& step, size_t i) {
  if (step.has_residual) return i + 1 == step.inputs.size();
  return step.traits.in_place && i == 0;
}

/// Replaces the index of each gradient's buffer with its entry of BufferPlanner::offsets().
void assign_gradient_offsets(PassLayout& layout, const std::vector<int64_t>& offsets) {
  for (int64_t& buffer : layout.output_gradients) buffer = offsets[buffer];
  for (PassLayout::Slot& slot : layout.slots)
    for (int64_t& buffer : slot.dx)
      if (buffer != PassLayout::kInPlace) buffer = offsets[buffer];
  layout.gradients = offsets.back();
}

/// Returns how often the memory of each value is read, by a step or as an output. Indexed by Network::Value::storage.
std::vector<int> count_storage_readers(const Network& network) {
  const std::vector<Network::Value>& values = network.values();
  std::vector<int> readers(values.size());
  for (const size_t output : network.outputs()) ++readers[values[output].storage];
  for (const Network::Node& step : network.steps())
    for (const size_t input : step.inputs) ++readers[values[input].storage];
  return readers;
}

/// Returns whether the backward pass reads the memory of each value. Indexed by Network::Value::storage.
std::vector<bool> read_by_backward(const Network& network) {
  std::vector<bool> is_read(network.values().size());
  for (const Network::Node& step : network.steps()) {
    is_read[step.output] = step.traits.keeps_output;
    const bool reads_inputs = !step.traits.discards_inputs || step.weights().size() > 0;
    if (!reads_inputs) continue;
    const size_t layer_inputs = step.inputs.size() - (step.has_residual ? 1 : 0);  // A residual is only added.
    for (size_t i = 0; i < layer_inputs; ++i) is_read[network.values()[step.inputs[i]].storage] = true;
  }
  return is_read;
}

/// Replaces the planner's index of each output and saved value with its entry of the planner's offsets().
void assign_activation_offsets(PassLayout& layout, const std::vector<int64_t>& offsets) {
  for (PassLayout::Slot& slot : layout.slots) {
    slot.y = offsets[slot.y];
    slot.saved = offsets[slot.saved];
    if (slot.preactivation) slot.preactivation = offsets[*slot.preactivation];
  }
  layout.activations = offsets.back();
}

}  // namespace

PassLayout::PassLayout(const Network& network, int64_t batch, int64_t groups, bool backward)
    : batch(batch), groups(groups), slots(network.values().size()) {
  for (const Network::Node& step : network.steps()) slots[step.output].step = &step;
  if (backward) {
    plan_activations<BufferPlanner>(network, backward);
    plan_gradients(network);
  } else {
    plan_activations<OffsetPlanner>(network, backward);
  }
}

/// Returns which values the backward pass finds in the activations, by Network::Value::storage. Of those that it reads,
/// it marks the others with Slot::is_recomputed.
std::vector<bool> PassLayout::choose_kept_values(const Network& network) {
  const auto storage = [&](size_t value) { return network.values()[value].storage; };
  const std::vector<int> readers = count_storage_readers(network);
  std::vector<bool> is_kept = read_by_backward(network);
  for (const Network::Node& reader : network.steps()) {
    const size_t x = storage(reader.inputs.front());
    const Network::Node* const producer = slots[x].step;
    if (!reader.traits.x_may_alias_dx || !is_kept[x] || readers[x] != 1 || !producer) continue;
    if (!producer->traits.is_cheap || batch * producer->out.size() < kMinRecomputed) continue;
    // Keeping the inputs for this purpose alone would often save nothing.
    if (!std::ranges::all_of(producer->inputs, [&](size_t input) -> bool { return is_kept[storage(input)]; })) continue;
    slots[x].is_recomputed = true;
    is_kept[x] = false;
  }
  return is_kept;
}

/// Assigns memory to each step's output and saved values. A value's memory is reused after its last reader, unless the
/// backward pass needs the value.
template <class Planner>
void PassLayout::plan_activations(const Network& network, bool backward) {
  const auto storage = [&](size_t value) { return network.values()[value].storage; };
  const std::vector<int> readers = count_storage_readers(network);
  const std::vector<bool> is_kept = backward ? choose_kept_values(network) : std::vector<bool>(slots.size(), false);

  Planner planner;
  std::vector<int> readers_left = readers;
  for (const Network::Node& step : network.steps()) {
    // A step may overwrite its first input if nothing else needs it. The network's inputs belong to the caller.
    const size_t first = storage(step.inputs.front());
    const Network::Node* const producer = slots[first].step;
    const bool in_place = step.traits.in_place && producer && !producer->traits.keeps_output && readers[first] == 1;
    Slot& slot = slots[step.output];
    slot.y = in_place ? slots[first].y : planner.take(batch * step.out.size());
    if (const int64_t floats = step.layer->saved_floats(step.in, batch, groups); floats > 0) {
      slot.saved = planner.take(floats);
      if (!backward) planner.release(slot.saved);
    }
    // The derivative of hardswish needs its input. That of the other fused activations follows from their output.
    if (backward && step.activation.first == Activation::kHardswish)
      slot.preactivation = planner.take(batch * step.out.size());
    // Release the inputs that have no readers left. An input that is overwritten in place lives on as the output.
    for (size_t i = in_place ? 1 : 0; i < step.inputs.size(); ++i) {
      const size_t input = storage(step.inputs[i]);
      --readers_left[input];
      if (readers_left[input] == 0 && slots[input].step && !is_kept[input]) planner.release(slots[input].y);
    }
  }
  assign_activation_offsets(*this, planner.offsets());
}

// Assigns buffers to the gradients by simulating the backward pass. Each gradient that reaches a value gets a buffer.
// Executor::backward() adds the value's earlier gradients to that buffer, which frees theirs.
void PassLayout::plan_gradients(const Network& network) {
  BufferPlanner planner;
  struct GradientSum {
    int64_t buffer;
    Slot* last_writer;  // the last step that has added to it; null unless the value is that step's first input
  };
  std::map<size_t, GradientSum> sums;  // the gradient of each value so far, by its storage
  std::vector<int64_t> free_after_step;
  const auto add_gradient = [&](size_t value, const GradientSum& sum) {
    const size_t storage = network.values()[value].storage;
    if (sums.contains(storage)) free_after_step.push_back(sums.at(storage).buffer);
    sums[storage] = sum;
  };
  const auto take_buffer = [&](size_t value) { return planner.take(batch * network.values()[value].shape.size()); };

  for (const size_t output : network.outputs()) {
    output_gradients.push_back(take_buffer(output));
    add_gradient(output, {.buffer = output_gradients.back(), .last_writer = nullptr});
  }
  for (auto step = network.steps().rbegin(); step != network.steps().rend(); ++step) {
    Slot& slot = slots[step->output];
    const int64_t dy = sums.at(step->output).buffer;
    const bool passes_dy_on = step->traits.in_place || step->has_residual;
    if (!passes_dy_on) free_after_step.push_back(dy);
    for (size_t i = 0; i < step->inputs.size(); ++i) {
      const bool reuses_dy = shares_buffer_with_dy(*step, i);
      const int64_t dx = reuses_dy ? dy : take_buffer(step->inputs[i]);
      slot.dx.push_back(reuses_dy ? kInPlace : dx);
      add_gradient(step->inputs[i], {.buffer = dx, .last_writer = i == 0 ? &slot : nullptr});
    }
    for (const int64_t buffer : std::exchange(free_after_step, {})) planner.release(buffer);
  }

  for (const auto& [storage, sum] : sums)
    if (sum.last_writer) sum.last_writer->completes_dx = true;
  assign_gradient_offsets(*this, planner.offsets());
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
  // Each pass reserves kMaxRandomLayers draws, one for each random layer.
  c.key.draw = common.key.draw * Network::kMaxRandomLayers + step.draw % Network::kMaxRandomLayers;
  // A fused residual, which is the last input, goes to the epilogue and not to the layer.
  const size_t layer_inputs = step.inputs.size() - (step.has_residual ? 1 : 0);
  for (size_t i = 0; i < layer_inputs; ++i) c.inputs.push_back(value(step.inputs[i]));
  c.x = c.inputs.front();
  c.y = value(step.output);
  for (size_t i = 0; i < step.parameters.size(); ++i) {
    const Parameter& p = step.parameters[i];
    StridedPtr<float> arena = p.trained() ? weights : state;
    if (p.frozen) arena = {frozen, 0};  // All replicas share one copy.
    c.parameters.push_back({arena.data + step.offsets[i], arena.stride});
  }
  if (!step.parameters.empty()) {
    const bool is_constant = folded || step.parameters.front().frozen;
    c.lasting_weights = {c.parameters.front().data,
                         is_constant ? WeightLifetime::kConstant : WeightLifetime::kParameter};
  }
  if (folded) c.folded = folded->of(step);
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
      run_jvp(step, c);
    } else if (run) {
      run(step, c);
    } else {
      step.layer->forward(c);
    }
  }
  common.device.annotate({});
}

/// Holds the gradients that one call of backward() has summed so far.
class Executor::BackwardPass {
 public:
  BackwardPass(const Executor& executor, Grads wanted)
      : executor_(executor),
        values_(executor.network.values()),
        wanted_(wanted),
        sums_(values_.size()),
        has_factor_(values_.size()) {}

  /// Returns whether the gradient of `value` contributes to the wanted ones.
  bool is_needed(size_t value) const {
    return (wanted_ != Grads::kParams && values_[value].depends_on_input) ||
           (wanted_ != Grads::kInput && values_[value].depends_on_weights);
  }

  /// Adds the earlier gradients of `value` to `gradient`, which holds their sum from now on.
  void add_gradient(size_t value, const StridedPtr<float>& gradient) {
    const LayerContext& common = executor_.common;
    const StridedPtr<float> earlier = std::exchange(sums_[values_[value].storage], gradient);
    if (earlier)
      common.device.run(ops::Axpby{.replicas = common.replicas,
                                   .count = common.batch * values_[value].shape.size(),
                                   .x = earlier,
                                   .y = gradient,
                                   .intra_op = common.intra_op});
  }

  /// Calls `run` for `step`, and adds what it computes to the gradients of the step's inputs.
  void run_step(const Network::Node& step, const Backward& run) {
    const Executor* const primal = executor_.primal;
    LayerContext c = executor_.context(step);
    std::optional<LayerContext> original = primal ? std::optional(primal->context(step)) : std::nullopt;
    c.primal = original ? &*original : nullptr;
    if (executor_.layout.slots[values_[step.inputs.front()].storage].is_recomputed) {
      recompute_x(step, c, original);
      c.device.annotate(step.spec.where);
    }
    locate_gradients(step, c);
    if (c.dx && step.traits.fuses == Fuses::kEpilogue) fuse_into_dx(step, c);
    run(step, c);
    for (size_t i = 0; i < c.dinputs.size(); ++i)
      if (c.dinputs[i]) add_gradient(step.inputs[i], c.dinputs[i].block());
    if (step.has_residual && is_needed(step.inputs.back())) add_gradient(step.inputs.back(), c.dy.block());
  }

  /// Returns the gradients of the network's inputs, which are null unless they are wanted.
  std::vector<Tensor> input_gradients() const {
    std::vector<Tensor> dx(executor_.inputs.size());
    if (wanted_ == Grads::kParams) return dx;
    for (size_t i = 0; i < dx.size(); ++i) dx[i] = executor_.tensor(sums_[i], 0, executor_.network.input(i));
    return dx;
  }

 private:
  /// Computes the first input of `step` again, in the memory of its gradient, if the step will read it. Does the same
  /// for `original`, the step's call in the primal pass, if there is one.
  void recompute_x(const Network::Node& step, LayerContext& c, std::optional<LayerContext>& original) const {
    const bool is_curved = original && step.traits.curvature == Curvature::kCurved;
    if (wanted_ == Grads::kInput && !is_curved) return;
    const Network::Node& producer = *executor_.layout.slots[values_[step.inputs.front()].storage].step;
    LayerContext again = executor_.context(producer);
    again.y = executor_.tensor(executor_.gradients, executor_.layout.slots[step.output].dx.front(), producer.out);
    c.x = c.inputs.front() = executor_.tensor(again.y.block(), 0, step.in);
    if (!original) return producer.layer->forward(again);

    LayerContext primal = executor_.primal->context(producer);
    again.primal = &primal;
    producer.layer->jvp(again);
    if (!is_curved) return;
    primal.y = c.math().temporary_like(primal.y);
    original->x = original->inputs.front() = executor_.tensor(primal.y.block(), 0, step.in);
    producer.layer->forward(primal);
  }

  /// Tells the layer where to read dy, and where to write the gradient of each input that needs one.
  void locate_gradients(const Network::Node& step, LayerContext& c) const {
    const PassLayout::Slot& slot = executor_.layout.slots[step.output];
    c.dy = executor_.tensor(sums_[step.output], 0, step.out);
    if (!has_factor_[step.output]) c.dy_factor = executor_.derivative(step);
    c.dinputs.resize(c.inputs.size());
    for (size_t i = 0; i < c.dinputs.size(); ++i) {
      if (!is_needed(step.inputs[i])) continue;
      const bool overwrites_dy = slot.dx[i] == PassLayout::kInPlace;
      c.dinputs[i] = overwrites_dy ? executor_.tensor(c.dy.block(), 0, c.inputs[i].shape)
                                   : executor_.tensor(executor_.gradients, slot.dx[i], c.inputs[i].shape);
    }
    c.dx = c.dinputs.front();
  }

  /// Makes the layer add the earlier gradients to dx and, if possible, apply the previous activation's derivative.
  void fuse_into_dx(const Network::Node& step, LayerContext& c) {
    const size_t input = values_[step.inputs.front()].storage;
    c.dx_epilogue.residual = std::exchange(sums_[input], {});
    const Network::Node* const before = executor_.layout.slots[input].step;
    const bool completes_dx = executor_.layout.slots[step.output].completes_dx;
    has_factor_[input] = before && completes_dx && !sums_bias_gradient(*before);
    if (has_factor_[input]) c.dx_epilogue.factor = executor_.derivative(*before);
  }

  /// Returns whether `step` may sum the gradient of a bias. That operation also applies its activation's derivative.
  bool sums_bias_gradient(const Network::Node& step) const {
    return wanted_ != Grads::kInput && !executor_.primal && step.traits.geometry && !step.spec.frozen;
  }

  const Executor& executor_;
  const std::vector<Network::Value>& values_;
  const Grads wanted_;
  std::vector<StridedPtr<float>> sums_;  // gradient of each value so far, indexed by its storage
  std::vector<bool> has_factor_;         // true if that sum includes the fused activation's derivative
};

std::vector<Tensor> Executor::backward(const std::vector<Tensor>& dy, Grads wanted, const Backward& run) const {
  BackwardPass pass(*this, wanted);
  for (size_t i = 0; i < network.outputs().size(); ++i)
    pass.add_gradient(network.outputs()[i], (i < dy.size() ? dy[i] : output_gradient(i)).block());
  for (auto step = network.steps().rbegin(); step != network.steps().rend(); ++step)
    if (pass.is_needed(step->output)) pass.run_step(*step, run);
  common.device.annotate({});
  return pass.input_gradients();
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
      // A bias does not occur in the Jacobian, so it gets no gradient here.
      for (size_t p = 0; p < c.gradients.size(); ++p)
        if (node.parameters[p].is_additive()) c.gradients[p] = {};
      run_double_backward(node, c);
    });
  });
  return curvatures;
}

std::vector<Tensor> Executor::backward_with(const Curvatures& curvatures, Grads wanted,
                                            const WithGradients& with_gradients) const {
  return backward({}, wanted, [&](const Network::Node& node, LayerContext& c) {
    with_gradients(node, c, [&] { run_backward(node, c); });
    for (size_t i = 0; i < c.dinputs.size() && curvatures.contains(&node); ++i)
      if (c.dinputs[i]) c.math().add(c.dinputs[i], curvatures.at(&node)[i]);
  });
}

}  // namespace agon
