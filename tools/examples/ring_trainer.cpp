// A complete training binary: a custom dataset, custom networks, and MD-GAN with four workers.
// See docs/how-to/own-binary.md.
#include <fmt/format.h>

#include <cmath>
#include <memory>
#include <numbers>
#include <random>
#include <vector>

#include "algorithms/train/trainer.h"
#include "kernels/error.h"

namespace {

// Returns `count` points drawn from Gaussians around the corners of a pentagon.
agon::Dataset pentagon(int64_t count) {
  constexpr int64_t kCorners = 5;
  constexpr double kSpread = 0.03;
  std::vector<float> corners;
  for (int64_t i = 0; i < kCorners; ++i) {
    const double angle = 2 * std::numbers::pi * i / kCorners;
    corners.insert(corners.end(),
                   {static_cast<float>(0.7 * std::cos(angle)), static_cast<float>(0.7 * std::sin(angle))});
  }
  std::mt19937 random(1);
  std::normal_distribution<double> noise(0, kSpread);
  const auto points = std::make_shared<std::vector<float>>();
  for (int64_t i = 0; i < 2 * count; ++i)
    points->push_back(corners[i % (2 * kCorners)] + static_cast<float>(noise(random)));
  agon::DatasetContents contents{.name = "pentagon", .count = count, .channels = 2, .height = 1, .width = 1};
  contents.floats = points->data();  // [count, 2]. Images would go in .images, and their classes in .labels.
  contents.storage = points;         // Owns the memory.
  contents.centers = corners;        // Lets the evaluation count the modes that the generator covers.
  contents.spread = kSpread;
  return agon::Dataset(std::move(contents));
}

// The settings, including both networks. Omitted keys keep their defaults, and an unknown key is an error.
constexpr const char* kSettings = R"(
  run       = {iterations = 3000, evaluate_every = 1000, seed = 1}
  world     = {workers = 4}
  algorithm = {name = "md-gan", batch_size = 32, kappa = 2, swap_epochs = 1}
  gan       = {latent_dim = 8}

  [generator]
  layers = ["linear 96", "relu", "linear 96", "relu", "linear 2"]
  learning_rate = 1e-3

  [discriminator]
  layers = ["linear 96", "leaky_relu 0.2", {layer = "linear", out_features = 96}, "leaky_relu 0.2", "linear heads"]
  learning_rate = 1e-3
)";

// Prints a line for each evaluation.
class Progress : public agon::Observer {
  void on_evaluate(int64_t iteration, double seconds, const agon::Scores& scores) override {
    fmt::print("iteration {:5}  {:5.1f} s  {}\n", iteration, seconds, scores.text());
  }
};

}  // namespace

int main() try {
  agon::Trainer trainer(agon::resolve_settings(kSettings, "ring_trainer", {}), {.train = pentagon(10000)});
  trainer.add_observer(std::make_shared<Progress>());
  const agon::Summary summary = trainer.fit();
  trainer.generator().save("pentagon.safetensors");  // Uses PyTorch's tensor names and layouts.
  fmt::print("{:.0f} iterations/s; the generator has {} parameters and was saved to pentagon.safetensors\n",
             summary.iterations_per_second, summary.parameters.at("generator"));
} catch (const agon::Error& error) {
  fmt::print(stderr, "{}\n", error.what());
  return error.exit_code();
}
