// Compares agon with PyTorch through tests/tools/export_check.py: exported generators must give the same samples, and
// training steps the same discriminator weights. Tests the networks listed here and random ones or, if AGON_NETWORKS is
// set, those of the configuration files and presets that it names. Compares every saved network with ONNX Runtime
// through tests/tools/onnx_check.py.

#include <algorithm>
#include <cmath>
#include <deque>
#include <nlohmann/json.hpp>
#include <regex>
#include <sstream>

#include "algorithms/core/context.h"
#include "algorithms/core/data_shape.h"
#include "algorithms/core/options.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/generator/generator.h"
#include "algorithms/presets/resolve_settings.h"
#include "algorithms/settings/presets.h"
#include "datasets/io/npz.h"
#include "engine/autograd/inference.h"
#include "engine/config/toml.h"
#include "engine/io/safetensors.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_file.h"
#include "engine/nn/graph/onnx_export.h"
#include "engine/nn/graph/torch_layout.h"
#include "kernels/open_device.h"
#include "tests/support/data_files.h"
#include "tests/support/penalty.h"
#include "tests/support/python.h"

namespace agon {
namespace export_test {

constexpr int64_t kClasses = 3;  // default

struct ExportCase {
  std::string name;
  std::string layers;  ///< JSON
  int64_t classes = 0;
  int64_t latent = 13;
  double second = 0;  ///< mixture weight of a second generator; 0: no mixture
};

const ExportCase kCases[] = {
    {"linear", R"(["linear 32", "leaky_relu 0.2", "linear 35", "tanh",
                  {"layer": "reshape", "height": 5, "width": 7, "channels": 1}])"},
    {"conditional-transposed",
     R"([{"layer": "class_embedding", "classes": 10}, "linear 96", "relu",
         {"layer": "reshape", "height": 3, "width": 4, "channels": 8},
         {"layer": "conv_transpose2d", "out_channels": 6, "kernel_size": 5, "stride": 2, "padding": 2, "output_padding": 1},
         "relu", {"layer": "conv_transpose2d", "out_channels": 3, "kernel_size": 4, "stride": 2, "padding": 1}, "tanh"])",
     10},
    {"batch-norm-upsampling",
     R"(["linear 60", "batch_norm", "elu", {"layer": "reshape", "height": 3, "width": 5, "channels": 4},
         "upsample", {"layer": "conv2d", "out_channels": 5, "kernel_size": 3, "padding": 1, "bias": 0}, "batch_norm",
         "relu", {"layer": "conv2d", "out_channels": 2, "kernel_size": 3, "stride": 2, "padding": 1}, "sigmoid"])"},
    {"conditional-batch-norm",
     R"(["linear 60", {"layer": "conditional_batch_norm", "classes": 4}, {"layer": "reshape", "height": 3, "width": 5, "channels": 4},
         {"layer": "conditional_batch_norm", "classes": 4}, "relu",
         {"layer": "conv2d", "out_channels": 4, "kernel_size": [3, 1], "padding": [1, 0], "groups": 2},
         {"layer": "conv_transpose2d", "out_channels": 6, "kernel_size": 4, "stride": 2, "padding": 1, "groups": 2}, "tanh"])",
     4},
    {"concatenated-class-and-crop",
     R"([{"layer": "concatenate_class", "classes": 4, "features": 3}, "linear 60",
         {"layer": "reshape", "height": 4, "width": 5, "channels": 3}, {"layer": "crop", "height": 3, "width": 4}])",
     4},
    {"worker-one-hot", R"([{"layer": "worker_one_hot", "workers": 5}, "linear 4"])"},
    {"worker-one-hot-by-class", R"([{"layer": "worker_one_hot", "workers": 3, "classes": 4}, "linear 4"])", 4},
    {"domain-batch-norm",
     R"([{"layer": "worker_one_hot", "workers": 3, "name": "site"}, {"layer": "linear", "out_features": 24, "input": "input"},
         {"layer": "reshape", "height": 2, "width": 3, "channels": 4, "name": "x"}, {"layer": "domain_batch_norm", "inputs": ["x", "site"]}])"},
    {"group-norm",
     R"(["linear 36", "group_norm 2", {"layer": "reshape", "height": 2, "width": 3, "channels": 6}, "group_norm 3"])"},
    {"minibatch", R"(["linear 7", {"layer": "minibatch_discrimination", "kernels": 4, "dims": 3}, "linear 5"])"},
    {"spectral-transposed",
     R"(["conv_transpose2d 3 kernel_size=2,3 spectral_norm=true; batch_norm affine=false; relu",
         "conv_transpose2d 6 kernel_size=3 stride=2 groups=3 spectral_norm=true"])"},
    {"projection", R"(["linear 7", "tanh", "linear 5", "projection"])", 4},
    {"images-of-one-pixel",
     R"([{"layer": "conditional_batch_norm", "classes": 4}, {"layer": "conv_transpose2d", "out_channels": 6, "kernel_size": 4}, "relu",
         {"layer": "conv2d", "out_channels": 5, "kernel_size": 4}, "layer_norm", "linear 8", {"layer": "reshape", "height": 1, "width": 1, "channels": 8},
         {"layer": "class_embedding", "classes": 4}, "upsample 3", "avg_pool2d 3", "upsample 3", {"layer": "conv2d", "out_channels": 2, "kernel_size": 2}])",
     4},
    {"graph",
     R"([{"layer": "linear", "out_features": 48, "frozen": true}, {"layer": "reshape", "height": 2, "width": 3, "channels": 8, "name": "low"},
         "multihead_attention 2", "pixel_shuffle 2", {"layer": "interpolate", "size": [7, 5], "mode": "bicubic", "name": "high"},
         {"layer": "adaptive_avg_pool2d", "output_size": 1, "input": "low"}, "linear 2", {"layer": "hardsigmoid", "name": "gate"},
         {"layer": "mul", "inputs": ["high", "gate"]}, {"layer": "upsample", "mode": "bilinear"},
         {"layer": "interpolate", "size": [5, 4], "mode": "bicubic", "antialias": true},
         {"layer": "interpolate", "size": 3, "mode": "bilinear", "antialias": true}])"},
    {"mixture", R"(["linear 35", "tanh", {"layer": "reshape", "height": 5, "width": 7, "channels": 1}])", 0, 13, 0.4},
    {"mixture-of-points", R"(["linear 8", {"layer": "class_embedding", "classes": 3}, "elu", "linear 2"])", 3, 2, 0.7},
};

