// Compares what users run on a GPU with the CPU: the preset `auto`, with autotuned libraries inside CUDA graphs.
// Without AGON_TEST_DEVICE it runs on the emulated GPU, with small images.
#include "algorithms/metrics/extractor.h"
#include "algorithms/presets/complete_settings.h"
#include "algorithms/presets/presets.h"
#include "engine/nn/graph/model_hub.h"
#include "tests/support/training.h"

namespace agon {
namespace auto_on_gpu_test {

/// Returns the gradients of the last iteration, by layer and replica.
std::map<std::string, std::vector<float>> gradients_on(const std::string& device, Settings settings,
                                                       const DataSource& data) {
  settings.set("run.device=" + device);
  TrainContext context(settings, data);
  const std::unique_ptr<Algorithm> algorithm = make_algorithm(context);
  for (int64_t i = 0; i < settings.integer("run.iterations"); ++i) {
    context.world().next_iteration();
    algorithm->run_iteration();
    context.device()->flush();
  }
  std::map<std::string, std::vector<float>> gradients;
  for (const auto& [name, model] : context.state().models())
    for (const BatchedModel::Arena& arena : model->arenas())
      for (int64_t r = 0; r < model->replicas() && arena.kind == BatchedModel::Arena::Kind::kMoment1; ++r)
        for (const Network::Node& node : model->network().nodes())
          if (const WeightRange range = node.weights(); range.size() > 0)
            gradients[fmt::format("{}, replica {}", node.spec.where, r)] =
                to_host<float>(model->device(), arena.rows.at(r) + range.begin, range.size());
  return gradients;
}

DataSource noise(const Shape& shape, int64_t count, bool has_masks) {
  const auto pixels = std::make_shared<std::vector<uint8_t>>(count * shape.size());
  HostRandom random(1, RandomStream::kInit);
  for (uint8_t& value : *pixels) value = static_cast<uint8_t>(random.randint(256));
  DatasetContents contents{.name = "noise",
                           .count = count,
                           .channels = shape.channels,
                           .height = shape.height,
                           .width = shape.width,
                           .images = pixels->data(),
                           .storage = pixels};
  for (int32_t i = 0; i < count; ++i) contents.labels.push_back(i % 4);
  if (has_masks) {
    std::vector<uint8_t> masks(count * shape.height * shape.width);
    for (uint8_t& value : masks) value = static_cast<uint8_t>(random.randint(2));
    contents.annotations.mask_values = {0, 1};
    contents.annotations.masks = std::make_shared<SampleBuffer>();
    contents.annotations.masks->append(masks);
  }
  return {Dataset(std::move(contents))};
}

std::string gpu() { return testing_cpu() ? "cuda-emulated" : test_device_name(); }
bool is_emulated() { return gpu() == "cuda-emulated"; }

/// Compares the gradients after twelve iterations, the last of which replays the graph with the lazy penalty.
void expect_equal_gradients(const DataSource& data, const std::string& precision, const std::string& part,
                            const std::vector<std::string>& more) {
  const ScratchFolder cache;
  setenv("AGON_CACHE", cache.path().c_str(), /*overwrite=*/0);
  // With these learning rates the weights hardly move, so that rounding errors cannot grow.
  std::vector<std::string> overrides{
      "run.iterations=12",      "run.precision=" + precision,   "world.workers=2",
      "algorithm.batch_size=4", "generator.learning_rate=1e-9", "discriminator.learning_rate=1e-9",
      "teacher.steps=0"};
  overrides.insert(overrides.end(), more.begin(), more.end());
  const Settings settings = auto_config(training::settings_of(preset("auto").toml, overrides), shape_of(data));
  const auto expected = gradients_on("cpu", settings, data), found = gradients_on(gpu(), settings, data);
  ASSERT_GT(expected.size(), 10u);
  const std::string shape = shape_of(data).sample.text();
  double worst = 0;
  for (const auto& [layer, values] : expected) {
    double error = 0, size = 0;
    for (size_t i = 0; i < values.size(); ++i) {
      error += std::pow(found.at(layer)[i] - values[i], 2);
      size += std::pow(values[i], 2);
    }
    // A rounding error can flip a ReLU, which changes a gradient by a step.
    EXPECT_LT(std::sqrt(error / size), precision == "tf32" ? 0.15 : 0.01) << layer << " of " << shape;
    worst = std::max(worst, std::sqrt(error / size));
  }
  fmt::print("auto on {}{} in {}: the gradients of a layer differ from the CPU's by at most {:.2g}\n", shape, part,
             precision, worst);
}

TEST(AutoOnGpu, GradientsMatchTheCpu) {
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
  for (const auto& [shape, precision, algo] : is_emulated() ? emulated : real) {
    setenv("AGON_CUDA_ALGO", algo, 1);
    expect_equal_gradients(noise(shape, 200, false), precision, "", {});
  }
}

TEST(AutoOnGpu, TheTeachersGradientsMatchTheCpu) {
  setenv("AGON_CUDA_ALGO", is_emulated() ? "cublas" : "", 1);
  const Shape shape = is_emulated() ? Shape{9, 16, 3} : Shape{64, 64, 3};
  expect_equal_gradients(noise(shape, 200, true), "fp32", " with a teacher", {"run.iterations=1", "teacher.steps=1"});
}

TEST(AutoOnGpu, GradientsThroughTheBackboneMatchTheCpu) {
  if (const std::string reason = model_problem(kDefaultBackbone); !reason.empty())
    GTEST_SKIP() << "needs the model hub: " << reason;
  setenv("AGON_CUDA_ALGO", is_emulated() ? "im2col" : "", 1);
  std::vector<std::string> more{std::string("discriminator.backbone=") + kDefaultBackbone,
                                "discriminator.backbone_start=0"};
  if (is_emulated()) more.insert(more.end(), {"run.iterations=1", "world.workers=1", "algorithm.batch_size=2"});
  const DataSource data = is_emulated() ? noise({16, 32, 3}, 4, false) : noise({64, 64, 3}, 200, false);
  expect_equal_gradients(data, "fp32", " with heads", more);
}

}  // namespace auto_on_gpu_test
}  // namespace agon
