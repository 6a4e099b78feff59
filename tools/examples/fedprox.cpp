// A GAN with FedProx (Li et al. 2020, Algorithm 2): in each round, a sample of the workers trains the server's models,
// with a proximal term that keeps them near these.
//   fedprox train --data ring --set data.partition=dirichlet
#include "tools/program.h"

using namespace agon;

constexpr Shape kLatent{.channels = 8};

struct Options {
  Keys keys;
  double mu = keys.number("algorithm.mu", 0.1, {0}, "Weight of the proximal term.");
  int64_t clients = keys.integer("algorithm.clients", 3, {1}, "Workers that train in a round.");
  int64_t steps = keys.integer("algorithm.steps", 5, {1, 100}, "Steps of each of them in a round.");
};

class FedProx : public Program {
 public:
  using Program::Program;

  void iterate() override {
    std::vector<int64_t> clients = workers().owners();
    rng().shared_random(RandomStream::kAlgorithm).shuffle(clients);
    clients.resize(std::min(own.clients, std::ssize(clients)));
    trace().mark_change_every(1);  // tells the plan that each round differs

    for (const int64_t client : clients) {
      world.send(client, global_G, G);
      world.send(client, global_D, D);
    }
    world.on(clients, [&] { train_locally(); });

    // The mean is weighted by the clients' samples, and only the server gets it.
    const int64_t N = std::ssize(workers().owners());
    std::vector<double> weights(N);
    for (const int64_t client : clients) weights[workers().owner_index(client)] = data.size(client);
    const Mixing mean = Mixing::average(N, weights, /*receives=*/std::vector<bool>(N, false));
    world.average(G, mean, global_G);
    world.average(D, mean, global_D);
  }

  Value samples() override { return global_G(world.randn(data.shape().flat() ? 2000 : 64, kLatent)); }
  std::vector<Model> results() override { return {global_G, global_D}; }

 private:
  void train_locally() {
    const Value G_0 = G.weights().detach(), D_0 = D.weights().detach();
    const auto proximal = [&](const Model& model, const Value& start) {
      return own.mu / 2 * (model.weights() - start).square().sum();
    };
    for (int64_t step = 0; step < own.steps; ++step) {
      const Value real = data.next().images, fake = G(world.randn(real.batch(), kLatent, Place::kWorkers));
      const Value loss = bce_with_logits(D(real), 1) + bce_with_logits(D(fake.detach()), 0);
      D.step(discriminator_loss.add(loss) + proximal(D, D_0));
      G.step(generator_loss.add(bce_with_logits(D(fake), 1)) + proximal(G, G_0));
    }
  }

  const Options own = options<Options>();
  const DataLoader data = data_loader();
  const Shape x = data.shape();
  const std::string hidden = "linear 96; leaky_relu 0.2";
  const std::string output =
      fmt::format("linear {}; reshape height={} width={} channels={}", x.size(), x.height, x.width, x.channels);
  const std::shared_ptr<const Network> generator = sequential("generator", kLatent, {hidden, hidden, output});
  const std::shared_ptr<const Network> discriminator =
      sequential("discriminator", x, {"flatten", hidden, hidden, "linear 1"});
  const ModelOptions adam{.optimizer = {.learning_rate = 1e-3}};
  const Model global_G = world.server_model(generator), global_D = world.server_model(discriminator);
  const Model G = world.worker_model(generator, adam), D = world.worker_model(discriminator, adam);
  const Metric discriminator_loss = world.add_metric(kDiscriminatorLoss),
               generator_loss = world.add_metric(kGeneratorLoss);
};

int main(int argc, char** argv) {
  const auto keys = keys_of<Options>({{"run.iterations", "2000"}, {"algorithm.batch_size", "64"}});
  return run_program<FedProx>(argc, argv, {"fedprox", "Train a GAN with FedProx and client sampling.", keys});
}