/// Exports a generator with random weights, and writes its outputs for fixed noise and labels.
void write_case(const ExportCase& c, const std::string& folder) {
  constexpr int64_t kBatch = 20;
  SamplingSpec spec;
  spec.latent = c.latent;
  spec.classes = c.classes;
  const auto layers = parse_layers(nlohmann::json::parse(c.layers), "generator", 1);
  spec.network = std::make_shared<Network>("generator", Shape{1, 1, c.latent}, layers);
  spec.sample = spec.network->output();

  const auto device = open_device("cpu", 1);
  BatchedModel model(device, spec.network, {.init = Init::kTorch, .seed = 3, .trains = false});
  HostRandom random(5, RandomStream::kInit);
  std::vector<float> state = model.replica_state(0);
  for (float& value : state) value = static_cast<float>(0.02 + 0.3 * random.uniform());  // means and variances
  model.set_replica(0, model.replica_weights(0), state);
  model.find_singular_vectors();
  state = model.replica_state(0);

  std::vector<float> z(kBatch * c.latent);
  for (float& value : z) value = static_cast<float>(random.normal());
  std::vector<int32_t> labels(kBatch, 0);
  if (c.classes > 0)
    for (int32_t& label : labels) label = static_cast<int32_t>(random.randint(c.classes));
  TensorBuffer noise(device, 1, kBatch, {1, 1, c.latent});
  LabelBuffer classes(device, 1, kBatch);
  noise.set(z), classes.set(labels);
  const auto generate = [&] {
    const Tensor y = model.forward(noise, {.training = false, .labels = classes});
    return to_host<float>(*device, y.data, y.size_per_replica());
  };
  std::vector<float> y = generate();
  std::vector<MixtureComponent> mixture{{{model.replica_weights(0), state}, 1 - c.second}};
  if (c.second > 0) {
    std::vector<float> weights = model.replica_weights(0);
    std::ranges::reverse(weights);
    model.set_replica(0, weights, state);
    mixture.push_back({{weights, state}, c.second});
    const std::vector<float> second = generate();
    const int64_t size = spec.sample.size();
    for (int64_t i = 0; i < kBatch; ++i) {
      const float digits = 4096 * z[i * c.latent];
      if (digits - std::floor(digits) >= static_cast<float>(1 - c.second))
        std::copy_n(second.begin() + i * size, size, y.begin() + i * size);
    }
  }
  Generator generator(device, spec);
  generator.set(mixture);
  generator.save(folder + "/generator.safetensors");
  generator.save_onnx(folder + "/generator.onnx");
  SafetensorsWriter expected;
  expected.metadata("of", c.name);
  expected.add("z", "F32", {kBatch, c.latent}, z.data());
  expected.add("labels", "I32", {kBatch}, labels.data());
  expected.add("y", "F32", {kBatch, spec.sample.height, spec.sample.width, spec.sample.channels}, y.data());
  expected.write(folder + "/expected.safetensors");
}

struct TrainingCase {
  std::string name;
  std::string layers;  ///< the discriminator's layers as JSON
  Shape input;
  double penalty_weight = 0, penalty_target = 0;
  bool relativistic = false;
  int64_t classes = kClasses;  ///< number of classes in the labels
  double epsilon = 1e-8;       ///< Adam's
  double tolerance = 1e-3;     ///< largest weight error after ten steps, as a multiple of the learning rate
};

/// Keeps Adam from normalizing pure rounding errors into full-size steps: some biases have no effect, and among a
/// million weights some have a gradient near zero.
constexpr double kLargeEpsilon = 1e-3;

