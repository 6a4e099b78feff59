// Compares what users run on a GPU with the CPU: the preset `auto`, with autotuned libraries inside CUDA graphs.
// Without AGON_TEST_DEVICE it runs on the emulated GPU, with small images.
#include "algorithms/core/gan_config.h"
#include "algorithms/core/registry.h"
#include "algorithms/metrics/extractor.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/settings/presets.h"
#include "engine/nn/graph/executor.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/nn/graph/self_check.h"
#include "tests/support/training.h"

namespace agon {
namespace auto_on_gpu_test {

/// Runs `pass` with each tensor of a layer in memory of its own, between NaNs, and with NaN in what it should
/// overwrite. Returns false if it has read or written one of those. Within an arena, nothing would notice that.
bool stays_in_bounds(const BatchedModel& model, const Network::Node& node, LayerContext c,
                     const std::function<void(LayerContext&)>& pass) {
  constexpr int64_t kGuard = 256;
  std::map<float*, Buffer<float>> copies;
  const auto isolate = [&](float*& data, int64_t count, bool is_input) {
    if (!data) return;
    Buffer<float>& copy = copies[data];
    if (!copy) {
      copy = Buffer<float>(model.shared_device(), count + 2 * kGuard);
      copy.set(std::vector<float>(copy.size(), NAN));
      if (is_input) c.device.copy(copy.data() + kGuard, data, count * sizeof(float));
    }
    data = copy.data() + kGuard;
  };
  for (Tensor& x : c.inputs) isolate(x.data, x.size_per_replica(), true);
  for (size_t p = 0; p < c.parameters.size(); ++p) isolate(c.parameters[p].data, node.parameters[p].size(), true);
  c.x = c.inputs.front();
  if (c.dy)
    isolate(c.dy.data, c.dy.size_per_replica(), true);
  else
    isolate(c.y.data, c.y.size_per_replica(), false);
  for (Tensor& dx : c.dinputs) isolate(dx.data, dx.size_per_replica(), false);
  if (c.dy) c.dx = c.dinputs.front();
  for (size_t p = 0; p < c.gradients.size(); ++p) isolate(c.gradients[p].data, node.parameters[p].size(), false);
  pass(c);
  bool is_clean = true;
  for (const auto& [data, copy] : copies) {
    for (int64_t i = 0; const float value : copy.host())
      is_clean &= std::isnan(value) == (i < kGuard || i >= copy.size() - kGuard), ++i;
    c.device.copy(data, copy.data() + kGuard, (copy.size() - 2 * kGuard) * sizeof(float));
  }
  return is_clean;
}

/// Returns the layers that do not stay in bounds. `fault` replaces their forward pass.
std::string layers_out_of_bounds(const BatchedModel& like, const std::function<void(LayerContext&)>& fault = {}) {
  BatchedModel model(like.shared_device(), like.shared_network(), {});
  const TensorBuffer x(like.shared_device(), 1, 2, like.network().input());
  const LabelBuffer labels(like.shared_device(), 1, 2);
  model.select(randn(model.device(), x, {.seed = 1}), {.labels = labels, .key = {.seed = 1}});
  std::string layers;
  model.executor().forward([&](const Network::Node& node, LayerContext& c) {
    if (!stays_in_bounds(model, node, c, [&](LayerContext& own) { fault ? fault(own) : node.layer->forward(own); }))
      layers += node.spec.where;
  });
  if (fault) return layers;
  model.executor().backward({}, Grads::kBoth, [&](const Network::Node& node, LayerContext& c) {
    c.gradients = node.gradient_views(model.gradients(), {0, INT64_MAX});
    if (!stays_in_bounds(model, node, c, [&](LayerContext& own) { node.layer->backward(own); }))
      layers += " backward of " + node.spec.where;
  });
  return layers;
}

/// Returns the gradients of the last iteration, by layer and replica.
std::map<std::string, std::vector<float>> gradients_on(const std::string& device, Settings settings,
                                                       const DataSource& data) {
  settings.set("run.device=" + device);
  TrainContext context(settings, data);
  const std::unique_ptr<Program> algorithm = make_algorithm(context);
  // R3GAN's branches and biases start at zero, which hides layers, and leaves ReLUs in a cutout to rounding errors.
  for (const auto& [name, model] : context.state().models())
    if (const int64_t P = model->network().parameters(); context.gan().burn_in().iterations > 0) {
      const TensorBuffer noise(context.device(), model->replicas(), P, {});
      model->device().run(ops::Axpby{model->replicas(), P, randn(model->device(), noise, {.seed = 1}).block(),
                                     model->weights(), 1, 0.01f});
    }
  for (int64_t i = 0; i < settings.integer("run.iterations"); ++i) {
    context.world().next_iteration();
    algorithm->run_iteration();
    context.device()->flush();
  }
  for (const auto& [name, model] : context.state().models())
    if (device != "cpu" && model->trains()) {
      self_check(*model);
      EXPECT_EQ(layers_out_of_bounds(*model), "");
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
  ASSERT_EQ(settings.text("gan.loss") == "relativistic", part == " with R3GAN");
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

TEST(AutoOnGpu, StaleAndNeighboringDataInAnArenaAreNoticed) {
  const BatchedModel model(open_device(gpu()), sequential("G", {.channels = 4}, {"linear 4"}), {});
  const auto copy = [&](int64_t shift, int64_t count, float keep) {
    return layers_out_of_bounds(model, [=](LayerContext& c) {
      c.device.run(ops::Axpby{1, count, {c.x.data + shift, 0}, c.y.block(), keep});
    });
  };
  EXPECT_EQ(copy(0, 8, 0), "");
  EXPECT_NE(copy(1, 8, 0), "") << "reads its neighbor";
  EXPECT_NE(copy(0, 8, 1), "") << "adds to stale data";
  EXPECT_NE(copy(0, 7, 0), "") << "leaves stale data";
}

TEST(AutoOnGpu, R3gansGradientsMatchTheCpu) {
  setenv("AGON_CUDA_ALGO", is_emulated() ? "im2col" : "", 1);
  if (is_emulated()) setenv("AGON_CUDA_GRAPHS", "0", 1);  // The self-check's replays would triple the time.
  std::vector<std::string> more{"run.recipe=r3gan", "gan.burn_in=2"};
  if (is_emulated()) more.insert(more.end(), {"run.iterations=2", "world.workers=1", "algorithm.batch_size=1"});
  expect_equal_gradients(noise(is_emulated() ? Shape{32, 32, 3} : Shape{64, 64, 3}, 200, false), "fp32", " with R3GAN",
                         more);
  if (is_emulated()) unsetenv("AGON_CUDA_GRAPHS");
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
