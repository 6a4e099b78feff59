// The DCGAN (Radford et al. 2016) of libtorch's example, on MNIST. Start it again to resume from its checkpoints.
#include "datasets/data_loader.h"

using namespace agon;

// Returns a convolution without a bias.
std::string conv(const char* type, int64_t channels, int kernel, int stride = 2, int padding = 1) {
  return fmt::format("{} {} kernel_size={} stride={} padding={} bias=false", type, channels, kernel, stride, padding);
}

int main(int argc, char** argv) try {
  if (argc < 2) fail(ErrorCode::kUsage, "usage: dcgan MNIST [DEVICE [ITERATIONS [WIDTH]]]");
  World world(open_device(argc > 2 ? argv[2] : "auto"), /*workers=*/1, /*seed=*/1);
  const int64_t iterations = argc > 3 ? std::atoll(argv[3]) : 2000, w = argc > 4 ? std::atoll(argv[4]) : 64, b = 64;
  DataLoader data(world, argv[1], {.batch_size = b});

  constexpr Shape kLatent{.channels = 100};
  const char *const up = "conv_transpose2d", *const down = "conv2d";
  const auto generator = sequential("generator", kLatent,
                                    {conv(up, 4 * w, 4, 1, 0), "batch_norm; relu", conv(up, 2 * w, 3),
                                     "batch_norm; relu", conv(up, w, 4), "batch_norm; relu", conv(up, 1, 4), "tanh"});
  const auto discriminator =
      sequential("discriminator", {28, 28, 1},
                 {conv(down, w, 4), "leaky_relu 0.2", conv(down, 2 * w, 4), "batch_norm; leaky_relu 0.2",
                  conv(down, 4 * w, 4), "batch_norm; leaky_relu 0.2", conv(down, 1, 3, 1, 0)});
  const ModelOptions options{.optimizer = {.learning_rate = 2e-4, .beta1 = 0.5, .beta2 = 0.5}, .init = Init::kTorch};
  Model G = world.server_model(generator, options), D = world.worker_model(discriminator, options);
  const Value fixed = world.randn(32, kLatent);

  world.load_checkpoint("checkpoints");
  while (world.next_iteration(iterations)) {
    const Value real = D(data.next().images), fake = world.scatter(G(world.randn(b, kLatent)));
    const Value d_loss = bce_with_logits(real, 0.8 + 0.2 * rand_like(real)) + bce_with_logits(D(fake.detach()), 0);
    D.step(d_loss);
    G.step(bce_with_logits(D(fake), 1));

    if (world.iteration() % 200 != 0 && world.iteration() != iterations) continue;
    world.print("iteration {}: loss of the discriminator {:.4f}\n", world.iteration(), d_loss.item());
    G.eval();
    save_image(world, G(fixed), fmt::format("samples/{:06}.png", world.iteration()), /*columns=*/16);
    G.train();
    world.save_checkpoint("checkpoints");
  }
  G.save("generator.safetensors");
  D.save("discriminator.safetensors");
} catch (const Error& error) {
  fmt::print(stderr, "{}\n", error.what());
  return error.exit_code();
}
