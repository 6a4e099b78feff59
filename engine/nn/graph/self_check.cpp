// Compares a training step on a GPU with the CPU, and its replay from a graph with its eager run.
#include "engine/nn/graph/self_check.h"

#include <cmath>
#include <deque>

#include "engine/nn/graph/executor.h"
#include "kernels/runtime/cache_folder.h"

namespace agon {
namespace {

constexpr int64_t kReplicas = 2;

/// Runs training steps of a new model on noise. All steps queue equal operations, so that a GPU captures a graph.
class TrialStep {
 public:
  /// Receives a result [R, count] right after the operations that compute it have been queued.
  using Visit = std::function<void(const std::string& name, const StridedPtr<float>& data, int64_t count)>;

  TrialStep(const std::shared_ptr<Device>& device, const BatchedModel& like, bool intra_op)
      // With a small epsilon, Adam would follow the sign of a gradient that is only a rounding error.
      : model_(device, like.shared_network(),
               {.replicas = kReplicas,
                .intra_op = intra_op,
                .optimizer = {.kind = like.optimizer().options().kind, .learning_rate = 1, .epsilon = 1}}),
        initial_{model_.replica_weights(0), model_.replica_state(0)},
        trial_(device, 1),
        loss_(device, kReplicas, 1, {}),
        change_(device, kReplicas, like.network().parameters(), {}) {
    const Network& network = model_.network();
    const auto mixes = [](const Network::Node& node) {
      return node.traits.mixes_samples || node.traits.batch_statistics;
    };
    const int64_t batch = network.find(mixes) ? 4 : 2;
    labels_ = LabelBuffer(device, kReplicas, batch);
    for (size_t i = 0; i < network.inputs(); ++i) inputs_.emplace_back(device, kReplicas, batch, network.input(i));
  }

  const BatchedModel& model() const { return model_; }

  /// Queues a step from the initial weights. `trial` selects the noise.
  void run(uint64_t trial, const Visit& visit) {
    for (int64_t r = 0; r < kReplicas; ++r) model_.set_replica(r, initial_.weights, initial_.state);
    model_.optimizer().reset();
    trial_.set(std::vector{trial});
    seed_ = 0;
    forward(visit);
    backward(visit);
    if (model_.network().parameters() > 0) step(visit);
  }

 private:
  static std::string name(const char* what, const Network::Node& node) {
    return fmt::format("the {} of {}", what, node.spec.where);
  }
  RandomKey next_key() { return {.seed = ++seed_, .iteration = trial_.data()}; }

  /// Perturbs the weights, runs a forward pass on random inputs and labels, and visits each layer's output.
  void forward(const Visit& visit) {
    const Network& network = model_.network();
    Device& device = model_.device();
    const auto noise = [&](const Tensor& x) {
      visit("random numbers", randn(device, x, next_key()).block(), x.size_per_replica());
      return x;
    };
    if (const int64_t P = network.parameters(); P > 0)  // Zeros and equal replicas would hide faults.
      device.run(ops::Axpby{
          .replicas = kReplicas, .count = P, .x = noise(change_).block(), .y = model_.weights(), .a = 1, .b = 0.02f});
    BatchedModel::Pass pass{.key = next_key()};
    const Network::Node* labeled = network.find([](const Network::Node& node) { return node.traits.classes > 0; });
    pass.labels = randint(device, labels_, labeled ? labeled->traits.classes : 1, next_key());
    for (size_t i = 1; i < inputs_.size(); ++i) pass.inputs.push_back(noise(inputs_[i]));
    model_.select(noise(inputs_.front()), pass);
    model_.executor().forward([&](const Network::Node& node, LayerContext& c) {
      node.layer->forward(c);
      for (const StridedPtr<float>& y : {c.y.block(), c.epilogue.preactivation})
        if (y) visit(name("output", node), y, c.y.size_per_replica());
    });
  }

