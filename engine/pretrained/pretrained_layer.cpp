// Pretrained image networks as frozen layers: timm's ResNets, MobileNetV3 and EfficientNet, and transformers' DINOv2.
// Sizes are read off the weights. Batch norm and LayerScale are folded into the layer before them.
#include <cmath>
#include <nlohmann/json.hpp>

#include "engine/io/safetensors.h"
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"

namespace agon {
namespace {

using Value = GraphBuilder::Value;
using Arrays = std::vector<std::vector<float>>;

constexpr int64_t kLastStage = 4;

/// Reads a model's config.json. Throws Error(kData) if it is not JSON.
nlohmann::json read_config(const std::string& path) {
  const std::string text = read_text(path);
  if (try_parse_json(text).is_discarded())
    fail(ErrorCode::kData, "its config.json is invalid: expected JSON in {}", path);
  return parse_untrusted_json(text);
}

/// Prepends the class token to the patches and adds the position embeddings, whose first row holds that token.
///   x [R, B, H, W, C]   positions [1 + H W, C]   y [R, B, 1, 1 + H W, C]
class Tokens final : public Layer {
 public:
  Shape output(const Shape& in) const override { return {1, 1 + in.height * in.width, in.channels}; }
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kNone}; }
  std::vector<Parameter> parameters(const Shape& in) const override {
    return {{"positions", Parameter::Role::kShift, {output(in).size()}}};
  }
  void forward(const LayerContext& c) const override {
    c.math().assign(rows(c.y), View(c.parameters[0], {c.y.row_size()}));
    c.math().add(patches(c.y), rows(c.x));
  }
  void backward(const LayerContext& c) const override { c.math().assign(rows(c.dx), patches(c.dy)); }
  void jvp(const LayerContext& c) const override {
    c.device.run(ops::Fill{c.replicas, c.y.size_per_replica(), c.y.block()});
    c.math().assign(patches(c.y), rows(c.x));
  }

 private:
  static View rows(const Tensor& t) { return {t.block(), {t.batch, t.row_size()}}; }
  static View patches(const Tensor& t) { return rows(t).narrow(1, t.shape.channels, t.row_size() - t.shape.channels); }
};

/// Adds the stages [first, last] of one model to a graph. The methods that describe an architecture walk through all
/// of it; outside those stages, they add nothing.
class Backbone {
 public:
  Backbone(const LayerSpec& spec, const ModelFiles& files, Value input, GraphBuilder& graph)
      : spec_(spec),
        graph_(graph),
        config_(read_config(files.config)),
        file_(SafetensorsFile::open(files.weights)),
        first_(spec.integer("first_stage", 0, 0)),
        last_(spec.integer("last_stage", kLastStage, 0)),
        x_(input) {
    if (first_ > last_ || last_ > kLastStage)
      fail(ErrorCode::kUsage, "{}: expected first_stage <= last_stage <= {}, got {} and {}", spec.where, kLastStage,
           first_, last_);
  }

  /// Adds the layers, and returns their output.
  Value build() {
    const std::string name = config_.value("architecture", config_.value("model_type", ""));
    const auto is = [&](const std::string& family, std::initializer_list<const char*> variants) {
      return std::ranges::any_of(variants, [&](const char* variant) { return name == family + variant; });
    };
    if (is("resnet", {"18", "34", "50", "101", "152"}))
      resnet();
    else if (is("mobilenetv3_small_", {"050", "075", "100"}))
      mobile_net({2, 2, 2, 1, 2, 1}, /*relu_groups=*/2, "hardswish", {.squeeze = "relu", .gate = "hardsigmoid"});
    else if (is("mobilenetv3_large_", {"075", "100"}))
      mobile_net({1, 2, 2, 2, 1, 2, 1}, /*relu_groups=*/3, "hardswish", {.squeeze = "relu", .gate = "hardsigmoid"});
    else if (is("efficientnet_b", {"0", "1", "2", "3", "4"}))
      mobile_net({1, 2, 2, 2, 1, 2, 1}, /*relu_groups=*/0, "silu", {.squeeze = "silu", .gate = "sigmoid"});
    else if (name == "dinov2" && !config_.value("use_swiglu_ffn", false))
      dinov2();
    else
      fail(ErrorCode::kData,
           "its architecture is \"{}\", expected timm's resnet18 to resnet152, mobilenetv3_small, mobilenetv3_large or "
           "efficientnet_b0 to b4, or dinov2 (small, base or large)",
           name);
    return x_;
  }

