#include "engine/nn/graph/gradcheck.h"

#include <algorithm>
#include <cmath>

#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/executor.h"
#include "engine/nn/graph/self_check.h"
#include "kernels/runtime/counting_device.h"

namespace agon {
namespace {

/// Allocates memory filled with a known pattern, and runs no operations. A changed pattern therefore reveals a layer
/// that writes to its tensors directly.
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

/// Compares the gradients of a network's backward pass with central differences of the loss sum(y dy), for random dy.
class GradientCheck {
 public:
  GradientCheck(const std::shared_ptr<Device>& device, const std::shared_ptr<const Network>& network, double tolerance)
      : device_(*device), network_(*network), tolerance_(tolerance), probe_(device, network, R, B) {}

  /// Throws Error(kUsage) at the first gradient that differs.
  void run() {
    randomize();
    run_backward_passes();
    for (const Variable& variable : variables()) check_variable(variable);
  }

 private:
  static constexpr int64_t R = 2;
  static constexpr int64_t B = 3;
  static constexpr int64_t kElements = 32;  // checked in each variable, at most

  /// Perturbs the weights, draws the inputs, and lets the layers' state settle.
  void randomize() {
    BatchedModel& model = probe_.model;
    for (int64_t r = 0; r < R; ++r) {  // A gain of exactly 1 would hide a missing factor.
      std::vector<float> weights = model.replica_weights(r);
      for (float& w : weights) w += static_cast<float>(random_.uniform() - 0.5) * (0.1f + std::abs(w));
      model.set_replica(r, weights, model.replica_state(r));
    }
    for (uint32_t i = 0; i < network_.inputs(); ++i) randn(device_, probe_.inputs[i], {.seed = 2, .draw = i});
    for (int i = 0; i < 100 && network_.state() > 0; ++i) probe_.forward();  // until power iterations have converged
  }

  /// Draws dy and backpropagates it twice. The second pass finds layers that add to what they should overwrite.
  void run_backward_passes() {
    dy_.resize(network_.outputs().size());
    for (int pass = 0; pass < 2; ++pass) {
      probe_.forward();
      for (uint32_t i = 0; i < dy_.size(); ++i)
        dy_[i] = to_host(device_, randn(device_, probe_.model.output_gradient(i), {.seed = 3, .draw = i}));
      probe_.model.backward(Grads::kBoth);
    }
  }

  /// Returns the trained parameters, the last layer's first, and then the inputs that have a gradient.
  std::vector<Variable> variables() {
    BatchedModel& model = probe_.model;
    std::vector<Variable> list;
    for (auto node = network_.nodes().rbegin(); node != network_.nodes().rend(); ++node)
      for (size_t p = 0; p < node->parameters.size(); ++p) {
        const Parameter& parameter = node->parameters[p];
        if (!parameter.trained()) continue;
        const auto slice_of = [&](StridedPtr<float> arena) {
          return Tensor{arena.data + node->offsets[p], R, parameter.size(), {}, arena.stride};
        };
        list.push_back({.name = node->name_of(parameter),
                        .values = slice_of(model.weights()),
                        .gradient = to_host(device_, slice_of(model.gradients()))});
      }
    for (size_t i = 0; i < network_.inputs(); ++i)
      if (const Tensor dx = model.input_gradient(i))
        list.push_back(
            {.name = network_.values()[i].name, .values = probe_.inputs[i], .gradient = to_host(device_, dx)});
    return list;
  }

  /// Checks all elements of a small variable, or the last one and a random sample of a large one.
  void check_variable(const Variable& variable) {
    const int64_t count = R * variable.values.size_per_replica();
    const double largest = std::max(std::ranges::max(variable.gradient), -std::ranges::min(variable.gradient));
    if (count <= kElements) {
      for (int64_t i = 0; i < count; ++i) check_element(variable, i, largest);
      return;
    }
    check_element(variable, count - 1, largest);
    for (int64_t k = 1; k < kElements; ++k) check_element(variable, random_.randint(count), largest);
  }

  /// Checks element `i` of a variable. The tolerance is relative to the `largest` magnitude in its gradient.
  void check_element(const Variable& variable, int64_t i, double largest) {
    const int64_t size = variable.values.size_per_replica();
    float* const element = variable.values.block().at(i / size) + i % size;
    const float x = to_host<float>(device_, element, 1)[0];
    const double found = variable.gradient[i];
    std::vector<double> slopes;
    // Try central differences with several step sizes h, since a large step may cross a kink, as of ReLU.
    const auto agrees = [&](float h) {
      const double above = loss_with(element, x + h);
      const double below = loss_with(element, x - h);
      slopes.push_back((above - below) / (double{x + h} - (x - h)));
      const double rounding_error = 1e-7 * std::sqrt(squares_) / h;
      return std::abs(slopes.back() - found) <= tolerance_ * largest + rounding_error;
    };
    if (std::ranges::none_of(std::array{1e-2f, 1e-3f, 1e-4f}, agrees))
      fail(ErrorCode::kUsage,
           "gradcheck() expected the gradient {:.4g} for element {} of \"{}\" in replica {} of the {}, got {:.4g} "
           "from backward()",
           slopes[1], i % size, variable.name, i / size, network_.name(), found);
    device_.upload(element, &x, sizeof(x));
  }

  /// Sets `element` in device memory to `value`, and returns the loss. Updates squares_.
  double loss_with(float* element, float value) {
    device_.upload(element, &value, sizeof(value));
    probe_.forward();
    double loss = 0;
    squares_ = 0;
    for (size_t i = 0; i < dy_.size(); ++i)
      for (size_t j = 0; const double y : to_host(device_, probe_.model.output(i))) {
        loss += y * dy_[i][j++];
        squares_ += y * y;
      }
    return loss;
  }

  Device& device_;
  const Network& network_;
  const double tolerance_;
  Probe probe_;
  HostRandom random_{1, RandomStream::kInit};
  std::vector<std::vector<float>> dy_;  // for each output
  double squares_ = 0;                  // sum of the squared outputs, which sets the loss's rounding error
};

}  // namespace

void check_layers_queue(const std::shared_ptr<const Network>& network) {
  const auto device = std::make_shared<PatternDevice>();
  Probe probe(device, network, 1, 1);
  probe.forward(/*saves_activations=*/false);
  // This device computes nothing, so the backward pass can reuse the memory of the inference pass. Saving the
  // activations of a deep network would take far more memory.
  const Executor forward = probe.model.executor();
  PassLayout layout(*network, /*batch=*/1, /*groups=*/1, /*backward=*/true);
  for (size_t i = 0; i < layout.slots.size(); ++i) {
    PassLayout::Slot& slot = layout.slots[i];
    slot.y = forward.layout.slots[i].y;
    slot.saved = forward.layout.slots[i].saved;
    if (slot.preactivation) slot.preactivation = slot.y;
  }
  const Buffer<float> gradients(device, layout.gradients);
  const Executor backward{.network = *network,
                          .layout = layout,
                          .common = forward.common,
                          .inputs = forward.inputs,
                          .weights = forward.weights,
                          .state = forward.state,
                          .frozen = forward.frozen,
                          .activations = forward.activations,
                          .gradients = {gradients.data(), layout.gradients}};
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
  if (!device->holds_data())
    fail(ErrorCode::kUsage, "gradcheck() expected a device that computes, got one for dry runs");
  check_layers_queue(network);
  GradientCheck(device, network, tolerance).run();
}

}  // namespace agon
