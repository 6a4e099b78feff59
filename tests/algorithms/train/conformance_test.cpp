// Runs the conformance checks on every built-in algorithm, and tests the errors that faulty algorithms get.
#include "algorithms/train/conformance.h"
#include "algorithms/core/registry.h"
#include "algorithms/gan/gan.h"
#include "engine/distributed/training_loop.h"
#include "tests/support/refused.h"
#include "tests/support/training.h"

namespace agon::training {
namespace {

using Trial = std::tuple<std::string, const ConformanceCheck*>;

/// Returns every pair of a built-in algorithm and a requirement.
std::vector<Trial> trials() {
  std::vector<Trial> list;
  for (const auto& [name, kind] : algorithm_kinds())
    for (const ConformanceCheck& requirement : conformance_checks())
      if (!name.starts_with("bad-")) list.emplace_back(name, &requirement);
  return list;
}

class Conformance : public testing::TestWithParam<Trial> {};
INSTANTIATE_TEST_SUITE_P(All, Conformance, testing::ValuesIn(trials()), [](const auto& info) {
  std::string name = std::get<0>(info.param) + "_" + std::get<1>(info.param)->name;
  std::replace(name.begin(), name.end(), '-', '_');
  return name;
});

TEST_P(Conformance, Passes) {
  const auto& [algorithm, requirement] = GetParam();
  EXPECT_EQ(requirement->check({"algorithm.name=" + algorithm, "run.device=" + test_device_name()}), "");
}

/// Implements MD-GAN without swaps, with the defect that `Wrong` injects.
template <class Wrong>
class Bad final : public Algorithm {
 public:
  using Algorithm::Algorithm;

  void iterate() override {
    const Samples fake = world.scatter(gan.generate(G), {.batches = 1}).front(), real = gan.next_batch();
    D.step(gan.discriminator_loss(D, real, fake));
    G.step(gan.generator_loss(D, real, fake) * wrong.step(world, G));
  }
  Model eval_generators() const override { return G; }

 private:
  Wrong wrong;
  Gan gan{context()};
  const Model G = gan.add_generator(Place::kServer), D = gan.add_discriminator(Place::kWorkers);
};

struct SendsToItself {
  static double step(World& world, const Model&) {
    world.trace().record_send({{MessageKind::kControl, 2, 2, 100}});
    return 1;
  }
};
struct SendsToNobody {
  static double step(World& world, const Model&) {
    world.trace().record_send({{MessageKind::kControl, 2, 99, 100}});
    return 1;
  }
};
struct AsksNobody {
  static double step(World& world, const Model&) { return world.membership().rank_of(99); }
};
struct ThrowsANumber {
  static double step(World&, const Model&) { throw 42; }
};
struct LeavesGradients {
  static double step(World& world, const Model&) {
    const Model other = world.loop().models.back();
    other.backward(other.weights().sum());
    return 1;
  }
};
struct SchedulesByItself {
  static double step(World&, const Model& G) {
    G.batched().optimizer().set_learning_rates({1e-3f});
    return 1;
  }
};
struct Throws {
  static double step(World& world, const Model&) { return std::vector<double>(3, 1.0).at(world.iteration()); }
};
struct Forgets {  // Does not register its iteration counter.
  double step(World&, const Model&) { return ++count; }
  int count = 0;
};
struct ForgetsRounds {  // Does not register its round counter.
  double step(World& world, const Model&) { return world.every(40) ? ++count : count; }
  int count = 1;
};
struct CountsRoundsByItself {
  static double step(World& world, const Model&) {
    if (world.iteration() % 40 == 0) world.trace().record_send({{MessageKind::kControl, 1, 2, 100}});
    return 1;
  }
};
struct MarksInEveryIteration {  // Has no defect.
  static double step(World& world, const Model&) {
    for (const int64_t change : {1, 50, 100}) world.trace().mark_change_at(change);
    if (world.iteration() >= 100) world.trace().record_send({{MessageKind::kControl, 1, 2, 100}});
    return 1;
  }
};
struct SendsDependingOnWeights {
  static double step(World& world, const Model& G) {
    if (G.batched().replicas() > 0 && G.batched().replica_weights(0)[0] != 0)
      world.trace().record_send({{MessageKind::kControl, 1, 2, 100}});
    return 1;
  }
};
struct DependsOnProcess {
  static double step(World& world, const Model&) {
    return static_cast<double>(world.membership().local_workers().size());
  }
};

/// Averages the workers' GANs, but gives a worker with few samples no weight.
class ForgetsSmallWorkers final : public Algorithm {
 public:
  using Algorithm::Algorithm;

