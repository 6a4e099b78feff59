// Reads and writes generator.safetensors, and exports to ONNX.
#include <algorithm>
#include <cmath>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/generator/generator.h"
#include "algorithms/generator/teacher.h"
#include "datasets/rounded_statistics.h"
#include "engine/io/folder.h"
#include "engine/io/safetensors.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_file.h"
#include "engine/nn/graph/model_limits.h"
#include "engine/nn/graph/onnx_export.h"
#include "engine/nn/graph/torch_layout.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

int64_t metadata_integer(const SafetensorsFile& file, const std::string& key, int64_t min, int64_t max) {
  const std::string text = file.metadata(key);
  char* end = nullptr;
  const long long value = std::strtoll(text.c_str(), &end, 10);
  if (text.empty() || *end != '\0' || value < min || value > max)
    fail(ErrorCode::kData, "{} has the metadata {} = \"{}\", expected an integer from {} to {}", file.path(), key, text,
         min, max);
  return value;
}

/// Returns the relative weights in the metadata entry `key`, or none if there is no such entry.
std::vector<double> read_relative_weights(const SafetensorsFile& file, const std::string& key) {
  const std::string text = file.metadata(key);
  if (text.empty()) return {};
  try {
    const auto weights = parse_json(text).get<std::vector<double>>();
    const auto valid = [](double weight) { return weight >= 0 && std::isfinite(weight); };
    if (std::ranges::all_of(weights, valid) && std::accumulate(weights.begin(), weights.end(), 0.0) > 0) return weights;
  } catch (const nlohmann::json::exception&) {  // reported below
  }
  fail(ErrorCode::kData, "{} has the metadata {} = \"{:.200}\", expected a list of non-negative weights", file.path(),
       key, text);
}

/// Builds spec.network from the layer list in `file`, for the inputs that `spec` already describes. Throws Error(kData)
/// if the list is invalid, or if the sizes are implausible; see read_sampling_spec().
void read_generator_network(const SafetensorsFile& file, int64_t chunk_values, SamplingSpec& spec) {
  const std::string& path = file.path();
  try {
    const auto layers = parse_layers(file.metadata_json("layers"), "generator", 1 + spec.classes);
    std::vector<Network::Input> inputs = spec.inputs();
    const std::vector<std::string> names = file.names("inputs");
    for (size_t i = 0; i < std::min(inputs.size(), names.size()); ++i) inputs[i].name = one_line(names[i]);
    spec.network = std::make_shared<Network>(
        "generator", inputs, layers,
        NetworkOptions{.frozen_values = [file](const Network& network) { return frozen_from_torch(network, file); }});
    const int64_t weight_count =
        check_untrusted(spec.network, file, std::max<int64_t>(1, std::ssize(read_relative_weights(file, "mixture"))));
    // Commands allocate memory for many samples and for each class, so a small file must not claim huge sizes.
    if (spec.network->output().size() > chunk_values + 16 * weight_count || spec.classes > weight_count)
      fail(ErrorCode::kData, "its {} weights are too few for samples of {} in {} classes", weight_count,
           spec.network->output().text(), spec.classes);
    if (const Shape& out = spec.network->output();
        spec.condition_channels > 0 && Size2d(out.height, out.width) != Size2d(spec.sample.height, spec.sample.width))
      fail(ErrorCode::kData, "the generator outputs {} for a condition of {}", out.text(), spec.condition()->text());
  } catch (const nlohmann::json::exception& error) {
    fail(ErrorCode::kData, "{}: cannot parse the layer list in its metadata ({})", path, error.what());
  } catch (const Error& error) {
    fail(ErrorCode::kData, "{}: {}", path, error.what());
  }
}

