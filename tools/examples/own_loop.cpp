// A whole MD-GAN (Hardy et al. 2019, Algorithm 1) on the engine alone. See docs/how-to/own-binary.md.
//   own_loop [DEVICE [ITERATIONS]]        mpirun -n 3 own_loop
#include <cmath>

#include "engine/engine.h"

using namespace agon;

constexpr int64_t N = 4, b = 32;  // workers, and samples per batch
constexpr Shape kLatent{.channels = 8}, kPoint{.channels = 2};

// Returns the corners [b, 2] of a pentagon, over and over.
std::vector<float> corners(int64_t worker) {
  std::vector<float> points;
  for (int64_t i = worker * b; i < (worker + 1) * b; ++i)
    for (const double phase : {M_PI / 2, 0.0}) points.push_back(std::sin(2 * M_PI * i / 5 + phase));
  return points;
}

int main(int argc, char** argv) try {
  // Every process runs this program, and computes only what its own participants do.
  World world(open_device(argc > 1 ? argv[1] : "auto"), N, /*seed=*/1);
  const int64_t iterations = argc > 2 ? std::atoll(argv[2]) : 3000;
  const ModelOptions adam{.optimizer = {.learning_rate = 1e-3, .beta1 = 0.5}};
  const std::string hidden = "linear 96; leaky_relu 0.2";
  Model G = world.server_model(sequential("generator", kLatent, {hidden, hidden, "linear 2"}), adam);
  Model D = world.worker_model(sequential("discriminator", kPoint, {hidden, hidden, "linear 1"}), adam);
  const Value centers = world.from_workers(b, kPoint, corners);

  while (world.next_iteration(iterations)) {
    const Value real = centers + 0.05 * randn_like(centers);
    const Value fake = world.scatter(G(world.randn(N * b, kLatent)));
    D.step(bce_with_logits(D(real), 1) + bce_with_logits(D(fake.detach()), 0));
    G.step(bce_with_logits(D(fake), 1));  // The backward pass of scatter() gathers the feedback.
    if (world.iteration() % 10 == 0) world.exchange(D);
  }

  G.save("generator.safetensors");
  D.save("discriminator.safetensors");
  const std::vector<float> points = G(world.randn(N * b, kLatent)).to_host();
  for (size_t i = 0; i < points.size(); i += 2) world.print("{:.3f} {:.3f}\n", points[i], points[i + 1]);
} catch (const Error& error) {
  fmt::print(stderr, "{}\n", error.what());
  return error.exit_code();
}
