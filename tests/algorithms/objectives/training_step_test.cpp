// Takes one training step of the example networks, and has training_step.py repeat it with modules and losses that are
// written by hand in PyTorch.

#include <regex>

#include "algorithms/core/plugins.h"
#include "algorithms/gan/gan.h"
#include "algorithms/gan/r3gan.h"
#include "algorithms/presets/resolve_settings.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/torch_layout.h"
#include "tests/support/data_files.h"
#include "tests/support/python.h"
#include "tests/support/refused.h"

namespace agon {
namespace training_step_test {

/// Has a frozen backbone with a head on each of two levels, every kind of term, and the examples of a plugin.
constexpr const char* kFeatures = R"(
  [gan]
  latent_dim = 8
  loss = "least-squares"
  terms = [{term = "l1", output = "features"},
           "hinge 0.5", "total-variation 2", {term = "r2", weight = 3, output = "patches"}]
  [generator]
  layers = ["linear 192", {layer = "reshape", height = 4, width = 4, channels = 12}, "squared_relu", "pixel_shuffle 2", "tanh"]
  [discriminator]
  penalty = "r1"
  layers = [
    {layer = "conv2d", out_channels = 6, kernel_size = 3, frozen = true}, {layer = "batch_norm", frozen = true},
    {layer = "hardswish", name = "features", output = true},
    {layer = "conv2d", out_channels = 4, kernel_size = 3}, "squared_relu",
    {layer = "conv2d", out_channels = 1, kernel_size = 1, name = "patches", output = true},
    {layer = "conv2d", input = "features", out_channels = 5, kernel_size = 3}, "gelu",
    {layer = "conv2d", out_channels = 5, kernel_size = 3, groups = 5, frozen = true}, "flatten", "linear 1"])";

/// Has a discriminator that sees the three classes only through the classifier of ADC-GAN.
constexpr const char* kClassifier = R"(
  [gan]
  latent_dim = 8
  terms = [{term = "adc", output = "classes", weight = 0.5}]
  [generator]
  layers = [{layer = "concatenate_class", classes = 3, features = 2}, "linear 48",
            {layer = "reshape", height = 4, width = 4, channels = 3}]
  [discriminator]
  layers = ["flatten", "linear 5", {layer = "tanh", name = "hidden"},
            {layer = "linear", out_features = 6, name = "classes", output = true},
            {layer = "linear", out_features = 1, input = "hidden"}])";

DataSource random_images(const Shape& shape, int32_t classes) {
  constexpr int64_t kCount = 8;
  std::vector<int32_t> labels(classes > 0 ? kCount : 0);
  for (int32_t i = 0; i < std::ssize(labels); ++i) labels[i] = i % classes;
  const auto pixels = std::make_shared<std::vector<uint8_t>>(kCount * shape.size());
  HostRandom random(1, RandomStream::kSampling);
  for (uint8_t& pixel : *pixels) pixel = static_cast<uint8_t>(random.randint(256));
  return {Dataset({.name = "random",
                   .count = kCount,
                   .channels = shape.channels,
                   .height = shape.height,
                   .width = shape.width,
                   .images = pixels->data(),
                   .labels = labels,
                   .storage = pixels})};
}

