// Tests the functions that a training loop of one's own calls. tests/tools/own_loop_test.py runs a whole loop.
#include <gtest/gtest.h>
#include <unistd.h>

#include <cmath>
#include <filesystem>
#include <numeric>

#include "engine/distributed/world.h"
#include "engine/nn/graph/torch_layout.h"
#include "tests/support/devices.h"

namespace agon {
namespace training_loop_test {

constexpr Shape kPair{.channels = 2};

template <class Call>
void expect_usage_error(Call call, const std::string& message) {
  try {
    call();
    ADD_FAILURE() << "expected an error with: " << message;
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), ErrorCode::kUsage);
    EXPECT_NE(std::string(error.what()).find(message), std::string::npos) << error.what();
  }
}

TEST(TrainingLoop, SequentialTakesTextsAndTables) {
  const auto network =
      sequential("critic", {6, 6, 1}, {R"({layer = "conv2d", out_channels = 4, kernel_size = 3})", "relu", "flatten"});
  EXPECT_EQ(network->parameters(), 4 * 9 + 4);
  EXPECT_EQ(network->output(), (Shape{.channels = 4 * 4 * 4}));
  expect_usage_error([] { sequential("critic", kPair, {"relu", "{layer = "}); }, "critic.layers[1]");
  expect_usage_error([] { sequential("critic", kPair, {"liner 3"}); }, "did you mean \"linear\"?");
}

TEST(TrainingLoop, GatherInvertsScatter) {
  World world(test_device(), /*workers=*/3, /*seed=*/1);
  Device& device = world.device();
  const TensorBuffer samples(world.shared_device(), 1, 6, kPair), batch(world.shared_device(), 3, 5, kPair),
      back(world.shared_device(), 3, 2, kPair);
  std::vector<float> values(12);
  std::iota(values.begin(), values.end(), 1.f);
  from_host(device, samples, values);
  const Tensor part = batch.view().rows(1, 2);
  world.scatter(samples, part);
  EXPECT_EQ(to_host(device, part), values);
  EXPECT_EQ(to_host(device, batch.view().rows(3, 2)), std::vector<float>(12));
  world.gather(part, back);
  EXPECT_EQ(back.host(), values);
  expect_usage_error([&] { world.scatter(samples, batch); }, "5 samples for each of 3 workers, got [1, 6, ...]");
  expect_usage_error([&] { from_host(device, batch, values); }, "expected 30 values");
}

TEST(TrainingLoop, GanLossIsBinaryCrossEntropy) {
  World world(test_device(), /*workers=*/2, /*seed=*/1);
  Device& device = world.device();
  BatchedModel D = world.worker_model(sequential("discriminator", kPair, {"linear 1"}));
  const TensorBuffer x(world.shared_device(), 2, 4, kPair), loss(world.shared_device(), 2, 1, {});
  randn(device, x, world.rng().worker_key(RandomStream::kNoise));
  const std::vector<float> logits = to_host(device, D.forward(x));
  gan_loss(D, {ops::GanRole::kReal, ops::GanRole::kFake}, ops::GanLossKind::kNonSaturating, loss);
  const std::vector<float> gradient = to_host(device, D.output_gradient());
  double expected[2] = {};
  for (size_t i = 0; i < 8; ++i) {
    const double p = 1 / (1 + std::exp(-logits[i]));
    const bool is_real = i % 4 < 2;
    EXPECT_NEAR(gradient[i], (p - is_real) / 2, 1e-6) << i;
    expected[i / 4] -= std::log(is_real ? p : 1 - p) / 2;
  }
  for (size_t r = 0; r < 2; ++r) EXPECT_NEAR(loss.host()[r], expected[r], 1e-5);
  EXPECT_NE(expected[0], expected[1]) << "each worker draws its own noise";
  expect_usage_error([&] { gan_loss(D, std::vector(3, ops::GanRole::kReal)); }, "3 equal parts");
}

TEST(TrainingLoop, ModelsDifferAndAreExchangedAndSaved) {
  World world(test_device(), /*workers=*/2, /*seed=*/1);
  const auto network = sequential("discriminator", kPair, {"linear 3"});
  const BatchedModel on_server = world.server_model(network);
  BatchedModel D = world.worker_model(network, {.shared_init = false});
  const std::vector<float> first = D.replica_weights(0), second = D.replica_weights(1);
  EXPECT_NE(first, second);
  EXPECT_NE(first, on_server.replica_weights(0));
  world.next_iteration();
  world.exchange(D);
  EXPECT_EQ(D.replica_weights(0), second);

  const std::string path = fmt::format("{}/agon-replica-{}.safetensors", testing::TempDir(), getpid());
  D.save(path, /*replica=*/1);
  std::vector<float> weights, state;
  from_torch(*network, SafetensorsFile::open(path), weights, state);
  std::filesystem::remove(path);
  EXPECT_EQ(weights, first);
}

TEST(TrainingLoop, MistakesAreErrors) {
  World world(test_device(), /*workers=*/2, /*seed=*/1);
  const auto small = sequential("small", kPair, {"linear 1"}),
             large = sequential("large", kPair, {"linear 9", "dropout 0.5"});
  BatchedModel server = world.server_model(large), A = world.worker_model(small), B = world.worker_model(large);
  const TensorBuffer x(world.shared_device(), 2, 4, kPair);
  constexpr MessageKind kKind = MessageKind::kGenerators;
  expect_usage_error([&] { world.broadcast(server, A, kKind); }, "the same network");
  expect_usage_error([&] { world.average(A, Mixing::average(2), server, kKind); }, "the same network");
  expect_usage_error([&] { world.broadcast(B, server, kKind); }, "a model of the workers");
  expect_usage_error([&] { world.broadcast(B, B, kKind); }, "a model of the server");
  expect_usage_error([&] { world.all_reduce(server); }, "a model of the workers");
  expect_usage_error([&] { B.copy_from(A, 0, 2); }, "the same network");
  expect_usage_error([&] { x.view().rows(2, 4); }, "got 4 from 2");
  expect_usage_error([&] { A.output(); }, "before a forward pass");
  expect_usage_error([&] { A.forward(x.view().rows(0, 0)); }, "got none");
  expect_usage_error([&] { B.forward(x); }, "set Pass::key");
  expect_usage_error([&] { world.worker_model(small, {.optimizer = {.learning_rate = -1}}); }, "learning rate");
  A.forward(x);
  expect_usage_error([&] { A.backward(x, Grads::kParams); }, "got 2 features");

  const std::vector<float> z =
      to_host(world.device(), randn(world.device(), x, world.rng().server_key(RandomStream::kNoise)));
  EXPECT_TRUE(std::equal(z.begin(), z.begin() + 8, z.begin() + 8)) << "the server's key is the same for all replicas";
}

}  // namespace training_loop_test
}  // namespace agon
