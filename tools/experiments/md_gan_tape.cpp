// Times the MD-GAN of a paper's preset on noise, built in or written on the tape, for `tools/reproduce loops`.
//   md_gan_tape built-in|calls|each mnist|cifar10 KAPPA ITERATIONS      KAPPA is 1 or 10
#include <sys/resource.h>

#include <chrono>

#include "algorithms/train/trainer.h"
#include "datasets/data_loader.h"

using namespace agon;

constexpr int64_t N = 10, b = 10, K = 10;  // workers, samples per batch, classes

// Prints the time of a warm iteration, and the peak memory of the process.
void measure(int iterations, const std::function<void()>& iterate) {
  for (int i = 0; i < 2; ++i) iterate();
  const auto start = std::chrono::steady_clock::now();
  for (int i = 0; i < iterations; ++i) iterate();
  const std::chrono::duration<double> time = std::chrono::steady_clock::now() - start;
  rusage usage{};
  getrusage(RUSAGE_SELF, &usage);
  fmt::print("{{\"seconds\": {}, \"mib\": {}}}\n", time.count() / iterations, usage.ru_maxrss >> 10);
}

void on_the_tape(const Dataset& images, bool in_one_pass, int64_t kappa, int iterations) {
  World world(open_device("cpu"), N, /*seed=*/1);
  DataLoader data(world, images, {.batch_size = b});
  const bool is_gray = images.channels() == 1;
  std::string g = is_gray ? "linear 6272; relu; reshape 7 width=7 channels=128"
                          : "linear 6144; relu; reshape 4 width=4 channels=384",
              d;
  for (const int C : is_gray ? std::vector{32, 1} : std::vector{192, 96, 3})
    g += fmt::format("; conv_transpose2d {} kernel_size=5 stride=2 padding=2 output_padding=1; {}", C,
                     C > 3 ? "relu" : "tanh");
  for (int i = 0; i < 6; ++i)
    d += fmt::format("conv2d {} kernel_size=3 stride={} padding=1; leaky_relu 0.2;", 16 << i, 2 - i % 2);
  Model G = world.server_model(sequential("generator", {.channels = 100}, {"class_embedding 10", g}));
  Model D = world.worker_model(sequential("discriminator", data.shape(), {d, "flatten; linear 11"}));
  const auto acgan = [](const Value& heads, double target, const Value& labels) {
    return bce_with_logits(heads.narrow(Dim::kChannels, 0, 1), target) +
           cross_entropy(heads.narrow(Dim::kChannels, 1, K), labels);
  };
  const auto send = [&](const Value& x) { return kappa == 1 ? world.broadcast(x) : world.scatter(x); };
  measure(iterations, [&] {
    world.next_iteration();
    const Value drawn = world.random_labels(kappa * b, K), labels = send(drawn);
    const Value fake = send(G(world.randn(kappa * b, {.channels = 100}), drawn));
    const Samples real = data.next();
    const auto loss = [&](const std::vector<Value>& y) { return acgan(y[0], 1, real.labels) + acgan(y[1], 0, labels); };
    D.step(loss(in_one_pass ? D.each({real.images, fake}) : std::vector{D(real.images), D(fake)}));
    G.step(acgan(D(fake), 1, labels));
  });
}

int main(int, char** argv) {
  const std::string mode = argv[1], name = argv[2];
  const int64_t side = name == "mnist" ? 28 : 32, channels = name == "mnist" ? 1 : 3, count = 1000;
  HostRandom random(1, RandomStream::kSynthetic);
  std::vector<uint8_t> pixels(count * channels * side * side);
  for (uint8_t& pixel : pixels) pixel = random.bits();
  DatasetContents noise{"noise", count, channels, side, side, pixels.data()};
  for (int i = 0; i < count; ++i) noise.labels.push_back(i % K);
  if (mode != "built-in") {
    on_the_tape(Dataset(noise), mode == "each", std::atoi(argv[3]), std::atoi(argv[4]));
    return 0;
  }
  const std::string toml = fmt::format(
      "extends = 'md-gan-{}-cnn'\nalgorithm = {{kappa = {}, swap_epochs = 1000}}\nrun = {{device = 'cpu', "
      "evaluate_every = 0, sample_every = 0}}",
      name, argv[3]);
  Trainer trainer(resolve_settings(toml, "md_gan_tape", {}), {Dataset(noise)});
  measure(std::atoi(argv[4]), [&] { trainer.step(); });
}
