// Runs the conformance checks on every built-in algorithm, and tests the errors that faulty algorithms get.
#include "algorithms/conformance/conformance.h"
#include "algorithms/gan/gan.h"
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
  explicit Bad(TrainContext& context)
      : Algorithm(context),
        G_(context, Place::kServer, {.batch = gan().batch}),
        D_(context),
        F_(context.device(), 1, gan().batch, gan().sample()) {}

  void iterate() override {
    const Batch X = G_.generate();
    world().scatter(X, {{.shift = 0, .to = D_.fake_batch()}, {.shift = 0, .to = D_.feedback_batch()}});
    D_.train_step();
    const Tensor F = D_.feedback();
    if (wrong_.gathers_feedback) world().reduce(F, 0, 1.f, F_.view(), 1);
    G_.train_step(F_.view(), wrong_.step(world(), G_.model()));
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  Wrong wrong_;
  Generators G_;
  Discriminators D_;
  TensorBuffer F_;
};

struct SendsToItself {
  static constexpr bool gathers_feedback = true;
  static double step(World& world, const BatchedModel&) {
    world.trace().record_send({{MessageKind::kControl, 2, 2, 100}});
    return 1;
  }
};
struct SendsToNobody {
  static constexpr bool gathers_feedback = true;
  static double step(World& world, const BatchedModel&) {
    world.trace().record_send({{MessageKind::kControl, 2, 99, 100}});
    return 1;
  }
};
struct AsksNobody {
  static constexpr bool gathers_feedback = true;
  static double step(World& world, const BatchedModel&) { return world.membership().rank_of(99); }
};
struct ThrowsANumber {
  static constexpr bool gathers_feedback = true;
  static double step(World&, const BatchedModel&) { throw 42; }
};
struct LeavesFeedback {
  static constexpr bool gathers_feedback = false;
  static double step(World&, const BatchedModel&) { return 1; }
};
struct Throws {
  static constexpr bool gathers_feedback = true;
  static double step(World& world, const BatchedModel&) { return std::vector<double>(3, 1.0).at(world.iteration()); }
};
struct Forgets {  // Does not register its iteration counter.
  static constexpr bool gathers_feedback = true;
  double step(World&, const BatchedModel&) { return ++count; }
  int count = 0;
};
struct ForgetsRounds {  // Does not register its round counter.
  static constexpr bool gathers_feedback = true;
  double step(World& world, const BatchedModel&) { return world.trace().due(40) ? ++count : count; }
  int count = 1;
};
struct CountsRoundsByItself {
  static constexpr bool gathers_feedback = true;
  static double step(World& world, const BatchedModel&) {
    if (world.iteration() % 40 == 0) world.trace().record_send({{MessageKind::kControl, 1, 2, 100}});
    return 1;
  }
};
struct SendsDependingOnWeights {
  static constexpr bool gathers_feedback = true;
  static double step(World& world, const BatchedModel& G) {
    if (G.replicas() > 0 && G.replica_weights(0)[0] != 0)
      world.trace().record_send({{MessageKind::kControl, 1, 2, 100}});
    return 1;
  }
};
struct DependsOnProcess {
  static constexpr bool gathers_feedback = true;
  static double step(World& world, const BatchedModel&) {
    return static_cast<double>(world.membership().local_workers().size());
  }
};