/// Parses the untrusted metadata of a generator file, and builds its network. Throws Error(kData) if they are invalid,
/// or if a sample would be implausibly large for the number of weights. Up to `chunk_values` values are always
/// accepted.
SamplingSpec read_sampling_spec(const SafetensorsFile& file, int64_t chunk_values) {
  const std::string& path = file.path();
  SamplingSpec spec;
  spec.latent = metadata_integer(file, "latent", 0, 1 << 24);
  spec.classes = metadata_integer(file, "classes", 0, 1 << 24);
  spec.class_names = file.names("class_names");
  spec.provenance = file.metadata("provenance");
  spec.pixels = PixelInfo::from_json(file.metadata("pixels"), path);
  spec.annotations = AnnotationInfo::from_json(file.metadata("annotations"), path);
  spec.has_teacher = !file.metadata("teacher").empty();
  if (!file.metadata("iterations_planned").empty()) {
    spec.iterations_planned = metadata_integer(file, "iterations_planned", 1, INT64_MAX);
    spec.iterations_done = metadata_integer(file, "iterations_done", 0, spec.iterations_planned);
  }
  if (!file.metadata("cut_from").empty()) {
    spec.cut_from = metadata_integer(file, "cut_from", 1, INT64_MAX);
    spec.cut_to = metadata_integer(file, "cut_to", 0, spec.cut_from);
  }
  if (!file.metadata("trained_images").empty())
    spec.trained_part = {metadata_integer(file, "trained_images", 0, INT64_MAX),
                         metadata_integer(file, "trained_sites", 0, INT64_MAX)};
  spec.class_frequencies = read_relative_weights(file, "class_frequencies");
  if (!spec.class_frequencies.empty() && std::ssize(spec.class_frequencies) != spec.classes)
    fail(ErrorCode::kData, "{}: expected {} class_frequencies, found {}", path, spec.classes,
         spec.class_frequencies.size());
  if (!file.metadata("condition_channels").empty())
    spec.condition_channels = metadata_integer(file, "condition_channels", 1, 1 << 16);
  if (spec.condition_channels > 0 && (spec.has_teacher || spec.annotations != AnnotationInfo()))
    fail(ErrorCode::kData, "{}: its metadata have condition_channels beside masks, attributes or a teacher", path);
  if (spec.condition_channels > 0) {  // The size of the condition, an input, is needed to build the network.
    spec.sample = {metadata_integer(file, "height", 1, 1 << 16), metadata_integer(file, "width", 1, 1 << 16)};
  }
  read_generator_network(file, chunk_values, spec);
  // A sample has the channels of its condition, but not those of its mask.
  spec.sample = spec.network->output();
  if (spec.sample.channels <= spec.generated_mask_channels())
    fail(ErrorCode::kData, "{}: the generator outputs {}, too few channels for its masks", path, spec.sample.text());
  spec.sample.channels += spec.condition_channels - spec.generated_mask_channels();
  spec.units =
      SampleUnits::from_json(file.metadata("units"), spec.sample.channels, spec.sample.height, spec.sample.width, path);
  spec.is_float = !spec.units.empty() || spec.sample == Shape{1, 1, 2};  // Only points in a plane are not scaled.
  return spec;
}

/// Adds nodes that compute a number in [0, 1) for each sample of `shape`, with which a mixture selects its member. The
/// graph has no random numbers of its own, so this is frac(4096 * noise[0]), which is nearly uniform and too fine to
/// have a visible effect on the image.
std::string onnx_uniform_from_noise(OnnxGraph& graph, const Shape& shape) {
  const std::string first = graph.node("Gather", {"noise", graph.constant("first", {0})}, {{"axis", int64_t{1}}});
  const std::string digits = graph.node("Mul", {first, graph.constant("shift", {1}, std::vector<float>{4096})});
  const std::string u = graph.node("Sub", {digits, graph.node("Floor", {digits})});
  return shape.flat() ? u : graph.as_image(u);
}

/// Records in the graph's metadata how the training images were read, where they came from, and if training ended
/// early.
void add_onnx_run_metadata(OnnxGraph& graph, const SamplingSpec& spec) {
  if (!spec.pixels.empty()) graph.metadata("pixels", spec.pixels.to_json());
  if (!spec.provenance.empty()) graph.metadata("provenance", spec.provenance);
  if (spec.iterations_planned > 0)
    graph.metadata("unfinished", fmt::format("{} of {} iterations", spec.iterations_done, spec.iterations_planned));
  if (spec.cut_from > 0)
    graph.metadata("cut_by_deadline", fmt::format("to {} of {} iterations", spec.cut_to, spec.cut_from));
}

}  // namespace

