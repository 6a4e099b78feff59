// A small GAN with the mistake that algorithm.mistake names, for program_test.py. With the command "loop", it is a
// plain loop that stops on a signal.
#include <unistd.h>

#include "tools/program.h"

using namespace agon;

struct Options {
  Keys keys;
  std::string mistake =
      keys.choice("algorithm.mistake", "none",
                  {"none", "host-state", "late-model", "early-collective", "own-loop", "wrong-samples", "same-names",
                   "stale-ema", "nan", "secret", "training-samples", "metric-name", "many-metrics"},
                  "What the program does wrong.");
  bool follows_advice = keys.flag("algorithm.follows_advice", false, "Whether it does what the error has advised.");
  double rate = keys.number("generator.learning_rate", 1e-3, {0}, "Learning rate of the generator.");
};

class Faulty : public Program {
 public:
  explicit Faulty(TrainContext& context) : Program(context) {
    if (makes("early-collective")) world.average(D);
    while (makes("many-metrics")) world.add_metric(std::to_string(++count));
    if (mends("host-state")) context.state().add("count", count);
  }

  void iterate() override {
    if (mends("early-collective") && world.iteration() == 1) world.average(D);
    if (mends("training-samples") && world.every(5)) world.average(D);
    if (makes("late-model")) world.server_model(generator);
    if (makes("own-loop")) world.next_iteration();
    if (own.mistake == "host-state") G.set_learning_rate(own.rate / static_cast<double>(++count));
    const Value real = data.next().images,
                fake = world.scatter(G(noise(std::ssize(workers().owners()) * real.batch())));
    const Value loss =
        bce_with_logits(D(real), std::getenv("OTHER_VERSION") ? 0.9 : 1) + bce_with_logits(D(fake.detach()), 0);
    D.step(total.add(makes("nan") ? loss * NAN : loss));
    G.step(bce_with_logits(D(fake), 1));
    if (own.mistake == "secret" && (own.follows_advice ? world.every(5) : loss.item() != 1))
      world.gather(real.detach());
  }

  Value samples() override {
    if (makes("training-samples")) world.average(D);
    return makes("wrong-samples") ? noise(5) : G(noise(100));
  }

  std::vector<Model> results() override {
    if (!makes("stale-ema")) average.update_bn(8, [&] { average(noise(64)); });
    return makes("same-names") ? std::vector{G, G} : std::vector{G, average};
  }

 private:
  bool makes(const char* mistake) const { return own.mistake == mistake && !own.follows_advice; }
  bool mends(const char* mistake) const { return own.mistake == mistake && own.follows_advice; }
  Value noise(int64_t batch) { return world.randn(batch, {.channels = 4}); }

  const Options own = options<Options>();
  const DataLoader data = data_loader();
  const std::shared_ptr<const Network> generator =
      sequential("generator", {.channels = 4}, {"linear 8; batch_norm; relu; linear 2"});
  const Model G = world.server_model(generator, {.optimizer = {.learning_rate = own.rate}});
  const Model D = world.worker_model(sequential("discriminator", data.shape(), {"linear 8; relu; linear 1"}));
  const Model average = world.ema_model(G, 0.9);
  const Metric total = world.add_metric(makes("metric-name") ? "iteration" : "<total>");
  int64_t count = 0;
};

int loop(int64_t iterations) try {
  World world(open_device("cpu", 1), /*workers=*/2, /*seed=*/1, {.transport = "host", .timeout = 60});
  const Model model = world.worker_model(sequential("model", {}, {"linear 1"}));
  world.load_checkpoint("checkpoints");
  while (world.next_iteration(iterations)) {
    model.step(mse_loss(model(world.randn(4, {}, Place::kWorkers)), 1));
    world.average(model);
    if (world.stop_requested()) {
      world.save_checkpoint("checkpoints");
      world.print("stopped at {}\n", world.iteration());
      return 0;
    }
    if (world.iteration() == 2) world.print("running\n");
    usleep(1000);
  }
  model.save("model.safetensors");
  return 0;
} catch (const Error& error) {
  fmt::print(stderr, "caught: {}\n", error.what());
  return error.exit_code();
}

int main(int argc, char** argv) {
  if (argc > 2 && argv[1] == std::string("loop")) return loop(std::atoll(argv[2]));
  const auto keys = keys_of<Options>({{"run.iterations", "20"}, {"data.path", "\"ring\""}, {"run.threads", "1"}});
  return run_program<Faulty>(argc, argv, {"faulty", "Make a mistake.", keys});
}