  /// Runs a loss on each output and then the backward pass, and visits each layer's input and weight gradients.
  void backward(const Visit& visit) {
    for (size_t i = 0; i < model_.network().outputs().size(); ++i) {
      const Tensor y = model_.output(i);
      const Tensor dy = model_.output_gradient(i);
      model_.device().run(ops::GanLoss{.kind = ops::GanLossKind::kNonSaturating,
                                       .role = ops::GanRole::kReal,
                                       .replicas = kReplicas,
                                       .batch = y.size_per_replica(),
                                       .classes = 0,
                                       .logits = y.block(),
                                       .labels = {},
                                       .dlogits = dy.block(),
                                       .loss = loss_.view().block(),
                                       .scale = 1.f / static_cast<float>(y.size_per_replica())});
      visit("the gradient of a loss", dy.block(), dy.size_per_replica());
    }
    const StridedPtr<float> gradients = model_.gradients();
    model_.executor().backward({}, Grads::kBoth, [&](const Network::Node& node, LayerContext& c) {
      randn(c.device, c.dy, next_key());  // Use a random dy, because the true one may vanish.
      Executor::writing_to(gradients)(node, c, [&] { node.layer->backward(c); });
      for (const Tensor& dx : c.dinputs)
        if (dx) visit(name("input gradient", node), dx.block(), dx.size_per_replica());
      visit_weights(visit, "weight gradient", node, gradients);
    });
  }

  /// Takes an optimizer step with random output gradients, and visits the change of the weights. An error in the step
  /// would be too small to notice in the weights themselves.
  void step(const Visit& visit) {
    Device& device = model_.device();
    for (size_t i = 0; i < model_.network().outputs().size(); ++i) {
      const Tensor dy = model_.output_gradient(i);
      const int64_t count = dy.size_per_replica();
      device.run(ops::RandomFill{.replicas = kReplicas,
                                 .count = count,
                                 .y = dy.block(),
                                 .stddev = 1 / std::sqrt(static_cast<float>(count)),
                                 .key = next_key()});
    }
    const int64_t P = model_.network().parameters();
    const StridedPtr<float> change = change_.view().block();
    device.run(ops::Axpby{.replicas = kReplicas, .count = P, .x = model_.weights(), .y = change, .a = 0.f});
    model_.optimizer().backward_and_step();
    device.run(ops::Axpby{.replicas = kReplicas, .count = P, .x = model_.weights(), .y = change, .a = -1.f});
    for (const Network::Node& node : model_.network().nodes()) visit_weights(visit, "optimizer's step", node, change);
  }

  static void visit_weights(const Visit& visit, const char* what, const Network::Node& node,
                            const StridedPtr<float>& arena) {
    const WeightRange range = node.weights();
    if (range.size() > 0) visit(name(what, node), {arena.data + range.begin, arena.stride}, range.size());
  }

