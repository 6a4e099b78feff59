// A model with fixed weights computes what an ordinary one does, also after its weights or its state have changed.
#include "kernels/runtime/counting_device.h"
#include "tests/engine/nn/model_case.h"

namespace agon {
namespace folded_weights_test {

using namespace models;

struct Graph {
  const char* layers;
  Shape input;
  int64_t operations;  // of a pass with folded weights
};
const Graph kGraphs[] = {
    {"linear 40; batch_norm; relu; linear 33 bias=false; batch_norm affine=false; tanh", {1, 1, 70}, 2},
    {"conv2d 20 kernel_size=3 padding=1; batch_norm eps=0.1; leaky_relu 0.2", {6, 5, 3}, 1},
    {"conv2d 40 kernel_size=3 padding=1 groups=2; batch_norm name=n; add inputs=n,input; relu", {5, 5, 40}, 1},
    {"conv2d 48 kernel_size=3 padding=1 bias=false; batch_norm", {16, 16, 40}, 1},
    {"conv_transpose2d 24 kernel_size=4 stride=2 padding=1; batch_norm; relu; conv2d 3 kernel_size=3", {4, 4, 50}, 2},
    {"conv_transpose2d 3 kernel_size=4 stride=2 padding=1; batch_norm; tanh", {9, 9, 16}, 1},
    {"conv_transpose2d 6 kernel_size=2 groups=2; batch_norm", {3, 3, 4}, 2},
    {"conv2d 5 kernel_size=1; relu; batch_norm", {3, 3, 4}, 2},
    {"conv2d 5 kernel_size=1 name=a; batch_norm name=b; cat inputs=a,b", {3, 3, 4}, 4},
    {"conv2d 9 kernel_size=3 spectral_norm=true; batch_norm; conv_transpose2d 4 kernel_size=2 spectral_norm=true",
     {5, 4, 3},
     3},
    {"equalized_conv2d 9 kernel_size=3; batch_norm; flatten; equalized_linear 7", {5, 4, 3}, 4},
    {"conv2d 9 kernel_size=1; conditional_batch_norm 3", {2, 2, 3}, 3},
    {"adaptive_avg_pool2d 1 name=w; modulated_conv2d 6 inputs=input,w", {4, 4, 5}, 12}};

Case case_of(const Graph& graph, int64_t batch) {
  return Case({graph.layers, nlohmann::json{graph.layers}.dump(), graph.input, batch}, /*replicas=*/2);
}

TEST(FoldedWeights, FollowEveryChangeOfTheModel) {
  for (const Graph& graph : kGraphs)
    for (const int64_t batch : {2, 70}) {
      SCOPED_TRACE(fmt::format("{}, batch {}", graph.layers, batch));
      const Case c = case_of(graph, batch);
      const auto device = test_device(2);
      const ModelOptions options{.intra_op = true, .trains = false};
      BatchedModel fixed(device, c.network, options), ordinary(device, c.network, options);
      BatchedModel other(device, c.network, options);
      other.set_replica(0, c.weights[0], c.state[0]);
      fixed.fix_weights();
      TensorBuffer x(device, 1, batch, graph.input);
      x.set(c.single(0).x);
      LabelBuffer labels(device, 1, batch);
      labels.set(c.single(0).labels);
      const std::function<void(BatchedModel&)> changes[] = {
          [&](BatchedModel& model) { model.set_replica(0, c.weights[0], c.state[0]); },
          [&](BatchedModel&) {},
          [&](BatchedModel& model) { model.set_replica(0, c.weights[1], c.state[1]); },
          [&](BatchedModel& model) { model.forward(x, {.calibration_momentum = 0.5, .labels = labels}); },
          [&](BatchedModel& model) { model.copy_from(other, 0, 1); },
          [&](BatchedModel& model) {
            model.unfix_weights();
            device->run(ops::Axpby{1, c.network->parameters(), model.weights(), model.weights(), 0, 0.5f});
          }};
      for (const auto& change : changes) {
        const auto output = [&](BatchedModel& model) {
          change(model);
          return to_host(*device, model.forward(x, {.training = false, .labels = labels}));
        };
        const std::vector<float> expected = output(ordinary);
        expect_near(output(fixed), {expected.begin(), expected.end()}, 2e-5, "y");
      }
    }
}

TEST(FoldedWeights, AreComputedOnce) {
  for (const Graph& graph : kGraphs) {
    const auto device = std::make_shared<CountingDevice>();
    BatchedModel model(device, case_of(graph, 2).network, {.trains = false});
    model.fix_weights();
    const TensorBuffer x(device, 1, 2, graph.input);
    const LabelBuffer labels(device, 1, 2);
    model.forward(x, {.training = false, .labels = labels});
    const int64_t before = device->total().launches;
    model.forward(x, {.training = false, .labels = labels});
    EXPECT_EQ(device->total().launches - before, graph.operations) << graph.layers;
  }
}

}  // namespace folded_weights_test
}  // namespace agon
