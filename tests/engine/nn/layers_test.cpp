// Checks every layer and some small networks: outputs and both gradients against a double-precision reference,
// independence of replicas, and bitwise identical results on any number of threads.
#include <limits>

#include "tests/engine/nn/model_case.h"
#include "tests/support/penalty.h"

namespace agon {
namespace models {

std::ostream& operator<<(std::ostream& out, const Row& row) { return out << row.name; }

}  // namespace models
namespace {

using namespace models;
constexpr float kNan = std::numeric_limits<float>::quiet_NaN();

const Row kRows[] = {
    {"linear", R"(["linear 5"])", {1, 1, 7}},
    {"dense without bias", R"([{"layer":"linear","out_features":3,"bias":false}])", {1, 1, 6}, 3},
    {"dense, one sample", R"(["linear 17"])", {1, 1, 33}, 1},
    {"dense relu", R"(["linear 6","relu","linear 2"])", {1, 1, 5}},
    {"dense leaky_relu", R"(["linear 6","leaky_relu 0.1","linear 2"])", {1, 1, 5}},
    {"dense tanh", R"(["linear 6","tanh","linear 2","tanh"])", {1, 1, 5}},
    {"dense sigmoid", R"(["linear 6","sigmoid","linear 2"])", {1, 1, 5}},
    {"dense elu", R"(["linear 6","elu 0.7","linear 2"])", {1, 1, 5}},
    {"two activations", R"(["linear 4","leaky_relu 0.2","tanh","linear 2","sigmoid","tanh"])", {1, 1, 5}},
    {"activation of the input", R"(["tanh","linear 2"])", {1, 1, 5}},
    {"activation alone", R"(["elu"])", {5, 7, 2}},
    {"conv 5x7 k3 s1 p1", R"([{"layer":"conv2d","out_channels":4,"kernel_size":3,"padding":1}])", {5, 7, 3}, 2},
    {"conv 5x7 k3 s2 p1",
     R"([{"layer":"conv2d","out_channels":5,"kernel_size":3,"stride":2,"padding":1}])",
     {5, 7, 2},
     3},
    {"conv 5x7 k4 s2 p1",
     R"([{"layer":"conv2d","out_channels":3,"kernel_size":4,"stride":2,"padding":1}])",
     {5, 7, 2},
     2},
    {"conv k1, no bias", R"([{"layer":"conv2d","out_channels":4,"kernel_size":1,"bias":0}])", {3, 2, 5}, 2},
    {"conv 1 channel, relu",
     R"([{"layer":"conv2d","out_channels":16,"kernel_size":3,"stride":2,"padding":1},"relu"])",
     {5, 7, 1},
     2},
    {"conv 16 channels",
     R"([{"layer":"conv2d","out_channels":16,"kernel_size":3,"padding":1},"leaky_relu 0.2"])",
     {3, 5, 16},
     2,
     1},
    {"conv 1x7, then 3x1 s2",
     R"([{"layer":"conv2d","out_channels":3,"kernel_size":[1,7],"padding":[0,3]},"leaky_relu 0.2",
         {"layer":"conv2d","out_channels":2,"kernel_size":[3,1],"stride":2,"padding":[1,0]}])",
     {5, 7, 2},
     2},
    {"conv in groups",
     R"([{"layer":"conv2d","out_channels":6,"kernel_size":3,"padding":1,"groups":2},"tanh",{"layer":"conv2d","out_channels":6,"kernel_size":2,"groups":6}])",
     {5, 4, 4},
     2},
    {"conv_t in groups, 2x3",
     R"([{"layer":"conv_transpose2d","out_channels":4,"kernel_size":[2,3],"padding":[0,1],"stride":2,"groups":2},"relu"])",
     {3, 4, 6},
     2},
    {"conv_t 5x7 k4 s2 p1",
     R"([{"layer":"conv_transpose2d","out_channels":3,"kernel_size":4,"stride":2,"padding":1}])",
     {5, 7, 2},
     2},
    {"conv_t k5 s2 p2 o1",
     R"([{"layer":"conv_transpose2d","out_channels":3,"kernel_size":5,"stride":2,"padding":2,"output_padding":1},"tanh"])",
     {3, 2, 4},
     2},
    {"conv_t k3 s1, no bias",
     R"([{"layer":"conv_transpose2d","out_channels":2,"kernel_size":3,"bias":0}])",
     {3, 5, 2},
     2},
    {"conv_t k2 s3 o2, gaps",
     R"([{"layer":"conv_transpose2d","out_channels":2,"kernel_size":2,"stride":3,"output_padding":2}])",
     {3, 2, 3},
     2},
    {"batch_norm", R"(["batch_norm"])", {3, 5, 2}, 4, 1, 1e-5},
    {"batch_norm of vectors, two groups", R"([{"layer":"batch_norm","momentum":0.3}])", {1, 1, 6}, 8, 2, 1e-5},
    {"batch_norm in evaluation", R"(["linear 5","batch_norm","relu","linear 2"])", {1, 1, 6}, 4, 1, 2e-6, false},
    {"conv batch_norm relu",
     R"([{"layer":"conv2d","out_channels":3,"kernel_size":3,"bias":0},"batch_norm","relu","flatten","linear 2"])",
     {5, 7, 2},
     4,
     2,
     1e-5},
    {"dense batch_norm leaky_relu batch_norm tanh",
     R"(["linear 5","batch_norm","leaky_relu 0.2","linear 4","batch_norm","tanh"])",
     {1, 1, 3},
     6,
     1,
     1e-5},
    {"conditional_batch_norm",
     R"([{"layer":"conv2d","out_channels":3,"kernel_size":3},{"layer":"conditional_batch_norm","classes":3},"relu"])",
     {4, 5, 2},
     6,
     2,
     1e-5},
    {"conditional_batch_norm of vectors", R"(["linear 4","conditional_batch_norm 2","tanh"])", {1, 1, 3}, 5, 1, 1e-5},
    {"conditional_batch_norm in evaluation", R"(["conditional_batch_norm 4"])", {3, 2, 2}, 5, 1, 2e-6, false},
    {"projection", R"(["linear 5","leaky_relu 0.2","linear 4","projection"])", {1, 1, 3}, 5},
    {"layer_norm", R"(["layer_norm","relu"])", {2, 3, 8}, 2, 1, 1e-5},
    {"group_norm", R"(["group_norm 3","relu"])", {2, 3, 6}, 2, 1, 1e-5},
    {"group_norm of single channels", R"(["group_norm 3"])", {9, 8, 3}, 2, 1, 1e-5},
    {"group_norm of one group", R"(["group_norm 1"])", {2, 2, 37}, 2, 1, 1e-5},
    {"dense group_norm", R"(["linear 8","group_norm 2","elu","linear 1"])", {1, 1, 4}, 5, 1, 1e-5},
    {"dense layer_norm", R"(["linear 9","layer_norm","elu","linear 1"])", {1, 1, 4}, 3, 1, 1e-5},
    {"max_pool 5x7", R"(["max_pool2d"])", {5, 7, 3}, 2},
    {"max_pool k3 s2 p1 relu",
     R"([{"layer":"max_pool2d","kernel_size":3,"stride":2,"padding":1},"relu"])",
     {5, 7, 2},
     2},
    {"average_pool k3 s2 p1 tanh",
     R"([{"layer":"avg_pool2d","kernel_size":3,"stride":2,"padding":1,"count_include_pad":false},"tanh"])",
     {5, 7, 2},
     2},
    {"flatten", R"(["flatten","linear 3"])", {5, 7, 2}, 2},
    {"flatten of one channel: a view", R"(["flatten","linear 3","tanh"])", {5, 7, 1}, 2},
    {"flatten, then an activation in place", R"(["flatten","relu","linear 3"])", {3, 5, 2}, 2},
    {"a view, then an activation", R"(["linear 6","flatten","leaky_relu 0.2","linear 2"])", {1, 1, 4}, 3},
    {"reshape", R"(["linear 24","relu",{"layer":"reshape","height":2,"width":4,"channels":3},"tanh"])", {1, 1, 3}, 2},
    {"reshape to one channel: a view",
     R"(["linear 8",{"layer":"reshape","height":2,"width":4,"channels":1}])",
     {1, 1, 3}},
    {"reshape there and flatten back",
     R"([{"layer":"reshape","height":2,"width":3,"channels":2},"flatten"])",
     {1, 1, 12},
     2},
    {"crop", R"([{"layer":"crop","height":4,"width":5}])", {5, 7, 2}, 3},
    {"crop of rows only", R"([{"layer":"crop","height":1,"width":7},"tanh"])", {5, 7, 3}, 2},
    {"concatenate_class", R"([{"layer":"concatenate_class","classes":3,"features":5},"linear 4"])", {1, 1, 6}, 5},
    {"concatenate_class between layers", R"(["linear 3","concatenate_class 4","tanh","linear 2"])", {1, 1, 6}, 7},
    {"upsample", R"(["upsample"])", {5, 7, 2}, 2},
    {"upsample 3, conv",
     R"([{"layer":"upsample","scale_factor":3},"relu",{"layer":"conv2d","out_channels":2,"kernel_size":3,"padding":1}])",
     {2, 3, 2},
     2},
    {"class_embedding", R"([{"layer":"class_embedding","classes":3},"linear 4"])", {1, 1, 6}, 5},
    {"class_embedding in front of an activation",
     R"([{"layer":"class_embedding","classes":4},"tanh","linear 3"])",
     {1, 1, 5},
     6},
    {"class_embedding, frozen", R"([{"layer":"class_embedding","classes":3,"frozen":true},"linear 4"])", {1, 1, 6}, 5},
    {"minibatch_discrimination",
     R"(["linear 4",{"layer":"minibatch_discrimination","kernels":3,"dims":2},"linear 2"])",
     {1, 1, 5},
     4},
    {"minibatch_discrimination, two groups, activation",
     R"([{"layer":"minibatch_discrimination","kernels":2,"dims":3},"tanh","linear 2"])",
     {1, 1, 5},
     6,
     2},
    {"dropout of rate 0", R"(["linear 4","relu","dropout 0","linear 2"])", {1, 1, 5}, 3},
    {"dropout in evaluation", R"(["dropout 0.5","linear 2","dropout 0.3"])", {1, 1, 5}, 3, 1, 2e-6, false},
    {"residual",
     R"(["linear 6",{"layer":"residual","body":["relu","linear 5","tanh","linear 6"]},"relu","linear 2"])",
     {1, 1, 5}},
    {"residual with a shortcut and statistics",
     R"([{"layer":"residual","body":["batch_norm","relu",{"layer":"conv2d","out_channels":4,"kernel_size":3,"stride":2,"padding":1}],
          "shortcut":[{"layer":"avg_pool2d"},{"layer":"conv2d","out_channels":4,"kernel_size":1}]},"leaky_relu 0.2"])",
     {4, 6, 3},
     3,
     1,
     1e-5},
    {"cat",
     R"([{"layer":"cat","branches":[[],[{"layer":"conv2d","out_channels":2,"kernel_size":3,"padding":1},"relu"],
          [{"layer":"conv2d","out_channels":5,"kernel_size":1}]]},"tanh",{"layer":"conv2d","out_channels":2,"kernel_size":1}])",
     {3, 5, 3},
     2},
    {"residuals in each other",
     R"([{"layer":"residual","body":["linear 4",{"layer":"residual","body":["elu","linear 4"]},
          {"layer":"cat","branches":[["linear 3","sigmoid"],["linear 2"]]}]},"linear 2"])",
     {1, 1, 5},
     3},
    {"skip connections by name",
     R"([{"layer":"linear","out_features":4,"name":"a"},{"layer":"relu","name":"b"},{"layer":"linear","out_features":4,"name":"c"},
         {"layer":"tanh","input":"a","name":"d"},{"layer":"add","inputs":["c","b","d","d"],"name":"e"},
         {"layer":"cat","inputs":["e","input","a"]},"linear 2"])",
     {1, 1, 5},
     3},
    {"a frozen block between trained layers",
     R"([{"layer":"conv2d","out_channels":3,"kernel_size":2},
         {"layer":"residual","frozen":true,"body":[{"layer":"conv2d","out_channels":3,"kernel_size":3,"padding":1},"tanh"]},
         "flatten","linear 2"])",
     {4, 3, 2},
     2},
    {"a small generator",
     R"([{"layer":"class_embedding","classes":3},"linear 12",{"layer":"reshape","height":2,"width":2,"channels":3},
         "batch_norm","relu",{"layer":"conv_transpose2d","out_channels":2,"kernel_size":4,"stride":2,"padding":1},"tanh"])",
     {1, 1, 4},
     5,
     1,
     1e-5},
    {"a small discriminator",
     R"([{"layer":"conv2d","out_channels":4,"kernel_size":3,"stride":2,"padding":1},"leaky_relu 0.2","dropout 0",
         {"layer":"conv2d","out_channels":3,"kernel_size":3,"padding":1},"leaky_relu 0.2","flatten",
         {"layer":"minibatch_discrimination","kernels":2,"dims":2},"linear 4"])",
     {5, 7, 1},
     4,
     2},
};

