#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "engine/nn/layer.h"

namespace agon {

/// Initial weights. kGlorot: uniform +-sqrt(6 / (fan_in + fan_out)), biases 0 (Keras, what MD-GAN's authors used);
/// kTorch: uniform +-1/sqrt(fan_in), biases too (PyTorch); kNormal: N(0, 0.02), biases 0 (DCGAN).
enum class Init { kGlorot, kTorch, kNormal };

/// An architecture: a checked list of layers with their shapes and the place of every weight. Immutable; holds no
/// weights.
class Network {
 public:
  /// The most layers that a network may have, inner ones included, because a pass numbers its layers' random draws.
  static constexpr uint32_t kMaxLayers = 256;

  struct Step {
    std::shared_ptr<Layer> layer;
    std::string kind;
    std::string where;  ///< LayerSpec::where
    int64_t index;      ///< in the list of layers: PyTorch's name in nn.Sequential
    uint32_t number;    ///< in a pass, where the layers inside a layer follow it
    Shape in, out;
    std::vector<Parameter> parameters;
    std::vector<int64_t> offsets;  ///< of each parameter within its arena (weights or state)
    bool view;                     ///< nothing to compute

    /// "3.weight": as PyTorch calls it.
    std::string name_of(const Parameter& parameter) const;
  };

  /// Builds from layer specs; `name` appears in error messages ("generator").
  Network(std::string name, const Shape& input, const std::vector<LayerSpec>& layers);

  const std::string& name() const { return name_; }
  const Shape& input() const { return input_; }
  const Shape& output() const;
  const std::vector<Step>& steps() const { return steps_; }
  int64_t parameters() const { return parameters_; }  ///< P, floats per replica
  int64_t state() const { return state_; }            ///< running statistics, floats per replica
  int64_t table_parameters() const;                   ///< the part of P in the class embedding, reported apart
  /// The first layer of which this is true, or null; those inside a layer come before it.
  const Step* find(const std::function<bool(const Step&)>& is) const;
  bool takes_labels() const { return takes_labels_; }
  const Step* curved_layer() const;  ///< the first that is not piecewise linear, or null
  /// Adds all layers to an ONNX graph that has their parameters under `prefix`. Error(kUsage) naming a layer that has
  /// no counterpart there.
  std::string add_to(OnnxGraph& graph, std::string x, const std::string& prefix = "") const;
  uint32_t layers() const { return layers_; }  ///< inner ones included
  /// Identity of the architecture, for checkpoints: same layers, same shapes.
  std::string fingerprint(const std::string& separator = "; ") const;

 private:
  std::string name_;
  Shape input_;
  std::vector<Step> steps_;
  int64_t parameters_ = 0, state_ = 0;
  uint32_t layers_ = 0;
  bool takes_labels_ = false;
};

/// Reads a layer list as it stands in TOML: strings ("tanh", "leaky_relu 0.2", "dense 512") or tables
/// ({layer = "conv2d", filters = 16, kernel = 3, stride = 2, pad = 1}), which may have such lists in them. `heads` is
/// what `units = "heads"` stands for.
std::vector<LayerSpec> parse_layers(const nlohmann::json& list, const std::string& network, int64_t heads);

/// A pair of networks by name (engine/nn/architectures.cpp): "mnist-mlp", "mnist-cnn", "cifar10-cnn", "celeba-cnn",
/// "ring-mlp",
/// ...
struct Architecture {
  std::string name;
  std::string description;
  std::string generator;  ///< its layers, as a JSON list
  std::string discriminator;
};
const std::vector<Architecture>& architectures();
const Architecture& architecture(const std::string& name);  ///< throws Error(kUsage) naming the nearest

}  // namespace agon