/// Performs Gan::train(), and writes its inputs, gradients and results to `path`.
void write_step(const std::string& toml, const Shape& sample, const std::string& path, int32_t classes = 0) {
  // Adam's first step is the sign of the gradient, unless epsilon is large. Some gradients are only rounding errors.
  const Settings settings = resolve_settings(
      toml, path,
      {"algorithm.name=standalone", "world.workers=1", "algorithm.batch_size=3", "run.device=cpu", "run.threads=1",
       "generator.epsilon=1e-3", "discriminator.epsilon=1e-3", "generator.init=torch", "discriminator.init=torch"});
  TrainContext context(settings, random_images(sample, classes));
  Gan gan(context);
  const Model G = gan.add_generator(Place::kWorkers), D = gan.add_discriminator(Place::kWorkers);
  Device& device = *context.device();
  std::vector<TorchArray> arrays;
  const auto add_arrays = [&](const std::string& prefix, std::vector<TorchArray> more) {
    for (int i = 0; TorchArray & array : more) {
      array.name = fmt::format("{}.{:03}.{}", prefix, i++, array.name);
      arrays.push_back(std::move(array));
    }
  };
  const auto add_model = [&](const std::string& prefix, BatchedModel& model, const std::vector<float>& weights) {
    add_arrays(prefix, to_torch(model.network(), weights, model.replica_state(0)));
  };
  const auto add_value = [&](const std::string& name, const Value& x) {
    const auto [H, W, C] = x.shape();
    arrays.push_back({name, {x.batch(), H, W, C}, x.to_host(MemoryFormat::kChannelsLast)});
  };
  const auto add_latents = [&](uint32_t draw) {
    if (gan.generator.latent == 0) return;
    const TensorBuffer z(context.device(), 1, gan.batch, {.channels = gan.generator.latent});
    randn(device, z, context.rng().worker_key(RandomStream::kNoise, draw));
    arrays.push_back({fmt::format("z{}", draw), {gan.batch, 1, 1, gan.generator.latent}, z.host()});
  };
  const auto step = [&](const std::string& name, const Model& model, const Value& loss) {
    model.backward(loss);
    add_model(name + "_gradient", model.batched(), model.gradients().to_host());
    model.step();
  };
  HostRandom random(2, RandomStream::kInit);
  for (const auto& [name, model] : {std::pair{"G", &G.batched()}, {"D", &D.batched()}}) {
    std::vector<float> weights = model->replica_weights(0);
    for (float& weight : weights)
      if (weight == 0) weight = static_cast<float>(random.uniform() - 0.5) / 4;  // such as the gain of the attention
    model->set_replica(0, weights, model->replica_state(0));
    add_model(name, *model, weights);
  }
  add_arrays("frozen", frozen_to_torch(D.batched().network()));

  context.world().next_iteration();
  const Samples real = gan.next_batch();
  const auto with_labels_added = [&](const std::string& name, const Samples& x) {
    if (x.labels.defined()) add_value(name, x.labels.one_hot());
    return x;
  };
  with_labels_added("y", real);
  step("D", D, gan.discriminator_loss(D, real, with_labels_added("y0", gan.generate_for(G, real))));
  step("G", G, gan.generator_loss(D, real, with_labels_added("y1", gan.generate_for(G, real))));
  for (const uint32_t draw : {0, 1}) add_latents(draw);
  add_value("real", real.images);
  if (real.conditions.defined()) add_value("condition", real.conditions);
  add_model("D_after", D.batched(), D.batched().replica_weights(0));
  add_model("G_after", G.batched(), G.batched().replica_weights(0));

  SafetensorsWriter file;
  for (const TorchArray& array : arrays) file.add(array.name, "F32", array.shape, array.values.data());
  file.write(path);
}

TEST(TrainingStep, EqualsPyTorch) {
  const ScratchFolder folder;
  const auto example = [](const char* name) {  // PyTorch has other dropout masks.
    const std::string text = read_text(fmt::format("{}/tools/examples/networks/{}.toml", source_folder(), name));
    return std::regex_replace(text, std::regex("p = 0.5"), "p = 0");
  };
  write_step(example("r3gan"), {32, 32, 3}, folder / "r3gan");
  nlohmann::json D = r3gan_features({64, 64, 3}, 16, /*p=*/0.5);  // The burn-in begins without augmentation.
  D.push_back(r3gan_head(0, 16).front());
  write_step(fmt::format(R"(gan = {{latent_dim = 64, loss = "relativistic", burn_in = 10}}
                            generator = {{beta1 = 0.0, beta2 = 0.99, layers = {}}}
                            discriminator = {{beta1 = 0.0, beta2 = 0.99, penalty = "r1r2", penalty_weight = 0.05, layers = {}}})",
                         to_toml(r3gan_generator({64, 64, 3}, 16)), to_toml(D)),
             {64, 64, 3}, folder / "r3gan_stages");
  write_step(example("sagan"), {32, 32, 3}, folder / "sagan");
  write_step(example("pix2pix"), {64, 64, 6}, folder / "pix2pix");
  load_plugin(build_folder() + "/lib/liblayer_and_term.so");
  write_step(kFeatures, {8, 8, 3}, folder / "features");
  write_step(kClassifier, {4, 4, 3}, folder / "adc_gan", /*classes=*/3);
  const int code = run_python("algorithms/objectives/training_step.py", {folder.path()});
  if (code == kMissingPackages) GTEST_SKIP() << "no Python with PyTorch here";
  EXPECT_EQ(code, 0);
}

TEST(TrainingStep, AClassifierNeedsLabelsAndItsLogits) {
  const ScratchFolder folder;
  const auto step_with = [&](const char* from, const char* to) {
    return [=, &folder] {
      write_step(std::regex_replace(kClassifier, std::regex(from), to), {4, 4, 3}, folder / "x", 3);
    };
  };
  const auto without_labels = [&] {
    write_step(R"(gan.terms = ["adc"]
                  generator.layers = ["linear 48", {layer = "reshape", height = 4, width = 4, channels = 3}]
                  discriminator.layers = ["flatten", "linear 1"])",
               {4, 4, 3}, folder / "x");
  };
  expect_refused(
      {{"no labels", without_labels, "needs class labels", ErrorCode::kUsage},
       {"no output", step_with("output = \"classes\", ", ""), "out_features = 6, name = \"classes\"",
        ErrorCode::kUsage},
       {"too few logits", step_with("out_features = 6", "out_features = 3"), "expected 6 logits", ErrorCode::kUsage}});
}

}  // namespace training_step_test
}  // namespace agon
