// Tests World's collectives (scatter, gather, reduce, mix) and their traffic accounting in a single process.
#include "engine/distributed/world.h"

#include <gtest/gtest.h>

#include <map>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/linalg/linalg.h"
#include "engine/distributed/collectives.h"
#include "engine/distributed/iteration_rng.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/torch_layout.h"
#include "tests/support/devices.h"

namespace agon {
namespace world_test {

constexpr int64_t kBatch = 2;         // b
const Shape kSample{1, 3, 2};         // d = 6
constexpr int64_t kBatchFloats = 12;  // b d

/// Holds k batches. The values and labels of batch j are 100 j + position.
struct Generated {
  Generated(std::shared_ptr<Device> device, int64_t k)
      : buffer(device, k, kBatch, kSample, true), batch(buffer.view(k)) {
    std::vector<float> x;
    std::vector<int32_t> y;
    for (int64_t j = 0; j < k; ++j) {
      for (int64_t i = 0; i < kBatchFloats; ++i) x.push_back(static_cast<float>(100 * j + i));
      for (int64_t i = 0; i < kBatch; ++i) y.push_back(static_cast<int32_t>(100 * j + i));
    }
    device->upload(batch.x.data, x.data(), x.size() * sizeof(float));
    device->upload(batch.y.data, y.data(), y.size() * sizeof(int32_t));
  }
  BatchBuffer buffer;
  Batch batch;
};

template <class T>
std::vector<T> host(Device& device, const T* from, int64_t count) {
  std::vector<T> values(count);
  device.download(values.data(), from, values.size() * sizeof(T));
  return values;
}

struct ScatterRow {
  int64_t workers, k, shift;
  std::vector<int64_t> batch_of_worker;  ///< expected batch of each worker, counted from 0
};

TEST(World, ScatterFollowsThePapersFormula) {
  // X_n^g = X^((n mod k) + 1), X_n^d = X^(((n + 1) mod k) + 1), workers n = 1 .. N and batches from 1.
  const ScatterRow rows[] = {
      {1, 1, 0, {0}},         {3, 1, 0, {0, 0, 0}},       {3, 1, 1, {0, 0, 0}},       {3, 2, 0, {1, 0, 1}},
      {3, 2, 1, {0, 1, 0}},   {5, 3, 0, {1, 2, 0, 1, 2}}, {5, 3, 1, {2, 0, 1, 2, 0}}, {4, 4, 0, {1, 2, 3, 0}},
      {4, 4, 1, {2, 3, 0, 1}}};
  const auto device = test_device(2);
  for (const ScatterRow& row : rows) {
    SCOPED_TRACE(fmt::format("N = {}, k = {}, shift {}", row.workers, row.k, row.shift));
    World world(device, row.workers, 1);
    const Generated fake(device, row.k);
    BatchBuffer buffer(device, row.workers, kBatch, kSample, true);
    const Batch to = buffer.view(row.workers);
    collectives::scatter(world, fake.batch, {{row.shift, to}});
    for (int64_t n = 0; n < row.workers; ++n) {
      const int64_t j = row.batch_of_worker[n];
      EXPECT_EQ(host(*device, to.x.data + n * to.x.stride, kBatchFloats),
                host(*device, fake.batch.x.data + j * fake.batch.x.stride, kBatchFloats))
          << "worker " << n + 1;
      EXPECT_EQ(host(*device, to.y.data + n * to.y.stride, kBatch),
                host(*device, fake.batch.y.data + j * fake.batch.y.stride, kBatch))
          << "labels of worker " << n + 1;
      EXPECT_EQ(world.comm_stats().received(MessageKind::kBatches, n), (Traffic{kBatchFloats * 4, 1}));
      EXPECT_EQ(world.comm_stats().received(MessageKind::kLabels, n), (Traffic{kBatch * 4, 1}));
    }
    EXPECT_EQ(world.comm_stats().sent(MessageKind::kBatches, kServer),
              (Traffic{row.workers * kBatchFloats * 4, row.workers}));
    EXPECT_EQ(world.comm_stats().total(MessageKind::kFeedback), Traffic{});
  }
}

TEST(World, ReduceSumsInWorkerOrder) {
  const auto device = test_device(2);
  struct Row {
    int64_t workers, k, shift, outputs;
    bool weighted = false;
  };
  for (const Row& row : {Row{1, 1, 0, 1}, Row{3, 2, 0, 2}, Row{5, 3, 0, 3}, Row{5, 3, 1, 3}, Row{4, 1, 0, 1},
                         Row{2, 3, 0, 3}, Row{2, 2, 0, 4}, Row{5, 2, 0, 2, true}}) {
    SCOPED_TRACE(fmt::format("N = {}, k = {}, shift {}", row.workers, row.k, row.shift));
    World world(device, row.workers, 1);
    TensorBuffer feedback(device, row.workers, kBatch, kSample), sums(device, row.outputs, kBatch, kSample);
    std::vector<float> values;
    for (int64_t i = 0; i < row.workers * kBatchFloats; ++i) values.push_back(1.f / static_cast<float>(3 + i));
    feedback.set(values);
    sums.set(std::vector<float>(row.outputs * kBatchFloats, 77.f));
    constexpr float kScale = 0.3f;
    std::vector<double> weights;  // worker n has weight n
    for (int64_t n = 1; n <= row.workers && row.weighted; ++n) weights.push_back(static_cast<double>(n));
    const double mean = static_cast<double>(row.workers + 1) / 2;
    collectives::reduce(world, feedback, row.shift, kScale, sums, row.k, {.weights = weights});
    const std::vector<float> found = sums.host();
    for (int64_t j = 0; j < row.outputs; ++j)
      for (int64_t i = 0; i < kBatchFloats; ++i) {
        double expected = 0;
        for (int64_t n = 1; n <= row.workers; ++n)
          if ((n + row.shift) % row.k == j)
            expected += double{kScale} * (row.weighted ? static_cast<double>(n) / mean : 1) *
                        values[(n - 1) * kBatchFloats + i];
        EXPECT_NEAR(found[j * kBatchFloats + i], expected, 1e-6 * std::abs(expected))
            << "batch " << j << ", element " << i;
      }
    for (int64_t n = 0; n < row.workers; ++n)
      EXPECT_EQ(world.comm_stats().sent(MessageKind::kFeedback, n), (Traffic{kBatchFloats * 4, 1}));
  }
}

TEST(World, GatherKeepsEachWorkersFeedback) {
  const auto device = test_device(1);
  World world(device, 4, 1);
  world.set_alive({0, 2, 3});
  const Generated feedback(device, 3);
  TensorBuffer out(device, 4, kBatch, kSample), too_small(device, 2, kBatch, kSample);
  world.next_iteration();
  collectives::gather(world, feedback.batch.x, out);
  EXPECT_EQ(host(*device, out.view().data, 3 * kBatchFloats), host(*device, feedback.batch.x.data, 3 * kBatchFloats));
  EXPECT_EQ(world.comm_stats().received(MessageKind::kFeedback, kServer), (Traffic{3 * kBatchFloats * 4, 3}));
  EXPECT_EQ(world.comm_stats().sent(MessageKind::kFeedback, 1), Traffic{});
  EXPECT_THROW(collectives::gather(world, feedback.batch.x, too_small), Error);
  EXPECT_THROW(collectives::reduce(world, feedback.batch.x, /*shift=*/-1, 1.f, out, 3), Error);
}

TEST(World, ReduceMatchesScatter) {
  // Feedback must be summed into the batch that the worker received. Here each worker returns its batch unchanged.
  const auto device = test_device(1);
  World world(device, 7, 1);
  const Generated fake(device, 3);
  BatchBuffer buffer(device, 7, kBatch, kSample, true);
  collectives::scatter(world, fake.batch, {{0, buffer.view(7)}});
  TensorBuffer sums(device, 3, kBatch, kSample);
  collectives::reduce(world, buffer.view(7).x, 0, 1.f, sums, 3);
  const std::vector<float> found = sums.host(), sent = host(*device, fake.batch.x.data, 3 * kBatchFloats);
  const int64_t receivers[] = {2, 3, 2};  // workers 3, 6; 1, 4, 7; 2, 5
  for (int64_t j = 0; j < 3; ++j)
    for (int64_t i = 0; i < kBatchFloats; ++i)
      EXPECT_EQ(found[j * kBatchFloats + i], static_cast<float>(receivers[j]) * sent[j * kBatchFloats + i]);
}

TEST(World, AliveWorkersGetConsecutiveReplicas) {
  const auto device = test_device(1);
  World world(device, 5, 1);
  EXPECT_EQ(world.membership().replica_of(4), Replica{4});
  world.set_alive({1, 3, 4});
  EXPECT_EQ(world.membership().size(), 3);
  EXPECT_EQ(world.membership().workers(), 5);
  EXPECT_EQ(world.membership().replica_of(3), Replica{1});
  EXPECT_FALSE(world.membership().replica_of(0));
  EXPECT_EQ(host(*device, world.rng().worker_key(RandomStream::kNoise).workers, 3), (std::vector<uint32_t>{1, 3, 4}))
      << "random keys use the worker ID, not the replica index";
  const Generated fake(device, 2);
  BatchBuffer buffer(device, 5, kBatch, kSample, true);
  collectives::scatter(world, fake.batch, {{0, buffer.view(3)}});
  EXPECT_EQ(world.comm_stats().received(MessageKind::kBatches, 4).messages, 1);
  EXPECT_EQ(world.comm_stats().received(MessageKind::kBatches, 2).messages, 0);
  world.set_alive({});
  EXPECT_EQ(world.membership().size(), 0);
}

TEST(World, CountsIterationsOnHostAndDevice) {
  const auto device = test_device(1);
  World world(device, 2, 9);
  const uint64_t* counter = world.rng().server_key(RandomStream::kNoise).iteration;
  EXPECT_EQ(host(*device, counter, 1).front(), 0u);
  world.next_iteration();
  world.next_iteration();
  EXPECT_EQ(world.iteration(), 2);
  EXPECT_EQ(host(*device, counter, 1).front(), 2u);
  world.rng().set_iteration(41);
  world.next_iteration();
  EXPECT_EQ(host(*device, counter, 1).front(), 42u);
  EXPECT_EQ(world.rng().shared_random(RandomStream::kMixing).bits(),
            HostRandom(9, RandomStream::kMixing, kServerRandomId, 42).bits());
}

/// Holds a batched model whose values identify their replica r: 1000 r + 100 * arena + position.
struct Models {
  Models(std::shared_ptr<Device> device, int64_t replicas)
      : network(std::make_shared<Network>(
            "discriminator", Shape{1, 1, 3},
            parse_layers(nlohmann::json::parse(R"(["linear 2","batch_norm"])"), "discriminator", 1))),
        model(device, network, {.replicas = replicas}) {
    std::vector<int32_t> steps;
    int64_t a = 0;
    for (const BatchedModel::Arena& arena : model.arenas()) {
      for (int64_t r = 0; r < replicas; ++r) {
        std::vector<float> values;
        for (int64_t i = 0; i < arena.count; ++i) values.push_back(static_cast<float>(1000 * r + 100 * a + i));
        device->upload(arena.rows.at(r), values.data(), values.size() * sizeof(float));
      }
      ++a;
    }
    for (int64_t r = 0; r < replicas; ++r) steps.push_back(static_cast<int32_t>(10 + r));
    model.optimizer().set_step_counts(steps);
  }
  std::vector<float> arena(size_t index, int64_t replica) const {
    const BatchedModel::Arena arena = model.arenas()[index];
    return host(model.device(), arena.rows.at(replica), arena.count);
  }
  std::shared_ptr<const Network> network;
  BatchedModel model;
};

constexpr int64_t kModel = (3 * 2 + 2 + 2 + 2) + 4, kMoments = 2 * 12;  // floats: weights and state; Adam's moments

TEST(World, SwapsExactly) {
  const auto device = test_device(2);
  const std::vector<int64_t> source = {2, 0, 1, 3};  // worker 3 keeps its own
  for (const OptimizerState optimizer_state :
       {OptimizerState::kKeep, OptimizerState::kTransfer, OptimizerState::kReset}) {
    SCOPED_TRACE(static_cast<int>(optimizer_state));
    World world(device, 4, 1);
    Models models(device, 4);
    const Models before(device, 4);
    collectives::mix(world, models.model, Mixing::permutation(source), MessageKind::kDiscriminators, Route::kPeers,
                     optimizer_state);
    for (int64_t r = 0; r < 4; ++r) {
      const int64_t from = source[r];
      EXPECT_EQ(models.arena(0, r), before.arena(0, from)) << "weights";
      EXPECT_EQ(models.arena(1, r), before.arena(1, from)) << "running statistics";
      for (size_t moment : {size_t{2}, size_t{3}}) {
        const std::vector<float> zero(before.arena(moment, r).size(), 0.f);
        EXPECT_EQ(models.arena(moment, r), optimizer_state == OptimizerState::kTransfer ? before.arena(moment, from)
                                           : optimizer_state == OptimizerState::kReset && r != 3
                                               ? zero
                                               : before.arena(moment, r))
            << "moments of " << r;
      }
    }
    const std::vector<int32_t> steps = models.model.optimizer().step_counts();
    EXPECT_EQ(steps, optimizer_state == OptimizerState::kKeep       ? (std::vector<int32_t>{10, 11, 12, 13})
                     : optimizer_state == OptimizerState::kTransfer ? (std::vector<int32_t>{12, 10, 11, 13})
                                                                    : (std::vector<int32_t>{0, 0, 0, 13}));
    const int64_t bytes = 4 * (kModel + (optimizer_state == OptimizerState::kTransfer ? kMoments : 0));
    EXPECT_EQ(world.comm_stats().total(), (Traffic{3 * bytes, 3}));
    EXPECT_EQ(world.comm_stats().received(MessageKind::kDiscriminators, 0), (Traffic{bytes, 1}));
    EXPECT_EQ(world.comm_stats().sent(MessageKind::kDiscriminators, 2), (Traffic{bytes, 1}));
    EXPECT_EQ(world.comm_stats().received(MessageKind::kDiscriminators, 3), Traffic{});
  }
}

TEST(World, AveragesThroughTheServer) {
  const auto device = test_device(2);
  World world(device, 4, 1);
  world.set_alive({0, 2, 3});
  Models models(device, 3);
  collectives::mix(world, models.model, Mixing::average(3), MessageKind::kGenerators, Route::kServer,
                   OptimizerState::kKeep);
  const Models before(device, 3);
  for (int64_t r = 0; r < 3; ++r) {
    const std::vector<float> mean = models.arena(0, r);
    for (size_t i = 0; i < mean.size(); ++i) EXPECT_NEAR(mean[i], 1000.f + static_cast<float>(i), 1e-3);
    EXPECT_EQ(models.arena(0, r), models.arena(0, 0)) << "all replicas are bitwise identical";
    EXPECT_EQ(models.arena(2, r), before.arena(2, r)) << "each worker keeps its moments";
  }
  for (int64_t worker : {0, 2, 3}) {
    EXPECT_EQ(world.comm_stats().sent(MessageKind::kGenerators, worker), (Traffic{4 * kModel, 1}));
    EXPECT_EQ(world.comm_stats().received(MessageKind::kGenerators, worker), (Traffic{4 * kModel, 1}));
  }
  EXPECT_EQ(world.comm_stats().sent(MessageKind::kGenerators, 1), Traffic{});
  EXPECT_EQ(world.comm_stats().received(MessageKind::kGenerators, kServer), (Traffic{3 * 4 * kModel, 3}));
  EXPECT_EQ(world.comm_stats().sent(MessageKind::kGenerators, kServer), (Traffic{3 * 4 * kModel, 3}));
}

TEST(World, AveragingRecomputesSingularVectors) {
  const auto device = test_device(1);
  const nlohmann::json layers = nlohmann::json::parse(
      R"([{"layer":"residual","body":[{"layer":"linear","out_features":6,"spectral_norm":1}]},"linear 1"])");
  const auto network =
      std::make_shared<Network>("discriminator", Shape{1, 1, 6}, parse_layers(layers, "discriminator", 1));
  BatchedModel model(device, network, {.replicas = 3, .seed = 4, .shared_init = false});
  World world(device, 3, 1);
  collectives::mix(world, model, Mixing::average(3), MessageKind::kDiscriminators, Route::kServer,
                   OptimizerState::kKeep);
  for (const int64_t r : {0, 2}) {
    std::map<std::string, Eigen::MatrixXf> arrays;  // [inputs, outputs], column-major
    for (const TorchArray& array : to_torch(*network, model.replica_weights(r), model.replica_state(r)))
      arrays[array.name.substr(array.name.rfind('.') + 1)] = Eigen::Map<const Eigen::MatrixXf>(
          array.values.data(), array.shape.back(), std::ssize(array.values) / array.shape.back());
    const float sigma = (arrays.at("_v").transpose() * arrays.at("original") * arrays.at("_u"))(0, 0);
    const Eigen::MatrixXd weight = arrays.at("original").cast<double>();
    EXPECT_NEAR(sigma, std::sqrt(linalg::eigvalsh(linalg::matmul_tn(weight, weight)).maxCoeff()), 0.01f);
    EXPECT_NEAR(arrays.at("_u").norm(), 1, 1e-5);
  }
}

TEST(World, AverageOfOneGoesToTheServerAndBack) {
  const auto device = test_device(1);
  World world(device, 1, 1);
  Models models(device, 1);
  const Models before(device, 1);
  collectives::mix(world, models.model, Mixing::average(1), MessageKind::kGenerators, Route::kServer,
                   OptimizerState::kReset);
  EXPECT_EQ(models.arena(0, 0), before.arena(0, 0));
  EXPECT_EQ(world.comm_stats().total(), (Traffic{2 * 4 * kModel, 2}));
}

TEST(Mixing, AveragesWithWeights) {
  const Mixing m = Mixing::average(3, {1, 2, 5});
  ASSERT_EQ(m.workers(), 3);
  for (int64_t i = 0; i < 3; ++i) {
    EXPECT_FALSE(m.identity_row(i));
    EXPECT_FLOAT_EQ(m.rows().weight[3 * i], 0.125f);
    EXPECT_FLOAT_EQ(m.rows().weight[3 * i + 1], 0.25f);
    EXPECT_FLOAT_EQ(m.rows().weight[3 * i + 2], 0.625f);
  }
  const Mixing p = Mixing::permutation({1, 0, 2});
  EXPECT_FALSE(p.identity_row(0));
  EXPECT_TRUE(p.identity_row(2));
}

bool is_permutation(const std::vector<int64_t>& target) {
  const std::set<int64_t> values(target.begin(), target.end());
  return values.size() == target.size() && *values.begin() == 0 && *values.rbegin() + 1 == std::ssize(target);
}

TEST(Swap, DerangementsAreOneCycle) {
  for (int64_t workers = 2; workers <= 20; ++workers)
    for (uint64_t iteration = 0; iteration < 50; ++iteration) {
      HostRandom random(1, RandomStream::kMixing, kServerRandomId, iteration);
      const std::vector<int64_t> target = detail::swap_targets(SwapKind::kDerangement, workers, random);
      ASSERT_TRUE(is_permutation(target));
      int64_t length = 0;
      for (int64_t at = 0; length == 0 || at != 0; ++length) at = target[at];
      ASSERT_EQ(length, workers) << "one cycle must pass through all workers";
    }
}

TEST(Swap, EveryCycleIsDrawn) {
  std::set<std::vector<int64_t>> seen;
  for (uint64_t iteration = 0; iteration < 200; ++iteration) {
    HostRandom random(1, RandomStream::kMixing, kServerRandomId, iteration);
    seen.insert(detail::swap_targets(SwapKind::kDerangement, 4, random));
  }
  EXPECT_EQ(seen.size(), 6u);  // (4 - 1)! cycles
}

TEST(Swap, PairsExchange) {
  for (int64_t workers = 2; workers <= 9; ++workers) {
    HostRandom random(1, RandomStream::kMixing, kServerRandomId, static_cast<uint64_t>(workers));
    const std::vector<int64_t> target = detail::swap_targets(SwapKind::kPairwise, workers, random);
    ASSERT_TRUE(is_permutation(target));
    int64_t unpaired = 0;
    for (int64_t i = 0; i < workers; ++i) {
      EXPECT_EQ(target[target[i]], i);
      unpaired += target[i] == i;
    }
    EXPECT_EQ(unpaired, workers % 2);
  }
}

TEST(Swap, KeepsTheLastModelReceived) {
  const Mixing m = Mixing::swap({2, 2, 0, 3});
  const std::vector<int64_t>& from = m.rows().column;
  EXPECT_EQ(std::vector(from.begin(), from.end()), (std::vector<int64_t>{2, 1, 1, 3})) << "worker 1 receives nothing";
  EXPECT_EQ(m.overwritten(), (std::vector<std::pair<int64_t, int64_t>>{{0, 2}}));
}

TEST(Swap, RingAndUniform) {
  HostRandom random(1, RandomStream::kMixing);
  EXPECT_EQ(detail::swap_targets(SwapKind::kRing, 4, random), (std::vector<int64_t>{1, 2, 3, 0}));
  bool collided = false;
  for (int turn = 0; turn < 100; ++turn) {
    const std::vector<int64_t> target = detail::swap_targets(SwapKind::kUniform, 5, random);
    for (int64_t i = 0; i < 5; ++i) EXPECT_TRUE(target[i] >= 0 && target[i] < 5 && target[i] != i);
    collided = collided || !is_permutation(target);
  }
  EXPECT_TRUE(collided) << "with random targets a discriminator is sometimes overwritten";
  for (const SwapKind kind : {SwapKind::kDerangement, SwapKind::kPairwise, SwapKind::kRing, SwapKind::kUniform})
    EXPECT_EQ(detail::swap_targets(kind, 1, random), std::vector<int64_t>{0});
}

TEST(CommStats, FindsTheBusiestWorker) {
  CommStats comm_stats;
  EXPECT_EQ(comm_stats.busiest_worker_bytes(), 0);
  comm_stats.record(MessageKind::kBatches, kServer, 0, 1000);
  EXPECT_EQ(comm_stats.busiest_worker_bytes(), 1000);
  comm_stats.record(MessageKind::kFeedback, 1, kServer, 900);
  comm_stats.record(MessageKind::kDiscriminators, 2, 1, 200);
  EXPECT_EQ(comm_stats.busiest_worker_bytes(), 1100) << "worker 1 sent 900 and received 200";
}

TEST(CommStats, CountsAndRestores) {
  CommStats comm_stats;
  comm_stats.record(MessageKind::kBatches, kServer, 2, 100);
  comm_stats.record(MessageKind::kBatches, kServer, 2, 50);
  comm_stats.record(MessageKind::kBatches, kServer, 1, 7);
  comm_stats.record(MessageKind::kFeedback, 2, kServer, 30);
  EXPECT_EQ(comm_stats.total(MessageKind::kBatches), (Traffic{157, 3}));
  EXPECT_EQ(comm_stats.received(MessageKind::kBatches, 2), (Traffic{150, 2}));
  EXPECT_EQ(comm_stats.sent(MessageKind::kBatches, kServer), (Traffic{157, 3}));
  EXPECT_EQ(comm_stats.sent(MessageKind::kFeedback, 2), (Traffic{30, 1}));
  EXPECT_EQ(comm_stats.total(), (Traffic{187, 4}));
  EXPECT_EQ(comm_stats.to_json(),
            nlohmann::json::parse(R"({"batches":{"bytes":157,"messages":3},"feedback":{"bytes":30,"messages":1}})"));
  CommStats restored;
  restored.record(MessageKind::kControl, 0, 1, 1);
  restored.restore(comm_stats.entries_json(), 3);
  EXPECT_EQ(restored.entries(), comm_stats.entries());
  EXPECT_THROW(restored.restore(comm_stats.entries_json(), 2), InvalidState) << "worker 2 does not exist";
}

}  // namespace world_test
}  // namespace agon
