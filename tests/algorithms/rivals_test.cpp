// MD-GAN's rivals against the sequential reference, and mixing matrices, chunked training and client selection against
// hand-computed values.
#include <set>

#include "algorithms/federated/scheduling.h"
#include "algorithms/multi_discriminator/feedback.h"
#include "engine/distributed/collectives.h"
#include "engine/nn/graph/layer_list.h"
#include "kernels/runtime/counting_device.h"
#include "tests/algorithms/sequential_reference.h"

namespace agon {
namespace rivals_test {

using namespace training;

struct Row {
  std::string name;
  const std::string& base;
  std::vector<std::string> overrides;
};

/// Runs six iterations batched and sequentially, and expects every worker's G and D to be bitwise identical.
void expect_same(const Row& row, const std::function<void(SequentialReference&)>& iteration,
                 const std::string& generators, const std::string& discriminators) {
  SCOPED_TRACE(row.name);
  std::vector<std::string> overrides = row.overrides;
  overrides.push_back("run.iterations=6");
  const Settings s = settings_of(row.base, overrides);
  Trainer trainer(s, data_of(s));
  trainer.fit();
  SequentialReference reference(s, data_of(s));
  for (int i = 0; i < 6; ++i) iteration(reference);
  const auto models = trainer.context().state().models();
  for (int64_t n = 0; n < s.integer("world.workers"); ++n) {
    const auto at = static_cast<size_t>(n);
    expect_close(models.at(generators)->replica_weights(n), reference.G(at).replica_weights(0), 0, "G_n");
    expect_close(models.at(discriminators)->replica_weights(n), reference.D(at).replica_weights(0), 0, "D_n");
  }
}

TEST(FedGan, WeightsByShardSize) {
  const Row row{"skewed strokes",
                kStrokes,
                {"algorithm.name=fedgan", "algorithm.round_iterations=2", "data.partition=skew", "data.skew=80"}};
  const Settings s = settings_of(row.base, row.overrides);
  const TrainContext context(s, data_of(s));
  const std::vector<double> sample_counts = context.gan().sample_counts({0, 1, 2});
  ASSERT_NE(sample_counts[0], sample_counts[1]) << "the case must have unequal shards";
  for (int64_t n = 0; n < 3; ++n) EXPECT_EQ(sample_counts[n], static_cast<double>(context.shards().size(n)));
  expect_same(
      row, [&](SequentialReference& r) { r.fl_gan_iteration(2, sample_counts); }, "generators", "discriminators");
  // With equal shards, FedGAN equals FL-GAN.
  const Settings equal = settings_of(kRing, {"algorithm.name=fedgan", "algorithm.round_iterations=3"});
  const Settings fl = settings_of(kRing, {"algorithm.name=fl-gan", "algorithm.round_iterations=3"});
  EXPECT_EQ(train(equal).weights_hash, train(fl).weights_hash);
}

TEST(FlGan, EqualsLocalWithoutRounds) {
  const Settings alone = settings_of(kRing, {"algorithm.name=local"});
  const Settings fl = settings_of(kRing, {"algorithm.name=fl-gan", "algorithm.round_epochs=0"});
  Trainer own(alone, data_of(alone)), never(fl, data_of(fl));
  own.fit(), never.fit();
  ASSERT_EQ(never.algorithm().num_generators(), own.algorithm().num_generators());
  for (int64_t i = 0; i < own.algorithm().num_generators(); ++i)
    EXPECT_EQ(never.algorithm().generator_weights(i).weights, own.algorithm().generator_weights(i).weights);
}

TEST(Gossip, MatchesSequentialReference) {
  for (const bool independent : {false, true}) {
    const std::string name = independent ? "gossip-ind" : "gossip";
    const auto iteration = [&](SequentialReference& r) { r.gossip_iteration(2, independent); };
    expect_same({name, kRing, {"algorithm.name=" + name, "algorithm.round_iterations=2", "gan.shared_init=false"}},
                iteration, "generators", "discriminators");
    expect_same({name + ", strokes", kStrokes, {"algorithm.name=" + name, "algorithm.round_iterations=2"}}, iteration,
                "generators", "discriminators");
  }
}

TEST(Gossip, MatricesByHand) {
  // 0 -> 2, 1 -> 2, 2 -> 0, 3 -> 1: worker 2 receives two models, worker 3 none.
  const Mixing M = Mixing::gossip({2, 2, 0, 1});
  const ops::Mix::Rows& rows = M.rows();
  EXPECT_EQ(rows.begin, (std::vector<int64_t>{0, 2, 4, 7, 8}));
  EXPECT_EQ(rows.column, (std::vector<int64_t>{0, 2, 1, 3, 2, 0, 1, 3}));
  const float third = 1.f / 3;
  EXPECT_EQ(rows.weight, (std::vector<float>{.5f, .5f, .5f, .5f, third, third, third, 1.f}));
  EXPECT_TRUE(M.identity_row(3)) << "a worker that receives nothing keeps its model without a copy";
  const auto device = std::make_shared<CountingDevice>();
  World world(device, 6, 1);
  world.set_alive({0, 1, 2, 5});
  const auto network = std::make_shared<Network>(
      "generator", Shape{1, 1, 4}, parse_layers(nlohmann::json::parse(R"(["linear 2"])"), "generator", 1));
  BatchedModel models(device, network, {.replicas = 4});
  collectives::mix(world, models, M, MessageKind::kGenerators, Route::kPeers, OptimizerState::kKeep);
  std::set<std::pair<int64_t, int64_t>> pairs;
  for (const CostTrace::Entry& entry : world.trace().entries())
    for (const Transfer& transfer : std::get<Exchange>(entry).messages) {
      pairs.emplace(transfer.from, transfer.to);
      EXPECT_EQ(transfer, (Transfer{MessageKind::kGenerators, transfer.from, transfer.to, 40}));
    }
  EXPECT_EQ(pairs, (std::set<std::pair<int64_t, int64_t>>{{2, 0}, {5, 1}, {0, 2}, {1, 2}}));
  HostRandom random(1, RandomStream::kMixing);
  EXPECT_EQ(gossip_targets(1, random), std::vector<int64_t>{0});
  EXPECT_EQ(gossip_targets(2, random), (std::vector<int64_t>{1, 0})) << "with two workers, gossip is an average";
}

TEST(Gossip, EvaluatesEveryWorker) {
  const Settings s = settings_of(kRing, {"algorithm.name=gossip", "algorithm.round_iterations=2"});
  Trainer trainer(s, data_of(s));
  trainer.fit();
  EXPECT_EQ(trainer.algorithm().num_generators(), 5);
  EXPECT_NE(trainer.algorithm().generator_weights(0).weights, trainer.algorithm().generator_weights(1).weights);
}

TEST(Rounds, ChunkingIsBitwiseIdentical) {
  for (const char* name : {"gossip", "gossip-ind", "fl-gan", "fedgan"})
    for (const std::string& base : {kRing, kStrokes}) {
      SCOPED_TRACE(name);
      const std::vector<std::string> overrides{fmt::format("algorithm.name={}", name),
                                               "algorithm.round_iterations=3",
                                               "algorithm.optimizer_state=reset",
                                               "world.crash=[\"4:1\"]",
                                               "run.iterations=14",
                                               "generator.schedule=linear",
                                               "discriminator.schedule=cosine"};
      const auto run = [&](int chunk_size) {
        std::vector<std::string> list = overrides;
        list.push_back(fmt::format("algorithm.workers_per_chunk={}", chunk_size));
        const Settings s = settings_of(base, list);
        Trainer trainer(s, data_of(s));
        trainer.fit();
        std::vector<float> all;
        for (int64_t i = 0; i < trainer.algorithm().num_generators(); ++i) {
          const GeneratorWeights g = trainer.algorithm().generator_weights(i);
          all.insert(all.end(), g.weights.begin(), g.weights.end());
          all.insert(all.end(), g.state.begin(), g.state.end());
        }
        return all;
      };
      const std::vector<float> unchunked = run(0);
      for (int chunk_size : {1, 2}) EXPECT_EQ(run(chunk_size), unchunked) << "chunks of " << chunk_size;
    }
}

TEST(Rounds, ChunkedRunsResumeMidRound) {
  const auto settings = [](int64_t iterations) {
    return settings_of(kRing,
                       {"algorithm.name=gossip", "algorithm.round_iterations=6", "algorithm.optimizer_state=reset",
                        "algorithm.workers_per_chunk=2", "generator.optimizer=sgd", "discriminator.optimizer=sgd",
                        fmt::format("run.iterations={}", iterations)});
  };
  const std::string whole = train(settings(20)).weights_hash;
  ScratchFolder folder;
  for (const int64_t until : {4, 11, 20}) {
    Settings s = settings(until);
    s.set_integer("run.checkpoint_every", until);
    Trainer trainer(s, data_of(s));
    trainer.set_checkpoint_folder(folder.path());
    EXPECT_EQ(trainer.resume(), until > 4);
    const Summary summary = trainer.fit();
    if (until == 20) {
      EXPECT_EQ(summary.weights_hash, whole);
    }
  }
}

TEST(Rounds, RejectsUnsupportedChunking) {
  const auto start_chunked = [](std::vector<std::string> overrides) {
    overrides.insert(overrides.begin(), {"algorithm.name=gossip", "algorithm.workers_per_chunk=2",
                                         "algorithm.round_iterations=6", "algorithm.optimizer_state=reset"});
    return start(kRing, overrides);
  };
  EXPECT_NO_THROW(start_chunked({})());
  expect_refused(
      {{"optimizer state", start_chunked({"algorithm.optimizer_state=keep"}),
        "algorithm.optimizer_state is not \"reset\"", ErrorCode::kUsage},
       {"no rounds", start_chunked({"algorithm.round_iterations=0"}), "there are no rounds", ErrorCode::kUsage},
       {"joining", start_chunked({"world.join=[\"3:1\"]"}), "world.join", ErrorCode::kUsage},
       {"EMA", start_chunked({"generator.ema_decay=0.9"}), "generator.ema_decay", ErrorCode::kUsage},
       {"lazy penalty", start_chunked({"discriminator.penalty=r1", "discriminator.penalty_every=2"}), "penalty_every",
        ErrorCode::kUsage}});
}

TEST(Ren, RefusesALossThatNeedsRealSamplesAtTheServer) {
  expect_refused({{"relativistic", start(kRing, {"algorithm.name=ren-serial", "gan.loss=relativistic"}), "relativistic",
                   ErrorCode::kUsage}});
}

TEST(FedGan, SendsItsAveragesOnceToAllDevices) {
  const Settings s = settings_of(
      kRing, {"algorithm.name=fedgan", "algorithm.round_iterations=2", "run.iterations=2", "data.partition=quantity"});
  Trainer trainer(s, data_of(s));
  trainer.fit();
  int rounds = 0;
  for (const CostTrace::Entry& entry : trainer.context().trace().entries())
    if (const auto* exchange = std::get_if<Exchange>(&entry); exchange && exchange->messages.front().from == kServer) {
      EXPECT_TRUE(exchange->broadcast);
      ++rounds;
    }
  EXPECT_EQ(rounds, 1);
}

TEST(AllReduce, MatchesSequentialReference) {
  const auto iteration = [](SequentialReference& r) { r.all_reduce_iteration(); };
  expect_same({"ring", kRing, {"algorithm.name=all-reduce", "algorithm.local_steps=2"}}, iteration, "generators",
              "discriminators");
  expect_same({"strokes", kStrokes, {"algorithm.name=all-reduce"}}, iteration, "generators", "discriminators");
}

TEST(AllReduce, KeepsReplicasIdentical) {
  const Settings s = settings_of(kRing, {"algorithm.name=all-reduce"});
  Trainer trainer(s, data_of(s));
  const Summary summary = trainer.fit();
  for (const auto& [name, model] : trainer.context().state().models())
    for (int64_t n = 1; n < 5; ++n) EXPECT_EQ(model->replica_weights(n), model->replica_weights(0)) << name;
  // In a ring all-reduce of P floats, each worker sends 2 (N - 1) / N of them. Here N = 5 does not divide P.
  const int64_t PG = trainer.context().gan().generator.network->parameters();
  const int64_t PD = trainer.context().gan().discriminator->parameters();
  ASSERT_NE(PG % 5, 0);
  EXPECT_EQ(summary.comm_stats.total(MessageKind::kGradients),
            (Traffic{24 * 4 * 2 * 4 * (PG + PD), 24 * 2 * 5 * 2 * 4}));
}

TEST(Ren, EqualsTheThreeAlgorithms) {
  struct RenRow {
    Row row;
    bool serial;
    int64_t generator_steps;
    double ratio;
  };
  for (const RenRow& ren : std::vector<RenRow>{
           {{"serial", kRing, {"algorithm.name=ren-serial"}}, true, 5, 1},
           {{"unequal shards", kRing, {"algorithm.name=ren-serial", "data.partition=quantity"}}, true, 5, 1},
           {{"server batch size M", kRing, {"algorithm.name=ren-serial", "algorithm.server_batch=50"}}, true, 5, 1},
           {{"parallel", kRing, {"algorithm.name=ren-parallel", "algorithm.local_steps=2"}}, false, 5, 1},
           {{"round robin",
             kRing,
             {"algorithm.name=ren-serial", "algorithm.schedule=round-robin", "algorithm.client_fraction=0.4",
              "algorithm.generator_steps=3", "algorithm.local_steps=2"}},
            true,
            3,
            0.4},
           {{"strokes",
             kStrokes,
             {"algorithm.name=ren-serial", "algorithm.local_steps=2", "algorithm.generator_steps=2"}},
            true,
            2,
            1}})
    expect_same(
        ren.row,
        [&](SequentialReference& r) {
          const int64_t round = r.world().iteration() + 1, N = r.world().membership().size();
          const auto kind = ren.ratio < 1 ? ScheduleKind::kRoundRobin : ScheduleKind::kAll;
          r.ren_round(ren.serial, ren.generator_steps,
                      select_clients(kind, ren.ratio, round, r.world().membership().alive(), LinkSimulator({}, N, 1)));
        },
        "generators", "discriminators");
}

TEST(Ren, SerialAndParallelDiffer) {
  const auto hash = [](const char* name) {
    return train(settings_of(kRing, {fmt::format("algorithm.name={}", name)})).weights_hash;
  };
  EXPECT_NE(hash("ren-serial"), hash("ren-parallel"));
}

/// Checks UA-GAN and F2U against their papers' generator objectives, with a learning rate large enough to distinguish
/// them.
TEST(WeightedFeedback, FollowsThePapersObjectives) {
  const auto odds = [](double logit) {
    const double D = 1 / (1 + std::exp(-logit));
    return D / (1 - D);
  };
  for (const Row& row : std::vector<Row>{
           {"ring", kRing, {}},
           {"ring, unequal shards", kRing, {"data.partition=quantity", "algorithm.local_steps=2"}},
           {"strokes, skewed", kStrokes, {"data.partition=skew", "data.skew=80"}},
           {"strokes, projection discriminator",
            kStrokes,
            {"data.partition=skew", "data.skew=80",
             "discriminator.layers=[\"flatten\",\"linear 16\",\"leaky_relu 0.2\",\"linear heads\",\"projection\"]"}},
           {"strokes, each class on one worker",
            kStrokes,
            {"data.partition=skew", "data.skew=100", "gan.shared_init=false"}},
           {"strokes, augmented",
            kStrokes,
            {"discriminator.layers=[\"augment\",\"flatten\",\"linear 16\",\"leaky_relu 0.2\",\"linear heads\"]"}}})
    for (const bool is_f2u : {false, true}) {
      SCOPED_TRACE(row.name + (is_f2u ? ", f2u" : ", ua-gan"));
      std::vector<std::string> overrides = row.overrides;
      overrides.insert(overrides.end(), {is_f2u ? "algorithm.name=f2u" : "algorithm.name=ua-gan", "run.iterations=4",
                                         "generator.optimizer=sgd", "generator.learning_rate=0.2"});
      const Settings s = settings_of(row.base, overrides);
      const DataSource data = data_of(s);
      Trainer trainer(s, data);
      trainer.fit();
      SequentialReference reference(s, data);
      const auto N = static_cast<size_t>(s.integer("world.workers"));
      const std::vector<std::vector<int64_t>>& counts = trainer.context().shards().class_counts();
      const auto pi = [&](size_t n, int64_t y) {
        double own = 0, all = 0;
        for (size_t j = 0; j < N; ++j)
          for (size_t c = 0; c < counts[j].size(); ++c)
            if (y < 0 || static_cast<int64_t>(c) == y) {
              const auto count = static_cast<double>(counts[j][c]);
              all += count, own += j == n ? count : 0;
            }
        return own / all;
      };
      const SequentialReference::Objective ua = [&](const std::vector<double>& l, int64_t y) {
        double O = 0;
        for (size_t n = 0; n < N; ++n)
          O += pi(n, trainer.context().gan().discriminator->takes_labels() ? y : -1) * odds(l[n]);
        return -std::log(O / (1 + O));
      };
      const SequentialReference::Objective f2u = [&](const std::vector<double>& l, int64_t) {
        return std::log1p(std::exp(-*std::max_element(l.begin(), l.end())));
      };
      const std::vector<float> before = reference.G(0).replica_weights(0);
      for (int i = 0; i < 4; ++i) reference.objective_iteration(is_f2u ? f2u : ua, /*wrt_logits=*/!is_f2u);
      const std::vector<float> expected = reference.G(0).replica_weights(0);
      double moved = 0;
      for (size_t i = 0; i < before.size(); ++i) moved = std::max<double>(moved, std::abs(expected[i] - before[i]));
      EXPECT_GT(moved, 1e-2);
      const auto models = trainer.context().state().models();
      expect_close(models.at("generator")->replica_weights(0), expected, 2e-5 * moved, "G");
      for (size_t n = 0; n < N; ++n)
        expect_close(models.at("discriminators")->replica_weights(static_cast<int64_t>(n)),
                     reference.D(n).replica_weights(0), 1e-5, "D_n");
    }
}

TEST(WeightedFeedback, EqualsMdGanWithOneDiscriminator) {
  // With a single worker, any weighting of the feedback reduces to MD-GAN.
  const auto G = [](const char* name) {
    const Settings s =
        settings_of(kRing, {fmt::format("algorithm.name={}", name), "run.iterations=1", "world.workers=1"});
    Trainer trainer(s, data_of(s));
    trainer.fit();
    return trainer.context().state().models().at("generator")->replica_weights(0);
  };
  expect_close(G("ua-gan"), G("md-gan"), 1e-6, "ua-gan");
  expect_close(G("f2u"), G("md-gan"), 1e-6, "f2u");
}

TEST(WeightedFeedback, SendsOneExtraFloatPerSample) {
  for (const char* name : {"ua-gan", "f2u"}) {
    const Settings s = settings_of(kStrokes, {fmt::format("algorithm.name={}", name)});
    const Summary summary = train(s);
    const int64_t iterations = 6, N = 3, b = 4, d = 28 * 28;
    EXPECT_EQ(summary.comm_stats.total(MessageKind::kBatches), (Traffic{iterations * N * b * d * 4, iterations * N}));
    EXPECT_EQ(summary.comm_stats.total(MessageKind::kFeedback),
              (Traffic{iterations * N * b * (d + 1) * 4, iterations * N * 2}));
  }
}

TEST(WeightedFeedback, RejectsIncomparableLogits) {
  expect_refused(
      {{"hinge", start(kRing, {"algorithm.name=ua-gan", "gan.loss=hinge"}), "gan.loss is \"hinge\"", ErrorCode::kUsage},
       {"wasserstein", start(kRing, {"algorithm.name=f2u", "gan.loss=wasserstein"}), "an arbitrary offset",
        ErrorCode::kUsage}});
}

/// Must hold even for a very confident discriminator on a worker with few samples of a class.
TEST(UaGan, NoSampleOutweighsTheBatch) {
  const Settings s = settings_of(kRing, {"algorithm.name=ua-gan", "gan.conditional=yes", "data.partition=dirichlet",
                                         "data.alpha=0.1", "discriminator.learning_rate=0.3", "run.iterations=100"});
  Trainer trainer(s, data_of(s));
  EXPECT_NO_THROW(trainer.fit());  // divergence would throw
}

TEST(Cyclic, MatchesSequentialReference) {
  const std::vector<int64_t> turns = {3, 1, 4, 2, 0, 3};  // floor(5 frac(i phi)), for five equal shards
  size_t i = 0;
  expect_same(
      {"ring", kRing, {"algorithm.name=cyclic", "algorithm.local_steps=3", "gan.conditional=no"}},
      [&](SequentialReference& r) { r.cyclic_turn(i == 0 ? 0 : turns[i - 1], turns[i]), ++i; }, "generators",
      "discriminators");
}

TEST(Cyclic, GivesTurnsInProportionToSamplesAndSendsTwoMessagesForEach) {
  const Settings s = settings_of(kRing, {"algorithm.name=cyclic", "algorithm.local_steps=1", "algorithm.model_bits=16",
                                         "data.partition=quantity", "run.iterations=200"});
  Trainer trainer(s, data_of(s));
  const Summary summary = trainer.fit();
  const GanConfig& gan = trainer.context().gan();
  ASSERT_GT(std::ranges::max(gan.shard_sizes), 2 * std::ranges::min(gan.shard_sizes));
  EXPECT_EQ(summary.comm_stats.total(MessageKind::kGenerators),
            (Traffic{400 * 2 * gan.generator.network->parameters(), 400}));
  for (int64_t n = 0; n < gan.workers; ++n)
    EXPECT_NEAR(summary.comm_stats.entries().at({MessageKind::kGenerators, n}).sent.messages,
                200. * gan.shard_sizes[n] / data_of(s).train.count(), 3);
}

TEST(FeGan, MatchesSequentialReference) {
  for (const Row& row : std::vector<Row>{
           {"ring", kRing, {"algorithm.client_fraction=0.4"}},
           {"strokes, skewed", kStrokes, {"algorithm.client_fraction=0.67", "data.partition=skew", "data.skew=80"}},
           {"strokes, unequal",
            kStrokes,
            {"algorithm.client_fraction=0.67", "data.partition=dirichlet", "gan.shared_init=false"}}}) {
    SCOPED_TRACE(row.name);
    std::vector<std::string> overrides = row.overrides;
    overrides.insert(overrides.end(), {"algorithm.name=fegan", "algorithm.round_iterations=2", "run.iterations=8"});
    const Settings s = settings_of(row.base, overrides);
    const DataSource data = data_of(s);
    Trainer trainer(s, data);
    trainer.fit();
    SequentialReference reference(s, data);
    const std::vector<std::vector<int64_t>>& counts = trainer.context().shards().class_counts();
    // softmax(w_i), w_i = KL(p_i || p) n_i / n.
    const auto n = static_cast<double>(data.train.count());
    std::vector<double> weights;
    for (const auto& own : counts) {
      const auto n_i = static_cast<double>(std::accumulate(own.begin(), own.end(), int64_t{0}));
      double divergence = 0;
      for (size_t y = 0; y < own.size(); ++y) {
        const double p_i = static_cast<double>(own[y]) / n_i;
        double p = 0;
        for (const auto& other : counts) p += static_cast<double>(other[y]) / n;
        if (p_i > 0) divergence += p_i * std::log(p_i / p);
      }
      weights.push_back(std::exp(divergence * n_i / n));
    }
    std::vector<int64_t> turns(counts.size());
    const auto choose = [&] {
      return balanced_sample(s.number("algorithm.client_fraction"), reference.world().membership().alive(), counts,
                             turns);
    };
    std::vector<int64_t> now = choose();
    for (int round = 0; round < 4; ++round) {
      const std::vector<int64_t> next = choose();
      reference.fegan_round(2, now, weights, next);
      now = next;
    }
    const auto models = trainer.context().state().models();
    for (size_t i = 0; i < counts.size(); ++i) {
      const auto at = static_cast<int64_t>(i);
      expect_close(models.at("generators")->replica_weights(at), reference.G(i).replica_weights(0), 1e-6, "G_i");
      expect_close(models.at("discriminators")->replica_weights(at), reference.D(i).replica_weights(0), 1e-6, "D_i");
    }
    expect_close(models.at("average")->replica_weights(0),
                 reference.G(static_cast<size_t>(now.front())).replica_weights(0), 1e-6, "the average");
  }
}

TEST(FeGan, JoiningDeviceDoesNotCatchUp) {
  const Settings s = settings_of(kRing, {"algorithm.name=fegan", "algorithm.client_fraction=0.4",
                                         "algorithm.round_iterations=1", "run.iterations=60", "world.join=[\"40:4\"]"});
  Trainer trainer(s, data_of(s, 20000));
  trainer.fit();
  const auto turns = trainer.context().state().values().at("turns").get<std::vector<int64_t>>();
  EXPECT_LE(*std::max_element(turns.begin(), turns.end()) - *std::min_element(turns.begin(), turns.end()), 2);
}

TEST(FeGan, SendsModelsOnlyToSelectedDevices) {
  const Settings s =
      settings_of(kRing, {"algorithm.name=fegan", "algorithm.client_fraction=0.4", "algorithm.round_iterations=4"});
  Trainer trainer(s, data_of(s));
  const Summary summary = trainer.fit();
  // In each of 6 rounds, two of five devices send their models and two receive the average.
  const int64_t PG = trainer.context().gan().generator.network->parameters();
  EXPECT_EQ(summary.comm_stats.total(MessageKind::kGenerators), (Traffic{6 * 4 * 4 * PG, 6 * 4}));
}

TEST(FeGan, RestartsFromTheAverageIfAllSelectedDevicesFail) {
  int64_t found = 0;  // the single selected device fails in one of these runs
  for (int64_t lost = 0; lost < 3; ++lost) {
    const Settings s = settings_of(
        kRing, {"algorithm.name=fegan", "world.workers=3", "algorithm.client_fraction=0.2",
                "algorithm.round_iterations=5", fmt::format("world.crash=[\"7:{}\"]", lost), "run.iterations=8"});
    Trainer trainer(s, data_of(s));
    trainer.fit();
    const auto& models = trainer.context().state().models();
    for (const auto& [device_models, average] :
         {std::pair{"generators", "average"}, {"discriminators", "average discriminator"}}) {
      const std::vector<float> start = models.at(average)->replica_weights(0);
      double farthest = 0;
      for (int64_t r = 0; r < 2; ++r) {
        const std::vector<float> weights = models.at(device_models)->replica_weights(r);
        for (size_t i = 0; i < start.size(); ++i)
          farthest = std::max(farthest, std::abs(static_cast<double>(weights[i]) - start[i]));
      }
      const double rate = s.number(std::string(average) == "average" ? "generator.learning_rate"  //
                                                                     : "discriminator.learning_rate");
      found += farthest < 1.5 * rate;  // within one optimizer step
    }
  }
  EXPECT_EQ(found, 2);
}

TEST(Schedule, BalancedByHand) {
  // Devices 0 and 1 have class 0, device 2 has classes 0 and 1, and device 3 has many samples of class 2.
  const std::vector<std::vector<int64_t>> counts{{10, 0, 0}, {10, 0, 0}, {5, 5, 0}, {0, 0, 40}};
  const std::vector<int64_t> all{0, 1, 2, 3};
  std::vector<int64_t> turns(4);
  EXPECT_EQ(balanced_sample(0.5, all, counts, turns), (std::vector<int64_t>{0, 2}))
      << "class 0, then 1; 2 ties with it";
  EXPECT_EQ(balanced_sample(0.5, all, counts, turns), (std::vector<int64_t>{2, 3}))
      << "class 2 has not been seen, then 1";
  EXPECT_EQ(balanced_sample(0.25, all, counts, turns), (std::vector<int64_t>{2})) << "class 1 again";
  EXPECT_EQ(turns, (std::vector<int64_t>{1, 0, 3, 1}));
  EXPECT_EQ(balanced_sample(0.5, {0, 1, 3}, counts, turns), (std::vector<int64_t>{0, 1}))
      << "only device 2 has class 1";
  EXPECT_EQ(balanced_sample(0.01, {3}, counts, turns), (std::vector<int64_t>{3})) << "at least one";
}

TEST(Schedule, ByHand) {
  const LinkSimulator wired({}, 5, 1);
  const std::vector<int64_t> alive{0, 2, 3, 7, 9};
  EXPECT_EQ(select_clients(ScheduleKind::kAll, 0.2, 1, alive, wired), alive);
  EXPECT_EQ(select_clients(ScheduleKind::kRoundRobin, 0.4, 1, alive, wired), (std::vector<int64_t>{0, 2}));
  EXPECT_EQ(select_clients(ScheduleKind::kRoundRobin, 0.4, 2, alive, wired), (std::vector<int64_t>{3, 7}));
  EXPECT_EQ(select_clients(ScheduleKind::kRoundRobin, 0.4, 3, alive, wired), (std::vector<int64_t>{0, 9}));
  EXPECT_EQ(select_clients(ScheduleKind::kRoundRobin, 0.01, 3, alive, wired), (std::vector<int64_t>{3}))
      << "at least one";
}

TEST(Schedule, ChannelsAndFairness) {
  LinkSimulator::Options options{.kind = LinkSimulator::Kind::kCell};
  std::vector<int64_t> all(10);
  std::iota(all.begin(), all.end(), 0);
  const LinkSimulator no_fading(options, 10, 3);
  // Without fading the best channels are the nearest devices, always.
  std::vector<int64_t> nearest = all;
  std::sort(nearest.begin(), nearest.end(),
            [&](int64_t a, int64_t b) { return no_fading.distance(a) < no_fading.distance(b); });
  nearest.resize(2);
  std::sort(nearest.begin(), nearest.end());
  for (int64_t round : {1, 2, 3})
    EXPECT_EQ(select_clients(ScheduleKind::kBestChannels, 0.2, round, all, no_fading), nearest);

  options.fading = true;
  const LinkSimulator fading(options, 10, 3);
  std::vector<int> turns(10, 0), best(10, 0);
  for (int64_t round = 1; round <= 2000; ++round) {
    for (int64_t k : select_clients(ScheduleKind::kProportionalFair, 0.2, round, all, fading)) ++turns[k];
    for (int64_t k : select_clients(ScheduleKind::kBestChannels, 0.2, round, all, fading)) ++best[k];
  }
  for (int k = 0; k < 10; ++k) EXPECT_GT(turns[k], 100) << "device " << k << " is starved";
  EXPECT_LT(*std::min_element(best.begin(), best.end()), 100) << "best-channels should starve some device";
}

}  // namespace rivals_test
}  // namespace agon
