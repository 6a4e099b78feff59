// Tests the collectives on values, with compression, and what a program needs to steer by them.
#include <gtest/gtest.h>

#include <numeric>
#include <random>

#include "engine/comm/threads.h"
#include "engine/distributed/training_loop.h"
#include "engine/nn/graph/chain.h"
#include "engine/sim/comm_stats.h"
#include "tests/support/devices.h"
#include "tests/support/refused.h"

namespace agon {
namespace values_test {

using Floats = std::vector<float>;
using enum Compression::Kind;
constexpr int64_t kWorkers = 4;
constexpr int64_t kSize = 50;
constexpr Shape kVector{.channels = kSize};

#define EXPECT_MISTAKE(says, ...) expect_refused({{#__VA_ARGS__, [&] { __VA_ARGS__; }, says, ErrorCode::kUsage}})

Floats numbers_of(int64_t worker) {
  std::mt19937 random(worker);
  Floats values(kSize);
  for (float& value : values) value = std::normal_distribution<float>()(random);
  return values;
}

/// Returns `values` with all but the `k` of largest magnitude set to 0.
Floats largest(Floats values, int64_t k) {
  Floats sizes;
  for (const float value : values) sizes.push_back(std::abs(value));
  std::ranges::sort(sizes, std::greater());
  for (float& value : values)
    if (std::abs(value) < sizes[k - 1]) value = 0;
  return values;
}

void expect_near(const Floats& actual, const Floats& expected) {
  ASSERT_EQ(actual.size(), expected.size());
  for (size_t i = 0; i < actual.size(); ++i) EXPECT_NEAR(actual[i], expected[i], 1e-6) << i;
}

const std::vector<std::vector<double>> kMatrix{{0.5, 0.5, 0, 0}, {0, 1, 0, 0}, {0.25, 0, 0.25, 0.5}, {1, 0, 0, 0}};
const std::vector<double> kWeights{1, 0, 3, 4};

/// Returns the result of each collective, each followed by what it has lost.
std::vector<Floats> send_all(World& world, const Compression& compression) {
  world.next_iteration();
  const Value x = world.from_workers(1, kVector, numbers_of);
  Value lost;
  std::vector<Floats> results;
  const auto add = [&](const Value& y) { results.append_range(std::vector{y.to_host(), lost.to_host()}); };
  add(world.gather(x, {"gathered", compression, &lost}));
  add(world.broadcast(world.from_host(1, kVector, numbers_of(9)), {"broadcast", compression, &lost}));
  add(world.mix(x, Mixing::matrix(kMatrix), {"mixed", compression, &lost}));
  add(world.average(x, kWeights, {"averaged", compression, &lost}));
  return results;
}

TEST(Values, TopKArrivesAndTheRestIsLost) {
  World world(test_device(), kWorkers, /*seed=*/1);
  const std::vector<Floats> results = send_all(world, {kTopK, 0.1});
  Floats sent, lost, lost_in_mean, mixed(kWorkers * kSize), mean(kSize);
  for (int64_t n = 0; n < kWorkers; ++n) {
    const Floats all = numbers_of(n), top = largest(all, 5);
    for (int64_t i = 0; i < kSize; ++i) {
      sent.push_back(top[i]);
      lost.push_back(all[i] - top[i]);
      lost_in_mean.push_back(kWeights[n] > 0 ? lost.back() : all[i]);
      mean[i] += static_cast<float>(kWeights[n] / 8) * top[i];
      for (int64_t to = 0; to < kWorkers; ++to) mixed[to * kSize + i] += static_cast<float>(kMatrix[to][n]) * top[i];
    }
  }
  EXPECT_EQ(results[0], sent);
  EXPECT_EQ(results[1], lost);
  EXPECT_EQ(Floats(results[2].end() - kSize, results[2].end()), largest(numbers_of(9), 5));
  expect_near(results[4], mixed);
  EXPECT_EQ(results[5], lost);
  expect_near(results[6], mean);
  EXPECT_EQ(results[7], lost_in_mean);
  const int64_t bytes = Compression{kTopK, 0.1}.bytes(1, kSize);
  EXPECT_LE(bytes, 5 * 8);
  world.next_iteration();
  const nlohmann::json traffic = world.comm_stats().to_json();
  for (const auto& [name, messages] : {std::pair{"gathered", 4}, {"broadcast", 4}, {"mixed", 4}, {"averaged", 3}})
    EXPECT_EQ(traffic[name]["bytes"], messages * bytes) << name;
}

TEST(Values, ProcessesDoNotChangeWhatArrives) {
  for (const Compression compression : {Compression{}, {kTopK, 0.1}, {kInt8}, {kBf16}}) {
    World alone(open_device("cpu", 1), kWorkers, /*seed=*/1);
    const std::vector<Floats> expected = send_all(alone, compression);
    for (const int count : {2, 3, 5})
      run_as_processes(count, [&](const std::shared_ptr<Communicator>& ranks) {
        World world(open_device("cpu", 1), kWorkers, /*seed=*/1, {.processes = ranks});
        EXPECT_EQ(send_all(world, compression), expected) << count;
      });
  }
}

TEST(Values, ScreeningLeavesOutWhatIsNotFinite) {
  for (const Compression compression : {Compression{}, {kTopK, 1}, {kBf16}})
    for (const int count : {1, 3})
      run_as_processes(count, [&](const std::shared_ptr<Communicator>& ranks) {
        World world(open_device("cpu", 1), kWorkers, /*seed=*/1, {.processes = ranks});
        world.enable_screening({"a", "b", "c", "d"});
        world.next_iteration();
        const Value x = world.from_workers(
            1, {}, [](int64_t worker) { return Floats{worker == 2 ? INFINITY : static_cast<float>(worker + 1)}; });
        expect_near(world.average(x, kWeights, {.compression = compression}).to_host(), {(1 * 1 + 4 * 4) / 5.f});
        const Floats mixed = world.mix(x, Mixing::matrix(kMatrix), {.compression = compression}).to_host();
        expect_near(mixed, {1.5, 2, (0.25 * 1 + 0.5 * 4) / 0.75, 1});
      });
}

TEST(Values, MistakesInSending) {
  World world(test_device(), kWorkers, /*seed=*/1);
  const Value x = world.from_workers(1, kVector, numbers_of);
  EXPECT_MISTAKE("a name of 1 to 30", world.gather(x, {.name = "a/b"}));
  EXPECT_MISTAKE("a fraction in (0, 1]", world.average(x, {}, {.compression = {kInt8, 0.5}}));
  EXPECT_MISTAKE("finite weights of at least 0", Mixing::average(2, {1, -0.5}));
  EXPECT_MISTAKE("a positive sum", world.average(x, {0, 0, 0, 0}));
  EXPECT_MISTAKE("a matrix for the 4 workers", world.mix(x, Mixing::matrix({{1}})));
  EXPECT_MISTAKE("at most 32 names", for (int i = 0; i < 40; ++i) world.gather(x, {.name = std::to_string(i)}));
}

TEST(Values, TopKWhereAndComparisons) {
  World world(test_device(), /*workers=*/1, /*seed=*/1);
  const Value a = world.from_host(1, {.channels = 4}, {1, -5, 3, 2});
  const Value b = world.from_host(1, {.channels = 4}, {1, 0, 4, -2});
  EXPECT_EQ(a.topk(2).to_host(), (Floats{0, -5, 3, 0}));
  EXPECT_EQ(grad(a.topk(2).square(), a).to_host(), (Floats{0, -10, 6, 0}));
  EXPECT_EQ((a > b).to_host(), (Floats{0, 0, 0, 1}));
  EXPECT_EQ((a >= b).to_host(), (Floats{1, 0, 0, 1}));
  EXPECT_EQ((a < b).to_host(), (Floats{0, 1, 1, 0}));
  EXPECT_EQ((a <= 1).to_host(), (Floats{1, 1, 0, 0}));
  EXPECT_EQ(where(a > b, a, b).to_host(), (Floats{1, 0, 4, 2}));
  EXPECT_EQ(grad(where(a < b, a, b), a).to_host(), (Floats{0, 1, 1, 0}));
  EXPECT_MISTAKE("k from 1 to 4", a.topk(5));
}

TEST(Values, AModelOfSomeWorkersReturnsValuesFromOn) {
  const auto run = [](World& world) {
    const Model gain = world.worker_model(sequential("gain", {}, {"scale 2 learned=true"}),
                                          {.optimizer = {OptimizerKind::kSgd, 1}}, {1, 3});
    world.next_iteration();
    const Value x = world.from_workers(1, {}, [](int64_t worker) { return Floats{static_cast<float>(worker)}; });
    world.on({3}, [&] { gain.step(gain(x)); });
    EXPECT_EQ(world.on({1, 3}, [&] { return gain(x); }).to_host(), (Floats{0, 2, 0, (2 - 3) * 3}));
    return std::pair(gain, x);
  };
  World world(test_device(), kWorkers, /*seed=*/1);
  const auto [gain, x] = run(world);
  EXPECT_EQ(gain.batched().capacity(), 2);
  EXPECT_MISTAKE("lives only on the workers [1, 3]", gain(x));
  EXPECT_MISTAKE("lives only on the workers [1, 3]", world.on({0, 1}, [&] { gain(x); }));
  EXPECT_MISTAKE("lives on some only", world.average(gain));
  for (const int count : {2, 5})
    run_as_processes(count, [&](const std::shared_ptr<Communicator>& ranks) {
      World part(open_device("cpu", 1), kWorkers, /*seed=*/1, {.processes = ranks});
      run(part);
    });
}

TEST(Values, AChainComputesWhatItsPartsDo) {
  const auto first = sequential("first", {.channels = 3},
                                {"linear 5 name=h; batch_norm; linear 5 frozen=true name=f; add inputs=h,f"});
  const auto second =
      sequential("second", {.channels = 5}, {"linear 5 frozen=true; batch_norm name=h; add inputs=h,input; linear 2"});
  World world(test_device(), /*workers=*/1, /*seed=*/1);
  const Model a = world.server_model(first), b = world.server_model(second);
  const Value z = world.randn(6, {.channels = 3});
  b(a(z));  // changes the running statistics
  for (const Model& model : {a, b}) model.eval();

  BatchedModel whole(test_device(), chain("whole", {first, second}), {.trains = false});
  GeneratorWeights weights;
  for (const Model& model : {a, b}) {
    weights.weights.append_range(model.batched().replica_weights(0));
    weights.state.append_range(model.batched().replica_state(0));
  }
  whole.set_replica(0, weights.weights, weights.state);
  const Floats expected = b(a(z)).to_host();
  TensorBuffer input(whole.shared_device(), 1, 6, {.channels = 3});
  input.set(z.to_host());
  expect_near(to_host(whole.device(), whole.forward(input, {.training = false})), expected);
  EXPECT_MISTAKE("in the order in which they are applied", chain("whole", {second, first}));
}

}  // namespace values_test
}  // namespace agon