  void iterate() override {
    gan.train(G, D);
    std::vector<double> weights = gan.sample_counts(workers().alive());
    for (double& weight : weights) weight = std::floor(weight / 100);
    world.average(G, Mixing::average(workers().size(), weights), mean);
  }
  Model eval_generators() const override { return mean; }

 private:
  Gan gan{context()};
  const Model G = gan.add_generator(Place::kWorkers), D = gan.add_discriminator(Place::kWorkers);
  const Model mean = gan.add_generator(Place::kServer, {.trains = false});
};

const AlgorithmRegistration bad[] = {
    AlgorithmRegistration{{"bad-forgets-small-workers", "", {}, make<ForgetsSmallWorkers>}},
    AlgorithmRegistration{{"bad-sends", "", {}, make<Bad<SendsToItself>>}},
    AlgorithmRegistration{{"bad-sends-to-nobody", "", {}, make<Bad<SendsToNobody>>}},
    AlgorithmRegistration{{"bad-asks-nobody", "", {}, make<Bad<AsksNobody>>}},
    AlgorithmRegistration{{"bad-throws-a-number", "", {}, make<Bad<ThrowsANumber>>}},
    AlgorithmRegistration{{"bad-leaves", "", {}, make<Bad<LeavesGradients>>}},
    AlgorithmRegistration{{"bad-schedules", "", {}, make<Bad<SchedulesByItself>>}},
    AlgorithmRegistration{{"bad-throws", "", {}, make<Bad<Throws>>}},
    AlgorithmRegistration{{"bad-forgets", "", {}, make<Bad<Forgets>>}},
    AlgorithmRegistration{{"bad-forgets-rounds", "", {}, make<Bad<ForgetsRounds>>}},
    AlgorithmRegistration{{"bad-counts-rounds", "", {}, make<Bad<CountsRoundsByItself>>}},
    AlgorithmRegistration{{"bad-marks", "", {}, make<Bad<MarksInEveryIteration>>}},
    AlgorithmRegistration{{"bad-twice", "", {}, make<Bad<Throws>>}},
    AlgorithmRegistration{{"bad-twice", "", {}, make<Bad<Forgets>>}},
    AlgorithmRegistration{{"bad-depends-on-weights", "", {}, make<Bad<SendsDependingOnWeights>>}},
    AlgorithmRegistration{{"bad-depends-on-process", "", {}, make<Bad<DependsOnProcess>>}}};

TEST(BadAlgorithms, GetHelpfulErrors) {
  struct Row {
    std::string algorithm, requirement, message;
  };
  for (const Row& row :
       {Row{"bad-sends", "plan",
            "algorithm \"bad-sends\", iterate() at iteration 1: worker 2 sends a control message to itself"},
        Row{"bad-sends-to-nobody", "plan",
            "a control message names worker 99; expected kServer or a worker ID from 0 to"},
        Row{"bad-asks-nobody", "plan", "iterate() at iteration 1: got worker ID 99, expected one from 0 to"},
        Row{"bad-throws-a-number", "plan", "threw an exception not derived from std::exception"},
        Row{"bad-leaves", "plan",
            "algorithm \"bad-leaves\", iterate() at iteration 1: the discriminator has gradients from backward()"},
        Row{"bad-schedules", "deadline", "do not depend on where a deadline ends generator.schedule"},
        Row{"bad-throws", "plan", "algorithm \"bad-throws\", iterate() at iteration 3: threw \"vector"},
        Row{"bad-forgets", "checkpoints", "iteration 2 differs in \"generator\""},
        Row{"bad-forgets-rounds", "checkpoints", "iteration 41 differs in \"generator\""},
        Row{"bad-counts-rounds", "plan", "so use world.every(K) for an action every K iterations"},
        Row{"bad-forgets", "recipe", "iteration 2 differs in"},
        Row{"bad-forgets-small-workers", "data", "does not depend on the 8 samples of worker 4 (1 of 5 workers"},
        Row{"bad-twice", "plan", "two algorithms are named \"bad-twice\""},
        Row{"bad-depends-on-weights", "plan", "values that item() or to_host() return in iterate()"},
        Row{"bad-depends-on-process", "processes", "processes and with one differ in the generator's weights"}}) {
    SCOPED_TRACE(row.algorithm);
    for (const ConformanceCheck& requirement : conformance_checks()) {
      if (requirement.name != row.requirement) continue;
      const std::string error =
          requirement.check({"algorithm.name=" + row.algorithm, "run.device=" + test_device_name()});
      EXPECT_NE(error.find(row.message), std::string::npos) << error;
    }
  }
}

TEST(Parts, ThePlanIgnoresChangesThatHavePassed) {
  const Settings settings = settings_of(kRing, {"algorithm.name=bad-marks", "run.iterations=10000000"});
  const nlohmann::json planned = plan(settings, shape_of(data_of(settings)));
  EXPECT_FALSE(planned.contains("extrapolated"));
  EXPECT_EQ(planned["traffic"]["total"][name(MessageKind::kControl)]["messages"], 10'000'000 - 99);
}

TEST(Parts, RejectInvalidCalls) {
  const Settings settings = settings_of(kRing, {});
  const DataSource data = data_of(settings);
  TrainContext context(settings, data);
  World& world = context.world();
  Gan gan(context);
  const Model G = gan.add_generator(Place::kServer), D = gan.add_discriminator(Place::kWorkers);
  world.next_iteration();
  const int64_t N = world.membership().size();
  const Samples real = gan.next_batch();
  const auto refused = [](const std::string& says, const std::function<void()>& call) {
    expect_refused({{says, call, says, ErrorCode::kUsage}});
  };
  refused("expected sources from 0 to 2", [] { Mixing::permutation({1, 2, 3}); });
  refused("expected targets from 0 to 2, got 3", [] { Mixing::swap({1, 2, 3}); });
  refused("expected targets from 0 to 1, got -1", [] { Mixing::gossip({1, -1}); });
  refused("size it with membership().owners()", [&] { world.mix(D, Mixing::average(N - 1)); });
  refused("workers, got 2", [&] { Mixing::average(N, {1, 2}); });
  refused("expected a worker_model()", [&] { world.mix(G, Mixing::average(N)); });
  refused("scatter() or broadcast() it", [&] { gan.discriminator_loss(D, real, gan.generate(G)); });
  refused("batches of equal size", [&] { gan.discriminator_loss(D, real, {real.images.narrow(Dim::kBatch, 0, 2)}); });
  refused("raise algorithm.local_steps", [&] { gan.next_batch(); });
  refused("two models are registered as \"discriminators\"", [&] { gan.add_discriminator(Place::kWorkers); });
  refused("register the buffer itself", [&] { context.state().add("mean", tensor_of(gan.generate(G).images)); });
  context.state().remove_worker(0);
  refused("before a worker failed or joined", [&] { real.images.mean(); });
}

TEST(Parts, ASecondModelHasItsOwnInitialWeights) {
  const Settings settings = settings_of(kRing, {});
  TrainContext context(settings, data_of(settings));
  const Gan gan(context);
  const Model one = gan.add_discriminator(Place::kWorkers),
              two = gan.add_discriminator(Place::kWorkers, {.name = "critics"});
  EXPECT_NE(one.weights().to_host(), two.weights().to_host());
}

TEST(Parts, StateRoundTripsNonFiniteValues) {
  const Settings settings = settings_of(kRing, {});
  TrainContext context(settings, data_of(settings));
  double best = INFINITY;
  std::vector<float> list = {1, -INFINITY, NAN};
  TensorBuffer mean(context.device(), 1, 2, {1, 1, 1});
  mean.set(std::vector<float>{3, 4});
  context.state().add("best", best);
  context.state().add("list", list);
  context.state().add("mean", mean);
  const nlohmann::json saved = nlohmann::json::parse(context.state().values().dump());
  best = 0, list.clear(), mean.set(std::vector<float>{0, 0});
  context.state().restore(saved);
  EXPECT_EQ(best, INFINITY);
  ASSERT_EQ(list.size(), 3u);
  EXPECT_EQ(list[1], -INFINITY);
  EXPECT_TRUE(std::isnan(list[2]));
  EXPECT_EQ(mean.host(), (std::vector<float>{3, 4}));

  TrainContext other(settings, data_of(settings));
  TensorBuffer longer(other.device(), 1, 3, {1, 1, 1});
  other.state().add("mean", longer);
  expect_refused(
      {{"a tensor of another size", [&] { other.state().restore(saved); },
        "the checkpoint has 2 values for state \"mean\", but the current settings need 3", ErrorCode::kUsage}});
}

}  // namespace
}  // namespace agon::training
