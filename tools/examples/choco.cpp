// A GAN with CHOCO-SGD (Koloskova et al. 2019, Algorithm 2): gossip on a ring, in which each worker sends only the
// largest changes of its weights, and the rest later.
//   choco train --data strokes --set algorithm.fraction=0.01
#include "tools/program.h"

using namespace agon;

constexpr Shape kLatent{.channels = 32};

struct Options {
  Keys keys;
  double fraction = keys.number("algorithm.fraction", 0.01, {1e-6, 1}, "Fraction of the values that are sent.");
  double gamma = keys.number("algorithm.gamma", 0.1, {0, 1}, "Step size of the consensus.");
};

/// Returns the matrix in which each of `N` workers takes the mean of itself and its two neighbors.
Mixing ring_of(int64_t N) {
  std::vector<std::vector<double>> matrix(N, std::vector<double>(N));
  for (int64_t i = 0; i < N; ++i)
    for (const int64_t j : {i + N - 1, i, i + 1}) matrix[i][j % N] += 1.0 / 3;
  return Mixing::matrix(matrix);
}

class Choco : public Program {
 public:
  using Program::Program;

  void iterate() override {
    const Value real = data.next().images;
    const Value fake = G.model(world.randn(real.batch(), kLatent, Place::kWorkers));
    D.model.step(d_loss.add(bce_with_logits(D.model(real), 1) + bce_with_logits(D.model(fake.detach()), 0)));
    G.model.step(g_loss.add(bce_with_logits(D.model(fake), 1)));
    gossip(G);
    gossip(D);
  }

  std::vector<Model> generator_models() override { return {G.model}; }

 private:
  struct Net {
    Model model;
    Variable hat;  // what the neighbors know of this worker's weights
    Variable sum;  // the mean of `hat` over the neighborhood
  };

  void gossip(const Net& net) {
    const Value x = net.model.weights().detach();
    Value lost;
    const SendOptions top_k{.name = "changes", .compression = {Compression::Kind::kTopK, own.fraction}, .lost = &lost};
    net.sum.set(net.sum.get() + world.mix(x - net.hat.get(), ring_of(std::ssize(workers().owners())), top_k));
    net.hat.set(x - lost);
    net.model.set_weights(x + own.gamma * (net.sum.get() - net.hat.get()));
  }

  Net make_net(const std::string& name, const Shape& input, const std::vector<std::string>& layers) {
    const Model model = world.worker_model(sequential(name, input, layers), {.optimizer = {.learning_rate = 5e-4}});
    return {model, world.register_buffer("hat of the " + name, model.weights()),
            world.register_buffer("sum of the " + name, model.weights())};
  }

  const Options own = options<Options>();
  const DataLoader data = data_loader();
  const Shape x = data.shape();
  const std::string hidden = "linear 128; leaky_relu 0.2";
  const std::string image =
      fmt::format("linear {}; tanh; reshape height={} width={} channels={}", x.size(), x.height, x.width, x.channels);
  const Net G = make_net("generator", kLatent, {hidden, hidden, image});
  const Net D = make_net("discriminator", x, {"flatten", hidden, "linear 1"});
  const Metric d_loss = world.add_metric(kDiscriminatorLoss), g_loss = world.add_metric(kGeneratorLoss);
};

int main(int argc, char** argv) {
  const auto keys =
      keys_of<Options>({{"run.iterations", "5000"}, {"world.workers", "4"}, {"algorithm.batch_size", "32"}});
  return run_program<Choco>(argc, argv, {"choco", "Train a GAN by gossip with top-k compression.", keys});
}