const char* const kResidualDiscriminator =
    R"([{"layer": "conv2d", "out_channels": 6, "kernel_size": 3, "padding": 1},
        {"layer": "residual", "body": ["leaky_relu 0.2", {"layer": "conv2d", "out_channels": 8, "kernel_size": 3, "padding": 1}, "leaky_relu 0.2",
                                       {"layer": "conv2d", "out_channels": 8, "kernel_size": 3, "padding": 1}, "avg_pool2d"],
                              "shortcut": ["avg_pool2d", {"layer": "conv2d", "out_channels": 8, "kernel_size": 1}]},
        {"layer": "cat", "branches": [[], [{"layer": "conv2d", "out_channels": 3, "kernel_size": 1}, "leaky_relu 0.2"]]},
        "leaky_relu 0.2", "flatten", "linear 1"])";

// Biases without effect are left out, because Adam would amplify the rounding errors in their gradients.
const TrainingCase kTraining[] = {
    {"plain", R"(["flatten", "linear 20", "leaky_relu 0.2", "linear 1"])", {4, 5, 1}},
    {"statistics",
     R"([{"layer": "conv2d", "out_channels": 4, "kernel_size": 3, "padding": 1, "bias": 0}, "batch_norm", "leaky_relu 0.2", "flatten", "linear 1"])",
     {4, 5, 2}},
    {"residual", kResidualDiscriminator, {6, 8, 3}},
    {"residual-r1", kResidualDiscriminator, {6, 8, 3}, 5.0},
    {"residual-gp", kResidualDiscriminator, {6, 8, 3}, 20.0, 1.0},
    {"relativistic-r1",
     R"(["flatten", "linear 20", "leaky_relu 0.2", {"layer": "linear", "out_features": 1, "bias": 0}])",
     {4, 5, 1},
     2.0,
     0.0,
     true},
    {"spectral",
     R"([{"layer": "conv2d", "out_channels": 6, "kernel_size": 3, "padding": 1, "spectral_norm": 1}, "leaky_relu 0.2", "flatten",
         {"layer": "linear", "out_features": 9, "spectral_norm": 1}, "relu", {"layer": "linear", "out_features": 1, "spectral_norm": 1}])",
     {4, 6, 2},
     3.0},
    {"groups-and-rectangles",
     R"([{"layer": "conv2d", "out_channels": 6, "kernel_size": [1, 7], "spectral_norm": 1,"padding":[0,3]}, "leaky_relu 0.2",
         {"layer": "conv2d", "out_channels": 6, "kernel_size": 3, "padding": 1, "groups": 3}, "leaky_relu 0.2",
         {"layer": "conv2d", "out_channels": 4, "kernel_size": [3, 1], "stride": 2, "groups": 2}, "flatten", "linear 1"])",
     {6, 8, 2},
     3.0},
    {"class-head", R"(["flatten", "linear 20", "leaky_relu 0.2", "linear 4"])", {4, 5, 1}},
    {"projection-r1",
     R"([{"layer": "conv2d", "out_channels": 4, "kernel_size": 3, "padding": 1}, "leaky_relu 0.2", "flatten", "linear 4", "projection"])",
     {4, 5, 1},
     2.0},
    {"conditional-statistics",
     R"([{"layer": "conv2d", "out_channels": 4, "kernel_size": 3, "bias": 0}, {"layer": "conditional_batch_norm", "classes": 3},
         "leaky_relu 0.2", "flatten", "linear 1"])",
     {4, 5, 2}},
};