 private:
  /// Names the two activations of squeeze-and-excitation.
  struct Excitation {
    const char* squeeze;
    const char* gate;
  };

  // ---- Architectures --------------------------------------------------------------------------------------------

  /// Adds the wanted stages of a ResNet (He et al. 2016). Stage 0 is the stem. A bottleneck block has its stride in the
  /// 3 x 3 convolution.
  void resnet() {
    if (is_wanted()) {
      normalize(config_.at("pretrained_cfg"));
      x_ = add("relu", {conv(x_, "conv1", "bn1", 2)});
    }
    for (stage_ = 1; stage_ <= kLastStage; ++stage_) {
      if (!is_wanted()) continue;
      if (stage_ == 1) x_ = add("max_pool2d", {x_}, {{"kernel_size", 3}, {"stride", 2}, {"padding", 1}});
      for (const std::string& p : blocks(fmt::format("layer{}.", stage_), "conv1.weight")) {
        const int64_t stride = stage_ > 1 && p.ends_with(".0.") ? 2 : 1;
        const bool is_bottleneck = file_.contains(p + "conv3.weight");
        Value y = add("relu", {conv(x_, p + "conv1", p + "bn1", is_bottleneck ? 1 : stride)});
        y = conv(y, p + "conv2", p + "bn2", is_bottleneck ? stride : 1);
        if (is_bottleneck) y = conv(add("relu", {y}), p + "conv3", p + "bn3");
        if (file_.contains(p + "downsample.0.weight")) x_ = conv(x_, p + "downsample.0", p + "downsample.1", stride);
        x_ = add("relu", {add("add", {y, x_})});
      }
    }
  }

  /// Adds the wanted stages of MobileNetV3 (Howard et al. 2019) or EfficientNet (Tan & Le 2019). `strides` holds the
  /// stride of each group of blocks. The first `relu_groups` groups use ReLU, and the others `activation`.
  void mobile_net(const std::vector<int64_t>& strides, size_t relu_groups, const char* activation,
                  const Excitation& excitation) {
    if (is_wanted()) {
      normalize(config_.at("pretrained_cfg"));
      x_ = add(activation, {conv(x_, "conv_stem", "bn1", 2)});
    }
    for (size_t group = 0; group < strides.size(); ++group) {
      if (strides[group] == 2) ++stage_;  // Each halving of the image starts a stage.
      if (!is_wanted()) continue;
      const char* const group_activation = group < relu_groups ? "relu" : activation;
      for (const std::string& p : blocks(fmt::format("blocks.{}.", group), "bn1.weight")) {
        const bool is_plain_convolution = file_.contains(p + "conv.weight");
        const int64_t stride = p.ends_with(".0.") ? strides[group] : 1;
        if (is_plain_convolution)
          x_ = add(group_activation, {conv(x_, p + "conv", p + "bn1")});
        else
          inverted_residual(p, stride, group_activation, excitation);
      }
    }
  }

  /// Adds the block with the prefix `p`: an optional expansion, a depthwise convolution, and a projection.
  void inverted_residual(const std::string& p, int64_t stride, const char* activation, const Excitation& excitation) {
    const bool expands = file_.contains(p + "conv_pwl.weight");
    Value y = expands ? add(activation, {conv(x_, p + "conv_pw", p + "bn1")}) : x_;
    y = add(activation, {conv(y, p + "conv_dw", p + (expands ? "bn2" : "bn1"), stride)});
    if (file_.contains(p + "se.conv_reduce.weight")) y = squeeze_and_excite(y, p, excitation);
    y = conv(y, p + (expands ? "conv_pwl" : "conv_pw"), p + (expands ? "bn3" : "bn2"));
    const bool has_skip = stride == 1 && graph_.shape(y) == graph_.shape(x_);
    x_ = has_skip ? add("add", {y, x_}) : y;
  }

