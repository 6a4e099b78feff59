// A GAN with FedAdam (Reddi et al. 2021, Algorithm 2). One iteration is one round: the workers train the server's
// networks, and the server takes an Adam step along the mean of their changes.
//   fedadam train --data mnist/
//   fedadam sweep tools/examples/fedadam-mnist.toml --data mnist/
#include "tools/program.h"

using namespace agon;

constexpr Shape kLatent{.channels = 100};

struct Options {
  Keys keys;
  int64_t steps = keys.integer("algorithm.steps", 20, {1, 100}, "Steps of each worker in a round.", "2");
  double server_rate = keys.number("algorithm.server_rate", 1e-3, {0}, "Learning rate of the server's Adam.");
};

class FedAdam : public Program {
 public:
  using Program::Program;

  void iterate() override {
    world.broadcast(server_G, G);
    world.broadcast(server_D, D);
    const Value G_0 = G.weights().detach(), D_0 = D.weights().detach();
    for (int64_t step = 0; step < own.steps; ++step) {
      const Value real = data.next().images;
      const Value fake = G(world.randn(real.batch(), kLatent, Place::kWorkers));
      D.step(d_loss.add(bce_with_logits(D(real), 1) + bce_with_logits(D(fake.detach()), 0)));
      G.step(g_loss.add(bce_with_logits(D(fake), 1)));
    }
    server_step(server_G, G_0 - G.weights());
    server_step(server_D, D_0 - D.weights());
  }

  std::vector<Model> generator_models() override { return {server_G}; }

 private:
  // Takes the mean of the workers' `changes`, weighted by their samples, as the gradient of `model`.
  void server_step(const Model& model, const Value& changes) {
    std::vector<double> sizes;
    for (const int64_t worker : workers().owners()) sizes.push_back(static_cast<double>(data.size(worker)));
    model.set_gradients(world.average(changes.detach(), sizes, {.name = "updates"}));
    model.step();
  }

  const Options own = options<Options>();
  const DataLoader data = data_loader();
  const Shape x = data.shape();
  const std::string hidden = "linear 512; leaky_relu 0.2";
  const std::string image =
      fmt::format("linear {}; tanh; reshape height={} width={} channels={}", x.size(), x.height, x.width, x.channels);
  const std::shared_ptr<const Network> generator = sequential("generator", kLatent, {hidden, hidden, image});
  const std::shared_ptr<const Network> discriminator =
      sequential("discriminator", x, {"flatten", hidden, hidden, "linear 1"});
  const ModelOptions adam{.optimizer = {.learning_rate = own.server_rate, .beta2 = 0.99, .epsilon = 1e-3}};
  const Model server_G = world.server_model(generator, adam), server_D = world.server_model(discriminator, adam);
  const Model G = world.worker_model(generator), D = world.worker_model(discriminator);
  const Metric d_loss = world.add_metric(kDiscriminatorLoss), g_loss = world.add_metric(kGeneratorLoss);
};

const AlgorithmKind kFedAdam{"fedadam", "Train a GAN with FedAdam.",
                             keys_of<Options>({{"run.iterations", "200"}, {"run.evaluate_every", "20"}}),
                             make<FedAdam>};

const AlgorithmRegistration registration{kFedAdam};  // This line lets the same file be a plugin.

int main(int argc, char** argv) { return run_program(argc, argv, kFedAdam); }