  BatchedModel model_;
  const GeneratorWeights initial_;
  Buffer<uint64_t> trial_;
  const TensorBuffer loss_;    // [replicas, 1]
  const TensorBuffer change_;  // [replicas, parameters]
  LabelBuffer labels_;
  std::vector<TensorBuffer> inputs_;
  uint64_t seed_ = 0;
};

/// Throws Error(kRun) if the relative L2 error of the GPU's result `found` exceeds the tolerance. `reference` names the
/// source of `expected`, `name` the result, and `advice` a setting to try.
void compare(std::span<const float> found, std::span<const float> expected, const Device& gpu, const char* reference,
             const std::string& name, const char* advice) {
  constexpr double kTolerance = 0.01;  // relative L2 error
  constexpr double kFloor = 1e-2;      // magnitude below which the error counts as absolute
  double error = 0;                    // squared norm of the difference
  double size = 0;                     // squared norm of `expected`
  for (size_t i = 0; i < found.size(); ++i) {
    error += std::pow(double{found[i]} - expected[i], 2);
    size += std::pow(expected[i], 2) + kFloor * kFloor;
  }
  // Skip a reference that is not finite: a layer such as a square root is undefined on some random inputs.
  if (std::isfinite(size) && !(error <= kTolerance * kTolerance * size))
    fail(ErrorCode::kRun,
         "{} differs from {} in {} by {:.3g}%, expected at most {:g}%. A kernel of your own must compute every "
         "replica, on the stream that it is given, and return the error of its launch. Otherwise try {}, another GPU "
         "or driver, or the device \"cpu\", and please report this with the output of `agon info`",
         gpu.name(), reference, name, 100 * std::sqrt(error / size), 100 * kTolerance, advice);
}

/// Runs a step on the CPU and on the GPU, compares each intermediate result, and returns the results' names. After each
/// comparison the GPU continues with the CPU's values, so that rounding errors neither grow nor flip a ReLU.
std::vector<std::string> compare_with_cpu(TrialStep& tested) {
  const BatchedModel& model = tested.model();
  Device& gpu = model.device();
  const std::shared_ptr<Device> cpu = open_device("cpu");
  TrialStep reference(cpu, model, /*intra_op=*/true);
  if (const std::vector<float> frozen = to_host<float>(gpu, model.frozen(), model.network().frozen()); !frozen.empty())
    cpu->upload(reference.model().frozen(), frozen.data(), frozen.size() * sizeof(float));

  std::deque<std::vector<float>> results;
  reference.run(0, [&](const std::string&, const StridedPtr<float>& data, int64_t count) {
    for (int64_t r = 0; r < kReplicas; ++r) results.push_back(to_host<float>(*cpu, data.at(r), count));
  });
  std::vector<std::string> names;
  tested.run(0, [&](const std::string& name, const StridedPtr<float>& data, int64_t count) {
    for (int64_t r = 0; r < kReplicas; ++r) {
      compare(to_host<float>(gpu, data.at(r), count), results.front(), gpu, "the CPU",
              fmt::format("{}, replica {},", name, r), "AGON_CUDA_ALGO=tiles, which avoids cuBLAS and cuDNN");
      gpu.upload(data.at(r), results.front().data(), count * sizeof(float));
      results.pop_front();
    }
    names.push_back(name);
  });
  return names;
}

/// Compares the replay of a CUDA graph on new noise with an eager run, on evenly spaced elements of each result. The
/// comparison has a tolerance, because a user's kernel may add with atomics in any order.
void compare_with_replay(TrialStep& tested, const std::vector<std::string>& names) {
  constexpr int64_t kSamples = 256;  // elements compared per result and replica
  constexpr int64_t kFloatsPerResult = kReplicas * kSamples;
  Device& gpu = tested.model().device();
  const Buffer<float> graph_samples(tested.model().shared_device(), std::ssize(names) * kFloatsPerResult);
  const Buffer<float> eager_samples(tested.model().shared_device(), graph_samples.size());
  // Runs the step on the noise of `trial`, copies evenly spaced elements of each result to `samples`, and returns them.
  const auto run_and_sample = [&](uint64_t trial, const Buffer<float>& samples) {
    float* to = samples.data();
    tested.run(trial, [&](const std::string&, const StridedPtr<float>& data, int64_t count) {
      const int64_t min_step = (count + kSamples - 1) / kSamples;
      const int64_t step = min_step | 1;  // An odd stride visits different channels.
      // Axpby serves as a strided copy of every step-th element.
      gpu.run(ops::Axpby{.replicas = kReplicas,
                         .count = 1,
                         .x = data,
                         .y = {to, kSamples},
                         .a = 0.f,
                         .b = 1.f,
                         .intra_op = false,
                         .rows = (count + step - 1) / step,
                         .x_step = step,
                         .y_step = 1});
      to += kFloatsPerResult;
    });
    return samples.host();
  };
  // The device captures a graph when it sees the same operations with the same buffers again. So the second run below
  // uses a graph, and the third, with another buffer, is eager. An operation that is missing from the graph leaves the
  // results of trial 1 in `graph_samples`, which the comparison then detects.
  run_and_sample(1, graph_samples);
  const std::vector<float> replayed = run_and_sample(2, graph_samples);
  const std::vector<float> eager = run_and_sample(2, eager_samples);
  for (size_t i = 0; i < names.size(); ++i)
    compare({&replayed[i * kFloatsPerResult], kFloatsPerResult}, {&eager[i * kFloatsPerResult], kFloatsPerResult}, gpu,
            "its eager run", "a graph's replay of " + names[i], "AGON_CUDA_GRAPHS=0");
}

}  // namespace

void self_check(const BatchedModel& model) try {
  if (!model.device().properties().is_gpu() || model.capacity() == 0 || !is_self_check_enabled()) return;
  TrialStep tested(model.shared_device(), model, model.intra_op());
  const std::vector<std::string> names = compare_with_cpu(tested);
  if (env_var("AGON_CUDA_GRAPHS") != "0") compare_with_replay(tested, names);
} catch (const Error& error) {
  if (error.code() != ErrorCode::kRun) throw;
  fail(ErrorCode::kRun, "self-check failed: {}. AGON_SELF_CHECK=0 trains all the same", error.what());
}

}  // namespace agon
