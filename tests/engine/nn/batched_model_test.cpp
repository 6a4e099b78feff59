// BatchedModel and its optimizer and EMA: memory, initialization, steps, broadcast inputs, adding and removing
// replicas.
#include "engine/nn/graph/batched_model.h"

#include <signal.h>
#include <sys/time.h>

#include <atomic>

#include "engine/nn/optim/ema.h"
#include "kernels/runtime/counting_device.h"
#include "tests/engine/nn/model_case.h"
#include "tests/support/refused.h"

namespace agon {
namespace batched_model_test {

using namespace models;

TEST(BatchedModel, AllocatesOnlyWhatItNeeds) {
  const Case c({"net", R"(["linear 5","batch_norm","relu","linear 3"])", {1, 1, 7}, 4, 2}, 3);
  const int64_t P = (7 * 5 + 5) + 2 * 5 + (5 * 3 + 3), S = 2 * 5, of_three = 3 * sizeof(float);
  for (const std::string optimizer : {"adam", "sgd", "momentum", "rmsprop"})
    for (const bool trains : {true, false}) {
      ModelOptions options{.replicas = 3, .trains = trains};
      options.optimizer.kind = optimizer == "adam"      ? OptimizerKind::kAdam
                               : optimizer == "rmsprop" ? OptimizerKind::kRmsProp
                                                        : OptimizerKind::kSgd;
      options.optimizer.momentum = optimizer == "momentum" ? 0.9 : 0;
      const int64_t moments = !trains || optimizer == "sgd" ? 0 : optimizer == "adam" ? 2 : 1;
      std::vector<int64_t> activations;  // must be the same on the counting device
      for (const std::shared_ptr<Device>& device :
           {test_device(1), std::static_pointer_cast<Device>(std::make_shared<CountingDevice>())}) {
        BatchedModel model(device, c.network, options);
        TensorBuffer x(device, 3, 4, {1, 1, 7});
        model.forward(x, {.groups = 2});
        EXPECT_EQ(model.memory().weights, of_three * (P + S)) << optimizer;
        EXPECT_EQ(model.memory().gradients, 0) << optimizer;
        EXPECT_EQ(model.memory().moments, of_three * moments * P) << optimizer;
        activations.push_back(model.memory().activations);
        if (!trains) continue;
        model.optimizer().backward_and_step();
        EXPECT_EQ(model.memory().gradients, of_three * 2 * 5) << "one layer's gradients, excluding dense weights";
        model.gradients();
        EXPECT_EQ(model.memory().gradients, of_three * P);
        for (const BatchedModel::Arena& arena : model.arenas())
          EXPECT_EQ(arena.rows.stride, (arena.count + 31) / 32 * 32) << arena.name << ": padded to 128 bytes";
        EXPECT_EQ(model.gradients().stride, model.weights().stride);
      }
      EXPECT_GE(activations[0], of_three * 4 * (5 + 3));
      EXPECT_EQ(activations[0], activations[1]);
    }
}

/// Delivers SIGALRM to a handler every 50 microseconds.
class SignalStorm {
 public:
  SignalStorm() {
    struct sigaction action {};
    action.sa_handler = [](int) { ++count(); };
    action.sa_flags = SA_RESTART;
    sigaction(SIGALRM, &action, &before_);
    const itimerval often{{0, 50}, {0, 50}};
    setitimer(ITIMER_REAL, &often, nullptr);
  }
  ~SignalStorm() {
    const itimerval never{};
    setitimer(ITIMER_REAL, &never, nullptr);
    sigaction(SIGALRM, &before_, nullptr);
  }
  static std::atomic<int>& count() {
    static std::atomic<int> count = 0;
    return count;
  }