  /// Scales each channel of `x` by a gate that is computed from the means of all channels (Hu et al. 2018).
  Value squeeze_and_excite(Value x, const std::string& p, const Excitation& excitation) {
    const Value mean = add("adaptive_avg_pool2d", {x}, {{"output_size", 1}});
    const Value squeezed = add(excitation.squeeze, {conv(mean, p + "se.conv_reduce")});
    const Value gate = add(excitation.gate, {conv(squeezed, p + "se.conv_expand")});
    return add("mul", {x, gate});
  }

  /// Adds the wanted stages of DINOv2 (Oquab et al. 2024). Stage 0 embeds the patches as tokens, and each later stage
  /// has a quarter of the transformer blocks.
  void dinov2() {
    if (is_wanted()) {
      normalize({{"mean", {0.485, 0.456, 0.406}}, {"std", {0.229, 0.224, 0.225}}});
      x_ = conv(x_, "embeddings.patch_embeddings.projection", "", config_.at("patch_size"), /*pads=*/false);
      LayerSpec tokens = part("tokens", "embeddings");
      tokens.values = [file = file_, patches = graph_.shape(x_)] { return Arrays{position_embeddings(file, patches)}; };
      x_ = graph_.add(tokens, std::make_unique<Tokens>(), {x_});
    }
    const std::vector<std::string> layers = blocks("encoder.layer.", "norm1.weight");
    for (size_t i = 0; i < layers.size(); ++i) {
      stage_ = 1 + static_cast<int64_t>(kLastStage * i / layers.size());
      if (!is_wanted()) continue;
      const std::string& p = layers[i];
      Value y = layer_norm(x_, p + "norm1");
      const std::string attention = p + "attention.attention.";
      y = add("scaled_dot_product_attention",
              {linear(y, attention + "query"), linear(y, attention + "key"), linear(y, attention + "value")},
              {{"num_heads", config_.at("num_attention_heads").get<double>()}});
      x_ = add("add", {linear(y, p + "attention.output.dense", p + "layer_scale1.lambda1"), x_});
      y = add("gelu", {linear(layer_norm(x_, p + "norm2"), p + "mlp.fc1")});
      x_ = add("add", {linear(y, p + "mlp.fc2", p + "layer_scale2.lambda1"), x_});
    }
    if (last_ == kLastStage) x_ = layer_norm(x_, "layernorm");
  }

  // ---- Layers ---------------------------------------------------------------------------------------------------

  bool is_wanted() const { return first_ <= stage_ && stage_ <= last_; }

  /// Returns the prefixes `group` + "0.", `group` + "1.", ... of the consecutive blocks that have the tensor `member`.
  /// Throws if there is no such block.
  std::vector<std::string> blocks(const std::string& group, const char* member) const {
    file_.at(group + "0." + member);
    std::vector<std::string> prefixes;
    while (true) {
      const std::string prefix = fmt::format("{}{}.", group, prefixes.size());
      if (!file_.contains(prefix + member)) return prefixes;
      prefixes.push_back(prefix);
    }
  }

  LayerSpec part(const char* type, const std::string& module, std::map<std::string, double> numbers = {}) const {
    LayerSpec spec(type, std::move(numbers), module.empty() ? spec_.where : spec_.where + ", " + module);
    spec.frozen = true;
    spec.prefix = spec_.prefix + module + ".";
    return spec;
  }

  Value add(const char* type, std::vector<Value> inputs, std::map<std::string, double> numbers = {}) {
    return graph_.add(part(type, "", std::move(numbers)), std::move(inputs));
  }

  /// Returns the shape of a module's weight.
  std::vector<int64_t> weight_shape(const std::string& module, size_t rank) const {
    const std::vector<int64_t>& shape = file_.at(module + ".weight").shape;
    if (shape.size() != rank || std::ranges::count(shape, 0) > 0)
      fail(ErrorCode::kData, "expected {}.weight to have {} dimensions that are not empty", module, rank);
    return shape;
  }

  /// Throws Error(kUsage) unless `x` has as many channels as `module` takes.
  void check_channels(Value x, const std::string& module, int64_t channels) const {
    if (graph_.shape(x).channels != channels)
      fail(ErrorCode::kUsage, "{}: {} expects {} channels, got {}; stage {} takes the output of the stage before it",
           spec_.where, module, channels, graph_.shape(x).text(), first_);
  }