class ModelRow : public testing::TestWithParam<Row> {};
INSTANTIATE_TEST_SUITE_P(Layers, ModelRow, testing::ValuesIn(kRows), [](const auto& info) {
  std::string name = info.param.name;
  for (char& c : name)
    if (!std::isalnum(static_cast<unsigned char>(c))) c = '_';
  return name;
});

TEST_P(ModelRow, EqualsDoublePrecision) {
  const Row& row = GetParam();
  const Case c(row, 3);
  const Outcome found = run(c);
  for (int64_t r = 0; r < c.replicas; ++r) {
    const Case one = c.single(r);
    const auto doubles = [](const std::vector<float>& v) { return Doubles(v.begin(), v.end()); };
    const reference::Pass pass{row.batch, row.groups, row.training};
    reference::Replica replica{doubles(one.weights[0]), doubles(one.state[0]), doubles(one.x), one.labels};
    const reference::Replica before = replica;
    const Doubles y = reference::forward(*c.network, pass, replica);
    const auto at = static_cast<size_t>(r);
    ASSERT_NO_FATAL_FAILURE(expect_near(found.y[at], y, row.tolerance, "y"));
    if (c.network->state()) {
      ASSERT_NO_FATAL_FAILURE(expect_near(found.state[at], replica.state, 2e-6, "state"));
    }
    if (!row.training || r > 0) continue;  // MatchesSingleReplicaRuns covers the other replicas' gradients
    const auto gradient = [&](Doubles reference::Replica::*values) {
      return reference::gradient(*c.network, pass, before, values, doubles(one.dy));
    };
    ASSERT_NO_FATAL_FAILURE(expect_near(found.dx[at], gradient(&reference::Replica::x), row.tolerance, "dx"));
    if (c.network->parameters()) {
      ASSERT_NO_FATAL_FAILURE(
          expect_near(found.gradients[at], gradient(&reference::Replica::weights), row.tolerance, "gradient"));
    }
  }
}

