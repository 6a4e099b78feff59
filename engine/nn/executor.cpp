#include "engine/nn/executor.h"

#include <algorithm>

namespace agon {
namespace {

/// The next multiple of 64 bytes.
int64_t whole_lines(int64_t floats) { return (floats + 15) / 16 * 16; }

}  // namespace

PassLayout::PassLayout(const Network& network, int64_t batch, int64_t groups, bool backward)
    : batch(batch), groups(groups) {
  int64_t largest = network.input().size();
  int64_t previous = -1;
  const Network::Step* before = nullptr;
  for (const Network::Step& step : network.steps()) {
    Place place{.y = activations, .saved = 0, .in_place = false};
    const bool may_overwrite = previous >= 0 && before && !before->layer->keeps_output();
    if (step.view) {
      place.y = previous;
    } else {
      if (step.layer->in_place() && may_overwrite)
        place.y = previous, place.in_place = true;
      else
        activations += whole_lines(step.out.size() * batch);
      place.saved = activations;
      activations += whole_lines(step.layer->saved_floats(step.in, batch, groups));
      before = &step;
    }
    largest = std::max(largest, step.out.size());
    scratch = std::max(scratch, step.layer->scratch_floats(batch, groups));
    previous = place.y;
    places.push_back(place);
  }
  gradient = backward ? whole_lines(largest * batch) : 0;
  scratch = backward ? 2 * gradient + whole_lines(scratch) : 0;
}

Tensor Executor::tensor(const StridedPtr<float>& memory, int64_t offset, const Shape& shape) const {
  return {memory.data + offset, common.replicas, common.batch, shape, memory.stride};
}

Tensor Executor::output(size_t step) const {
  const int64_t offset = layout.places[step].y;
  const Shape& shape = network.steps()[step].out;
  if (offset >= 0) return tensor(activations, offset, shape);
  Tensor input = common.x;
  input.shape = shape;
  return input;
}

Tensor Executor::output_gradient() const { return tensor(scratch, 0, network.output()); }

LayerContext Executor::call(size_t index) const {
  const Network::Step& step = network.steps()[index];
  LayerContext c = common;
  if (index > 0) c.x = output(index - 1);
  c.x.shape = step.in;
  c.y = output(index);
  for (size_t i = 0; i < step.parameters.size(); ++i) {
    const StridedPtr<float>& arena = step.parameters[i].trained() ? weights : state;
    c.parameters.push_back({arena.data + step.offsets[i], arena.stride});
  }
  c.saved = {activations.data + layout.places[index].saved, activations.stride};
  c.scratch = {scratch.data + 2 * layout.gradient, scratch.stride};
  c.key.draw += step.number;
  return c;
}

void Executor::forward() const {
  for (size_t i = 0; i < network.steps().size(); ++i) {
    if (network.steps()[i].view) continue;
    LayerContext c = call(i);
    const std::optional<LayerContext> first = call_at(i);
    c.at = first ? &*first : nullptr;
    network.steps()[i].layer->forward(c);
  }
}

std::optional<LayerContext> Executor::call_at(size_t step) const {
  return at ? std::optional<LayerContext>(at->call(step)) : std::nullopt;
}

Tensor Executor::backward(const Tensor& dy, Grads wanted, const Backward& run) const {
  const std::vector<Network::Step>& steps = network.steps();
  // With Grads::kParams nothing is computed below the first layer that has weights to learn.
  size_t last = 0;
  if (wanted == Grads::kParams)
    while (last < steps.size() &&
           (steps[last].view || std::none_of(steps[last].parameters.begin(), steps[last].parameters.end(),
                                             [](const Parameter& p) { return p.trained(); })))
      ++last;

  Tensor gradient = dy;
  int64_t free_buffer = dy.data == output_gradient().data ? 1 : 0;
  for (size_t i = steps.size(); i-- > last;) {
    const Network::Step& step = steps[i];
    if (step.view) {
      gradient.shape = step.in;
      continue;
    }
    LayerContext c = call(i);
    const std::optional<LayerContext> first = call_at(i);
    if (first) c.at = &*first, c.y = first->y;
    c.dy = gradient;
    c.dy.shape = step.out;
    if (i > last || wanted != Grads::kParams) {
      if (layout.places[i].in_place) {
        c.dx = gradient;
        c.dx.shape = step.in;
      } else {
        c.dx = tensor(scratch, free_buffer * layout.gradient, step.in);
        free_buffer = 1 - free_buffer;
      }
    }
    run(step, c);
    gradient = c.dx;
  }
  return wanted == Grads::kParams ? Tensor{} : gradient;
}

}  // namespace agon
