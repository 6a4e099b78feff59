// Tests passes without gradients, other image sizes, and models that are loaded without a World. export_test compares
// their values at other sizes with ONNX Runtime.
#include <gtest/gtest.h>

#include "engine/engine.h"
#include "engine/nn/graph/model_file.h"
#include "kernels/runtime/counting_device.h"
#include "tests/support/data_files.h"
#include "tests/support/devices.h"
#include "tests/support/refused.h"

namespace agon {
namespace inference_test {

constexpr Shape kImage{4, 4, 2};
constexpr ModelOptions kSgd{.optimizer = {OptimizerKind::kSgd, 1}};

std::vector<float> host(const Value& x) { return x.to_host(MemoryFormat::kChannelsLast); }

/// Returns a network with statistics, random numbers and a second output.
std::shared_ptr<const Network> translator(const Shape& image = kImage) {
  return sequential("translator", image,
                    {"conv2d 3 kernel_size=3 padding=1; batch_norm; tanh name=hidden output=true; dropout 0.5",
                     "conv2d 2 kernel_size=1 name=body; add inputs=body,input"},
                    {.twice_differentiable = true});
}

/// Returns a network whose backward pass would need 40 images.
std::shared_ptr<const Network> deep() {
  return sequential("deep", {32, 32, 16}, std::vector<std::string>(40, "conv2d 16 kernel_size=3 padding=1; relu"));
}

TEST(Inference, NoGradGivesTheSameValuesAsConstants) {
  std::vector<std::vector<float>> results[2];
  for (const bool is_guarded : {false, true}) {
    World world(test_device(), 2, 1);
    const Model model = world.worker_model(translator());
    world.next_iteration();
    const Value x = world.randn(3, kImage, Place::kWorkers);
    std::optional<NoGradGuard> guard;
    if (is_guarded) guard.emplace();
    const std::vector<Value> y = model.outputs({x});
    const Value again = model(y[0]);  // It must not overwrite the earlier outputs.
    guard.reset();
    results[is_guarded] = {host(y[0]), host(y[1]), host(again), model.batched().replica_state(1)};
    if (is_guarded)
      expect_refused({{"step", [&] { model.step(again.mean()); }, "NoGradGuard", ErrorCode::kUsage},
                      {"grad", [&] { grad(y[0], x); }, "NoGradGuard", ErrorCode::kUsage}});
    model.step(model(x).mean());
  }
  EXPECT_EQ(results[0], results[1]);
}

TEST(Inference, PassesWithoutGradientsReuseTheirMemory) {
  enum Mode { kTraining, kGuarded, kEvaluation, kFixed, kFixedAfterTraining };
  const auto images_in_memory = [](Mode mode) {
    const auto device = std::make_shared<CountingDevice>();
    World world(device, 1, 1);
    const Model first = world.server_model(sequential("first", deep()->input(), {"scale 2 learned=true"}));
    const Model model = world.server_model(deep(), {.trains = mode < kFixed});
    const Value noise = world.randn(8, deep()->input()), x = mode == kFixedAfterTraining ? first(noise) : noise;
    if (mode == kEvaluation) model.eval();
    std::optional<NoGradGuard> guard;
    if (mode == kGuarded) guard.emplace();
    const int64_t before = device->allocated_bytes();
    const Value y = model(x);
    return (device->allocated_bytes() - before) / (8 * deep()->input().size() * 4);
  };
  for (const Mode mode : {kGuarded, kEvaluation, kFixed}) EXPECT_EQ(images_in_memory(mode), 3) << mode;
  for (const Mode mode : {kTraining, kFixedAfterTraining}) EXPECT_GE(images_in_memory(mode), 40) << mode;
}

TEST(Inference, GradRecomputesAPassThatSavedNothing) {
  World world(test_device(), 1, 1);
  const Model first = world.server_model(sequential("first", kImage, {"scale 1 learned=true"}));
  const Model model = world.server_model(translator());
  const Value x = world.randn(3, kImage), same = first(x);
  model.eval();
  const Value unsaved = model(x), saved = model(same);
  model.train();
  model(5 * x);  // changes the statistics, which the earlier passes must not see
  EXPECT_EQ(host(grad(unsaved.square(), x)), host(grad(saved.square(), same)));
}

TEST(Inference, AnotherSizeTrainsLikeAModelOfThatSize) {
  for (const auto& network : {translator, +[](const Shape& image) {  // Its linear layer gets a vector only at kImage.
                                return sequential("pooled", image, {"avg_pool2d 4; linear 3 channels_last=true; tanh"});
                              }}) {
    constexpr Shape kOther{5, 9, 2};
    std::vector<float> weights[2];
    for (const bool is_resized : {false, true}) {
      World world(test_device(), 1, 1);
      const Model model = world.server_model(network(is_resized ? kImage : kOther), kSgd);
      while (world.next_iteration(2)) model.step(model(world.randn(3, kOther)).square().mean());
      weights[is_resized] = model.weights().to_host();
    }
    EXPECT_EQ(weights[0], weights[1]);
  }
}

TEST(Inference, ManySizesNeedTheMemoryOfTheLargest) {
  const ScratchFolder folder;
  World world(open_device("cpu", 1), 1, 1);
  world.server_model(sequential("wide", {8, 8, 1}, {"conv2d 64 kernel_size=1; relu; conv2d 1 kernel_size=1"}))
      .save(folder / "wide.safetensors");
  const auto device = std::make_shared<CountingDevice>();
  const auto bytes_after = [&](int64_t first_side) {
    const Model model = load_model(device, folder / "wide.safetensors");
    for (int64_t side = first_side; side <= 128; side += 2)
      model(from_host(device, 1, {side, side, 1}, std::vector<float>(side * side)));
    return device->allocated_bytes();
  };
  EXPECT_LT(bytes_after(50), 1.15 * bytes_after(128));
  EXPECT_EQ(device->allocated_bytes(), 0);

  const Value y = load_model(
      device, folder / "wide.safetensors")(from_host(device, 1, {128, 128, 1}, std::vector<float>(128 * 128)));
  EXPECT_LT(device->allocated_bytes(), 3 * 128 * 128 * 4) << "an output must not keep its model";
}

TEST(Inference, ALoadedModelEqualsTheSavedOne) {
  const ScratchFolder folder;
  const std::shared_ptr<Device> device = test_device();
  const std::string path = folder / "model.safetensors";
  World world(device, 1, 1);
  const Model saved = world.server_model(make_network(
      "G", {{"image", kImage}, {"style", {.channels = 2}}},
      {"add inputs=image,style; conditional_batch_norm 3 output=true; conv2d 2 kernel_size=3 frozen=true"}));
  const Value image = world.randn(2, {6, 5, 2}), style = world.randn(2, {.channels = 2}),
              labels = world.random_labels(2, 3);
  saved(image, style, labels);  // moves the statistics
  saved.eval();
  saved.save(path);

  const Model loaded = load_model(device, path), second = load_model(device, path);
  const Value x = from_host(device, 2, image.shape(), image.to_host(MemoryFormat::kChannelsFirst),
                            MemoryFormat::kChannelsFirst),
              s = from_host(device, 2, style.shape(), style.to_host()),
              y = from_host(device, 2, {.channels = 3}, labels.one_hot().to_host()).argmax();
  EXPECT_EQ(host(loaded.outputs({x, s, y})[1]), host(saved.outputs({image, style, labels})[1]));
  EXPECT_EQ(host(second(loaded(x, s, y), s, y)), host(saved(saved(image, style, labels), style, labels)));
  EXPECT_NE(host(randn_like(x)), host(randn_like(x)));
  expect_refused(
      {{"gradient", [&] { grad(loaded(x, s, y), x); }, "load() its weights", ErrorCode::kUsage},
       {"value of a World", [&] { loaded(image, style, labels); }, "none of a World", ErrorCode::kUsage},
       {"too small", [&] { loaded(x.narrow(Dim::kWidth, 0, 2), s, y); }, "kernel with padding", ErrorCode::kUsage}});
}

TEST(Inference, WeightsThatDoNotFitAreNamedWithBothShapes) {
  const ScratchFolder folder;
  World world(test_device(), 1, 1);
  const auto critic = [&](const Shape& image) {
    return world.server_model(sequential("critic", image, {"flatten; linear 1 name=head"}));
  };
  critic(kImage).save(folder / "critic.safetensors");
  expect_refused({{"call",
                   [&] {
                     critic(kImage)(world.randn(1, {4, 5, 2}));
                   },
                   "\"head.weight\" [1, 32], but would need \"head.weight\" [1, 40]", ErrorCode::kUsage},
                  {"load",
                   [&] {
                     critic({4, 5, 2}).load(folder / "critic.safetensors");
                   },
                   "\"head.weight\" to be F32 [1, 40], found F32 [1, 32]"}});
}

TEST(Inference, WeightsAreThoseOfTheFileWithTheOutputAxisLast) {
  const ScratchFolder folder;
  World world(test_device(), 1, 1);
  const Model model = world.server_model(
      sequential("critic", {5, 4, 2}, {"conv2d 3 kernel_size=2 name=a; flatten; linear 5 name=b; linear 2 name=c"}));
  model.save(folder / "critic.safetensors");
  const SafetensorsFile file = SafetensorsFile::open(folder / "critic.safetensors");
  std::vector<float> expected;
  for (const auto& [name, outputs, channels] :
       {std::tuple<std::string, int, int>{"a", 3, 2}, {"b", 5, 36}, {"c", 2, 5}}) {
    const std::vector<float> weight = file.find(name + ".weight")->values<float>();
    const int64_t pixels = std::ssize(weight) / outputs / channels;
    for (int64_t p = 0; p < pixels; ++p)
      for (int c = 0; c < channels; ++c)
        for (int o = 0; o < outputs; ++o) expected.push_back(weight[(o * channels + c) * pixels + p]);
    expected.append_range(file.find(name + ".bias")->values<float>());
  }
  EXPECT_EQ(host(model.weights()), expected);
}

TEST(Inference, AModelFileIsUntrusted) {
  const ScratchFolder folder;
  const auto network = sequential("gain", kImage, {"scale 2 learned=true"});
  const auto load_with = [&](const std::string& key, const std::string& value, FileKind kind = FileKind::kModel) {
    return [=, path = folder / "model.safetensors"] {
      ModelMetadata metadata = describe_model(*network);
      metadata[key] = value;
      write_model_file(path, kind, *network, {{{2.f}, {}}}, metadata);
      load_model(meta_device(), path);
    };
  };
  load_with("note", "unchanged")();
  expect_refused(
      {{"no layers", load_with("layers", ""), "model.safetensors"},
       {"many weights", load_with("layers", R"(["conv2d 100000 kernel_size=4"])"), "holds only 1"},
       {"much memory", load_with("layers", R"(["scale 2 learned=true", "upsample 4096"])"), "for one sample"},
       {"large input", load_with("input_shapes", "[[16000000, 16000000, 16000000]]"), "2^31"},
       {"empty input", load_with("input_shapes", "[[2, 0, 4]]"), "input_shapes"},
       {"fewer shapes", load_with("inputs", R"(["a", "b"])"), "input_shapes"},
       {"other tensors", load_with("layers", R"(["relu", "scale 2 learned=true"])"), "\"1.weight\""},
       {"download", load_with("layers", R"(["pretrained model=owner/name"])"), "pretrained"},
       {"mixture", load_with("mixture", "[1, 1]", FileKind::kGenerator), "mixture"},
       {"foreign", load_with("note", "", FileKind::kForeign), "call load()"}});
}

}  // namespace inference_test
}  // namespace agon