/// Trains a discriminator for some steps on the same samples, and writes its weights before and after.
void write_case(const TrainingCase& c, const std::string& folder) {
  constexpr int64_t kBatch = 6, kSteps = 10;
  constexpr double kRate = 2e-3;
  const auto device = open_device("cpu", 1);
  const auto network = std::make_shared<Network>("discriminator", c.input,
                                                 parse_layers(nlohmann::json::parse(c.layers), "discriminator", 1),
                                                 NetworkOptions{c.penalty_weight > 0});
  BatchedModel model(device, network,
                     {.optimizer = {.learning_rate = kRate, .beta1 = 0.5, .beta2 = 0.999, .epsilon = c.epsilon},
                      .init = Init::kTorch,
                      .seed = 3});
  HostRandom random(6, RandomStream::kInit);
  std::vector<float> samples(2 * kBatch * c.input.size());
  for (float& value : samples) value = static_cast<float>(random.normal());
  TensorBuffer both(device, 1, 2 * kBatch, c.input);
  both.set(samples);
  std::vector<int32_t> classes(2 * kBatch);
  for (int32_t& label : classes) label = static_cast<int32_t>(random.randint(c.classes));
  const LabelBuffer labels = [&] {
    LabelBuffer buffer(device, 1, 2 * kBatch);
    buffer.set(classes);
    return buffer;
  }();

  const auto write = [&](const std::string& name) {
    SafetensorsWriter file;
    file.metadata("about", nlohmann::json{{"layers", nlohmann::json::parse(c.layers)},
                                          {"learning_rate", kRate},
                                          {"steps", kSteps},
                                          {"epsilon", c.epsilon},
                                          {"tolerance", c.tolerance},
                                          {"penalty_weight", c.penalty_weight},
                                          {"penalty_target", c.penalty_target},
                                          {"relativistic", c.relativistic}}
                               .dump());
    std::vector<TorchArray> arrays = to_torch(*network, model.replica_weights(0), model.replica_state(0));
    std::ranges::move(frozen_to_torch(*network), std::back_inserter(arrays));
    for (const TorchArray& array : arrays) file.add(array.name, "F32", array.shape, array.values.data());
    std::vector<float> channels_first;
    const Shape& s = c.input;
    for (int64_t b = 0; b < 2 * kBatch; ++b)
      for (int64_t channel = 0; channel < s.channels; ++channel)
        for (int64_t i = 0; i < s.height * s.width; ++i)
          channels_first.push_back(samples[(b * s.height * s.width + i) * s.channels + channel]);
    const std::vector<int64_t> shape{kBatch, s.channels, s.height, s.width};
    file.add("real", "F32", shape, channels_first.data());
    file.add("fake", "F32", shape, channels_first.data() + kBatch * s.size());
    file.add("labels", "I32", {2 * kBatch}, classes.data());
    file.write(folder + "/" + name);
  };
  write("before.safetensors");
  for (int64_t step = 0; step < kSteps; ++step) {
    const Tensor logits = model.forward(both, {.groups = 2, .labels = labels, .key = {.seed = 1}}),
                 dlogits = model.output_gradient();
    for (const auto& [role, begin] : {std::pair{ops::GanRole::kReal, int64_t{0}}, {ops::GanRole::kFake, kBatch}})
      device->run(ops::GanLoss{
          .kind = ops::GanLossKind::kNonSaturating,
          .role = role,
          .replicas = 1,
          .batch = kBatch,
          .classes = network->output().size() - 1,
          .logits = logits.rows(begin, kBatch).block(),
          .labels = labels.view().rows(begin, kBatch).block(),
          .dlogits = dlogits.rows(begin, kBatch).block(),
          .scale = 1.f / kBatch,
          .paired_logits = c.relativistic ? logits.rows(kBatch - begin, kBatch).block() : StridedPtr<float>{}});
    model.backward(Grads::kParams);
    if (c.penalty_weight > 0)
      add_gradient_penalty(model, both.view().rows(0, kBatch), c.penalty_weight, c.penalty_target, 1, labels);
    model.optimizer().step();
  }
  write("after.safetensors");
}

/// Draws random layers from the registry with random values for all options, and retries those that do not fit.
class RandomLayers {
 public:
  explicit RandomLayers(uint64_t seed) : random_(seed, RandomStream::kInit) {}

  int64_t from(int64_t min, int64_t max) { return min + random_.randint(max - min + 1); }

  /// Returns `length` layers for inputs of `shape`, and sets `shape` to their output shape.
  nlohmann::json layer_list_for(Shape& shape, int64_t length, int depth = 0) {
    nlohmann::json list = nlohmann::json::array();
    while (std::ssize(list) < length) {
      auto kind = layer_kinds().begin();
      std::advance(kind, random_.randint(std::ssize(layer_kinds())));
      if (kind->second.torch.starts_with("none") || (depth > 1 && !kind->second.list_keys.empty())) continue;
      bool fits = false;
      for (int i = 0; i < 50 && !fits; ++i) {
        const nlohmann::json layer = draw(kind->second, shape, depth);
        if ((fits = append(kind->first, layer, shape))) list.push_back(layer);
      }
    }
    return list;
  }

 private:
  static bool append(const std::string& kind, const nlohmann::json& layer, Shape& shape) try {
    const Shape out = Network("random", shape, parse_layers(nlohmann::json::array({layer}), "random", 1)).output();
    if (!suits(kind, shape, out)) return false;
    shape = out;
    return true;
  } catch (const Error&) {
    return false;
  }

  nlohmann::json draw(const LayerKind& kind, const Shape& shape, int depth) {
    // A large eps keeps normalization from amplifying rounding errors.
    static const std::map<std::string, std::vector<double>> kValues = {{"bias", {0, 1}},
                                                                       {"spectral_norm", {0, 1}},
                                                                       {"learned", {0, 1}},
                                                                       {"affine", {0, 1}},
                                                                       {"init", {0.1, 0.4}},
                                                                       {"left", {0, 2}},
                                                                       {"right", {0, 1}},
                                                                       {"top", {0, 1}},
                                                                       {"bottom", {0, 2}},
                                                                       {"classes", {kClasses}},
                                                                       {"p", {0}},
                                                                       {"negative_slope", {0.1, .3}},
                                                                       {"alpha", {0.5, 1}},
                                                                       {"momentum", {0.1, 0.4}},
                                                                       {"eps", {0.1}},
                                                                       {"factor", {0.5, 2}},
                                                                       {"scale_factor", {1, 2}},
                                                                       {"padding", {0, 1}},
                                                                       {"output_padding", {0, 1}},
                                                                       {"stride", {1, 2}},
                                                                       {"antialias", {0, 1}},
                                                                       {"demodulate", {0, 1}},
                                                                       {"upsample", {0, 1}},
                                                                       {"noise", {0}},
                                                                       {"latent", {0, 1}},
                                                                       {"gain", {0.5, 1}},
                                                                       {"lr_multiplier", {0.5, 1}},
                                                                       {"psi", {0.7}},
                                                                       {"up", {1, 2}},
                                                                       {"down", {1, 2}},
                                                                       {"scale", {0.5, 2}},
                                                                       {"count_include_pad", {0, 1}}};
    nlohmann::json layer{{"layer", kind.name}};
    for (const std::string& key : kind.numbers) {
      const auto values = kValues.find(key);
      layer[key] = values == kValues.end() ? static_cast<double>(from(1, 6))
                                           : values->second[random_.randint(std::ssize(values->second))];
    }
    if (!kind.texts.empty()) layer["mode"] = std::array{"nearest", "bilinear", "bicubic"}[from(0, 2)];
    if (kind.list_keys.empty()) return layer;
    Shape inner_output = shape;  // all branches get the same layers, so that their output shapes match
    const nlohmann::json inner = layer_list_for(inner_output, from(1, 3), depth + 1);
    for (const std::string& key : kind.list_keys)
      layer[key] =
          key == "branches" ? nlohmann::json(std::vector<nlohmann::json>(std::max(2, kind.inputs), inner)) : inner;
    return layer;
  }

