// WGAN-GP (Gulrajani et al. 2017, Algorithm 1) on images of 32 x 32 pixels, data-parallel and with an EMA.
#include "datasets/data_loader.h"

using namespace agon;

constexpr int64_t N = 2, b = 16;  // workers, and samples for each
constexpr int kCriticSteps = 5;
constexpr double kLambda = 10;
constexpr Shape kLatent{.channels = 64};

std::string up(int64_t channels) {
  return fmt::format("conv_transpose2d {} kernel_size=4 stride=2 padding=1 bias=false", channels);
}

std::string down(int64_t channels) {
  return fmt::format("conv2d {} kernel_size=4 stride=2 padding=1; leaky_relu 0.2", channels);
}

int main(int argc, char** argv) try {
  if (argc < 2) fail(ErrorCode::kUsage, "usage: wgan_gp DATA [DEVICE [ITERATIONS [WIDTH]]]");
  World world(open_device(argc > 2 ? argv[2] : "auto"), N, /*seed=*/1);
  const int64_t iterations = argc > 3 ? std::atoll(argv[3]) : 4000, w = argc > 4 ? std::atoll(argv[4]) : 16;
  DataLoader data(world, argv[1], {.batch_size = b, .size = 32});

  const std::string first = fmt::format("conv_transpose2d {} kernel_size=4 bias=false", 4 * w),
                    relu = "batch_norm; relu";
  const auto generator =
      sequential("generator", kLatent, {first, relu, up(2 * w), relu, up(w), relu, up(data.shape().channels), "tanh"});
  const auto critic =
      sequential("critic", data.shape(), {down(w), down(2 * w), down(4 * w), "flatten; linear 1 bias=false"},
                 {.twice_differentiable = true});
  const ModelOptions options{.optimizer = {.learning_rate = 1e-3, .beta1 = 0, .beta2 = 0.9}, .init = Init::kTorch};
  Model G = world.worker_model(generator, options), D = world.worker_model(critic, options);
  Model average = world.ema_model(G, 0.99);

  // Steps along the mean gradient of all workers, as DistributedDataParallel does.
  const auto train = [&](const Model& model, const Value& loss) {
    model.backward(loss);
    world.all_reduce(model);
    model.step();
  };
  const auto noise = [&] { return world.randn(b, kLatent, Place::kWorkers); };

  while (world.next_iteration(iterations)) {
    Value distance;
    for (int i = 0; i < kCriticSteps; ++i) {
      const Value real = data.next().images, fake = G(noise()).detach();
      const Value mixed = fake + world.rand(b, {}, Place::kWorkers) * (real - fake);
      distance = D(real).mean() - D(fake).mean();
      train(D, kLambda * gradient_penalty(D(mixed), mixed, /*target=*/1) - distance);
    }
    train(G, -D(G(noise())).mean());
    if (world.iteration() % 200 == 0)
      world.print("iteration {}: distance {:.3f}\n", world.iteration(), distance.item());
  }
  average.update_bn(/*passes=*/8, [&] { average(noise()); });
  save_image(world, average(noise()), "samples.png", /*columns=*/b);
  average.save("generator.safetensors");
  D.save("critic.safetensors");
} catch (const Error& error) {
  fmt::print(stderr, "{}\n", error.what());
  return error.exit_code();
}