TEST_P(ModelRow, ComputesOnlyRequestedGradients) {
  const Case c(GetParam(), 3);
  if (!c.row.training) return;
  const Outcome both = run(c), input = run(c, Grads::kInput), params = run(c, Grads::kParams);
  EXPECT_TRUE(params.dx.empty());
  for (size_t r = 0; r < 3; ++r) {
    expect_same_bits(both.dx[r], input.dx[r], "dx");
    expect_same_bits(both.gradients[r], params.gradients[r], "gradient");
    for (float g : input.gradients[r]) ASSERT_EQ(g, kUntouched) << "Grads::kInput wrote a weight gradient";
    for (float g : both.gradients[r]) ASSERT_NE(g, kUntouched) << "a weight has no gradient";
  }
}

TEST_P(ModelRow, MatchesSingleReplicaRuns) {
  const Case c(GetParam(), 3);
  const Outcome model = run(c);
  for (int64_t r = 0; r < c.replicas; ++r)
    expect_same_bits(model, static_cast<size_t>(r), run(c.single(r)), 0, fmt::format("replica {}", r));
}

TEST_P(ModelRow, IsBitwiseIdenticalOnAnyNumberOfThreads) {
  for (const int64_t replicas : {1, 3}) {
    const Case c(GetParam(), replicas);
    const Outcome one = run(c, Grads::kBoth, 1, replicas == 1);
    for (const int threads : {2, 3}) {
      const Outcome many = run(c, Grads::kBoth, threads, replicas == 1);
      for (size_t r = 0; r < static_cast<size_t>(replicas); ++r)
        expect_same_bits(one, r, many, r, fmt::format("{} threads", threads));
    }
  }
}