  /// Rejects degenerate cases, such as 1x1 images, in which normalization or pooling would erase the input.
  static bool suits(const std::string& kind, const Shape& in, const Shape& out) {
    const bool for_images = kind.ends_with("2d") || kind == "upsample" || kind == "interpolate";
    if (in.flat() ? for_images : out.flat() && kind != "flatten") return false;
    if (kind == "projection" && in.channels <= kClasses) return false;
    if ((kind == "layer_norm" || kind == "pixel_norm" || kind == "softmax") && in.channels < 3)
      return false;                                            // would be almost constant
    if (kind == "group_norm" && in.size() < 18) return false;  // likewise, in up to 6 groups
    return out.size() <= 300;
  }

  HostRandom random_;
};

/// Adds random networks, named by their seeds so that a failure can be reproduced.
void add_random(std::vector<ExportCase>& generators, std::vector<TrainingCase>& discriminators) {
  for (uint64_t seed = 1; seed <= 20; ++seed) {
    RandomLayers random(seed);
    const Shape image{random.from(2, 7), random.from(2, 7), random.from(1, 6)};
    Shape shape = image;
    nlohmann::json layers = random.layer_list_for(shape, 5);
    nlohmann::json generated{
        {{"layer", "linear"}, {"out_features", image.size()}},
        {{"layer", "reshape"}, {"height", image.height}, {"width", image.width}, {"channels", image.channels}}};
    generated.insert(generated.end(), layers.begin(), layers.end());
    generators.push_back({fmt::format("random-generator-{}", seed), generated.dump(), kClasses});
    if (!shape.flat()) layers.push_back("flatten");
    layers.push_back("linear 1");
    TrainingCase& last =
        discriminators.emplace_back(TrainingCase{fmt::format("random-discriminator-{}", seed), layers.dump(), image});
    last.epsilon = kLargeEpsilon;
    last.penalty_weight = static_cast<double>(seed % 2);
  }
}

/// Adds a gradient penalty through the example of every layer. The layer's input depends on weights, and its gradient
/// on its output, so that every part of its second-order rule counts.
void add_penalized_examples(std::vector<TrainingCase>& discriminators) {
  using nlohmann::json;
  std::vector<json> examples{
      json::parse(R"({"layer": "minibatch_discrimination", "kernels": 3, "dims": 2})"),
      json::parse(R"({"layer": "batch_norm", "frozen": true})"),
      json::parse(R"({"layer": "scale", "factor": 2, "learned": true})"),
      json::parse(R"({"layer": "reshape", "height": 4, "width": 4, "channels": 4})"),
      json::parse(R"({"layer": "avg_pool2d", "kernel_size": 3, "stride": 2, "padding": 1})"),
      json::parse(R"({"layer": "conv2d", "out_channels": 4, "kernel_size": 3, "groups": 4})"),
      json::parse(
          R"({"layer": "modulated_conv2d", "out_channels": 3, "upsample": true, "latent": 2, "gain": 2, "branches": [[], []]})"),
      json::parse(
          R"({"layer": "modulated_conv2d", "out_channels": 3, "upsample": true, "kernel_size": 7, "branches": [[], []]})"),
      json::parse(R"({"layer": "modulated_conv2d", "out_channels": 3, "demodulate": false, "branches": [[], []]})"),
      json::parse(R"({"layer": "blur", "up": 2})"),
      "dropout 0",
      "dropout2d 0"};
  for (const auto& [name, kind] : layer_kinds())
    if (!kind.torch.starts_with("none") && !name.starts_with("dropout") && name != "reshape" && name != "pretrained")
      examples.push_back(parse_toml("layer = " + kind.example, name).at("layer"));
  for (const json& example : examples) {
    const Shape input{5, 4, 2};
    json layers{json::parse(R"({"layer": "conv2d", "out_channels": 4, "kernel_size": 3, "padding": 1})"), "scale 3",
                example};
    try {
      Network("example", input, parse_layers(layers, "example", 1));
    } catch (const Error&) {
      layers = {"flatten", "linear 64", "scale 3", example};
    }
    for (const char* layer : {"flatten", "linear 5", "tanh", "linear 1"}) layers.push_back(layer);
    const std::string type = parse_layers(json::array({example}), "example", 1).front().type;
    discriminators.push_back({.name = fmt::format("penalized-{}-{}", type, discriminators.size()),
                              .layers = layers.dump(),
                              .input = input,
                              .penalty_weight = 20,
                              .epsilon = 0.1});
  }
}

