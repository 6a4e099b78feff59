// Compares what users run on a GPU with the CPU: the preset `auto`, with autotuned libraries inside CUDA graphs.
// Without AGON_TEST_DEVICE it runs on the emulated GPU, with small images.
#include "algorithms/presets/complete_settings.h"
#include "algorithms/presets/presets.h"
#include "tests/support/training.h"

namespace agon {
namespace auto_on_gpu_test {

/// Returns the gradients of the twelfth iteration, by layer and replica. It replays the graph with the lazy penalty.
std::map<std::string, std::vector<float>> gradients_on(const std::string& device, Settings settings,
                                                       const DataSource& data) {
  settings.set("run.device=" + device);
  TrainContext context(settings, data);
  const std::unique_ptr<Algorithm> algorithm = make_algorithm(context);
  for (int i = 0; i < 12; ++i) {
    context.world().next_iteration();
    algorithm->run_iteration();
    context.device()->flush();
  }
  std::map<std::string, std::vector<float>> gradients;
  for (const auto& [name, model] : context.state().models())
    for (const BatchedModel::Arena& arena : model->arenas())
      for (int64_t r = 0; r < model->replicas() && arena.kind == BatchedModel::Arena::Kind::kMoment1; ++r)  // beta1 = 0
        for (const Network::Node& node : model->network().nodes())
          if (const WeightRange range = node.weights(); range.size() > 0)
            gradients[fmt::format("{}, replica {}", node.spec.where, r)] =
                to_host<float>(model->device(), arena.rows.at(r) + range.begin, range.size());
  return gradients;
}

DataSource noise(const Shape& shape) {
  constexpr int64_t kCount = 200;
  const auto pixels = std::make_shared<std::vector<uint8_t>>(kCount * shape.size());
  HostRandom random(1, RandomStream::kInit);
  for (uint8_t& value : *pixels) value = static_cast<uint8_t>(random.randint(256));
  DatasetContents contents{.name = "noise",
                           .count = kCount,
                           .channels = shape.channels,
                           .height = shape.height,
                           .width = shape.width,
                           .images = pixels->data(),
                           .storage = pixels};
  for (int32_t i = 0; i < kCount; ++i) contents.labels.push_back(i % 4);
  return {Dataset(std::move(contents))};
}

TEST(AutoOnGpu, GradientsMatchTheCpu) {
  const std::string gpu = testing_cpu() ? "cuda-emulated" : test_device_name();
  const ScratchFolder cache;
  setenv("AGON_CACHE", cache.path().c_str(), /*overwrite=*/0);
  struct Row {
    Shape shape;
    const char* precision;
    const char* algo = "";  // by the autotuner
  };
  const std::vector<Row> emulated{{{9, 16, 3}, "fp32"}, {{9, 16, 3}, "tf32", "cudnn-grouped"}},
      real{{{28, 28, 1}, "fp32"},
           {{28, 28, 1}, "tf32"},
           {{64, 64, 3}, "fp32"},
           {{64, 64, 3}, "tf32"},
           {{256, 256, 3}, "tf32"}};
  for (const auto& [shape, precision, algo] : gpu == "cuda-emulated" ? emulated : real) {
    setenv("AGON_CUDA_ALGO", algo, 1);
    const DataSource data = noise(shape);
    // With these learning rates the weights hardly move, so that rounding errors cannot grow.
    const Settings settings = auto_config(
        training::settings_of(preset("auto").toml,
                              {"run.iterations=1000000", fmt::format("run.precision={}", precision), "world.workers=2",
                               "algorithm.batch_size=4", "discriminator.backbone=none", "generator.learning_rate=1e-9",
                               "discriminator.learning_rate=1e-9", "teacher.steps=0"}),
        shape_of(data));
    const auto expected = gradients_on("cpu", settings, data), found = gradients_on(gpu, settings, data);
    ASSERT_GT(expected.size(), 10u);
    double worst = 0;
    for (const auto& [layer, values] : expected) {
      double error = 0, size = 0;
      for (size_t i = 0; i < values.size(); ++i) {
        error += std::pow(found.at(layer)[i] - values[i], 2);
        size += std::pow(values[i], 2);
      }
      // A rounding error can flip a ReLU, which changes a gradient by a step.
      EXPECT_LT(std::sqrt(error / size), precision == std::string("tf32") ? 0.15 : 0.01)
          << layer << " of " << shape.text();
      worst = std::max(worst, std::sqrt(error / size));
    }
    fmt::print("auto on {} in {}: the gradients of a layer differ from the CPU's by at most {:.2g}\n", shape.text(),
               precision, worst);
  }
}

}  // namespace auto_on_gpu_test
}  // namespace agon