const AlgorithmRegistration bad[] = {
    AlgorithmRegistration{{"bad-sends", "", {}, make<Bad<SendsToItself>>}},
    AlgorithmRegistration{{"bad-sends-to-nobody", "", {}, make<Bad<SendsToNobody>>}},
    AlgorithmRegistration{{"bad-asks-nobody", "", {}, make<Bad<AsksNobody>>}},
    AlgorithmRegistration{{"bad-throws-a-number", "", {}, make<Bad<ThrowsANumber>>}},
    AlgorithmRegistration{{"bad-leaves", "", {}, make<Bad<LeavesFeedback>>}},
    AlgorithmRegistration{{"bad-throws", "", {}, make<Bad<Throws>>}},
    AlgorithmRegistration{{"bad-forgets", "", {}, make<Bad<Forgets>>}},
    AlgorithmRegistration{{"bad-forgets-rounds", "", {}, make<Bad<ForgetsRounds>>}},
    AlgorithmRegistration{{"bad-counts-rounds", "", {}, make<Bad<CountsRoundsByItself>>}},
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
            "algorithm \"bad-leaves\", iterate() at iteration 1: the workers computed feedback(), but the server did "
            "not gather()"},
        Row{"bad-throws", "plan", "algorithm \"bad-throws\", iterate() at iteration 3: threw \"vector"},
        Row{"bad-forgets", "checkpoints", "iteration 2 differs in \"generator\""},
        Row{"bad-forgets-rounds", "checkpoints", "iteration 41 differs in \"generator\""},
        Row{"bad-counts-rounds", "plan", "so use trace().due(K) for an action every K iterations"},
        Row{"bad-forgets", "recipe", "iteration 2 differs in"},
        Row{"bad-twice", "plan", "two algorithms are named \"bad-twice\""},
        Row{"bad-depends-on-weights", "plan", "but not on learned values"},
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

TEST(Parts, RejectInvalidCalls) {
  const Settings settings = settings_of(kRing, {});
  const DataSource data = data_of(settings);
  TrainContext context(settings, data);
  World& world = context.world();
  LocalGans gans(context);
  Discriminators at_server(context, Place::kServer);
  Generators G(context, Place::kServer, {.batch = 5});
  Discriminators D(context, Place::kWorkers, {.name = "critics"});
  world.next_iteration();
  const auto mix = [&](const Mixing& matrix) {
    world.mix(gans.generators(), matrix, MessageKind::kGenerators, Route::kPeers, OptimizerState::kKeep);
  };
  expect_refused(
      {{"counted from 1",
        [] {
          Mixing::permutation({1, 2, 3});
        },
        "expected sources from 0 to 2", ErrorCode::kUsage},
       {"other workers", [&] { mix(Mixing::average(world.membership().size() - 1)); },
        "size it with membership().owners()", ErrorCode::kUsage},
       {"too few weights",
        [&] {
          Mixing::average(world.membership().size(), {1, 2});
        },
        "workers, got 2", ErrorCode::kUsage},
       {"a model of the server's",
        [&] {
          world.mix(G.model(), Mixing::average(world.membership().size()), MessageKind::kGenerators, Route::kPeers,
                    OptimizerState::kKeep);
        },
        "got the server's", ErrorCode::kUsage},
       {"another batch", [&] { world.scatter(G.generate().rows(0, 2), {{.shift = 0, .to = D.fake_batch()}}); },
        "the workers' buffers, got 4", ErrorCode::kUsage},
       {"too little feedback", [&] { G.train_step(G.generate().x.rows(0, 2)); }, "gradients for 2 of its 5 samples",
        ErrorCode::kUsage},
       {"the server's samples as workers'", [&] { context.state().add("mean", G.generate().x); },
        "register the buffer itself", ErrorCode::kUsage},
       {"no data", [&] { at_server.train_step(); }, "the server has no data", ErrorCode::kUsage},
       {"other shapes", [&] { copy(world.device(), G.generate(), Discriminators(context).fake_batch()); },
        "two models are registered as \"discriminators\"", ErrorCode::kUsage},
       {"other numbers",
        [&] {
          copy(world.device(), {G.generate().x.rows(0, 2), {}}, G.generate());
        },
        "copy(): the source has 1 x 4 values, but the destination has 1 x 10", ErrorCode::kUsage}});
}

TEST(Parts, ASecondModelHasItsOwnInitialWeights) {
  const Settings settings = settings_of(kRing, {});
  TrainContext context(settings, data_of(settings));
  Discriminators one(context), two(context, Place::kWorkers, {.name = "critics"});
  EXPECT_NE(one.model().replica_weights(0), two.model().replica_weights(0));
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