/// Adds the networks of a configuration file or preset. Among a million activations some are so close to ReLU's kink
/// that rounding decides their derivative, so the discriminator is trained with the smooth ELU instead.
void add_networks(const std::string& name, std::vector<ExportCase>& generators,
                  std::vector<TrainingCase>& discriminators) {
  std::ostringstream text;
  if (std::filesystem::exists(name))
    text << std::ifstream(name).rdbuf();
  else
    text << preset(name).toml;
  const Settings settings = resolve_settings(text.str(), name, {});
  const int64_t latent = settings.integer("gan.latent_dim"),
                classes = settings.text("gan.conditional") == "no" ? 0 : 10;
  const Shape sample =
      Network("generator", {1, 1, latent}, parse_layers(layer_list(settings, "generator"), "generator", 1 + classes))
          .output();
  const GanConfig gan = make_gan_config(settings, {{sample, classes}});
  const std::string short_name = std::filesystem::path(name).stem();
  generators.push_back({short_name + "-generator", gan.generator.network->layer_list(), classes, latent});
  const auto replaced = [](const std::string& text, const char* what, const std::string& by) {
    return std::regex_replace(text, std::regex(what), by);
  };
  const std::string layers =
      replaced(layer_list(settings, "discriminator").dump(), "\"heads\"|heads", std::to_string(1 + classes));
  TrainingCase smooth{short_name + "-discriminator", layers, sample};
  smooth.relativistic = settings.text("gan.loss") == "relativistic";
  smooth.classes = std::max<int64_t>(1, classes);
  smooth.epsilon = kLargeEpsilon;
  smooth.tolerance = 1e-2;  // many layers
  smooth.layers = replaced(layers, R"("(leaky_)?relu[^"]*")", R"("elu")");
  if (const std::string penalty = settings.text("discriminator.penalty"); penalty != "none") {
    smooth.penalty_weight = settings.number("discriminator.penalty_weight");
    smooth.penalty_target = penalty == "wgan-gp";
  }
  discriminators.push_back(smooth);
}

TEST(PyTorch, ComputesTheSame) {
  std::vector<ExportCase> generators;
  std::vector<TrainingCase> discriminators;
  if (const char* names = std::getenv("AGON_NETWORKS")) {
    std::istringstream list(names);
    for (std::string name; list >> name;) add_networks(name, generators, discriminators);
  } else {
    generators.assign(std::begin(kCases), std::end(kCases));
    discriminators.assign(std::begin(kTraining), std::end(kTraining));
    add_random(generators, discriminators);
    add_penalized_examples(discriminators);
  }
  const ScratchFolder scratch;
  std::vector<std::string> folders;
  const auto add = [&](const auto& cases) {
    for (const auto& c : cases) {
      SCOPED_TRACE(c.name + ": " + c.layers);
      const std::string folder = scratch / c.name;
      std::filesystem::create_directory(folder);
      write_case(c, folder);
      folders.push_back(folder);
    }
  };
  add(generators), add(discriminators);
  const int code = run_python("tools/export_check.py", folders);
  if (code == kMissingPackages) GTEST_SKIP() << "no Python with PyTorch here";
  EXPECT_EQ(code, 0);
}

struct SavedCase {
  std::string name;
  std::vector<Network::Input> inputs;
  nlohmann::json layers;
  std::string signature = "";  ///< what `agon export` must print, if that is checked
};

const std::vector<SavedCase> kSaved = {
    {"stargan",
     {{"image", {8, 8, 3}}, {"domain", {.channels = 5}}},
     {"conv2d 4 kernel_size=4 stride=2 padding=1 name=x; linear 4 inputs=domain name=d; add inputs=x,d",
      "instance_norm affine=true; relu; conv_transpose2d 3 kernel_size=4 stride=2 padding=1; tanh name=translated"},
     "input image [n, 3, image_height, image_width]\ninput domain [n, 5]\noutput translated [n, 3, translated_height, "
     "translated_width]\n"},
    {"esrgan",
     {{"input", {6, 6, 3}}},
     {"conv2d 4 kernel_size=3 padding=1 name=x; conv2d 4 kernel_size=3 padding=1; leaky_relu 0.2 name=a; cat "
      "inputs=x,a",
      "conv2d 4 kernel_size=3 padding=1; scale 0.2 name=b; add inputs=x,b; upsample; conv2d 12 kernel_size=1; "
      "pixel_shuffle 2; scale 30"},
     "input input [n, 3, input_height, input_width]\noutput output [n, 3, output_height, output_width]\n"},
    {"infogan",
     {{"z", {.channels = 6}}, {"code", {.channels = 2}}},
     nlohmann::json::array({"cat inputs=z,code; linear 20; reshape height=4 width=5 channels=1"}),
     "input z [n, 6]\ninput code [n, 2]\noutput output [n, 1, 4, 5]\n"},
    {"heads",
     {{"input", {4, 4, 2}}},
     {"flatten; linear 5 name=trunk; linear 3 name=code output=true", "tanh inputs=trunk output=true; linear 1"},
     "input input [n, 2, 4, 4]\noutput output [n, 1]\noutput code [n, 3]\noutput output_2 [n, 5]\n"},
    {"plain-generator",
     {{"input", {.channels = 6}}},
     {"concatenate_class 3", "conv_transpose2d 3 kernel_size=4"},
     "input noise [n, 6]\ninput label [n]\noutput image [n, 3, 4, 4]\n"},
    {"signal",
     {{"wave", {1, 16, 2}}},
     {"conv2d 3 kernel_size=1,5 padding=0,2; group_norm 1", "conv2d 2 kernel_size=1,3"},
     "input wave [n, 2, 1, wave_width]\noutput output [n, 2, 1, output_width]\n"},
    {"unet-to-one-pixel",
     {{"input", {4, 4, 2}}},
     {"conv2d 3 kernel_size=2 stride=2 name=down; conv2d 4 kernel_size=2 stride=2; batch_norm",
      "conv_transpose2d 3 kernel_size=2 stride=2 name=up; cat inputs=up,down"}},
    {"global-pooling", {{"input", {5, 6, 2}}}, {"adaptive_avg_pool2d 1", "linear 4; projection"}},
    {"taken-names",
     {{"label", {.channels = 4}}, {"output", {.channels = 4}}},
     {"add inputs=label,output", "class_embedding 3"},
     "input label_ [n, 4]\ninput output [n, 4]\ninput label [n]\noutput output_ [n, 4]\n"},
    {"cross-attention",
     {{"query", {3, 4, 4}}, {"memory", {2, 5, 4}}},
     {"scaled_dot_product_attention 2 inputs=query,memory,memory", "linear 3 channels_last=true"}},
    {"stylegan2",
     {{"z", {.channels = 6}}},
     {"pixel_norm; equalized_linear 6; truncation 0.7; upsample 2 name=ws; constant 4 name=x",
      "modulated_conv2d 3 inputs=x,ws latent=3 upsample=true noise=true; minibatch_stddev 2"}},
    {"resizing",
     {{"input", {5, 4, 2}}},
     {"upsample 3 mode=bilinear; upsample mode=bicubic output=true; interpolate 7,9 mode=bilinear",
      "interpolate 3 mode=area; upsample mode=area"}},
    {"fixed-by-its-weights-of-resizing",
     {{"input", {5, 4, 2}}},
     {"relu", "interpolate 3 mode=bicubic antialias=true"},
     "input input [n, 2, 5, 4]\noutput output [n, 2, 3, 3]\n"},
};

/// Adds the example of every layer, for each of some inputs that it takes.
void add_examples(std::vector<SavedCase>& cases) {
  for (const auto& [name, kind] : layer_kinds()) {
    if (name == "pretrained") continue;  // A file may not ask for a download; see inference_test.
    const nlohmann::json layers = nlohmann::json::array({parse_toml("layer = " + kind.example, name).at("layer")});
    const size_t before = cases.size();
    for (const Shape& input : {Shape{6, 8, 4}, Shape{6, 8, 3}, Shape{.channels = 64}, Shape{.channels = 7 * 7 * 128}})
      try {
        if (input.size() > 1000 && cases.size() > before) break;
        Network("example", input, parse_layers(layers, "example", 1));
        cases.push_back({fmt::format("{}-{}", name, input.channels), {{"input", input}}, layers});
      } catch (const Error&) {
      }
    if (name == "domain_batch_norm")  // Its second input needs a vector, and its first may be an image.
      cases.push_back({name,
                       {{"x", {3, 4, 2}}, {"z", {.channels = 2}}},
                       {"worker_one_hot 3 inputs=z name=site", "domain_batch_norm inputs=x,site"}});
    EXPECT_GT(cases.size(), before) << "the example of " << name << " takes none of these inputs; add one";
  }
}

/// Returns true if a layer resizes to a given size in a way that ONNX has no operator for.
bool resizes_by_matrices(const Network& network) {
  return network.find([](const Network::Node& node) {
    const LayerSpec& spec = node.spec;
    if (spec.type == "adaptive_avg_pool2d") return !node.out.flat();
    return spec.type == "interpolate" &&
           (spec.flag("antialias", false) || spec.choice("mode", {"nearest", "area", "bilinear", "bicubic"}) < 2);
  });
}

/// Writes random inputs of `model` with the given `shapes`, and its outputs. Returns false if it cannot take them.
bool write_call(const Model& model, int64_t batch, const std::vector<Shape>& shapes, const std::string& path) {
  const std::shared_ptr<Device>& device = model.batched().shared_device();
  std::vector<Value> inputs, outputs;
  for (const Shape& shape : shapes)
    inputs.push_back(randn_like(
        from_host(device, batch, shape, std::vector<float>(batch * shape.size()), MemoryFormat::kChannelsLast)));
  if (const auto* node =
          model.batched().network().find([](const Network::Node& one) { return one.traits.classes > 0; }))
    inputs.push_back(randn_like(from_host(device, batch, {.channels = node->traits.classes},
                                          std::vector<float>(batch * node->traits.classes)))
                         .argmax());
  try {
    outputs = model.outputs(inputs);
  } catch (const Error&) {
    return false;
  }
  std::deque<std::vector<float>> floats;
  std::vector<int64_t> labels;
  std::vector<NumpyArray> arrays;
  for (const auto& [role, values] : {std::pair{"input", inputs}, {"output", outputs}})
    for (size_t i = 0; i < values.size(); ++i) {
      const auto [H, W, C] = values[i].shape();
      const std::vector<float>& host = floats.emplace_back(values[i].to_host(MemoryFormat::kChannelsFirst));
      NumpyArray& array = arrays.emplace_back(
          NumpyArray{role + std::to_string(i), "<f4", {batch, C, H, W}, std::as_bytes(std::span(host))});
      if (values[i].shape().flat()) array.shape.resize(2);
      if (values[i].classes() == 0) continue;
      labels.assign(host.begin(), host.end());
      array = {array.name, "<i8", {batch}, std::as_bytes(std::span(labels))};
    }
  write_npz(path, arrays);
  return true;
}

/// Saves and exports a network with random weights, and writes what the loaded file computes at several sizes.
void write_case(const SavedCase& c, const std::string& folder) {
  const auto device = open_device("cpu", 1);
  const auto network = std::make_shared<Network>("saved", c.inputs, parse_layers(c.layers, "saved", 1));
  BatchedModel saved(device, network, {.init = Init::kTorch, .seed = 3, .trains = false});
  HostRandom random(5, RandomStream::kInit);
  std::vector<float> weights = saved.replica_weights(0), state = saved.replica_state(0);
  for (float& value : weights) value += static_cast<float>(0.1 * random.normal());  // Some start at 0 or 1.
  for (float& value : state) value = static_cast<float>(0.2 + random.uniform());
  saved.set_replica(0, weights, state);
  saved.find_singular_vectors();
  Model(saved).save(folder + "/model.safetensors");
  std::ofstream(folder + "/layers.json") << c.layers;
  const OnnxGraph graph = onnx_model(network, read_model_file(folder + "/model.safetensors", *network, /*prefix=*/""));
  graph.write(folder + "/model.onnx");
  if (!c.signature.empty()) {
    EXPECT_EQ(graph.signature(), c.signature);
  }

  const Model model = load_model(device, folder + "/model.safetensors");
  const auto write = [&](const std::string& name, int64_t batch, int64_t factor, int64_t more_rows,
                         int64_t more_columns) {
    std::vector<Shape> shapes;
    for (const auto& [input, shape] : c.inputs)
      shapes.push_back({shape.height == 1 ? 1 : factor * shape.height + more_rows,
                        shape.width == 1 ? 1 : factor * shape.width + more_columns, shape.channels});
    return write_call(model, batch, shapes, fmt::format("{}/{}.npz", folder, name));
  };
  EXPECT_TRUE(write("required-own", 3, 1, 0, 0));
  const bool takes_any_size =
      write("twice", 1, 2, 0, 0) && write("thrice", 2, 3, 0, 0) && !resizes_by_matrices(*network);
  write(takes_any_size ? "required-large" : "large", 2, 4, 0, 0);
  write(takes_any_size ? "required-odd" : "odd", 4, 1, 3, 1);
  write("small", 1, 1, 0, -1);
}

TEST(OnnxGraph, RefusesAModelOfTwoGibibytes) {
  const std::vector<float> block(size_t{1} << 24);  // 64 MiB
  OnnxGraph graph;
  for (int i = 0; i < 32; ++i)
    graph.node("Identity", {graph.constant(graph.unique_name(), {std::ssize(block)}, block)});
  const ScratchFolder folder;
  EXPECT_THROW(graph.write(folder / "large.onnx"), Error);
  EXPECT_FALSE(std::filesystem::exists(folder / "large.onnx"));
}

TEST(OnnxRuntime, ComputesTheSameForEverySavedNetwork) {
  std::vector<SavedCase> cases = kSaved;
  add_examples(cases);
  for (uint64_t seed = 1; seed <= 100; ++seed) {
    RandomLayers random(seed);
    const Shape image{random.from(2, 7), random.from(3, 7), random.from(1, 6)};
    Shape shape = image;
    cases.push_back({fmt::format("random-{}", seed), {{"input", image}}, random.layer_list_for(shape, 4)});
  }
  const ScratchFolder scratch;
  std::vector<std::string> folders;
  for (const SavedCase& c : cases) {
    SCOPED_TRACE(c.name + ": " + c.layers.dump());
    std::filesystem::create_directory(folders.emplace_back(scratch / c.name));
    EXPECT_NO_THROW(write_case(c, folders.back()));
  }
  const int code = run_python("tools/onnx_check.py", folders);
  if (code == kMissingPackages) GTEST_SKIP() << "no Python with ONNX Runtime here";
  EXPECT_EQ(code, 0);
}

}  // namespace export_test
}  // namespace agon