TEST_P(ModelRow, NanStaysInItsReplica) {
  const Case good(GetParam(), 3);
  Case corrupted = good;
  std::fill(corrupted.weights[1].begin(), corrupted.weights[1].end(), kNan);
  const auto third = static_cast<std::ptrdiff_t>(corrupted.x.size() / 3);
  std::fill(corrupted.x.begin() + third, corrupted.x.begin() + 2 * third, kNan);
  const Outcome a = run(good), b = run(corrupted);
  EXPECT_TRUE(std::isnan(b.y[1].back()) || GetParam().name.find("relu") != std::string::npos);
  for (size_t r : {size_t{0}, size_t{2}}) expect_same_bits(a, r, b, r, "beside NaN");
}

TEST_P(ModelRow, FollowsTheBatchSize) {
  const Case small(GetParam(), 2);
  Row wide = GetParam();
  wide.batch *= 3;
  const Case large(wide, 2);
  const auto device = test_device(1);
  BatchedModel model = make_model(small, device, false);
  const auto reset = [&](const Case& c) {
    for (int64_t r = 0; r < 2; ++r) model.set_replica(r, c.weights[r], c.state[r]);
  };
  const Outcome fresh_small = run(small), fresh_large = run(large);
  for (int turn = 0; turn < 2; ++turn) {
    reset(small);
    const Outcome again = pass(model, device, small, Grads::kBoth);
    for (size_t r = 0; r < 2; ++r) expect_same_bits(fresh_small, r, again, r, "small batch");
    reset(large);
    const Outcome grown = pass(model, device, large, Grads::kBoth);
    for (size_t r = 0; r < 2; ++r) expect_same_bits(fresh_large, r, grown, r, "large batch");
  }
  BatchedModel once = make_model(large, device, false);
  pass(once, device, large, Grads::kBoth);
  EXPECT_EQ(model.memory().activations, once.memory().activations) << "the workspace is sized for the largest pass";
}

