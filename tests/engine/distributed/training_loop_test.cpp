// Tests what a training loop of one's own calls, and its mistakes. autograd_test compares the arithmetic with PyTorch,
// and own_loop_test.py runs whole programs.
#include <gtest/gtest.h>

#include <fstream>
#include <set>
#include <thread>

#include "algorithms/generator/generator.h"
#include "datasets/data_loader.h"
#include "datasets/image/image.h"
#include "engine/autograd/tape.h"
#include "engine/comm/threads.h"
#include "engine/distributed/collectives.h"
#include "engine/distributed/training_loop.h"
#include "engine/io/safetensors.h"
#include "engine/sim/comm_stats.h"
#include "tests/support/data_files.h"
#include "tests/support/devices.h"
#include "tests/support/refused.h"

namespace agon {
namespace training_loop_test {

using Floats = std::vector<float>;
using enum Place;
constexpr Shape kPair{.channels = 2};
constexpr ModelOptions kSgd{.optimizer = {OptimizerKind::kSgd, 1}};

#define EXPECT_MISTAKE(says, ...) expect_refused({{#__VA_ARGS__, [&] { __VA_ARGS__; }, says, ErrorCode::kUsage}})
#define EXPECT_BAD_FILE(says, ...) expect_refused({{#__VA_ARGS__, [&] { __VA_ARGS__; }, says}})

/// Returns y = w x, with w = 2.
std::shared_ptr<const Network> gain() { return sequential("gain", {}, {"scale 2 learned=true"}); }
float weight_of(const Model& model, int64_t replica = 0) { return model.batched().replica_weights(replica)[0]; }

TEST(TrainingLoop, LayersAreTextsOrTables) {
  const auto network = sequential("critic", {6, 6, 1},
                                  {R"({layer = "conv2d", out_channels = 4, kernel_size = 3})",
                                   "relu;  conv2d 2 kernel_size=1,3 bias=false", "upsample mode=bilinear"});
  EXPECT_EQ(network->parameters(), 4 * 9 + 4 + 4 * 2 * 3);
  EXPECT_EQ(network->output(), (Shape{8, 4, 2}));
  EXPECT_MISTAKE("critic.layers[1]", sequential("critic", kPair, {"relu", "{layer = "}));
  EXPECT_MISTAKE("did you mean \"linear\"?", sequential("critic", kPair, {"liner 3"}));
  EXPECT_MISTAKE("without the input's size", sequential("critic", kPair, {"linear 2 3"}));
  EXPECT_MISTAKE("as in \"projection 10\"", sequential("critic", kPair, {"linear heads; projection"}));
  EXPECT_EQ(sequential("critic", kPair, {"linear heads; projection 10"})->parameters(), 3 * 11);
  EXPECT_MISTAKE("channels last", sequential("critic", {3, 64, 64}, {"relu"}));
}

TEST(TrainingLoop, ModelsHaveTheWorldsPrecisionUnlessTheyStateOne) {
  constexpr float kExact = 1 + 0x1p-10f;  // bf16 rounds it to 1
  const auto product = [](const WorldOptions& of_world, const ModelOptions& of_model) {
    World world(open_device("cpu"), /*workers=*/1, /*seed=*/1, of_world);
    const Model model = world.server_model(sequential("f", {}, {"linear 1 bias=false"}), of_model);
    model.set_weights(world.full(1, {}, 1));
    return model(world.full(1, {}, kExact)).item();
  };
  EXPECT_EQ(product({}, {}), kExact);
  EXPECT_EQ(product({.precision = Precision::kBf16}, {}), 1);
  EXPECT_EQ(product({.precision = Precision::kBf16}, {.precision = Precision::kFp32}), kExact);
  EXPECT_EQ(product({}, {.precision = Precision::kBf16}), 1);
}

TEST(TrainingLoop, CollectivesAreDifferentiated) {
  World world(test_device(), /*workers=*/2, /*seed=*/1);
  const Model G = world.server_model(gain(), kSgd), D = world.worker_model(gain(), kSgd);
  const Value x = world.from_host(4, {}, {1, 2, 3, 4});
  EXPECT_EQ(world.scatter(x).sum().to_host(), (Floats{3, 7}));
  EXPECT_EQ(world.scatter(x).sum().item(), 5);
  EXPECT_EQ(grad(world.broadcast(x).square(), x).to_host(), (Floats{4, 8, 12, 16}));
  world.next_iteration();
  step({G, D}, D(world.scatter(G(x))).sum());  // The server follows the mean, and each worker its own loss.
  EXPECT_EQ((Floats{weight_of(G), weight_of(D, 0), weight_of(D, 1)}), (Floats{2 - 10, 2 - 6, 2 - 14}));
  G.backward(world.scatter(G(x)).sum());
  G.step(world.scatter(G(x)).sum());
  EXPECT_EQ(weight_of(G), -8 - 5 - 5);
  world.exchange(D);
  D.step(world.gather(D(world.scatter(x))).sum());
  EXPECT_EQ((Floats{weight_of(D, 0), weight_of(D, 1)}), (Floats{-12 - 3, -4 - 7}));
  world.average(D, {3, 1});
  D.backward(D(world.scatter(x)).sum());
  world.all_reduce(D);
  D.step();
  EXPECT_EQ((Floats{weight_of(D, 0), weight_of(D, 1)}), (Floats{-14 - 5, -14 - 5}));
}

TEST(TrainingLoop, OptimizersDecayFollowSchedulesAndAverage) {
  World world(test_device(), 1, 1);
  const Model l2 = world.server_model(gain(), {.optimizer = {.learning_rate = 0.1, .weight_decay = 1}});
  const Model adamw = world.server_model(
      gain(), {.optimizer = {.learning_rate = 0.1, .weight_decay = 1, .decoupled_weight_decay = true}});
  const Model linear = world.server_model(
      gain(),
      {.optimizer = {.kind = OptimizerKind::kSgd, .learning_rate = 1, .schedule = {LrSchedule::Kind::kLinear, 2}}});
  const Model own = world.server_model(gain(), kSgd), average = world.ema_model(linear, 0.75);
  const Value x = world.full(1, {}, -1);
  world.next_iteration();
  step({l2, adamw, linear}, l2(x) + adamw(x) + linear(x));
  EXPECT_NEAR(weight_of(l2), 2 - 0.1, 1e-5);
  EXPECT_NEAR(weight_of(adamw), 2 * 0.9 + 0.1, 1e-5);
  own.backward(own(x));
  world.next_iteration();
  own.set_learning_rate(3);
  step({own, linear}, own(x) + linear(x));
  EXPECT_EQ((Floats{weight_of(own), weight_of(linear)}), (Floats{8, 3.5}));
  EXPECT_NEAR(weight_of(average), 3.5 - (3.5 - (3 - 2. / 11)) * 3 / 12, 1e-6) << "the decay warms up";
  world.next_iteration();
  EXPECT_MISTAKE("its schedule has 2", linear.step(linear(x)));
  EXPECT_MISTAKE("does not train", average.step(average(x)));
}

TEST(TrainingLoop, SomeWorkersStepWhileTheOthersRest) {
  World world(test_device(), 4, 1);
  const Model D = world.worker_model(gain(), {.optimizer = {.learning_rate = 1}});
  const Value x = world.scatter(world.from_host(4, {}, {1, -2, 3, -4}));
  world.next_iteration();
  world.on({3, 0, 1}, [&] { D.step(D(x)); });
  world.on({}, [&] { D.step(D(x)); });
  const Floats weights = D.weights().to_host();
  for (size_t n = 0; const float expected : {1, 3, 2, 3}) EXPECT_NEAR(weights[n++], expected, 1e-5);
  EXPECT_EQ(D.batched().optimizer().step_counts(), (std::vector{1, 1, 0, 1}));

  Value inner;
  world.on({1, 2}, [&] { inner = x * 2; });
  EXPECT_MISTAKE("computed for other workers", inner + x);
  world.on({2}, [&] { inner = x * 2; });
  EXPECT_EQ(world.recv(2, inner).item(), 6);
  EXPECT_MISTAKE("computed for other workers", world.recv(1, inner));
  EXPECT_MISTAKE("within the same world.on()", const Value y = D(x); world.on({1}, [&] { D.step(y); }));
  EXPECT_MISTAKE("is collective", world.on({1}, [&] { x.item(); }));
  EXPECT_MISTAKE("the server cannot compute", world.on({1}, [&] { world.randn(1, {}); }));
  EXPECT_MISTAKE("cannot be nested", world.on({1}, [&] { world.on({1}, [] {}); }));
  EXPECT_MISTAKE("distinct ones", world.on({1, 1}, [] {}));
  EXPECT_MISTAKE("worker ID 4", world.on({4}, [] {}));
  EXPECT_MISTAKE("on the same side", world.on({1}, [&] { D.backward(D(x)); }));
}

TEST(TrainingLoop, AModelThatNeverStepsIsAnError) {
  const auto run = [](const std::function<void(const Model&)>& after_backward) {
    World world(test_device(), 2, 1);
    const Model D = world.worker_model(gain(), kSgd);
    while (world.next_iteration(3)) {
      D.backward(D(world.scatter(world.from_host(2, {}, {1, 2}))));
      if (world.every(2)) after_backward(D);  // The gradients of iteration 3 are left over.
    }
  };
  EXPECT_MISTAKE("the gain was never trained", run([](const Model&) {}));
  run([](const Model& D) { D.step(); });
  run([](const Model& D) { D.gradients(); });
}

TEST(TrainingLoop, WeightsAndGradientsAreValues) {
  World world(test_device(), 3, 1);
  const Model D = world.worker_model(gain(), kSgd);
  world.next_iteration();
  const Value target = world.scatter(world.from_host(3, {}, {1, 2, 6}));
  D.backward((D.weights() - target).square() / 2 + D(full_like(target, 1)));
  EXPECT_EQ(D.gradients().to_host(), (Floats{2, 1, -3}));
  D.set_gradients(D.gradients().clamp(-1, 1));
  D.step();
  EXPECT_EQ(D.weights().to_host(), (Floats{1, 1, 3}));
  D.set_weights(target);
  world.mix(D, Mixing::matrix({{0.5, 0.5, 0}, {0, 0, 1}, {2, 0, -1}}));
  EXPECT_EQ(D.weights().to_host(), (Floats{1.5, 6, -4}));
  world.average(D, {0, 1, 1});
  EXPECT_EQ(D.weights().to_host(), Floats(3, 1));
  EXPECT_MISTAKE("with the sum 1 in row 1", Mixing::matrix({{1, 0}, {1, 1}}));
  EXPECT_MISTAKE("expected [1, 1 features]", D.set_weights(world.full(1, kPair, 0, kWorkers)));
  EXPECT_MISTAKE("has no gradients", D.gradients());
}

TEST(TrainingLoop, AveragesModelsWithoutParameters) {
  run_as_processes(3, [](std::shared_ptr<Communicator> processes) {
    World world(open_device("cpu", 1), 2, 1, {processes});
    const Model D = world.worker_model(sequential("D", {}, {"scale 2"}));
    world.next_iteration();
    world.average(D);
    EXPECT_EQ(D(world.full(1, {}, 3, kWorkers)).item(), 6);
  });
}

TEST(TrainingLoop, OnlyModelsThatAreSentAreRounded) {
  constexpr float kExact = 1 + 0x1p-10f;  // not a bfloat16
  World world(test_device(), 5, 1);
  const Model model = world.worker_model(gain()), server = world.server_model(gain());
  const auto rounded_by = [&](const auto& collective) {
    model.set_weights(world.broadcast(world.full(1, {}, kExact)));
    collective();
    std::vector<int64_t> rounded;
    for (int64_t n = 0; n < 5; ++n)
      if (weight_of(model, n) != kExact) rounded.push_back(n);
    return rounded;
  };
  EXPECT_EQ(rounded_by([&] { world.recv(3, model, server, Precision::kBf16); }), std::vector<int64_t>{3});
  EXPECT_EQ(weight_of(server), weight_of(model, 3));
  const Mixing mean = Mixing::average(5, {1, 0, 1, 1, 0}, {false, true, false, false, false});
  EXPECT_EQ(rounded_by([&] { world.average(model, mean, server, {.precision = Precision::kBf16}); }),
            (std::vector<int64_t>{0, 1, 2, 3}));
}

TEST(TrainingLoop, MixingRoundsOnlySendersAndReceiversOnAnyPlacement) {
  constexpr float kExact = 1 + 0x1p-10f;  // not a bfloat16
  // Worker 1 receives the mean of 1 and 3, and worker 4 the model of 3. Workers 0 and 2 take no part.
  const Mixing matrix =
      Mixing::matrix({{1, 0, 0, 0, 0}, {0, 0.5, 0, 0.5, 0}, {0, 0, 1, 0, 0}, {0, 0, 0, 1, 0}, {0, 0, 0, 1, 0}});
  const auto mixed_by = [&](int process_count) {
    std::vector<float> weights;
    run_as_processes(process_count, [&](std::shared_ptr<Communicator> processes) {
      World world(open_device("cpu", 1), 5, 1, {std::move(processes)});
      const Model model = world.worker_model(gain());
      model.set_weights(world.broadcast(world.full(1, {}, kExact)));
      world.mix(model, matrix, {.route = Route::kServer, .precision = Precision::kBf16});
      const std::vector<float> gathered = world.gather(model.weights()).to_host();
      if (world.is_server()) weights = gathered;
    });
    return weights;
  };
  const std::vector<float> alone = mixed_by(1);
  ASSERT_EQ(alone.size(), 5U);
  for (const int worker : {0, 2}) EXPECT_EQ(alone[worker], kExact);
  for (const int worker : {1, 3, 4}) EXPECT_TRUE(alone[worker] == 1 || alone[worker] == 1 + 0x1p-7f) << alone[worker];
  EXPECT_EQ(mixed_by(3), alone);
  EXPECT_EQ(mixed_by(6), alone);
}

TEST(TrainingLoop, AScatterCompressesAndAggregates) {
  World world(test_device(), 4, 1);
  const Value x = world.from_host(2, kPair, {1, 2, 3, 1.001f}), labels = x.argmax();
  const Value factors = world.scatter(world.from_host(4, {}, {1, 2, 4, 100}));
  const std::vector<Samples> both = world.scatter({x, labels}, {.batches = 2, .shifts = {1, 0}});
  EXPECT_EQ(both[0].labels.to_host(), (Floats{1, 0, 1, 0}));
  EXPECT_EQ(both[1].labels.to_host(), (Floats{0, 1, 0, 1}));
  EXPECT_EQ(grad(both[0].images * factors + both[1].images, x).to_host(), (Floats{7, 7, 104, 104}));
  const auto sent = [&](ScatterOptions options) {
    options.batches = 1;
    return world.scatter({x}, options).front().images;
  };
  EXPECT_EQ(sent({.compression = {Compression::Kind::kBf16}}).to_host()[3], 1);
  EXPECT_EQ(grad(sent({.backward = {.aggregation = {Aggregation::Rule::kMedian}}}) * factors, x).to_host(),
            Floats(4, 12));
  EXPECT_EQ(grad(sent({.backward = {.weights = {1, 1, 0, 0}}}) * factors, x).to_host(), Floats(4, 6));
  const auto clip = [](const Value& gradient) { return gradient.clamp(0, 1); };
  EXPECT_EQ(grad(with_gradient_hook(sent({}), clip) * factors / 2, x).to_host(), Floats(4, 3.5));
  EXPECT_MISTAKE("only images and labels", world.scatter({.images = x, .masks = x}, {}));
}

TEST(TrainingLoop, SlicesAndOutputsAreViewsThatPinNothingForLong) {
  World world(test_device(), 1, 1);
  const Model G = world.server_model(sequential("G", kPair, {"linear 4096; relu; linear 2"}));
  world.next_iteration();
  const Value y = G(world.randn(4, kPair));
  const Floats before = y.to_host();
  EXPECT_EQ(tensor_of(cat(y.chunk(2), Dim::kBatch)).data, tensor_of(y).data);
  EXPECT_EQ(tensor_of(y.narrow(Dim::kBatch, 1, 2)).data, tensor_of(y).data + 2);
  EXPECT_TRUE(pins_memory(y));
  EXPECT_FALSE(pins_memory(y.detach()));
  world.next_iteration();
  EXPECT_FALSE(pins_memory(y));
  G(world.randn(4, kPair));
  EXPECT_EQ(y.to_host(), before);
}

TEST(TrainingLoop, AnEmaGetsItsOwnBatchStatistics) {
  const ScratchFolder folder;
  World world(test_device(), 1, 1);
  const Model G = world.server_model(sequential("G", kPair, {"linear 2 spectral_norm=true; batch_norm"}));
  const Model ema = world.ema_model(G, 0.999);
  const auto noise = [&] { return 3 + 0.1 * world.randn(256, kPair); };
  while (world.next_iteration(2)) G.step(G(noise()).square().mean());
  EXPECT_MISTAKE("first call ema.update_bn(", ema(noise()));
  EXPECT_MISTAKE("first call ema.update_bn(", ema.save(folder / "ema.safetensors"));
  EXPECT_MISTAKE("calls the G itself", ema.update_bn(8, [] {}));
  ema.update_bn(8, [&] { ema(noise()); });
  EXPECT_NEAR(ema(noise()).var().item(), 1, 0.25);
}

TEST(TrainingLoop, AnEmaCopiesBuffersThatDoNotDependOnTheWeights) {
  World world(test_device(), 1, 1);
  const Model G = world.server_model(sequential("G", kPair, {"truncation 0; linear 2; noise"}));
  const Model ema = world.ema_model(G, 0);
  while (world.next_iteration(2)) G.step(G(world.randn(4, kPair)).square().mean());
  G.eval();
  EXPECT_EQ(ema(world.randn(1, kPair)).to_host(), G(world.randn(1, kPair)).to_host());
}

TEST(TrainingLoop, PartsOfAModelComposeToTheWhole) {
  World world(test_device(), 1, 1);
  const auto network =
      make_network("G", {{"z", kPair}}, {"linear 3; tanh name=w; linear 3 name=h; add inputs=h,w name=sum; linear 2"});
  const Model whole = world.server_model(network, kSgd), G = world.server_model(network, kSgd);
  G.copy_from(whole);
  world.next_iteration();
  const Value z = world.randn(4, kPair);
  whole.step(whole(z).square().mean());
  G.step(G.part("w")(G.part("z", "w")(z)).square().mean());
  EXPECT_LT((G.weights() - whole.weights()).abs().max().item(), 1e-6);

  EXPECT_MISTAKE("no layer or input named \"som\"; did you mean \"sum\"", G.part("som"));
  EXPECT_MISTAKE("need only \"h\", but they also need \"z\"", G.part("h"));
  EXPECT_MISTAKE("an output after \"sum\"", G.part("sum", "w"));
  EXPECT_MISTAKE("3 features] as the w of the G", G.part("w")(z));
}

TEST(TrainingLoop, TheAdviceOnChangedWeightsGivesTheRightSteps) {
  World world(test_device(), 1, 1);
  const Model G = world.server_model(gain(), kSgd), D = world.server_model(gain(), kSgd);
  world.next_iteration();
  const Value score = D(G(world.full(1, {}, 1)));
  G.backward(-score);
  D.backward(score);
  G.step();
  D.step();
  EXPECT_EQ((Floats{weight_of(G), weight_of(D)}), (Floats{4, 0}));
  EXPECT_MISTAKE("first call backward(loss) for each model with its own loss", G.step(-score));
}

// Each block follows the advice of one or two errors of MistakesAreErrors and the tests above.
TEST(TrainingLoop, FollowingTheAdviceGivesTheRightResult) {
  World world(test_device(), 2, 1);
  const auto twice = sequential("gain", {}, {"scale 2 learned=true"}, {.twice_differentiable = true});
  const Model G = world.server_model(twice, kSgd), D = world.worker_model(twice, kSgd);
  const Variable kept = world.register_buffer("kept", world.full(1, {}, 0, kWorkers));
  const Value one = world.full(1, {}, 1), ones = world.broadcast(one);
  const auto step_of = [&](const char* advice, const Model& model, const std::function<void()>& code) {
    SCOPED_TRACE(advice);
    for (const Model& each : {G, D}) each.set_weights(full_like(each.weights(), 2));
    world.next_iteration();
    code();
    return 2 - model.weights().item();
  };
  const Value old = G(one);
  EXPECT_EQ(step_of("compute it again", G, [&] { G.step(G(one) * G(one)); }), 4);
  EXPECT_EQ(step_of("or detach() it", G, [&] { G.step(G(one) * old.detach()); }), 2);
  EXPECT_EQ(step_of("call backward(loss) in each iteration", G,
                    [&] {
                      G.backward(G(one));
                      world.next_iteration();
                      G.backward(3 * G(one));
                      G.step();
                    }),
            4);
  EXPECT_EQ(step_of("call the model again", G,
                    [&] {
                      const Value fake = world.scatter(G(one).expand(2, {}));
                      D.step(-D(fake));
                      G.step(D(fake));
                    }),
            4);
  EXPECT_EQ(step_of("call train() first", G,
                    [&] {
                      G.eval();
                      G.train();
                      G.step(G(one));
                    }),
            1);
  EXPECT_EQ(step_of("take its mean()", G, [&] { G.step(G(world.from_host(2, {}, {1, 3})).mean()); }), 2);
  EXPECT_EQ(step_of("twice_differentiable", G, [&] { G.step(gradient_penalty(G(one), one, 1)); }), 2);
  EXPECT_NEAR(step_of("write the loss with softplus()", G, [&] { G.step(grad(G(one).softplus(), one)); }),
              0.880797 + 2 * 0.104994, 1e-5);  // sigmoid(w) + w sigmoid'(w)
  EXPECT_EQ(step_of("call all_reduce() between backward(loss) and step()", D,
                    [&] {
                      D.backward(D(world.scatter(world.from_host(2, {}, {1, 5}))));
                      world.all_reduce(D);
                      D.step();
                    }),
            3);
  EXPECT_EQ(step_of("step() it before exchange()", D,
                    [&] {
                      D.backward(D(ones));
                      D.step();
                      world.exchange(D);
                    }),
            1);
  EXPECT_EQ(step_of("compute on the server before on(), and the model within it", D,
                    [&] {
                      const Value x = world.broadcast(4 * one);
                      world.on({1}, [&] { D.step(D(x)); });
                    }),
            2);
  EXPECT_EQ(step_of("keep what must last in a buffer", D,
                    [&] {
                      world.on({0}, [&] { kept.set(6 * ones); });
                      D.step(D(kept.get()));
                    }),
            3);
  EXPECT_EQ(step_of("use world.broadcast() in place of copy_from()", D,
                    [&] {
                      G.step(G(one));
                      world.broadcast(G, D);
                    }),
            1);
  EXPECT_EQ(step_of("send bfloat16 by way of the server", D,
                    [&] {
                      D.step(D(ones));
                      world.mix(D, Mixing::average(2), {.route = Route::kServer, .precision = Precision::kBf16});
                    }),
            1);

  const Value hot = world.from_host(2, kPair, {0, 1, 1, 0}), image = world.from_host(1, {1, 2, 1}, {0, 1});
  EXPECT_EQ((hot.argmax().one_hot() * 2).to_host(), (Floats{0, 2, 2, 0})) << "call argmax(), and one_hot()";
  EXPECT_EQ(image.reshape(1, kPair).argmax().to_host(), Floats{1}) << "reshape() them";
  EXPECT_EQ((world.gather(ones) + one).to_host(), (Floats{2, 2})) << "gather() it";
  EXPECT_NEAR(bce_with_logits(0 * one, 1).item(), std::log(2), 1e-6) << "remove the sigmoid";
}

TEST(TrainingLoop, StateIsChecked) {
  const ScratchFolder folder;
  World world(test_device(), 1, 1);
  const Model G = world.server_model(gain());
  EXPECT_MISTAKE("momentum would have no effect",
                 world.server_model(gain(), {.optimizer = {.kind = OptimizerKind::kRmsProp, .momentum = 0.9}}));
  std::thread([&] { EXPECT_MISTAKE("a second thread", world.randn(1, {})); }).join();
  world.next_iteration();
  G.backward(G(world.randn(1, {})) / 0);
  EXPECT_MISTAKE("never applied", G.save(folder / "g.safetensors"));
  G.step();
  const auto go_on = [&] {
    while (world.next_iteration(101)) continue;
  };
  expect_refused({{"NaN", go_on, "a weight of the gain is NaN", ErrorCode::kRun}});
}

TEST(TrainingLoop, APreviewChangesNothing) {
  const std::vector<std::function<void(World&, const Model&, const Variable&, const Metric&)>> changes{
      [](World& w, auto& G, auto&, auto&) { G.train(), G.step(G(w.full(1, {}, 1))); },
      [](World&, auto& G, auto&, auto&) { G.set_weights(G.weights()); },
      [](World&, auto& G, auto&, auto&) { G.set_learning_rate(1); },
      [](World&, auto&, auto& buffer, auto&) { buffer.set(buffer.get()); },
      [](World&, auto&, auto& buffer, auto& metric) { metric.add(buffer.get()); }};
  for (const auto& change : changes) {
    World world(test_device(), 1, 1);
    const Model G = world.server_model(gain());
    const Variable buffer = world.register_buffer("k", world.full(1, {}, 0));
    const Metric metric = world.add_metric("m", kServer);
    world.next_iteration();
    EXPECT_MISTAKE("move it to iterate()", world.loop().preview([&] { change(world, G, buffer, metric); }));
  }
}

TEST(TrainingLoop, EachCallHasItsOwnRandomNumbers) {
  World world(test_device(), 2, 1);
  const Model drop = world.worker_model(sequential("drop", {2, 1, 40}, {"dropout2d 0.5"}));
  std::set<Floats> seen;
  for (int i = 0; i < 2; ++i, world.next_iteration()) {
    const Value ones = world.full(1, {2, 1, 40}, 1, kWorkers), first = drop(ones), second = drop(ones);
    EXPECT_EQ(l1_loss(grad(first, ones), first).item(), 0);
    EXPECT_EQ(first.var({Dim::kHeight}).sum().item(), 0);
    EXPECT_EQ(l1_loss(first, 1).item(), 1);
    for (const Value& x :
         {first, second, randn_like(ones), randn_like(ones), rand_like(ones), world.random_labels(20, 3, kWorkers)})
      for (const int64_t worker : {0, 1})
        EXPECT_TRUE(seen.insert(world.gather(x)
                                    .narrow(Dim::kBatch, worker * x.batch(), x.batch())
                                    .to_host(MemoryFormat::kChannelsLast))
                        .second);
  }
  EXPECT_NEAR(world.rand(4000, {}).var().item(), 1. / 12, 0.005);
  EXPECT_NEAR(world.randn(4000, {}).var().item(), 1, 0.1);
}

TEST(TrainingLoop, ValuesOutliveOtherCalls) {
  Value late;
  {
    World world(test_device(), 1, 1);
    const Model G = world.server_model(gain(), kSgd);
    world.next_iteration();
    late = G(world.full(1, {}, 3));
    G(world.randn(1000, {}));
    G.step(late);
    world.next_iteration();
    G(world.randn(1, {}));
    EXPECT_EQ(late.item(), 6);
    EXPECT_EQ(weight_of(G), -1);
    EXPECT_EQ(world.from_host(1, {1, 3, 2}, {1, 2, 3, 4, 5, 6}, MemoryFormat::kChannelsFirst)
                  .to_host(MemoryFormat::kChannelsLast),
              (Floats{1, 4, 2, 5, 3, 6}));
    const Floats logs = world.from_host(3, {}, {0, 1e-40f, -1}).log().to_host();
    EXPECT_TRUE(logs[0] == -INFINITY && std::abs(logs[1] + 92.1034) < 1e-3 && std::isnan(logs[2]));
  }
  EXPECT_MISTAKE("after the end of its World", late.item());
}

TEST(TrainingLoop, ALongChainNeedsNoStack) {
  World world(meta_device(), 1, 1);
  Value sum = world.randn(1, {});
  for (int i = 0; i < 100'000; ++i) sum = -sum;
  EXPECT_EQ(grad(sum, sum).batch(), 1);
}

TEST(TrainingLoop, MistakesAreErrors) {
  World world(test_device(), 2, 1), other(test_device(), 2, 1);
  const Model G = world.server_model(sequential("G", kPair, {"linear 2; batch_norm"}));
  const Model D = world.worker_model(sequential("D", kPair, {"linear 1; sigmoid"}));
  const Model C = world.server_model(sequential("C", kPair, {"class_embedding 2; softmax"}));
  const Value z = world.randn(4, kPair), x = world.scatter(z), old = G(z);
  EXPECT_MISTAKE("outside an iteration", G.step(old.mean()));
  world.next_iteration();
  const Floats before = G.batched().replica_weights(0);
  EXPECT_MISTAKE("earlier iteration", G.step((G(z) + old).mean()));
  EXPECT_MISTAKE("earlier iteration", grad(old + z, z));
  const Value scores = D(world.scatter(G(z)));
  D.step(scores.mean() + D(world.scatter(old)).mean());  // No detach() is needed.
  EXPECT_MISTAKE("the D, because step() has changed", G.step(scores.mean()));
  EXPECT_MISTAKE("exchange() has changed", const Value loss = D(x).mean(); world.exchange(D); D.step(loss));
  EXPECT_MISTAKE("does not depend on the G", G.step(G(z).detach().mean()));
  EXPECT_MISTAKE("computed from its input", grad(G(z.detach()), z));
  EXPECT_MISTAKE("take its mean()", G.step(G(z)));
  EXPECT_MISTAKE("each once", step({G, G}, G(z).mean()));
  EXPECT_MISTAKE("has no gradients", G.step());
  EXPECT_MISTAKE("has no gradients", world.all_reduce(D));
  EXPECT_MISTAKE("twice_differentiable", G.step(gradient_penalty(G(z), z, 1)));
  EXPECT_MISTAKE("this loss twice", grad(grad(hinge_loss(z, 1), z), z));
  EXPECT_MISTAKE("third derivative", grad(grad(grad(z.exp(), z), z), z));
  EXPECT_MISTAKE("more than one value", G(world.randn(1, kPair)));
  EXPECT_MISTAKE("evaluation mode", G.eval(); G.step(G(z).mean()));
  EXPECT_EQ(G.batched().replica_weights(0), before);

  EXPECT_MISTAKE("scatter() or broadcast() it", D(z));
  EXPECT_MISTAKE("gather() it", z + x);
  EXPECT_MISTAKE("another World", G(other.randn(4, kPair)));
  EXPECT_MISTAKE("expected a worker_model()", world.exchange(G));
  EXPECT_MISTAKE("equal parts", world.scatter(world.randn(3, kPair)));
  EXPECT_MISTAKE("{height, width, channels}", G(world.randn(4, {1, 2, 1})));
  EXPECT_MISTAKE("expected 1 input(s), got 2", G(z, z));
  EXPECT_MISTAKE("and labels", C(z));
  EXPECT_MISTAKE("4 labels of 2 classes for the C", C(z, world.random_labels(4, 3)));
  EXPECT_MISTAKE("call argmax()", C(z, z));
  EXPECT_MISTAKE("call one_hot()", z * world.random_labels(4, 2));
  EXPECT_MISTAKE("call one_hot()", cat({z, world.random_labels(4, 2)}, Dim::kChannels));
  EXPECT_MISTAKE("expected logits", bce_with_logits(D(x), 1));
  EXPECT_MISTAKE("expected logits", cross_entropy(C(z, world.random_labels(4, 2)), z));
  EXPECT_MISTAKE("in [0, 1]", bce_with_logits(z, -1));
  EXPECT_MISTAKE("1 or -1", hinge_loss(z, 0));
  EXPECT_MISTAKE("like its input", mse_loss(z, z.mean({Dim::kBatch})));
  EXPECT_MISTAKE("cannot broadcast", z * world.randn(3, kPair));
  EXPECT_MISTAKE("other dimensions", cat({z, z.mean()}, Dim::kBatch));
  EXPECT_MISTAKE("got 2 from index 3", z.narrow(Dim::kBatch, 3, 2));
  EXPECT_MISTAKE("expected [2, M features] or [4, 1x2xM]", matmul(z, z));
  EXPECT_MISTAKE("cannot expand", z.expand(1, kPair));
  EXPECT_MISTAKE("cannot reshape", z.reshape(-1, kPair));
  EXPECT_MISTAKE("expected one element", z.item());
  EXPECT_MISTAKE("undefined", Value() + z);
  EXPECT_MISTAKE("positive sizes", world.randn(0, kPair));
  EXPECT_MISTAKE("expected 2 values", world.from_host(1, kPair, {1, 2, 3}));
  EXPECT_MISTAKE("kChannelsFirst", world.from_host(1, {1, 2, 2}, {1, 2, 3, 4}));
  EXPECT_MISTAKE("at most 2 values", TensorBuffer(test_device(), 1, 1, kPair).set(Floats(3)));
  EXPECT_MISTAKE("workers, got 0", World(test_device(), 0, 1));
  EXPECT_MISTAKE("step() it before exchange()", D.backward(D(x).mean()); world.exchange(D));
}

TEST(TrainingLoop, MistakesBelowTheTapeAreErrors) {
  World world(test_device(), 2, 1);
  const auto small = sequential("small", kPair, {"linear 1"}),
             large = sequential("large", kPair, {"linear 9; dropout"});
  BatchedModel server(world.shared_device(), large, {.on_server = true}), A(world.shared_device(), small, {2}),
      B(world.shared_device(), large, {2});
  const TensorBuffer x(world.shared_device(), 2, 4, kPair);
  constexpr MessageKind kKind = MessageKind::kGenerators;
  EXPECT_MISTAKE("the same network", collectives::broadcast(world, server, A, kKind));
  EXPECT_MISTAKE("the same network", collectives::average(world, A, Mixing::average(2), server, kKind));
  EXPECT_MISTAKE("a model of the server", collectives::broadcast(world, B, B, kKind));
  EXPECT_MISTAKE("a model of the workers", collectives::all_reduce(world, server));
  EXPECT_MISTAKE("the same network", B.copy_from(A, 0, 2));
  EXPECT_MISTAKE("got 4 from 2", x.view().rows(2, 4));
  EXPECT_MISTAKE("before a forward pass", A.output());
  EXPECT_MISTAKE("got none", A.forward(x.view().rows(0, 0)));
  EXPECT_MISTAKE("set Pass::key", B.forward(x));
  EXPECT_MISTAKE("learning rate", world.worker_model(small, {.optimizer = {.learning_rate = -1}}));
  EXPECT_MISTAKE("got 2 features", A.forward(x); A.backward(x, Grads::kParams));
}

TEST(TrainingLoop, DisagreementStopsAll_processes) {
  const auto expect_stop = [](const std::string& says, const std::function<void(World&, int odd)>& program,
                              int seeds = 0) {
    for (const int odd_rank : {0, 2})
      run_as_processes(3, [&](std::shared_ptr<Communicator> processes) {
        const int odd = processes->rank() == odd_rank;
        EXPECT_MISTAKE(says, World world(open_device("cpu", 1), 2, seeds * odd, {processes}); program(world, odd));
      });
  };
  expect_stop(
      "the seed 7", [](World&, int) {}, 7);
  expect_stop("the creation of the D", [](World& w, int odd) {
    w.worker_model(sequential("D", kPair, {odd ? "leaky_relu 0.1" : "leaky_relu 0.2"}));
  });
  expect_stop("with options", [](World& w, int odd) { w.worker_model(gain(), {.optimizer = {.beta1 = 0.1 * odd}}); });
  expect_stop("scatter() of [4, 2 features]", [](World& w, int odd) { w.scatter(w.randn(2 << odd, kPair)); });
  expect_stop("the end of the World", [](World& w, int odd) {
    if (odd) w.gather(w.randn(1, {}, kWorkers));
  });
  expect_stop("item()", [](World& w, int odd) {
    if (odd) w.randn(1, {}).item();
  });
  expect_stop("in iteration 2", [](World& w, int odd) {
    while (w.next_iteration(2))
      if (odd || w.iteration() == 2) w.scatter(w.randn(2, {}));
  });
  expect_stop("different operations", [](World& w, int odd) { w.randn(1 + odd, {}, kWorkers).mean().item(); });
  expect_stop("different operations", [](World& w, int odd) { (w.randn(1, {}, kWorkers) * (2 + odd)).item(); });
  expect_stop("different operations",
              [](World& w, int odd) { w.randn(2, {}, kWorkers).narrow(Dim::kBatch, odd, 1).item(); });
  expect_stop("different operations", [](World& w, int odd) {
    std::array{w.worker_model(gain()), w.worker_model(gain())}[odd](w.randn(1, {}, kWorkers)).item();
  });
  expect_stop("(model 1)", [](World& w, int odd) {
    w.exchange(std::array{w.worker_model(gain()), w.worker_model(gain())}[odd]);
  });
}

/// Trains a GAN that has every kind of state, and returns what depends on all of it.
Floats train(const std::string& folder, int64_t iterations, int ranks, uint64_t seed = 1) {
  Floats result;
  run_as_processes(ranks, [&](std::shared_ptr<Communicator> processes) {
    World world(open_device("cpu", 3 - ranks / 2), 3, seed, {processes});
    const DataLoader data(world, "ring", {.batch_size = 4});
    const Model G = world.server_model(sequential("G", kPair, {"linear 5; batch_norm; dropout; linear 2"}));
    const Model D = world.worker_model(sequential("D", kPair, {"linear 5 spectral_norm=true; tanh; dropout; linear 1"},
                                                  {.twice_differentiable = true}),
                                       {.optimizer = {.schedule = {LrSchedule::Kind::kCosine, 6}}});
    const Model average = world.ema_model(G, 0.5);
    const Variable replay = world.register_buffer("replay", world.full(4, kPair, 0, kWorkers));
    const Variable center = world.register_buffer("center", world.full(1, {}, 0));
    const Metric spread = world.add_metric("spread");
    double total = 0;
    world.state().add("total", total);
    world.load_checkpoint(folder);
    const Value fixed = world.randn(12, kPair) + world.gather(data.next().images);
    while (world.next_iteration(1)) {  // a first phase
      G.step(G(fixed).square().mean());
      average.train();
    }
    while (world.next_iteration(iterations)) {
      for (int64_t i = 0; i < world.iteration(); ++i) {
        const Value real = data.next().images, scores = D(real);
        D.step(hinge_loss(scores, 1) + hinge_loss(D(replay.get()), -1) + gradient_penalty(scores, real, 0));
      }
      const Value fake = world.scatter(G(world.randn(12, kPair)));
      G.step(-D(fake).mean());
      world.on({0, 2}, [&] {  // two calls in one process, and one in each of several
        const Value real = data.next().images;
        D.step(spread.add(hinge_loss(D(real + randn_like(fake)), 1)));
        replay.set(fake);
      });
      center.set(center.get() + world.gather(fake).mean());
      total += fake.mean().item();
      if (world.iteration() % 2 == 0) total += world.take_metrics().at("spread");
      if (world.iteration() == 2) D.set_learning_rate(1e-3);
      world.exchange(D);
      if (world.iteration() == 2) world.save_checkpoint(folder);
    }
    world.save_checkpoint(folder);
    const Floats all = (D(world.scatter(average(fixed) + center.get())) * total).to_host();
    if (world.is_server()) result = all;
  });
  return result;
}

TEST(TrainingLoop, ResumesBitwiseWithOther_processes) {
  const ScratchFolder folder;
  const Floats whole = train(folder / "whole", 6, 1);
  for (const auto& [before, after] : {std::pair{1, 4}, {4, 2}, {2, 1}}) {
    const std::string run = folder / std::to_string(before);
    EXPECT_NE(train(run, 3, before), whole);
    if (before == 2) std::ofstream(run + "/iteration-000000003.safetensors") << "damaged";
    EXPECT_EQ(train(run, 6, after), whole) << before;
    EXPECT_EQ(train(run, 5, after), whole) << "the finished run is loaded";
  }
  EXPECT_BAD_FILE("the seed 1, but this run has", train(folder / "whole", 6, 1, /*seed=*/2));
}

TEST(TrainingLoop, ACheckpointThatCouldNotResumeIsAnError) {
  const ScratchFolder folder;
  World world(test_device(), 1, 1), fresh(test_device(), 1, 1);
  const Model G = world.server_model(gain());
  const auto loss = [&] { return G(world.randn(1, {})); };
  world.next_iteration();
  EXPECT_MISTAKE("step() it first", G.backward(loss()); world.save_checkpoint(folder / "a"));
  G.step();
  world.save_checkpoint(folder / "a");
  EXPECT_MISTAKE("save at the end", G.step(loss()); world.next_iteration());
  EXPECT_MISTAKE("create it before", world.server_model(gain()));
  EXPECT_MISTAKE("before the first next_iteration()", world.load_checkpoint(folder / "a"));
  EXPECT_MISTAKE("another agon process is training", fresh.load_checkpoint(folder / "a"));
  EXPECT_MISTAKE("another agon process is training", fresh.save_checkpoint(folder / "a"));
  std::filesystem::copy(folder / "a", folder / "b");
  EXPECT_MISTAKE("checkpoints of an earlier run", fresh.save_checkpoint(folder / "b"));
  EXPECT_BAD_FILE("it has the gain on the server", fresh.load_checkpoint(folder / "b"));
  G.step(loss() / 0);
  expect_refused({{"NaN", [&] { G.save(folder / "nan"); }, "diverged", ErrorCode::kRun}});
}

TEST(TrainingLoop, NothingChangesBetweenACheckpointAndTheNextIteration) {
  for (int change = 0; change < 5; ++change) {
    const ScratchFolder folder;
    for (const bool resumes : {false, true}) {
      World world(test_device(), 1, 1);
      const Model G = world.server_model(sequential("G", kPair, {"batch_norm"}));
      const Variable k = world.register_buffer("k", world.full(2, kPair, 1));
      int count = 0;
      world.state().add("count", count);
      ASSERT_EQ(world.load_checkpoint(folder / "a"), resumes);
      EXPECT_MISTAKE("must not count for itself", world.next_iteration());
      while (world.next_iteration(1)) world.save_checkpoint(folder / "a");
      const std::function<void()> changes[] = {[&] { G(k.get()); }, [&] { G.eval(); }, [&] { k.set(k.get() * 2); },
                                               [&] { ++count; }, [&] { world.state().add("late", count); }};
      changes[change]();
      EXPECT_MISTAKE("a resumed run would differ", (void)world.next_iteration(2));
    }
  }
}

TEST(TrainingLoop, EdgeCasesAreAsInPyTorchOrErrors) {
  World world(test_device(), 1, 1);
  const Value x = world.from_host(1, kPair, {0, 1}), y = x * 1;
  EXPECT_EQ(x.log().clamp(-100, 0).to_host(), (Floats{-100, 0}));
  EXPECT_EQ((100 * x).exp().clamp(0, 10).to_host(), (Floats{1, 10}));
  EXPECT_NEAR(x.log().softmax().to_host()[1], 1, 1e-6);
  EXPECT_EQ(grad(y * x, y).to_host(), (Floats{0, 1}));
  const Model G = world.server_model(sequential("G", kPair, {"concatenate_class 2; linear 1"}));
  world.next_iteration();
  EXPECT_MISTAKE("call step() without it", const Value loss = G(x, y.argmax()); G.backward(loss); G.step(loss));
  G.step();
  EXPECT_MISTAKE("{.channels = 2}", world.randn(4, {2}));
  EXPECT_MISTAKE("a channel for each class", cross_entropy(x.sum(), x.sum()));
  EXPECT_MISTAKE(".safetensors", G.save("g.pth"));
}

TEST(TrainingLoop, LossesOfManyLogitsEqualThoseOfFew) {
  World world(test_device(), 1, 1);
  const Value few = world.randn(1, {.channels = 8}), many = few.expand(4096, few.shape());
  for (const int real : {0, 1}) {
    EXPECT_NEAR(bce_with_logits(many, real).item(), bce_with_logits(few, real).item(), 1e-4);
    EXPECT_NEAR(hinge_loss(many, 2 * real - 1).item(), hinge_loss(few, 2 * real - 1).item(), 1e-4);
  }
}

TEST(TrainingLoop, AGrowingValueNeedsFewBlocks) {
  World world(test_device(), 1, 1);
  Value pool = world.full(1, kPair, 0);
  std::set<const float*> blocks;
  while (world.next_iteration(300)) {
    pool = cat({pool, world.full(1, kPair, 0)}, Dim::kBatch);
    blocks.insert(tensor_of(pool).data);
  }
  EXPECT_LT(blocks.size(), 50);
}

TEST(TrainingLoop, ModelFilesLoadStrictlyAndSample) {
  const ScratchFolder folder;
  World world(test_device(), 2, 1);
  const std::string path = folder / "model.safetensors";
  const Model G =
      world.server_model(make_network("G", {{"z", kPair}}, {"concatenate_class 3 inputs=z; linear 4; batch_norm"}));
  G.eval();
  G.save(path);
  Generator generator = Generator::open(world.shared_device(), path);
  generator.set_latents({{0.5, -1}});
  const std::vector<float> sampled = to_host(world.device(), generator.sample({2}, 1, RandomStream::kSampling, 0));
  const std::vector<float> called =
      G(world.from_host(1, kPair, {0.5, -1}), world.from_host(1, {.channels = 3}, {0, 0, 1}).argmax()).to_host();
  ASSERT_EQ(sampled.size(), called.size());
  for (size_t i = 0; i < called.size(); ++i) EXPECT_NEAR(sampled[i], called[i], 1e-6) << "with a folded batch norm";

  const Model D = world.worker_model(gain()), average = world.ema_model(D, 0.9);
  EXPECT_BAD_FILE("Unexpected ones: 6", D.load(path));
  D.save(path);
  EXPECT_BAD_FILE("holds no generator", Generator::open(world.shared_device(), path));
  SafetensorsWriter writer;
  const double values[] = {5, NAN};
  writer.add("a.main.0.weight", "F64", {1}, values);
  writer.add("a.main.1.num_batches_tracked", "I64", {}, values);
  writer.add("b.0.weight", "F64", {1}, values + 1);
  writer.add("c.0.weight", "F64", {2}, values);
  writer.write(path);
  D.load(path, "a.");
  EXPECT_EQ((Floats{weight_of(D, 0), weight_of(D, 1), weight_of(average, 1)}), Floats(3, 5));
  EXPECT_BAD_FILE("pass a prefix", D.load(path));
  EXPECT_BAD_FILE("NaN", D.load(path, "b."));
  EXPECT_BAD_FILE("c.0.weight", D.load(path, "c."));
  EXPECT_BAD_FILE("frozen layer",
                  world.server_model(sequential("F", {}, {"scale 2 learned=true frozen=true"})).load(path, "a."));
}

TEST(TrainingLoop, AnEpochHasEachSampleOnceWithItsLabel) {
  const Floats points{0, 0.125, 0.25, 0.375, 0.5, 0.625, 0.75, 0.875};
  const Dataset set({.name = "points",
                     .count = 8,
                     .channels = 1,
                     .height = 1,
                     .width = 1,
                     .floats = points.data(),
                     .labels = {0, 0, 0, 0, 1, 1, 1, 1},
                     .annotations = {.attributes = points, .attribute_names = {"x"}}});
  World world(test_device(), 2, 1);
  const DataLoader data(world, set, {.batch_size = 2}), again(world, set, {.batch_size = 4});
  const Samples first = data.next(), second = data.next();
  const Floats epoch = cat({first.images, second.images}, Dim::kBatch).to_host();
  EXPECT_TRUE(std::ranges::is_permutation(epoch, points));
  EXPECT_NE(again.next().images.to_host(), epoch);
  EXPECT_EQ(first.labels.to_host(), (first.images > 0.4).to_host());
  EXPECT_EQ(first.attributes.to_host(), first.images.to_host());
  EXPECT_MISTAKE("that the data lack", first.masks.mean());
  EXPECT_MISTAKE("expected images", save_image(world, first.images, "a.png"));
}

TEST(TrainingLoop, PathPatternsPairImagesWithSmallerConditions) {
  const ScratchFolder folder;
  for (uint8_t i = 0; i < 8; ++i)
    for (const auto& [name, side] : {std::pair{"high", 4}, {"low", 2}})
      write_png(folder.put(fmt::format("{}/{}/{}.png", i % 2, name, i), ""), std::vector<uint8_t>(16, 30 * i).data(),
                side, side, 1);
  World world(test_device(), 2, 1);
  const DataLoader data(world, folder.path(),
                        {.batch_size = 3, .images = "{class}/high/{id}", .conditions = "{class}/low/{id}"});
  EXPECT_EQ(data.classes(), 2);
  EXPECT_EQ(data.condition_shape(), (Shape{2, 2, 1}));
  for (int batch = 0; batch < 3; ++batch) {
    const Samples real = data.next();
    const Floats images = real.images.to_host(), conditions = real.conditions.to_host();
    ASSERT_EQ(conditions.size(), 2 * 3 * 4);
    for (size_t i = 0; i < conditions.size(); ++i) EXPECT_EQ(conditions[i], images[4 * i]);
  }
}

/// Computes y = w x, with one of several faults.
struct Faulty final : Layer {
  struct OnlyCpu {
    void cpu(int64_t) const {}
    bool operator==(const OnlyCpu&) const = default;
  };
  explicit Faulty(const LayerSpec& spec) : fault(spec.integer("fault", 0, 0)) {}
  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kNone}; }
  std::vector<Parameter> parameters(const Shape&) const override { return {{"weight", Parameter::Role::kGain, {1}}}; }
  void forward(const LayerContext& c) const override {
    if (fault == 1) *c.y.data = 2 * *c.x.data;
    if (fault == 2) c.launch(OnlyCpu());
    c.math().assign(c.y, c.x * View(c.parameters[0], {1}));
  }
  void backward(const LayerContext& c) const override {
    if (!c.gradients.empty()) c.math().run({c.gradients[0], {1}}, c.dy * c.x, /*accumulate=*/fault == 3);
    if (c.dx) c.math().assign(c.dx, c.dy * (fault == 4 ? View() : View(c.parameters[0], {1})));
  }
  int64_t fault;
};
const LayerRegistration faulty{{"faulty", {"fault"}, "Fails tests.", make_layer<Faulty>, {}, R"("faulty")", "none"}};

TEST(TrainingLoop, FaultsOfOwnLayersAreFound) {
  const auto check = [](const char* layers) { gradcheck(test_device(), sequential("own", kPair, {layers})); };
  check("linear 3 spectral_norm=true; batch_norm; faulty; relu; dropout 0.1; linear 2");
  EXPECT_MISTAKE("LayerContext::launch()",
                 World(test_device(), 1, 1).server_model(sequential("own", kPair, {"faulty 1"})));
  if (!testing_cpu()) EXPECT_MISTAKE("no function cuda()", check("faulty 2"));
  EXPECT_MISTAKE("of \"0.weight\"", check("faulty 3"));
  EXPECT_MISTAKE("of \"input\"", check("faulty 4"));
}

}  // namespace training_loop_test
}  // namespace agon
