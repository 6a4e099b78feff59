// Compares fused networks with the same layers, each run by itself, and random graphs with double precision.
#include <fmt/ranges.h>

#include <set>

#include "tests/engine/nn/model_case.h"
#include "tests/support/penalty.h"

namespace agon {
namespace fusion_test {

using namespace models;

std::string conv(int channels, int kernel, const std::string& more = "") {
  return fmt::format(R"({{"layer":"conv2d","out_channels":{},"kernel_size":{},"padding":{}{}}})", channels, kernel,
                     kernel / 2, more);
}
std::string list(const std::vector<std::string>& layers) { return fmt::format("[{}]", fmt::join(layers, ",")); }
std::string residual(const std::vector<std::string>& body) {
  return R"({"layer":"residual","body":)" + list(body) + "}";
}
std::string excitation(int channels, const std::string& frozen = R"(,"frozen":true)") {
  return R"({"layer":"mul","branches":[[],)" +
         list({R"("adaptive_avg_pool2d 1")", conv(9, 1, frozen), R"("relu")", conv(channels, 1, frozen),
               R"("hardsigmoid")"}) +
         "]}";
}
const std::string kBlur = R"({"layer":"avg_pool2d","kernel_size":2,"stride":1})", kRelu = R"("relu")",
                  kHardswish = R"("hardswish")", kFrozen = R"(,"frozen":true)";

struct Graph {
  const char* name;
  std::vector<std::string> layers;
  Shape input;
  size_t steps, steps_if_twice_differentiable;
};
const Graph kGraphs[] = {
    {"activations", {conv(20, 3), kHardswish, conv(4, 1), R"("tanh")", conv(3, 3), kRelu, conv(1, 1)}, {6, 7, 3}, 4, 6},
    {"residual sums",
     {conv(8, 1), kRelu, residual({conv(5, 3), kRelu, conv(8, 1)}), kRelu, residual({conv(8, 3)})},
     {6, 7, 2},
     4,
     4},
    {"a value with two readers",
     {conv(4, 1, R"(,"name":"a")"), R"({"layer":"relu","name":"b"})", R"({"layer":"cat","inputs":["a","b"]})"},
     {3, 3, 2},
     3,
     3},
    {"dense",
     {R"("linear 24")", kHardswish, residual({R"("linear 24")"}), R"("leaky_relu 0.3")", R"("linear 3")"},
     {1, 1, 5},
     3,
     4},
    {"spectral norm",
     {conv(6, 3, R"(,"spectral_norm":true)"), kRelu, conv(2, 1, R"(,"spectral_norm":true)")},
     {4, 4, 3},
     2,
     2},
    {"groups",
     {conv(6, 3, R"(,"groups":2)"), kHardswish, residual({conv(6, 3, R"(,"groups":3)")}), kRelu},
     {4, 5, 4},
     2,
     3},
    {"batch norm",
     {R"("batch_norm")", kRelu, conv(4, 3, R"(,"bias":false)"), R"("batch_norm")", R"("tanh")"},
     {5, 4, 3},
     3,
     5},
    {"noise",
     {R"("conv2d 4 kernel_size=1 name=a; tanh; noise name=b; add inputs=a,b; relu; blur; noise; leaky_relu 0.2")",
      conv(2, 3)},
     {5, 6, 3},
     6,
     6},
    {"blurs", {conv(3, 1), kBlur, kBlur, kBlur, R"("scale 0.3")"}, {12, 14, 2}, 3, 3},
    {"an inverted residual block",
     {conv(12, 1), residual({conv(40, 1, kFrozen), kHardswish, conv(40, 3, kFrozen + R"(,"groups":40)"), kHardswish,
                             excitation(40), conv(12, 1, kFrozen)})},
     {4, 5, 3},
     5,
     11},
    {"excitation of few channels", {conv(5, 1), kRelu, excitation(5), kRelu}, {9, 8, 2}, 2, 7},
    {"trained excitation", {conv(5, 1), excitation(5, "")}, {3, 2, 2}, 6, 6},
    {"large groups", {R"("group_norm 2")", conv(1, 1)}, {16, 17, 16}, 2, 2}};

void expect_close(const std::vector<std::vector<float>>& found, const std::vector<std::vector<float>>& expected,
                  const char* what) {
  ASSERT_EQ(found.size(), expected.size()) << what;
  for (size_t r = 0; r < found.size(); ++r) expect_near(found[r], {expected[r].begin(), expected[r].end()}, 2e-5, what);
}

TEST(Fusion, EqualsTheUnfusedGraphOnTheCpu) {
  const auto compute = [](const Case& c, const std::shared_ptr<Device>& device, Grads grads) {
    BatchedModel model = make_model(c, device, false);
    Outcome outcome = pass(model, device, c, grads);
    if (!c.network->twice_differentiable()) return outcome;
    TensorBuffer x(device, c.replicas, c.row.batch, c.row.input);
    x.set(c.x);
    add_gradient_penalty(model, x, 5, 0);
    for (int64_t r = 0; r < c.replicas; ++r)
      outcome.gradients[r] = to_host<float>(*device, model.gradients().at(r), c.network->parameters());
    return outcome;
  };
  for (const Graph& graph : kGraphs)
    for (const auto& [twice, grads] : {std::pair{false, Grads::kBoth}, {false, Grads::kInput}, {true, Grads::kBoth}}) {
      SCOPED_TRACE(fmt::format("{}, twice differentiable: {}", graph.name, twice));
      const Row row{graph.name, list(graph.layers), graph.input, 3};
      const Case fused(row, 2, twice), unfused(row, 2, twice, /*fuses=*/false);
      EXPECT_EQ(fused.network->steps().size(), twice ? graph.steps_if_twice_differentiable : graph.steps);
      EXPECT_EQ(unfused.network->steps().size(), unfused.network->nodes().size());
      const Outcome found = compute(fused, test_device(2), grads),
                    expected = compute(unfused, open_device("cpu", 1), grads);
      expect_close(found.y, expected.y, "y");
      expect_close(found.dx, expected.dx, "dx");
      expect_close(found.gradients, expected.gradients, "gradients");
    }
}

TEST(Fusion, IsBitwiseIdenticalOnAnyNumberOfThreads) {
  for (const Graph& graph : kGraphs) {
    const Case c({graph.name, list(graph.layers), graph.input, 3}, 3);
    if (!c.network->find([](const Network::Node& node) { return node.traits.random; }))  // Each replica has its own.
      expect_same_bits(run(c, Grads::kBoth, 2), 2, run(c.single(2)), 0, graph.name);
    expect_same_bits(run(c.single(0), Grads::kBoth, 1, true), 0, run(c.single(0), Grads::kBoth, 3, true), 0,
                     graph.name);
  }
}

TEST(Fusion, APartComputesAValueThatTheWholeFusesAway) {
  const Case c({"net", R"(["linear 9","relu","linear 2"])", {1, 1, 5}}, 1);
  const auto device = test_device(1);
  BatchedModel model = make_model(c, device, false);
  TensorBuffer x(device, 1, c.row.batch, c.row.input);
  x.set(c.x);
  const Tensor before_relu = model.forward(x, {.part = std::make_shared<Network>(c.network, std::vector<size_t>{1})});
  EXPECT_LT(std::ranges::min(to_host(*device, before_relu)), 0);
}

/// Returns layers that keep the shape, each on any earlier values. A last sum reads those that nothing else does.
std::string random_graph(std::mt19937& random) {
  std::vector<std::string> layers, names{R"("input")"};
  std::set<std::string> unread(names.begin(), names.end());
  const auto pick = [&] {
    const std::string name = names[random() % 3 ? names.size() - 1 : random() % names.size()];
    unread.erase(name);
    return name;
  };
  for (int i = 0; i < 9; ++i) {
    const std::string name = fmt::format(R"("v{}")", i), own = fmt::format(R"(,"name":{},"input":{})", name, pick());
    const char* const kinds[] = {"relu", "tanh", "leaky_relu"};
    const size_t kind = i == 0 ? 3 : random() % 8;
    if (kind < 3)
      layers.push_back(fmt::format(R"({{"layer":"{}"{}}})", kinds[kind], own));
    else if (kind < 6)
      layers.push_back(conv(2, 3, kind == 5 ? own + kFrozen : own));
    else
      layers.push_back(
          fmt::format(R"({{"layer":"add","name":{},"inputs":[{},{}]}})", name, own.substr(own.rfind(':') + 1), pick()));
    names.push_back(*unread.insert(name).first);
  }
  if (unread.size() > 1) layers.push_back(fmt::format(R"({{"layer":"add","inputs":[{}]}})", fmt::join(unread, ",")));
  return list(layers);
}

// Fused or not, a graph reuses memory. Only the reference shows whether it does so too early.
TEST(Fusion, RandomGraphsEqualDoublePrecision) {
  std::mt19937 random(1);
  for (int i = 0; i < (testing_cpu() ? 300 : 10); ++i) {
    const Case c({"random", random_graph(random), {2, 2, 2}, 1}, 1);
    SCOPED_TRACE(c.row.layers);
    const auto doubles = [](const std::vector<float>& v) { return Doubles(v.begin(), v.end()); };
    reference::Replica replica{doubles(c.weights[0]), {}, doubles(c.x), {}};
    const Outcome found = run(c);
    const Doubles direction = doubles(c.dy);
    ASSERT_NO_FATAL_FAILURE(expect_near(found.y[0], reference::forward(*c.network, {1}, replica), 1e-5, "y"));
    ASSERT_NO_FATAL_FAILURE(expect_near(
        found.dx[0], reference::gradient(*c.network, {1}, replica, &reference::Replica::x, direction), 1e-4, "dx"));
    expect_same_bits(run(c, Grads::kInput).dx[0], found.dx[0], "dx alone");
    if (i % 10 == 0)
      expect_near(found.gradients[0],
                  reference::gradient(*c.network, {1}, replica, &reference::Replica::weights, direction), 1e-4,
                  "gradients");
  }
}

}  // namespace fusion_test
}  // namespace agon