Generator Generator::open(std::shared_ptr<Device> device, const std::string& path, bool with_teacher) {
  const SafetensorsFile file = SafetensorsFile::open(path);
  if (file.kind() == FileKind::kModel)
    fail(ErrorCode::kData,
         "{} holds no generator; expected a network that takes a latent vector, an image of its output's size, or both "
         "in this order, and classes only by a layer such as concatenate_class. agon export takes any network, and "
         "agon sample "
         "--conditions DIR --out DIR/ any from an image to an image",
         path);
  if (file.kind() != FileKind::kGenerator)
    fail(ErrorCode::kData, "{} is not an agon generator file; expected the generator.safetensors of a run", path);
  file.verify();
  SamplingSpec spec = read_sampling_spec(file, kChunkValues);
  std::vector<MixtureComponent> mixture;
  std::vector<double> mixture_weights = read_relative_weights(file, "mixture");
  if (mixture_weights.empty()) mixture_weights = {1};
  for (size_t i = 0; i < mixture_weights.size(); ++i) {
    GeneratorWeights& generator = mixture.emplace_back(MixtureComponent{{}, mixture_weights[i]}).generator;
    from_torch(*spec.network, file, generator.weights, generator.state, member_prefix(i, mixture_weights.size()));
  }
  Generator generator(std::move(device), std::move(spec));
  generator.set(std::move(mixture));
  std::shared_ptr<Teacher> teacher;
  const std::string teacher_file =
      with_teacher && generator.spec_.has_teacher ? Folder::holding(path) / kTeacherFile : "";
  if (!teacher_file.empty()) {
    const Folder folder = Folder::holding(path);
    const char* const outputs = generator.spec_.annotations.mask_values.empty() ? "soft labels" : "masks";
    if (folder.has(kTeacherFile))
      teacher = std::make_shared<Teacher>(Teacher::open(generator.device_, teacher_file));
    else if (folder.has("config.toml"))  // A run has lost it. Elsewhere, the owner may have withheld it.
      fail(ErrorCode::kData,
           "{} is missing, which gives the samples their {}; restore it. To do without it, pass --no-teacher to agon "
           "sample, or use the model that agon export {} --out FOLDER/ writes",
           teacher_file, outputs, shell_quote(path));
    else
      log_info("{} came without its {}, so samples get no {}", path, kTeacherFile, outputs);
  }
  generator.set_teacher(std::move(teacher));
  if (generator.teacher_ && SafetensorsFile::open(teacher_file).metadata("provenance") != generator.spec_.provenance)
    fail(ErrorCode::kData, "{} was trained on other data than {}; use the {} of the generator's run", teacher_file,
         path, kTeacherFile);
  return generator;
}

void Generator::round_attribute_statistics() { spec_.annotations = rounded_statistics(spec_.annotations); }

