#include "engine/nn/graph/gradcheck.h"

#include <algorithm>
#include <cmath>

#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/executor.h"
#include "kernels/runtime/counting_device.h"

namespace agon {
namespace {

/// Runs no operation, but has memory, which therefore keeps its pattern unless somebody else writes to it.
struct PatternDevice final : CountingDevice {
  static float pattern(size_t i) { return static_cast<float>(i % 251) / 100 - 1.255f; }
  void* allocate(size_t bytes) override {
    std::vector<float>& block = blocks.emplace_back((bytes + 3) / 4);
    for (size_t i = 0; i < block.size(); ++i) block[i] = pattern(i);
    return block.data();
  }
  std::vector<std::vector<float>> blocks;
};

/// Holds a model, and the arguments of a pass.
struct Probe {
  Probe(const std::shared_ptr<Device>& device, const std::shared_ptr<const Network>& network, int64_t R, int64_t B)
      : model(device, network, {.replicas = R, .optimizer = {.kind = OptimizerKind::kSgd}, .init = Init::kTorch}),
        labels(device, R, B) {
    for (size_t i = 0; i < network->inputs(); ++i) inputs.emplace_back(device, R, B, network->input(i));
  }
  void forward(bool saves_activations = true) {
    model.forward(inputs[0], {.labels = labels,
                              .key = {.seed = 1},
                              .inputs = {inputs.begin() + 1, inputs.end()},
                              .saves_activations = saves_activations});
  }

  BatchedModel model;
  LabelBuffer labels;
  std::vector<TensorBuffer> inputs;
};

/// Holds a tensor to differentiate by, and what the backward pass has computed for it.
struct Variable {
  std::string name;
  Tensor values;
  std::vector<float> gradient;
};

}  // namespace

void check_layers_queue(const std::shared_ptr<const Network>& network) {
  const auto device = std::make_shared<PatternDevice>();
  Probe probe(device, network, 1, 1);
  probe.forward(/*saves_activations=*/false);
  // As nothing is computed, the backward pass can do with that memory too. A deep network's activations are far larger.
  const Executor forward = probe.model.executor();
  PassLayout layout(*network, /*batch=*/1, /*groups=*/1, /*backward=*/true);
  for (size_t i = 0; i < layout.slots.size(); ++i) {
    PassLayout::Slot& slot = layout.slots[i];
    slot.y = forward.layout.slots[i].y;
    slot.saved = forward.layout.slots[i].saved;
    if (slot.preactivation) slot.preactivation = slot.y;
  }
  const Buffer<float> gradients(device, layout.gradients);
  const Executor backward{*network,
                          layout,
                          forward.common,
                          forward.inputs,
                          forward.weights,
                          forward.state,
                          forward.frozen,
                          forward.activations,
                          {gradients.data(), layout.gradients}};
  backward.backward_with({}, Grads::kBoth, Executor::writing_to(probe.model.gradients()));
  for (const std::vector<float>& block : device->blocks)
    for (size_t i = 0; i < block.size(); ++i)
      if (block[i] != PatternDevice::pattern(i))
        fail(ErrorCode::kUsage,
             "a layer of the {} writes to its tensors directly, but operations run later, on a GPU, or not at all in a "
             "dry run; move its loop into a kernel for LayerContext::launch()",
             network->name());
}

void gradcheck(const std::shared_ptr<Device>& device, const std::shared_ptr<const Network>& network, double tolerance) {
  constexpr int64_t R = 2, B = 3, kElements = 32;
  if (!device->holds_data())
    fail(ErrorCode::kUsage, "gradcheck() expected a device that computes, got one for dry runs");
  check_layers_queue(network);
  Probe probe(device, network, R, B);
  BatchedModel& model = probe.model;
  HostRandom random(1, RandomStream::kInit);
  for (int64_t r = 0; r < R; ++r) {  // A gain of exactly 1 would hide a missing factor.
    std::vector<float> weights = model.replica_weights(r);
    for (float& w : weights) w += static_cast<float>(random.uniform() - 0.5) * (0.1f + std::abs(w));
    model.set_replica(r, weights, model.replica_state(r));
  }
  for (uint32_t i = 0; i < network->inputs(); ++i) randn(*device, probe.inputs[i], {.seed = 2, .draw = i});
  for (int i = 0; i < 100 && network->state() > 0; ++i) probe.forward();  // until power iterations have converged

  std::vector<std::vector<float>> dy(network->outputs().size());
  for (int pass = 0; pass < 2; ++pass) {  // The second finds layers that add to what they should overwrite.
    probe.forward();
    for (uint32_t i = 0; i < dy.size(); ++i)
      dy[i] = to_host(*device, randn(*device, model.output_gradient(i), {.seed = 3, .draw = i}));
    model.backward(Grads::kBoth);
  }
  std::vector<Variable> variables;
  for (auto node = network->nodes().rbegin(); node != network->nodes().rend(); ++node)
    for (size_t p = 0; p < node->parameters.size(); ++p) {
      const auto in = [&](StridedPtr<float> arena) {
        return Tensor{arena.data + node->offsets[p], R, node->parameters[p].size(), {}, arena.stride};
      };
      if (node->parameters[p].trained())
        variables.push_back(
            {node->name_of(node->parameters[p]), in(model.weights()), to_host(*device, in(model.gradients()))});
    }
  for (size_t i = 0; i < network->inputs(); ++i)
    if (const Tensor dx = model.input_gradient(i))
      variables.push_back({network->values()[i].name, probe.inputs[i], to_host(*device, dx)});

  double squares = 0;  // of the terms of the loss, which determine its rounding error
  const auto loss_with = [&](float* element, float value) {
    device->upload(element, &value, sizeof(value));
    probe.forward();
    double loss = squares = 0;
    for (size_t i = 0; i < dy.size(); ++i)
      for (size_t j = 0; const double y : to_host(*device, model.output(i))) {
        loss += y * dy[i][j++];
        squares += y * y;
      }
    return loss;
  };
  for (const auto& [name, values, gradient] : variables) {
    const int64_t size = values.size_per_replica();
    const double largest = std::max(std::ranges::max(gradient), -std::ranges::min(gradient));
    for (int64_t k = 0; k < std::min(kElements, R * size); ++k) {
      const int64_t i = R * size <= kElements ? k : k == 0 ? R * size - 1 : random.randint(R * size);
      float* const element = values.block().at(i / size) + i % size;
      const float x = to_host<float>(*device, element, 1)[0];
      const double found = gradient[i];
      std::vector<double> slopes;
      const auto agrees = [&](float h) {  // A smaller step may avoid a kink.
        slopes.push_back((loss_with(element, x + h) - loss_with(element, x - h)) / (double{x + h} - (x - h)));
        return std::abs(slopes.back() - found) <= tolerance * largest + 1e-7 * std::sqrt(squares) / h;
      };
      if (std::ranges::none_of(std::array{1e-2f, 1e-3f, 1e-4f}, agrees))
        fail(ErrorCode::kUsage,
             "gradcheck() expected the gradient {:.4g} for element {} of \"{}\" in replica {} of the {}, got {:.4g} "
             "from backward()",
             slopes[1], i % size, name, i / size, network->name(), found);
      device->upload(element, &x, sizeof(x));
    }
  }
}

}  // namespace agon