  /// Maps gray or RGB images in [-1, 1] to RGB with the model's "mean" and "std", and resizes them.
  void normalize(const nlohmann::json& statistics) {
    const int64_t channels = graph_.shape(x_).channels;
    if (channels != 1 && channels != 3)
      fail(ErrorCode::kUsage,
           "{}: expected images with 1 or 3 channels, got {}; do without the model, or read images with an alpha "
           "channel as RGB",
           spec_.where, graph_.shape(x_).text());
    // A 1 x 1 convolution computes ((x + 1) / 2 - mean) / std. With gray images, all three outputs read channel 0.
    Arrays values{std::vector<float>(3 * channels), std::vector<float>(3)};  // weight [3, channels] and bias [3]
    for (int64_t c = 0; c < 3; ++c) {
      const float mean = statistics.at("mean").at(c);
      const float deviation = statistics.at("std").at(c);
      values[0][c * channels + c % channels] = 0.5f / deviation;
      values[1][c] = (0.5f - mean) / deviation;
    }
    LayerSpec spec = part("conv2d", "normalize", {{"out_channels", 3}, {"kernel_size", 1}});
    spec.values = [values] { return values; };
    x_ = graph_.add(spec, {x_});
    if (!spec_.numbers.contains("size")) return;
    const Size2d size = spec_.pair("size");
    LayerSpec resize = part("interpolate", "", {{"size", size.height}, {"size.1", size.width}});
    resize.texts["mode"] = "bilinear";
    x_ = graph_.add(resize, {x_});
  }

  /// Adds the convolution `module`. If `norm` names a batch norm, that is folded into the convolution's weight and
  /// bias.
  Value conv(Value x, const std::string& module, const std::string& norm = "", int64_t stride = 1, bool pads = true) {
    const std::vector<int64_t> shape = weight_shape(module, 4);
    if (shape[2] != shape[3])
      fail(ErrorCode::kData, "expected a square kernel in {}, found {} x {}", module, shape[2], shape[3]);
    const int64_t groups = module.ends_with("conv_dw") ? shape[0] : 1;
    check_channels(x, module, groups * shape[1]);
    LayerSpec spec = part("conv2d", module,
                          {{"out_channels", shape[0]},
                           {"kernel_size", shape[2]},
                           {"stride", stride},
                           {"padding", pads ? shape[2] / 2 : 0},
                           {"groups", groups}});
    spec.values = [file = file_, module, norm, n = shape[0]] {
      if (norm.empty()) return Arrays{read(file, module + ".weight"), read(file, module + ".bias", n)};
      constexpr double kEpsilon = 1e-5;
      std::vector<float> scale = read(file, norm + ".weight", n);
      std::vector<float> bias = read(file, norm + ".bias", n);
      const std::vector<float> mean = read(file, norm + ".running_mean", n);
      const std::vector<float> var = read(file, norm + ".running_var", n);
      for (int64_t i = 0; i < n; ++i) {
        scale[i] = static_cast<float>(scale[i] / std::sqrt(var[i] + kEpsilon));
        bias[i] -= scale[i] * mean[i];
      }
      return Arrays{scale_rows(read(file, module + ".weight"), scale), bias};
    };
    return graph_.add(spec, {x});
  }

  /// Adds the linear layer `module`, applied to each token. If `scale` names a LayerScale tensor, that is folded in.
  Value linear(Value x, const std::string& module, const std::string& scale = "") {
    const std::vector<int64_t> shape = weight_shape(module, 2);
    check_channels(x, module, shape[1]);
    LayerSpec spec = part("linear", module, {{"out_features", shape[0]}, {"channels_last", true}});
    spec.values = [file = file_, module, scale, n = shape[0]] {
      Arrays values{read(file, module + ".weight"), read(file, module + ".bias", n)};
      if (!scale.empty())
        for (std::vector<float>& array : values) array = scale_rows(std::move(array), read(file, scale, n));
      return values;
    };
    return graph_.add(spec, {x});
  }

  Value layer_norm(Value x, const std::string& module) {
    check_channels(x, module, weight_shape(module, 1)[0]);
    LayerSpec spec = part("layer_norm", module, {{"eps", config_.at("layer_norm_eps").get<double>()}});
    spec.values = [file = file_, module] {
      return Arrays{read(file, module + ".weight"), read(file, module + ".bias")};
    };
    return graph_.add(spec, {x});
  }