void Generator::save(const std::string& path) const {
  ModelMetadata metadata{{"latent", std::to_string(spec_.latent)},
                         {"classes", std::to_string(spec_.classes)},
                         {"class_names", json_text(spec_.class_names)},
                         {"annotations", rounded_statistics(spec_.annotations).to_json()},
                         {"provenance", spec_.provenance}};
  metadata.merge(describe_model(*spec_.network));
  if (spec_.iterations_planned > 0)
    metadata.insert({{"iterations_done", std::to_string(spec_.iterations_done)},
                     {"iterations_planned", std::to_string(spec_.iterations_planned)}});
  if (spec_.cut_from > 0)
    metadata.insert({{"cut_from", std::to_string(spec_.cut_from)}, {"cut_to", std::to_string(spec_.cut_to)}});
  if (const std::optional<TrainedPart>& part = spec_.trained_part)
    metadata.insert({{"trained_images", std::to_string(part->images)}, {"trained_sites", std::to_string(part->sites)}});
  if (spec_.has_teacher) metadata["teacher"] = kTeacherFile;
  if (!spec_.class_frequencies.empty()) metadata["class_frequencies"] = json_text(spec_.class_frequencies);
  if (spec_.condition_channels > 0)  // Points have no height and width yet; insert() keeps those of images.
    metadata.insert(
        {{"condition_channels", std::to_string(spec_.condition_channels)}, {"height", "1"}, {"width", "1"}});
  if (!spec_.units.empty()) metadata["units"] = spec_.units.to_json();
  if (!spec_.pixels.empty()) metadata["pixels"] = spec_.pixels.to_json();
  std::vector<double> mixture_weights;
  std::vector<GeneratorWeights> members;
  for (const auto& [generator, weight] : mixture_) {
    members.push_back(generator);
    mixture_weights.push_back(weight);
  }
  if (members.size() > 1) metadata["mixture"] = json_text(nlohmann::json(mixture_weights));
  write_model_file(path, FileKind::kGenerator, *spec_.network, members, metadata);
}

void Generator::save_with_teacher(const std::string& path) const {
  if (teacher_) teacher_->save(Folder(std::filesystem::path(path).parent_path()) / kTeacherFile, spec_.provenance);
  save(path);
}

void Generator::save_onnx(const std::string& path, const std::map<std::string, std::string>& metadata) const {
  OnnxGraph graph;
  const OnnxShapes shapes = onnx_shapes(spec_.network, weights());
  std::vector<std::string> inputs;
  for (const Network::Input& input : spec_.inputs()) {
    const std::string name = input.name == "input" ? "noise" : input.name;
    graph.input(name, shapes.inputs[inputs.size()]);
    inputs.push_back(name);
  }
  if (spec_.classes > 0) graph.input("label", {}, /*integers=*/true);
  const Shape& shape = spec_.network->output();
  const std::string u = mixture_.size() > 1 ? onnx_uniform_from_noise(graph, shape) : "";
  // Chain one Where per member: it takes over if u is at least the fraction of the weight of the members before it.
  double total_weight = 0;
  double weight_before = 0;
  for (const MixtureComponent& member : mixture_) total_weight += member.weight;
  std::string image;
  for (size_t i = 0; i < mixture_.size(); ++i) {
    const auto& [generator, weight] = mixture_[i];
    const std::string prefix = member_prefix(i, mixture_.size());
    const std::string generated = add_to_onnx(graph, *shapes.network, generator, inputs, prefix).front();
    const std::vector<float> threshold{static_cast<float>(weight_before / total_weight)};
    image = i == 0 ? generated
                   : graph.node("Where", {graph.node("Less", {u, graph.constant(prefix + "from", {1}, threshold)}),
                                          image, generated});
    weight_before += weight;
  }
  // The network's last channels are the mask, which becomes an output of its own.
  const int64_t mask_channels = spec_.generated_mask_channels();
  const int64_t colors = shape.channels - mask_channels;
  const auto slice_channels = [&, image_and_mask = image](int64_t begin, int64_t end) {
    const auto list = [&](int64_t value) { return graph.constant(graph.unique_name(), {value}); };
    return graph.node("Slice", {image_and_mask, list(begin), list(end), list(1)});
  };
  if (mask_channels > 0) image = slice_channels(0, colors);
  if (const std::string text = rounded_statistics(spec_.annotations).to_json(); !text.empty())
    graph.metadata("annotations", text);
  if (spec_.units.empty() && !shape.flat()) image = clip_pixels(graph, *spec_.network, image);
  std::vector<int64_t> sizes = shapes.outputs.front();
  sizes.front() = colors;
  graph.output("image", image, sizes);
  sizes.front() = mask_channels;
  if (mask_channels > 0) graph.output("mask", slice_channels(colors, shape.channels), sizes);
  add_onnx_run_metadata(graph, spec_);
  for (const auto& [key, value] : metadata) graph.metadata(key, value);
  graph.write(path);
}

}  // namespace agon