/// Lists tiny networks, because the reference uses nested finite differences. export_test checks every layer against
/// PyTorch.
const Row kPenalized[] = {
    {"curved", R"(["linear 4","layer_norm","tanh","linear 3","sigmoid","linear 1"])", {1, 1, 3}, 2, 1, 2e-5},
    {"linear", R"(["linear 5","leaky_relu 0.2","linear 4","relu","linear 2"])", {1, 1, 3}, 2},
    {"residual convolutions",
     R"([{"layer":"residual","body":["leaky_relu 0.2",{"layer":"conv2d","out_channels":2,"kernel_size":2,"stride":2},"leaky_relu 0.2"],
          "shortcut":["avg_pool2d",{"layer":"conv2d","out_channels":2,"kernel_size":1}]},"flatten","linear 1"])",
     {4, 2, 1},
     2},
};

TEST(Penalty, GradientEqualsDoublePrecision) {
  constexpr double kWeight = 3;
  for (const Row& row : kPenalized)
    for (const double target : {0., 1.}) {
      SCOPED_TRACE(fmt::format("{}, target {}", row.name, target));
      const Case c(row, 2, /*twice_differentiable=*/true);
      const auto device = test_device(1);
      BatchedModel model = make_model(c, device, false);
      TensorBuffer x(device, 2, row.batch, row.input);
      x.set(c.x);
      device->run(ops::Fill{2, c.network->parameters(), model.gradients()});
      const std::vector<float> value = add_gradient_penalty(model, x, kWeight, target);
      for (int64_t r = 0; r < 2; ++r) {
        const Case one = c.single(r);
        const auto doubles = [](const std::vector<float>& v) { return Doubles(v.begin(), v.end()); };
        const reference::Pass pass{row.batch};
        reference::Replica replica{doubles(one.weights[0]), {}, doubles(one.x), {}};
        const int64_t heads = c.network->output().size();
        Doubles first(static_cast<size_t>(row.batch * heads));
        for (int64_t b = 0; b < row.batch; ++b) first[b * heads] = 1;
        const auto penalty = [&] {
          const Doubles g = reference::gradient(*c.network, pass, replica, &reference::Replica::x, first);
          double sum = 0;
          for (int64_t b = 0; b < row.batch; ++b) {
            double squares = 0;
            for (int64_t i = 0; i < row.input.size(); ++i) squares += std::pow(g[b * row.input.size() + i], 2);
            sum += kWeight / 2 * std::pow(std::sqrt(squares) - target, 2) / static_cast<double>(row.batch);
          }
          return sum;
        };
        EXPECT_NEAR(value[r], penalty(), 1e-5 * penalty());
        Doubles expected;
        for (double& weight : replica.weights) expected.push_back(reference::derivative(weight, penalty));
        std::vector<float> found(c.network->parameters());
        device->download(found.data(), model.gradients().at(r), found.size() * sizeof(float));
        ASSERT_NO_FATAL_FAILURE(expect_near(found, expected, row.tolerance, "gradient"));
      }
    }
}

