// A whole MD-GAN (Hardy et al. 2019, Algorithm 1) on the engine alone. See docs/how-to/own-binary.md.
//   own_loop [DEVICE [ITERATIONS]]        mpirun -n 3 own_loop
#include <cmath>
#include <numbers>

#include "engine/distributed/world.h"

using namespace agon;
using enum ops::GanRole;

constexpr int64_t N = 4;   // workers
constexpr int64_t b = 32;  // samples per batch
constexpr uint64_t kSeed = 1;
constexpr Shape kLatent{.channels = 8}, kPoint{.channels = 2};

// Returns the next batches [local workers, b, 2] of this process: points near the corners of a pentagon.
std::vector<float> real_points(const World& world) {
  std::vector<float> points;
  for (const int64_t worker : world.membership().local_workers()) {
    HostRandom random(kSeed, RandomStream::kSamples, worker, world.iteration());
    for (int64_t i = 0; i < b; ++i) {
      const double angle = 2 * std::numbers::pi * random.randint(5) / 5;
      points.push_back(std::cos(angle) + 0.05 * random.normal());
      points.push_back(std::sin(angle) + 0.05 * random.normal());
    }
  }
  return points;
}

int main(int argc, char** argv) try {
  // Every process runs this program, and holds the models of its own participants only.
  World world(open_device(argc > 1 ? argv[1] : "auto"), N, kSeed, open_communicator());
  const int64_t iterations = argc > 2 ? std::atoll(argv[2]) : 3000;
  Device& device = world.device();

  const OptimizerOptions adam{.learning_rate = 1e-3, .beta1 = 0.5};
  BatchedModel G = world.server_model(
      sequential("generator", kLatent, {"linear 96", "relu", "linear 96", "relu", "linear 2"}), {.optimizer = adam});
  BatchedModel D = world.worker_model(
      sequential("discriminator", kPoint, {"linear 96", "leaky_relu 0.2", "linear 96", "leaky_relu 0.2", "linear 1"}),
      {.optimizer = adam});

  const TensorBuffer z(world.shared_device(), G.replicas(), N * b, kLatent);
  const TensorBuffer batch(world.shared_device(), D.replicas(), 2 * b, kPoint);
  const TensorBuffer feedback(world.shared_device(), N, b, kPoint);
  const Tensor real = batch.view().rows(0, b), fake = batch.view().rows(b, b);
  const auto generate = [&](uint32_t draw) {
    return G.forward(randn(device, z, world.rng().server_key(RandomStream::kNoise, draw)));
  };

  while (world.iteration() < iterations) {
    world.next_iteration();

    // Each worker trains its discriminator on its own data and on a batch from the server.
    from_host(device, real, real_points(world));
    world.scatter(generate(0), fake);
    D.forward(batch);
    gan_loss(D, {kReal, kFake});
    D.backward(Grads::kParams);
    D.optimizer().step();

    // The workers return the gradients of a second batch, and the server backpropagates their mean.
    world.scatter(generate(1), fake);
    D.forward(fake);
    gan_loss(D, {kGenerator});
    world.gather(D.backward(Grads::kInput), feedback);
    G.backward(feedback, Grads::kParams);
    G.optimizer().step(1.0 / N);

    if (world.iteration() % 10 == 0) world.exchange(D);
  }

  if (world.is_server()) {
    G.save("generator.safetensors");
    const std::vector<float> points = to_host(device, generate(2));
    for (size_t i = 0; i < points.size(); i += 2) fmt::print("{:.3f} {:.3f}\n", points[i], points[i + 1]);
  }
  world.processes().wait_for_root();  // finalizes MPI
} catch (const Error& error) {
  fmt::print(stderr, "{}\n", error.what());
  return error.exit_code();
}
