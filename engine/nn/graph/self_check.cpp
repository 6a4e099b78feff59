// After each comparison the GPU goes on with the CPU's values, so that rounding errors neither grow nor flip a ReLU.
#include "engine/nn/graph/self_check.h"

#include <cmath>
#include <deque>

#include "engine/nn/graph/executor.h"
#include "kernels/runtime/cache_folder.h"

namespace agon {
namespace {

/// Runs a step of a model with one replica, and passes each result to `visit`.
void visit_step(BatchedModel& model,
                const std::function<void(const std::string& name, float* data, int64_t count)>& visit) {
  constexpr int64_t kBatch = 4;
  const Network& network = model.network();
  Device& device = model.device();
  uint64_t seed = 0;
  const auto show = [&](const std::string& name, const Tensor& x) {
    if (x) visit(name, x.data, x.size_per_replica());
  };
  std::deque<TensorBuffer> buffers;
  const auto noise = [&](int64_t batch, const Shape& shape) {
    const Tensor x = buffers.emplace_back(model.shared_device(), 1, batch, shape);
    randn(device, x, {.seed = ++seed});
    show("random numbers", x);
    return x;
  };
  const int64_t P = network.parameters();
  if (P > 0) device.run(ops::Axpby{1, P, noise(P, {}).block(), model.weights(), 1, 0.02f});  // Zeros would hide faults.

  BatchedModel::Pass pass{.key = {.seed = ++seed}};
  const LabelBuffer labels(model.shared_device(), 1, kBatch);
  const Network::Node* const labeled = network.find([](const Network::Node& node) { return node.traits.classes > 0; });
  pass.labels = randint(device, labels, labeled ? labeled->traits.classes : 1, {.seed = ++seed});
  for (size_t i = 1; i < network.inputs(); ++i) pass.inputs.push_back(noise(kBatch, network.input(i)));
  model.select(noise(kBatch, network.input()), pass);
  const Executor executor = model.executor();
  const auto name = [](const char* what, const Network::Node& node) {
    return fmt::format("the {} of {}", what, node.spec.where);
  };
  executor.forward([&](const Network::Node& node, LayerContext& c) {
    node.layer->forward(c);
    show(name("output", node), c.y);
    if (c.epilogue.preactivation) visit(name("output", node), c.epilogue.preactivation.data, c.y.size_per_replica());
  });

  const Tensor loss = noise(1, {});
  const auto compute_loss = [&] {
    for (size_t i = 0; i < network.outputs().size(); ++i) {
      const Tensor y = model.output(i), dy = model.output_gradient(i);
      device.run(ops::GanLoss{ops::GanLossKind::kNonSaturating,
                              ops::GanRole::kReal,
                              1,
                              y.size_per_replica(),
                              /*classes=*/0,
                              y.block(),
                              {},
                              dy.block(),
                              loss.block(),
                              1.f / static_cast<float>(y.size_per_replica())});
      show("the gradient of a loss", dy);
    }
  };
  compute_loss();
  const StridedPtr<float> gradients = model.gradients();
  executor.backward({}, Grads::kBoth, [&](const Network::Node& node, LayerContext& c) {
    randn(device, c.dy, {.seed = ++seed});  // The true gradient may vanish.
    Executor::writing_to(gradients)(node, c, [&] { node.layer->backward(c); });
    for (const Tensor& dx : c.dinputs) show(name("input gradient", node), dx);
    visit(name("weight gradient", node), gradients.data + node.weights().begin, node.weights().size());
  });
  if (P == 0) return;
  compute_loss();
  model.optimizer().backward_and_step();
  visit("the optimizer's step of the " + network.name(), model.weights().data, P);
}

}  // namespace

void self_check(const BatchedModel& model) {
  constexpr double kTolerance = 0.01, kFloor = 1e-2;  // relative, and the size below which values count as zero
  Device& gpu = model.device();
  if (!gpu.properties().is_gpu() || model.capacity() == 0 || !is_self_check_enabled()) return;
  // With a small epsilon, Adam would follow the sign of a gradient that is only a rounding error.
  const ModelOptions options{.intra_op = true,
                             .optimizer = {.kind = model.optimizer().options().kind, .learning_rate = 1, .epsilon = 1}};
  BatchedModel reference(open_device("cpu"), model.shared_network(), options),
      tested(model.shared_device(), model.shared_network(), options);
  tested.set_replica(0, reference.replica_weights(0), reference.replica_state(0));
  if (const std::vector<float> frozen = to_host<float>(gpu, tested.frozen(), model.network().frozen()); !frozen.empty())
    reference.device().upload(reference.frozen(), frozen.data(), frozen.size() * sizeof(float));

  std::deque<std::vector<float>> results;
  visit_step(reference, [&](const std::string&, float* data, int64_t count) {
    results.push_back(to_host<float>(reference.device(), data, count));
  });
  visit_step(tested, [&](const std::string& name, float* data, int64_t count) {
    const std::vector<float>&expected = results.front(), found = to_host<float>(gpu, data, count);
    double error = 0, size = 0;
    for (int64_t i = 0; i < count; ++i) {
      error += std::pow(double{found[i]} - expected[i], 2);
      size += std::pow(expected[i], 2) + kFloor * kFloor;
    }
    if (std::isfinite(size) && !(error <= kTolerance * kTolerance * size))  // A layer need not be defined on noise.
      fail(ErrorCode::kRun,
           "self-check failed: {} differs from the CPU in {} by {:.3g}%, expected at most {:g}%. Try "
           "AGON_CUDA_ALGO=tiles, which avoids cuBLAS and cuDNN, another GPU or driver, or --device cpu; please report "
           "this with the output of `agon info`. AGON_SELF_CHECK=0 trains all the same",
           gpu.name(), name, 100 * std::sqrt(error / size), 100 * kTolerance);
    gpu.upload(data, expected.data(), expected.size() * sizeof(float));
    results.pop_front();
  });
}

}  // namespace agon
