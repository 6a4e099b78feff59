#include "engine/nn/graph/model_file.h"

#include <algorithm>
#include <nlohmann/json.hpp>
#include <set>

#include "engine/io/untrusted_json.h"
#include "engine/nn/graph/blur_filter.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/nn/graph/model_limits.h"
#include "engine/nn/graph/torch_layout.h"
#include "engine/text.h"

namespace agon {

namespace {

/// Returns the inputs that describe_model() has recorded in `file`.
std::vector<Network::Input> read_inputs(const SafetensorsFile& file) {
  constexpr int64_t kMaxInputs = 64;
  constexpr int64_t kMaxSize = 1 << 24;
  constexpr int64_t kMaxValues = int64_t{1} << 31;
  std::vector<Network::Input> inputs;
  const std::vector<UntrustedJson> names =
      UntrustedJson::parse(file.metadata("inputs"), "its inputs").list(1, kMaxInputs);
  const std::vector<UntrustedJson> shapes =
      UntrustedJson::parse(file.metadata("input_shapes"), "its input_shapes").list(std::ssize(names));
  for (size_t i = 0; i < names.size(); ++i) {
    const std::vector<int64_t> sizes = shapes[i].integers(3, 1, kMaxSize);  // in PyTorch's order
    const Shape shape{.height = sizes[1], .width = sizes[2], .channels = sizes[0]};
    if (shape.height * shape.width > kMaxValues / shape.channels) shapes[i].reject("at most 2^31 values");
    inputs.push_back({one_line(names[i].text(/*max_bytes=*/200)), shape});
  }
  return inputs;
}

ModelFiles refuse_pretrained(const std::string& name) {
  fail(ErrorCode::kData,
       "its layers need the pretrained model \"{:.200}\", which a file may not ask for; build the network in a "
       "program, and "
       "load() the file there",
       one_line(name));
}

bool takes_image_condition(const Network& network) {
  const Shape& last = network.input(network.inputs() - 1);
  const Shape& out = network.output();
  return !last.flat() && last.height == out.height && last.width == out.width;
}

/// Returns true for a PyTorch buffer that loading can ignore: batch norm's counter, or the filter that StyleGAN2's
/// modules store, if it equals that of the layer "blur".
bool is_redundant(const SafeTensor& tensor) {
  if (!tensor.name.ends_with(".resample_filter")) return tensor.name.ends_with("num_batches_tracked");
  return tensor.floats() == blur_filter();
}

/// Returns the prefix under which `file` holds the parameters of `network`: `prefix`, or a longer one. Throws
/// Error(kData) if a tensor is missing or unexpected, like load_state_dict() with strict=True.
std::string match_tensor_names(const SafetensorsFile& file, const std::string& path, const Network& network,
                               std::string prefix) {
  std::set<std::string> expected;
  std::set<std::string> found;
  for (const Network::Node& node : network.nodes())
    for (const Parameter& parameter : node.parameters)
      if (!node.spec.values) expected.insert(node.name_of(parameter));
  for (const SafeTensor& tensor : file.tensors())
    if (tensor.name.starts_with(prefix) && !is_redundant(tensor)) found.insert(tensor.name);
  // Detect a further prefix, such as "module.", by comparing the first name of each sorted set.
  if (!found.empty() && !expected.empty() && found.begin()->ends_with("." + *expected.begin()))
    prefix = found.begin()->substr(0, found.begin()->size() - expected.begin()->size());
  // Remove the matching names from both sets. That leaves the missing and the unexpected tensors.
  std::erase_if(expected, [&](const std::string& name) { return found.erase(prefix + name); });
  const auto summarize = [](const std::set<std::string>& names) {
    return names.empty() ? "none" : fmt::format("{}, such as \"{}\"", names.size(), *names.begin());
  };
  if (std::ranges::any_of(found, [](const std::string& name) { return name.ends_with(".weight_orig"); }))
    fail(ErrorCode::kData,
         "{} is from PyTorch's older spectral_norm; rename weight_orig, weight_u and weight_v to "
         "parametrizations.weight.original, .0._u and .0._v",
         path);
  if (!expected.empty() || !found.empty())
    fail(ErrorCode::kData,
         "{} does not fit the {}. Missing tensors: {}. Unexpected ones: {}. Give each layer the name of its module, as "
         "in \"linear 10 name=fc1\", and pass a prefix if the file holds several models",
         path, network.name(), summarize(expected), summarize(found));
  return prefix;
}

}  // namespace

FileKind model_kind(const Network& network) {
  // A generator takes a latent vector, an image as its condition, or both, and returns more than a score.
  const size_t generator_inputs = (network.input().flat() ? 1 : 0) + (takes_image_condition(network) ? 1 : 0);
  const bool is_generator = network.inputs() == generator_inputs && network.output().size() > 1;
  return is_generator ? FileKind::kGenerator : FileKind::kModel;
}

ModelMetadata describe_model(const Network& network) {
  std::vector<std::string> inputs;
  std::vector<std::array<int64_t, 3>> shapes;
  for (size_t i = 0; i < network.inputs(); ++i) {
    inputs.push_back(network.values()[i].name);
    shapes.push_back({network.input(i).channels, network.input(i).height, network.input(i).width});
  }
  const Network::Node* const labeled = network.find([](const Network::Node& node) { return node.traits.classes > 0; });
  const Shape& first = network.input();
  const Shape& last = network.input(inputs.size() - 1);
  ModelMetadata metadata{{"layers", network.layer_list()},
                         {"inputs", json_text(inputs)},
                         {"input_shapes", json_text(shapes)},
                         {"latent", std::to_string(first.flat() ? first.channels : 0)},
                         {"classes", std::to_string(labeled ? labeled->traits.classes : 0)}};
  if (takes_image_condition(network))
    metadata.insert({{"condition_channels", std::to_string(last.channels)},
                     {"height", std::to_string(last.height)},
                     {"width", std::to_string(last.width)}});
  return metadata;
}

std::string member_prefix(size_t member, size_t members) {
  return members == 1 ? "" : fmt::format("members.{}.", member);
}

void write_model_file(const std::string& path, FileKind kind, const Network& network,
                      const std::vector<GeneratorWeights>& members, const ModelMetadata& metadata) {
  std::vector<TorchArray> arrays = frozen_to_torch(network);
  for (size_t i = 0; i < members.size(); ++i)
    for (TorchArray& array : to_torch(network, members[i].weights, members[i].state)) {
      array.name.insert(0, member_prefix(i, members.size()));
      arrays.push_back(std::move(array));
    }
  SafetensorsWriter writer(kind);
  for (const auto& [key, value] : metadata)
    if (!value.empty()) writer.metadata(key, value);
  for (const TorchArray& array : arrays) writer.add(array.name, "F32", array.shape, array.values.data());
  writer.write(path);
}

std::shared_ptr<const Network> read_network(const std::string& path) {
  const SafetensorsFile file = SafetensorsFile::open(path);
  if (file.kind() != FileKind::kGenerator && file.kind() != FileKind::kModel)
    fail(ErrorCode::kData,
         "expected a file of Model::save() or a run's model, but {} is another kind; for weights from PyTorch, build "
         "the "
         "network and call load()",
         path);
  if (!file.metadata("mixture").empty())
    fail(ErrorCode::kData, "expected one network, but {} holds a mixture of generators; use agon sample or agon export",
         path);
  file.verify();
  try {
    // The network gets a copy of the frozen values, so that it does not keep the file mapped. That copy is made only
    // after check_untrusted() has accepted the sizes.
    const auto frozen = std::make_shared<std::vector<float>>();
    const auto network = std::make_shared<const Network>(
        "model", read_inputs(file), parse_layers(parse_untrusted_json(file.metadata("layers")), "model", 1),
        NetworkOptions{.frozen_values = [frozen](const Network&) { return *frozen; }, .find_model = refuse_pretrained});
    check_untrusted(network, file);
    *frozen = frozen_from_torch(*network, file);
    return network;
  } catch (const Error& error) {
    fail(ErrorCode::kData, "{}: {}", path, error.what());
  }
}

GeneratorWeights read_model_file(const std::string& path, const Network& network, std::string prefix) {
  if (path.ends_with(".pt") || path.ends_with(".pth"))
    fail(ErrorCode::kData,
         "expected a safetensors file, got {}; write one with safetensors.torch.save_file(model.state_dict(), path)",
         path);
  const SafetensorsFile file = SafetensorsFile::open(path);
  file.verify();
  prefix = match_tensor_names(file, path, network, prefix);

  GeneratorWeights model;
  from_torch(network, file, model.weights, model.state, prefix);
  if (!model.is_finite()) fail(ErrorCode::kData, "{} has a weight that is NaN or infinite", path);
  // Frozen parameters belong to the network, which other models share, so the file may only repeat them.
  for (const TorchArray& array : frozen_to_torch(network))
    if (file.at(prefix + array.name).floats() != array.values)
      fail(ErrorCode::kData,
           "cannot load \"{}\" of {} into a frozen layer; put such layers into a model of their own, with {{.trains = "
           "false}}",
           array.name, path);
  return model;
}

}  // namespace agon
