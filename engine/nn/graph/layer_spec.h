#pragma once

#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include <memory>
#include <nlohmann/json_fwd.hpp>

#include "engine/nn/graph/tensor.h"

namespace agon {

/// Holds the arguments of a layer or of a term of the objective. All methods throw Error(kUsage), naming `where`, if an
/// argument is missing, of the wrong type or out of range.
struct Arguments {
  std::string where;  ///< location for error messages: generator.layers[3] "conv2d"
  /// Booleans are 0 or 1. The second number of a pair is under the key followed by ".1".
  std::map<std::string, double> numbers = {};
  std::map<std::string, std::string> texts = {};
  /// The table from which the arguments were parsed, or null. If `records_defaults` is set, as while a Network builds
  /// the layer, the getters add each default value that they use to this table.
  std::shared_ptr<nlohmann::json> table = {};
  bool records_defaults = false;

  /// Stores a number, a boolean, a pair of numbers or a string.
  void set(const std::string& key, const nlohmann::json& value);
  /// Checks that every argument is one of the given keys and has the right type. The error for an unknown key suggests
  /// the closest known one.
  void check(const std::vector<std::string>& number_keys, const std::vector<std::string>& text_keys) const;

  /// Returns a number, or `fallback` if it is missing.
  double number(const std::string& key, std::optional<double> fallback = {}) const;
  /// Returns a number in [min, max].
  double number(const std::string& key, std::optional<double> fallback, double min, double max) const;
  /// Returns a boolean.
  bool flag(const std::string& key, bool fallback) const;
  /// Returns an integer in [min, 2^24].
  int64_t integer(const std::string& key, std::optional<int64_t> fallback = {}, int64_t min = 1) const;
  /// Returns a height and a width, given as a pair of integers or as one for both.
  Size2d pair(const std::string& key, std::optional<int64_t> fallback = {}, int64_t min = 1) const;
  /// Returns the index of a string in `choices`, or 0 if it is missing.
  size_t choice(const std::string& key, const std::vector<std::string>& choices) const;
};

/// Holds one parsed entry of a layer list, such as {layer = "conv2d", out_channels = 16, kernel_size = 3}.
struct LayerSpec : Arguments {
  /// Creates a spec that takes the output of the previous layer.
  LayerSpec(std::string type, std::map<std::string, double> numbers, std::string where)
      : Arguments{std::move(where), std::move(numbers)}, type(std::move(type)) {}

  std::string type;                 ///< registered name, such as "conv2d"
  std::string name;                 ///< names the output, and the module in the state_dict; empty: use the index
  std::vector<std::string> inputs;  ///< names of layers or of the network's inputs; empty: the previous layer
  bool is_output = false;           ///< an output of the network, beside the last layer
  bool frozen = false;              ///< see Parameter::frozen; it also runs in evaluation mode
  /// If set, it replaces Init: weights and embeddings start normal with a standard deviation of init_gain /
  /// sqrt(fan_in), and biases at 0.
  std::optional<double> init_gain;
  /// Nested layer lists by key: "body", "shortcut". A list of lists is stored as "branches.0", "branches.1", ...
  std::map<std::string, std::vector<LayerSpec>> lists;
  /// Loads the parameters, in PyTorch's layout, of a frozen layer that is a part of a pretrained network.
  std::function<std::vector<std::vector<float>>()> values;

  // Set by Network.

  std::string prefix;         ///< prefix of the layer's keys in the state_dict: "3.body.0."
  std::vector<Shape> shapes;  ///< shape of each input
  Shape in;                   ///< shape of the first input
};

}  // namespace agon
