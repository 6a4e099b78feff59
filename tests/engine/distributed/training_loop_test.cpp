// Tests what a training loop of one's own calls, and its mistakes. autograd_test compares the arithmetic with PyTorch,
// and own_loop_test.py runs whole programs.
#include <gtest/gtest.h>

#include <fstream>
#include <set>

#include "algorithms/generator/generator.h"
#include "datasets/data_loader.h"
#include "engine/autograd/tape.h"
#include "engine/comm/threads.h"
#include "engine/io/safetensors.h"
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
  EXPECT_MISTAKE("channels last", sequential("critic", {3, 64, 64}, {"relu"}));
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
  EXPECT_EQ((Floats{weight_of(own), weight_of(linear), weight_of(average)}),
            (Floats{8, 3.5, 0.75 * 2.25 + 0.25 * 3.5}));
  world.next_iteration();
  EXPECT_MISTAKE("its schedule has 2", linear.step(linear(x)));
  EXPECT_MISTAKE("has a schedule", linear.set_learning_rate(1));
  EXPECT_MISTAKE("does not train", average.step(average(x)));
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
  EXPECT_MISTAKE("and one-hot labels", C(z));
  EXPECT_MISTAKE("one-hot labels of the C", C(z, world.random_labels(4, 3)));
  EXPECT_BAD_FILE("not one-hot", C(z, z).to_host());
  EXPECT_MISTAKE("expected logits", bce_with_logits(D(x), 1));
  EXPECT_MISTAKE("expected logits", cross_entropy(C(z, world.random_labels(4, 2)), z));
  EXPECT_MISTAKE("in [0, 1]", bce_with_logits(z, -1));
  EXPECT_MISTAKE("1 or -1", hinge_loss(z, 0));
  EXPECT_MISTAKE("like its input", mse_loss(z, z.mean({Dim::kBatch})));
  EXPECT_MISTAKE("cannot broadcast", z * world.randn(3, kPair));
  EXPECT_MISTAKE("other dimensions", cat({z, z.mean()}, Dim::kBatch));
  EXPECT_MISTAKE("got 2 from index 3", z.narrow(Dim::kBatch, 3, 2));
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
  EXPECT_MISTAKE("the same network", world.broadcast(server, A, kKind));
  EXPECT_MISTAKE("the same network", world.average(A, Mixing::average(2), server, kKind));
  EXPECT_MISTAKE("a model of the server", world.broadcast(B, B, kKind));
  EXPECT_MISTAKE("a model of the workers", world.all_reduce(server));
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
        EXPECT_MISTAKE(says, World world(open_device("cpu", 1), 2, seeds * odd, processes); program(world, odd));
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
    World world(open_device("cpu", 3 - ranks / 2), 3, seed, processes);
    const DataLoader data(world, "ring", {.batch_size = 4});
    const Model G = world.server_model(sequential("G", kPair, {"linear 5; batch_norm; dropout; linear 2"}));
    const Model D = world.worker_model(sequential("D", kPair, {"linear 5 spectral_norm=true; tanh; dropout; linear 1"},
                                                  {.twice_differentiable = true}),
                                       {.optimizer = {.schedule = {LrSchedule::Kind::kCosine, 6}}});
    const Model average = world.ema_model(G, 0.5);
    Value replay = world.full(4, kPair, 0, kWorkers), center = world.full(1, {}, 0);
    double total = 0;
    world.register_buffer("replay", replay);
    world.register_buffer("center", center);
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
        D.step(hinge_loss(scores, 1) + hinge_loss(D(replay), -1) + gradient_penalty(scores, real, 0));
      }
      replay = world.scatter(G(world.randn(12, kPair)));
      G.step(-D(replay).mean());
      center = center + world.gather(replay).mean();
      total += replay.mean().item();
      world.exchange(D);
      if (world.iteration() == 2) world.save_checkpoint(folder);
    }
    world.save_checkpoint(folder);
    const Floats all = (D(world.scatter(average(fixed) + center)) * total).to_host();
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
      Value k = world.full(2, kPair, 1);
      int count = 0;
      world.register_buffer("k", k);
      world.state().add("count", count);
      ASSERT_EQ(world.load_checkpoint(folder / "a"), resumes);
      EXPECT_MISTAKE("must not count for itself", world.next_iteration());
      while (world.next_iteration(1)) world.save_checkpoint(folder / "a");
      const std::function<void()> changes[] = {[&] { G(k); }, [&] { G.eval(); }, [&] { k = k * 2; }, [&] { ++count; },
                                               [&] { world.state().add("late", count); }};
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
  EXPECT_MISTAKE("through labels", grad(G(x.detach(), x) + x.sum(), x));
  EXPECT_MISTAKE("call step() without it", const Value loss = G(x, y); G.backward(loss); G.step(loss));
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
  EXPECT_EQ(to_host(world.device(), generator.sample({2}, 1, RandomStream::kSampling, 0)),
            G(world.from_host(1, kPair, {0.5, -1}), world.from_host(1, {.channels = 3}, {0, 0, 1})).to_host());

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
  EXPECT_EQ(first.labels.narrow(Dim::kChannels, 1, 1).to_host(), (first.images > 0.4).to_host());
  EXPECT_EQ(first.attributes.to_host(), first.images.to_host());
  EXPECT_MISTAKE("that the data lack", first.masks.mean());
  EXPECT_MISTAKE("expected images", save_image(world, first.images, "a.png"));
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