/// Lists the layers that the reference lacks, and all second-order rules. export_test compares the CPU with PyTorch.
const Row kComposite[] = {
    {"attention",
     R"(["linear 24",{"layer":"reshape","height":2,"width":3,"channels":4},"multihead_attention 2","gelu","softmax"])",
     {1, 1, 3},
     2},
    {"resizing",
     R"([{"layer":"conv2d","out_channels":4,"kernel_size":1},"pixel_shuffle 2",{"layer":"interpolate","size":5,"mode":"bicubic"},
         "silu","max_pool2d",{"layer":"upsample","mode":"bilinear"},{"layer":"scale","factor":2,"learned":true}])",
     {2, 3, 2},
     2},
    {"StyleGAN2",
     R"(["pixel_norm; equalized_linear 5 lr_multiplier=0.5; truncation name=w; constant 3 size=2 name=a",
         "modulated_conv2d 4 inputs=a,w upsample=true; leaky_relu 0.2 name=b",
         "modulated_conv2d 3 inputs=b,w; blur up=2; equalized_conv2d 2 kernel_size=3; blur down=2",
         "minibatch_stddev 3; flatten; linear 1"])",
     {1, 1, 3},
     6},
    {"excitation",
     R"([{"layer":"conv2d","out_channels":4,"kernel_size":1,"bias":false},"batch_norm","hardswish","group_norm 2",
         {"layer":"mul","branches":[[],["adaptive_avg_pool2d 1","hardsigmoid"]]},{"layer":"batch_norm","frozen":true},"flatten",
         {"layer":"minibatch_discrimination","kernels":2,"dims":2},"elu","linear 1"])",
     {2, 2, 2},
     4,
     2}};

TEST(Penalty, EqualsTheCpuForSingleReplicas) {
  const auto gradients = [](const Case& c, const std::shared_ptr<Device>& device) {
    BatchedModel model = make_model(c, device, false);
    pass(model, device, c, Grads::kBoth);
    TensorBuffer x(device, c.replicas, c.row.batch, c.row.input);
    x.set(c.x);
    add_gradient_penalty(model, x, 5, 0, c.row.groups);
    return to_host<float>(*device, model.gradients().at(c.replicas - 1), c.network->parameters());
  };
  for (const Row& row : kComposite) {
    const Case c(row, 3, /*twice_differentiable=*/true);
    const std::vector<float> found = gradients(c, test_device(2)),
                             single = gradients(c.single(2), open_device("cpu", 1));
    expect_near(found, {single.begin(), single.end()}, testing_cpu() ? 0 : 1e-4, row.name);
  }
}

TEST(Outputs, OneThatNoLossReadsChangesNoGradient) {
  const auto twice = [](const char* flag) {
    const Case c({"net", fmt::format(R"(["linear 9",{{"layer":"relu","output":{}}},"linear 2"])", flag), {1, 1, 5}}, 2);
    const auto device = test_device(1);
    BatchedModel model = make_model(c, device, false);
    pass(model, device, c, Grads::kBoth);
    return pass(model, device, c, Grads::kBoth);
  };
  EXPECT_EQ(twice("true").gradients, twice("false").gradients);
}

TEST(Frozen, ParametersHaveOneCopyAndNoGradients) {
  const Case c({"net", R"([{"layer":"linear","out_features":100,"frozen":true},"relu","linear 2"])", {1, 1, 50}}, 3);
  EXPECT_EQ(c.network->frozen(), 5100);
  EXPECT_EQ(c.network->parameters(), 202);
  const auto device = test_device(1);
  const BatchedModel one = make_model(c, device, false), other = make_model(c, device, false);
  EXPECT_EQ(one.frozen(), other.frozen());
  EXPECT_EQ(one.memory().weights - other.memory().weights, 5100 * 4);
  EXPECT_EQ(one.model_floats(/*with_optimizer_state=*/false), 202);
  EXPECT_EQ(count_flops(c.network).backward[static_cast<int>(Grads::kParams)], 2 * 100 * 2);
}

}  // namespace
}  // namespace agon