  // ---- Weights --------------------------------------------------------------------------------------------------

  /// Returns a tensor of float32, which must have `size` values if that is given.
  static std::vector<float> read(const SafetensorsFile& file, const std::string& name, int64_t size = 0) {
    return file.at(name, "F32", size > 0 ? std::vector{size} : file.at(name).shape).values<float>();
  }

  static std::vector<float> scale_rows(std::vector<float> matrix, const std::vector<float>& scale) {
    const size_t columns = matrix.size() / scale.size();
    for (size_t row = 0; row < scale.size(); ++row)
      for (size_t i = row * columns; i < (row + 1) * columns; ++i) matrix[i] *= scale[row];
    return matrix;
  }

  /// Returns the position embeddings [1 + patches, C] for the layer Tokens. The first row includes the class token. The
  /// other rows are resized bicubically to the grid of `patches`, as in the transformers library.
  static std::vector<float> position_embeddings(const SafetensorsFile& file, const Shape& patches) {
    const std::string name = "embeddings.position_embeddings";
    const int64_t C = patches.channels;
    const int64_t rows = static_cast<int64_t>(file.at(name).bytes / sizeof(float)) / C;
    const int64_t side = std::max<int64_t>(1, std::llround(std::sqrt(rows)));
    const std::vector<float> stored = file.at(name, "F32", {1, 1 + side * side, C}).values<float>();
    std::vector<float> result = file.at("embeddings.cls_token", "F32", {1, 1, C}).values<float>();
    for (int64_t c = 0; c < C; ++c) result[c] += stored[c];
    const std::shared_ptr<Device> cpu = open_device("cpu", 1);
    TensorBuffer from(cpu, 1, 1, {side, side, C});
    TensorBuffer to(cpu, 1, 1, patches);
    from.set(std::span(stored).subspan(C));
    cpu->run(ops::Resize{.mode = ops::Resize::Mode::kBicubic,
                         .antialias = false,
                         .replicas = 1,
                         .batch = 1,
                         .height = side,
                         .width = side,
                         .channels = C,
                         .out_height = patches.height,
                         .out_width = patches.width,
                         .x = from.view().block(),
                         .y = to.view().block(),
                         .backwards = false,
                         .intra_op = false});
    std::ranges::copy(to.host(), std::back_inserter(result));
    return result;
  }

  const LayerSpec& spec_;
  GraphBuilder& graph_;
  const nlohmann::json config_;
  const SafetensorsFile file_;
  const int64_t first_;  // first stage to add
  const int64_t last_;   // last stage to add
  int64_t stage_ = 0;
  Value x_;  // the output so far
};

Value expand_pretrained(const LayerSpec& spec, const std::vector<Value>& inputs, GraphBuilder& graph) {
  if (!spec.texts.contains("model"))
    fail(ErrorCode::kUsage, "{} needs \"model\", a name on the Hugging Face Hub or a folder", spec.where);
  const ModelFiles files = graph.find_model(spec);
  try {
    return Backbone(spec, files, inputs.front(), graph).build();
  } catch (const nlohmann::json::exception& error) {
    fail(ErrorCode::kData, "cannot load the model {}: its config.json is invalid: {}", files.name, error.what());
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kData) throw;
    fail(ErrorCode::kData, "cannot load the model {}: {}", files.name, error.what());
  }
}

const LayerRegistration pretrained_registration{
    {.name = "pretrained",
     .numbers = {"first_stage", "last_stage", "size"},
     .description =
         "Applies stages of a frozen pretrained network, in a discriminator. Stage 0 takes gray or RGB images "
         "in [-1, 1], and each stage halves their size. Options: model (a name on the Hugging Face Hub or a "
         "folder, required), first_stage = 0, last_stage = 4, size (pixels; resizes the images first).",
     .example = R"({layer = "pretrained", model = "timm/resnet18.a1_in1k", last_stage = 2})",
     .torch = "timm.create_model(\"resnet18.a1_in1k\", pretrained=True, features_only=True).eval()(normalize(x))[2]",
     .texts = {"model"},
     .expand = expand_pretrained}};

}  // namespace
}  // namespace agon