 private:
  struct sigaction before_ {};
};

// oneDNN's GEMM kernels keep data at the stack pointer, where a signal handler would overwrite it.
TEST(BatchedModel, IsUnaffectedBySignals) {
  const Case c({"net", R"(["linear 128","relu","linear 128","relu","linear 2"])", {1, 1, 96}, 200}, 4);
  const auto device = test_device(2);
  if (device->name() != "cpu") GTEST_SKIP() << "needs another device: only the CPU backend uses oneDNN";
  BatchedModel model = make_model(c, device, false);
  TensorBuffer x(device, 4, 200, c.row.input);
  x.set(c.x);
  const auto expected = host(*device, model.forward(x));
  SignalStorm::count() = 0;
  {
    const SignalStorm storm;
    for (int round = 0; round < 2000; ++round) {
      const auto y = host(*device, model.forward(x));
      for (size_t r = 0; r < 4; ++r) ASSERT_EQ(y[r], expected[r]) << round;
    }
  }
  EXPECT_GT(SignalStorm::count(), 100);
}

TEST(BatchedModel, BroadcastsOneInputToAllReplicas) {
  Case c({"net",
          R"([{"layer":"conv2d","out_channels":2,"kernel_size":3,"padding":1},"relu","flatten","linear 2"])",
          {5, 7, 2},
          2},
         3);
  const std::vector<float> first(c.x.begin(), c.x.begin() + static_cast<std::ptrdiff_t>(c.x.size() / 3));
  c.x.clear();
  for (int r = 0; r < 3; ++r) c.x.insert(c.x.end(), first.begin(), first.end());
  const Outcome expected = run(c);
  const auto device = test_device(2);
  BatchedModel model = make_model(c, device, false);
  TensorBuffer x(device, 1, 2, c.row.input), dy(device, 3, 2, c.network->output());
  x.set(first);
  dy.set(c.dy);
  const auto y = host(*device, model.forward(x));
  const auto dx = host(*device, model.backward(dy, Grads::kBoth));
  ASSERT_EQ(y.size(), 3u);
  for (size_t r = 0; r < 3; ++r) {
    expect_same_bits(y[r], expected.y[r], "y");
    expect_same_bits(dx[r], expected.dx[r], "dx");
  }
}

TEST(BatchedModel, EmaOfEqualWeightsDoesNotDrift) {
  const Case c({"net", R"(["linear 2"])", {1, 1, 3}}, 2);
  const auto device = test_device(1);
  const BatchedModel model = make_model(c, device, false);
  BatchedModel average = make_model(c, device, false);
  for (int i = 0; i < 20'000; ++i) ema_update(average, model, 0.9999);
  const std::vector<float> weights = average.replica_weights(1);
  for (size_t i = 0; i < weights.size(); ++i) EXPECT_NEAR(weights[i] / c.weights[1][i], 1, 2e-5);
}

TEST(BatchedModel, OutputGradientMatchesExternalBuffer) {
  const Case c({"net", R"(["linear 6","tanh","linear 3"])", {1, 1, 5}, 4}, 2);
  const Outcome expected = run(c);
  const auto device = test_device(1);
  BatchedModel model = make_model(c, device, false);
  TensorBuffer x(device, 2, 4, c.row.input);
  x.set(c.x);
  model.forward(x);
  const Tensor dy = model.output_gradient();
  for (int64_t r = 0; r < 2; ++r) device->upload(dy.data + r * dy.stride, c.dy.data() + r * 12, 12 * sizeof(float));
  const auto dx = host(*device, model.backward(Grads::kBoth));
  for (size_t r = 0; r < 2; ++r) expect_same_bits(dx[r], expected.dx[r], "dx");
}

TEST(BatchedModel, DropoutReusesItsMaskInBackward) {
  const auto network =
      std::make_shared<Network>("network", Shape{1, 1, 1000},
                                parse_layers(nlohmann::json::parse(R"(["dropout 0.25","dropout 0.5"])"), "network", 1));
  const auto device = test_device(2);
  BatchedModel model(device, network, {.replicas = 2});
  TensorBuffer x(device, 2, 3, {1, 1, 1000}), dy(device, 2, 3, {1, 1, 1000});
  x.set(std::vector<float>(6000, 1.f));
  const auto mask = [&](uint32_t draw) {
    dy.set(std::vector<float>(6000, 1.f));
    const auto y = host(*device, model.forward(x, {.key = {.seed = 5, .stream = 5, .draw = draw}}));
    const auto dx = host(*device, model.backward(dy, Grads::kInput));
    for (size_t r = 0; r < 2; ++r) expect_same_bits(y[r], dx[r], "mask");
    return y;
  };
  const auto first = mask(0), second = mask(1);
  EXPECT_NE(first, second) << "each draw has a mask of its own";
  EXPECT_NE(first[0], first[1]) << "each replica has a mask of its own";
  for (const auto& values : first) {
    int64_t kept = 0;
    for (float v : values) {
      ASSERT_TRUE(v == 0.f || std::abs(v - 1 / (0.75 * 0.5)) < 1e-6) << v;
      kept += v != 0.f;
    }
    EXPECT_NEAR(static_cast<double>(kept) / 3000, 0.375, 0.04);  // 4.5 standard deviations
  }
}

TEST(BatchedModel, EachReplicaStepsAtItsOwnRate) {
  const Case c({"net", R"(["linear 2"])", {1, 1, 3}, 2}, 3);
  const auto device = test_device(2);
  ModelOptions options{.replicas = 3};
  options.optimizer = {.kind = OptimizerKind::kSgd, .learning_rate = 0.5};
  BatchedModel model(device, c.network, options);
  for (int64_t r = 0; r < 3; ++r) model.set_replica(r, c.weights[r], {});
  EXPECT_EQ(model.optimizer().learning_rates(), std::vector<float>(3, 0.5f));
  model.optimizer().set_learning_rates({0.f, 0.25f, 1.f});
  const Outcome outcome = pass(model, device, c, Grads::kParams);
  model.optimizer().step(2.0);
  EXPECT_EQ(model.optimizer().step_counts(), std::vector<int32_t>(3, 1));
  for (size_t r = 0; r < 3; ++r) {
    const std::vector<float> after = model.replica_weights(static_cast<int64_t>(r));
    const float rate = model.optimizer().learning_rates()[r];
    for (size_t i = 0; i < after.size(); ++i)
      EXPECT_NEAR(after[i], c.weights[r][i] - rate * 2 * outcome.gradients[r][i], 1e-6);
  }
}

TEST(BatchedModel, FusedStepMatchesBackwardThenStep) {
  const std::string layers[] = {
      R"(["linear 40","leaky_relu 0.2","linear 17","layer_norm",{"layer":"linear","out_features":9,"bias":0},"tanh","linear 3"])",
      R"([{"layer":"conv2d","out_channels":4,"kernel_size":3,"padding":1},"batch_norm","relu","flatten","linear 5"])",
  };
  for (const std::string& list : layers)
    for (const Precision precision : {Precision::kFp32, Precision::kBf16}) {
      const Case c({"net", list, list[1] == '{' ? Shape{5, 7, 2} : Shape{1, 1, 70}, 6}, 3);
      const auto device = test_device(2);
      const auto after = [&](bool fused) {
        ModelOptions options{.replicas = 3, .precision = precision};
        options.optimizer.weight_clip = 0.5;
        BatchedModel model(device, c.network, options);
        TensorBuffer x(device, 3, 6, c.row.input), dy(device, 3, 6, c.network->output());
        x.set(c.x);
        for (int step = 0; step < 3; ++step) {
          model.forward(x);
          dy.set(c.dy);
          if (fused) {
            model.optimizer().backward_and_step(dy, 0.5);
          } else {
            model.backward(dy, Grads::kParams);
            model.optimizer().step(0.5);
          }
        }
        EXPECT_EQ(model.optimizer().step_counts(), std::vector<int32_t>(3, 3));
        std::vector<float> all;
        for (const BatchedModel::Arena& arena : model.arenas())
          for (int64_t r = 0; r < 3; ++r) {
            const std::vector<float> values = to_host<float>(*device, arena.rows.at(r), arena.count);
            all.insert(all.end(), values.begin(), values.end());
          }
        return all;
      };
      expect_same_bits(after(true), after(false), list);
    }
}

TEST(BatchedModel, InitializesSharedOrIndependentWeights) {
  const auto device = test_device(1);
  const auto network = std::make_shared<Network>(
      "network", Shape{1, 1, 8}, parse_layers(nlohmann::json::parse(R"(["linear 4","batch_norm"])"), "network", 1));
  const auto weights = [&](ModelOptions options, int64_t r, std::vector<int64_t> ids = {}) {
    options.replicas = 3;
    return BatchedModel(device, network, options, ids).replica_weights(r);
  };
  EXPECT_EQ(weights({.seed = 3}, 0), weights({.seed = 3}, 2));
  EXPECT_NE(weights({.seed = 3}, 0), weights({.seed = 4}, 0));
  EXPECT_NE(weights({.seed = 3}, 0), weights({.seed = 3, .init_stream = 1}, 0));
  const ModelOptions apart{.seed = 3, .shared_init = false};
  EXPECT_NE(weights(apart, 0), weights(apart, 1));
  EXPECT_EQ(weights(apart, 1), weights(apart, 2, {0, 5, 1})) << "replica ids seed the initial weights";
  const std::vector<float> glorot = weights({.seed = 3}, 0);
  const double bound = std::sqrt(6.0 / 12);
  for (size_t i = 0; i < 32; ++i) EXPECT_LE(std::abs(glorot[i]), bound);
  for (size_t i = 32; i < 36; ++i) EXPECT_EQ(glorot[i], 0.f) << "bias";
  for (size_t i = 36; i < 40; ++i) EXPECT_EQ(glorot[i], 1.f) << "gain";
  const std::vector<float> torch = weights({.init = Init::kTorch, .seed = 3}, 0);
  for (size_t i = 32; i < 36; ++i) EXPECT_NE(torch[i], 0.f) << "bias";
  for (size_t i = 40; i < 44; ++i) EXPECT_EQ(torch[i], 0.f) << "shift of batch_norm";
}

TEST(BatchedModel, CopiesAndRemovesReplicas) {
  const Case c({"net", R"(["linear 3","batch_norm"])", {1, 1, 4}, 4}, 3);
  const auto device = test_device(2);
  BatchedModel model = make_model(c, device, false);
  pass(model, device, c, Grads::kBoth);
  model.optimizer().step();
  model.optimizer().set_step_counts({7, 8, 9});
  model.optimizer().set_learning_rates({1.f, 2.f, 3.f});
  const auto arenas = [&](int64_t r) {
    std::vector<float> all;
    for (const BatchedModel::Arena& arena : model.arenas()) {
      std::vector<float> values(arena.count);
      device->download(values.data(), arena.rows.at(r), values.size() * sizeof(float));
      all.insert(all.end(), values.begin(), values.end());
    }
    return all;
  };
  const std::vector<float> last = arenas(2);
  ASSERT_NE(last, arenas(0));
  model.copy_replica(2, 0);
  EXPECT_EQ(arenas(0), last);
  EXPECT_EQ(model.optimizer().step_counts(), (std::vector<int32_t>{9, 8, 9}));
  EXPECT_EQ(model.optimizer().learning_rates(), (std::vector<float>{3.f, 2.f, 3.f}));
  model.set_replicas(1);
  EXPECT_EQ(model.replicas(), 1);
  EXPECT_EQ(model.capacity(), 3);
  const Outcome alone = pass(model, device, c.single(0), Grads::kBoth);
  EXPECT_EQ(alone.y.size(), 1u);
  EXPECT_THROW(model.set_replicas(4), Error);
}

TEST(BatchedModel, RejectsInvalidArguments) {
  const auto device = test_device(1);
  const auto network = std::make_shared<Network>(
      "generator", Shape{1, 1, 8},
      parse_layers(nlohmann::json::parse(R"([{"layer":"class_embedding","classes":3},"linear 4"])"), "generator", 1));
  BatchedModel model(device, network, {.replicas = 2});
  const auto expect_error = [](const std::function<void()>& use, const std::string& part,
                               ErrorCode code = ErrorCode::kUsage) {
    expect_refused({{part, use, part, code}});
  };
  TensorBuffer narrow(device, 2, 4, {1, 1, 7}), three(device, 3, 4, {1, 1, 8}), good(device, 2, 4, {1, 1, 8});
  expect_error([&] { model.forward(narrow); },
               "expected [2, B, 8 features] as input of the generator, got [2, 4, 7 features]");
  expect_error([&] { model.forward(three); }, "got [3, 4, 8 features]");
  expect_error([&] { model.forward(good); }, "the generator needs class labels");
  LabelBuffer labels(device, 2, 4);
  expect_error([&] { model.forward(good, {.groups = 3, .labels = labels}); },
               "a batch of 4 samples into 3 equal groups");
  expect_error([&] { model.set_replica(0, std::vector<float>(3), {}); }, "weights", ErrorCode::kData);
  expect_error([&] { model.backward(Grads::kBoth); }, "without a forward pass in training mode");
  model.forward(good, {.training = false, .labels = labels});
  expect_error([&] { model.backward(Grads::kBoth); }, "without a forward pass in training mode");
}

TEST(BatchedModel, RefusesViewsOfReplicasThatDoNotExist) {
  const Case c({"net", R"(["linear 5","batch_norm","linear 3"])", {1, 1, 7}, 4, 2}, 2);
  BatchedModel model(test_device(), c.network, {.replicas = 2});
  std::vector<BadInput> bad;
  for (const int64_t r : {int64_t{-1}, int64_t{2}, INT64_MAX, INT64_MIN})
    for (const std::function<void()>& view : std::vector<std::function<void()>>{
             [&, r] { model.arenas().front().rows.at(r); }, [&, r] { model.replica_weights(r); },
             [&, r] { model.copy_replica(r, 0); }, [&, r] { model.copy_from(model, 0, 1, r); },
             [&, r] { model.optimizer().step_counts_ptr().at(r); }})
      bad.push_back({std::to_string(r), view, "replica index out of range", ErrorCode::kUsage});
  expect_refused(bad);
}

}  // namespace batched_model_test
}  // namespace agon
