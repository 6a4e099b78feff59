#include "engine/nn/generator.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numeric>

#include "engine/io/checksum.h"
#include "engine/io/safetensors.h"
#include "engine/nn/graph/model_limits.h"
#include "engine/nn/graph/torch_layout.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr int64_t kChunkValues = 1 << 22;  // of the samples in one pass, which bounds the memory for large images
constexpr const char* kFileKind = "agon generator";

int64_t metadata_integer(const SafetensorsFile& file, const std::string& key, int64_t min, int64_t max) {
  const std::string text = file.metadata(key);
  char* end = nullptr;
  const long long value = std::strtoll(text.c_str(), &end, 10);
  if (text.empty() || *end != '\0' || value < min || value > max)
    fail(ErrorCode::kData, "{} has the metadata {} = \"{}\", expected an integer from {} to {}", file.path(), key, text,
         min, max);
  return value;
}

/// Returns the file's mixture weights, or {1} if it holds a single generator.
std::vector<double> read_mixture_weights(const SafetensorsFile& file) {
  const std::string text = file.metadata("mixture");
  if (text.empty()) return {1};
  try {
    const auto mixture_weights = parse_json(text).get<std::vector<double>>();
    const auto valid = [](double weight) { return weight >= 0 && std::isfinite(weight); };
    if (std::all_of(mixture_weights.begin(), mixture_weights.end(), valid) &&
        std::accumulate(mixture_weights.begin(), mixture_weights.end(), 0.0) > 0)
      return mixture_weights;
  } catch (const nlohmann::json::exception&) {  // reported below
  }
  fail(ErrorCode::kData, "{} has the metadata mixture = \"{}\", expected a list of non-negative mixture weights",
       file.path(), text);
}

/// Returns the prefix of a mixture member's tensor names.
std::string prefix_of(size_t member, size_t members) { return members == 1 ? "" : fmt::format("members.{}.", member); }

}  // namespace

std::optional<Shape> GeneratorSpec::condition() const {
  if (given_channels() > 0) return Shape{sample.height, sample.width, given_channels()};
  if (!annotations.attributes.empty()) return Shape{1, 1, std::ssize(annotations.attributes)};
  return std::nullopt;
}

std::vector<Network::Input> GeneratorSpec::inputs() const {
  std::vector<Network::Input> list;
  if (latent > 0) list.push_back({"input", {1, 1, latent}});
  if (condition()) list.push_back({"condition", *condition()});
  if (list.empty()) fail(ErrorCode::kUsage, "gan.latent_dim is 0, expected at least 1 without gan.condition_channels");
  return list;
}

Tensor GeneratorSpec::forward(BatchedModel& model, const Tensor& latents, const Tensor& condition,
                              BatchedModel::Pass pass) const {
  if (condition) pass.inputs = {condition};
  // Without replicas, the condition is null, but the pass still counts its cost.
  return model.forward(
      latent > 0 ? latents
                 : Tensor{condition.data, latents.replicas, latents.batch, network->input(), condition.stride},
      pass);
}

Generator::Generator(std::shared_ptr<Device> device, GeneratorSpec spec)
    : device_(std::move(device)), spec_(std::move(spec)) {
  model_ = std::make_unique<BatchedModel>(device_, spec_.network,
                                          ModelOptions{.replicas = 1, .intra_op = true, .trains = false});
}

void Generator::set(const GeneratorWeights& weights) { set(std::vector<MixtureComponent>{{weights}}); }

void Generator::set(std::vector<MixtureComponent> mixture) {
  if (mixture.empty()) fail(ErrorCode::kUsage, "expected at least one generator of a mixture, found none");
  mixture_ = std::move(mixture);
  load(mixture_.front().generator);
}

void Generator::load(const GeneratorWeights& weights) { model_->set_replica(0, weights.weights, weights.state); }

GeneratorWeights Generator::recalibrate(GeneratorWeights weights) {
  if (weights.state.empty()) return weights;
  load(weights);
  model_->find_singular_vectors();
  constexpr int32_t kPasses = 8;
  const auto batch = static_cast<int32_t>(std::clamp<int64_t>(kChunkValues / spec_.sample.size(), 16, 64));
  const bool has_batch_norm =
      spec_.network->find([](const Network::Node& node) { return node.traits.batch_statistics; });
  // The statistics depend on the mix of classes, so the labels must be distributed as in training.
  std::vector<double> cumulative = spec_.label_weights;
  std::partial_sum(cumulative.begin(), cumulative.end(), cumulative.begin());
  const auto label_of = [&](int32_t pass, int32_t i) -> int64_t {
    if (cumulative.empty()) return (pass * batch + i) % spec_.classes;
    const double quantile = (i * kPasses + pass + 0.5) / (kPasses * batch);
    return std::ranges::upper_bound(cumulative, quantile * cumulative.back()) - cumulative.begin();
  };
  for (int32_t pass = 0; has_batch_norm && pass < kPasses; ++pass) {
    std::vector<int32_t> labels(batch, 0);
    for (int32_t i = 0; i < batch && spec_.classes > 0; ++i) labels[i] = static_cast<int32_t>(label_of(pass, i));
    draw(labels, 0, RandomStream::kEvaluation, 0, pass * batch);
    forward(/*calibration_momentum=*/1.f / static_cast<float>(pass + 1));  // cumulative mean over the passes
  }
  weights.state = model_->replica_state(0);
  if (!mixture_.empty()) load(mixture_.front().generator);
  return weights;
}

Generator Generator::open(std::shared_ptr<Device> device, const std::string& path) {
  const SafetensorsFile file = SafetensorsFile::open(path);
  if (file.metadata("kind") != kFileKind)
    fail(ErrorCode::kData, "{} is not an agon generator file; expected the generator.safetensors of a run", path);
  file.verify();
  GeneratorSpec spec;
  spec.latent = metadata_integer(file, "latent", 0, 1 << 24);
  spec.classes = metadata_integer(file, "classes", 0, 1 << 24);
  spec.layers = file.metadata("layers");
  spec.class_names = file.names("class_names");
  spec.provenance = file.metadata("provenance");
  if (const nlohmann::json pixels = file.metadata("pixels").empty() ? nlohmann::json() : file.metadata_json("pixels");
      pixels.is_object())
    for (const auto& [name, value] : pixels.items())
      if (value.is_string()) spec.pixels[name] = printable(value);
  spec.annotations = AnnotationInfo::from_json(file.metadata("annotations"), path);
  spec.given_masks = !file.metadata("given_masks").empty() && !spec.annotations.mask_values.empty();
  if (!file.metadata("condition_channels").empty())
    spec.condition_channels = metadata_integer(file, "condition_channels", 1, 1 << 16);
  if ((spec.condition_channels > 0) + spec.given_masks + !spec.annotations.attributes.empty() > 1)
    fail(ErrorCode::kData, "{}: expected one kind of condition in its metadata, found several", path);
  if (spec.given_channels() > 0) {
    spec.sample = {metadata_integer(file, "height", 1, 1 << 16), metadata_integer(file, "width", 1, 1 << 16)};
  }
  try {
    const auto layers = parse_layers(file.metadata_json("layers"), "generator", 1 + spec.classes);
    spec.network = std::make_shared<Network>(
        "generator", spec.inputs(), layers,
        NetworkOptions{.frozen_values = [file](const Network& network) { return frozen_from_torch(network, file); }});
    const int64_t floats = check_untrusted(*spec.network, file);
    // Commands keep many samples, and a name and a count for each class.
    if (spec.network->output().size() > kChunkValues + 16 * floats || spec.classes > floats)
      fail(ErrorCode::kData, "its {} weights are too few for samples of {} in {} classes", floats,
           spec.network->output().text(), spec.classes);
    if (const Shape& out = spec.network->output();
        spec.given_channels() > 0 && Size2d(out.height, out.width) != Size2d(spec.sample.height, spec.sample.width))
      fail(ErrorCode::kData, "the generator outputs {} for a condition of {}", out.text(), spec.condition()->text());
    if (const int64_t masks = spec.generated_mask_channels(); masks > 0)
      spec.segmenter = SegmenterSplit::of(spec.network, masks);
  } catch (const nlohmann::json::exception& error) {
    fail(ErrorCode::kData, "{}: cannot parse the layer list in its metadata ({})", path, error.what());
  } catch (const Error& error) {
    fail(ErrorCode::kData, "{}: {}", path, error.what());
  }
  spec.sample = spec.network->output();
  if (spec.sample.channels <= spec.generated_mask_channels())
    fail(ErrorCode::kData, "{}: the generator outputs {}, too few channels for its masks", path, spec.sample.text());
  spec.sample.channels += spec.condition_channels - spec.generated_mask_channels();
  spec.units =
      SampleUnits::from_json(file.metadata("units"), spec.sample.channels, spec.sample.height, spec.sample.width, path);
  std::vector<MixtureComponent> mixture;
  const std::vector<double> mixture_weights = read_mixture_weights(file);
  for (size_t i = 0; i < mixture_weights.size(); ++i) {
    GeneratorWeights& generator = mixture.emplace_back(MixtureComponent{{}, mixture_weights[i]}).generator;
    from_torch(*spec.network, file, generator.weights, generator.state, prefix_of(i, mixture_weights.size()));
  }
  Generator generator(std::move(device), std::move(spec));
  generator.set(std::move(mixture));
  return generator;
}

void Generator::save_onnx(const std::string& path) const {
  OnnxGraph graph;
  const auto dimensions = [](const Shape& s) {
    return s.flat() ? std::vector{s.channels} : std::vector{s.channels, s.height, s.width};
  };
  std::vector<std::string> inputs;
  for (const auto& [name, shape] : spec_.inputs())
    graph.input(inputs.emplace_back(name == "input" ? "noise" : name), dimensions(shape));
  if (spec_.classes > 0) graph.input("label", {}, /*integers=*/true);
  Shape shape = spec_.network->output();
  // The graph has no random numbers of its own. A mixture selects its member by frac(4096 * noise[0]), which is nearly
  // uniform and too fine to have a visible effect on the image.
  const auto fraction = [&] {
    const std::string first = graph.node("Gather", {"noise", graph.constant("first", {0})}, {{"axis", int64_t{1}}});
    const std::string digits = graph.node("Mul", {first, graph.constant("shift", {1}, std::vector<float>{4096})});
    const std::string u = graph.node("Sub", {digits, graph.node("Floor", {digits})});
    return shape.flat() ? u : graph.as_image(u);
  };
  const std::string u = mixture_.size() > 1 ? fraction() : "";
  double all = 0, before = 0;
  for (const MixtureComponent& member : mixture_) all += member.weight;
  std::string image;
  for (size_t i = 0; i < mixture_.size(); ++i) {
    const auto& [generator, weight] = mixture_[i];
    const std::string prefix = prefix_of(i, mixture_.size());
    for (const auto& arrays :
         {to_torch(*spec_.network, generator.weights, generator.state), frozen_to_torch(*spec_.network)})
      for (const TorchArray& array : arrays) graph.constant(prefix + array.name, array.shape, array.values);
    const std::string generated = spec_.network->to_onnx(graph, inputs, prefix);
    const std::vector<float> from{static_cast<float>(before / all)};
    image = i == 0 ? generated
                   : graph.node("Where", {graph.node("Less", {u, graph.constant(prefix + "from", {1}, from)}), image,
                                          generated});
    before += weight;
  }
  if (const int64_t masks = spec_.generated_mask_channels(); masks > 0) {
    const auto channels = [&](int64_t begin, int64_t end) {
      const auto list = [&](int64_t value) { return graph.constant(graph.unique_name(), {value}); };
      return graph.node("Slice", {image, list(begin), list(end), list(1)});
    };
    shape.channels -= masks;
    graph.output("mask", channels(shape.channels, shape.channels + masks), {masks, shape.height, shape.width});
    image = channels(0, shape.channels);
  }
  if (const std::string text = spec_.annotations.to_json(); !text.empty()) graph.metadata("annotations", text);
  if (const bool has_pixels = spec_.units.empty() && !shape.flat();
      has_pixels && spec_.network->final_activation() != Activation::kTanh)  // as images() does
    image = graph.node(
        "Clip", {image, graph.constant("black", {}, std::vector{-1.f}), graph.constant("white", {}, std::vector{1.f})});
  if (!spec_.pixels.empty()) graph.metadata("pixels", json_text(spec_.pixels));
  if (!spec_.provenance.empty()) graph.metadata("provenance", spec_.provenance);
  graph.write(path, image, dimensions(shape));
}

void Generator::save(const std::string& path) const {
  SafetensorsWriter writer;
  writer.metadata("kind", kFileKind);
  writer.metadata("layers", spec_.layers);
  writer.metadata("latent", std::to_string(spec_.latent));
  writer.metadata("classes", std::to_string(spec_.classes));
  writer.metadata("class_names", json_text(spec_.class_names));
  if (const std::string text = spec_.annotations.to_json(); !text.empty()) writer.metadata("annotations", text);
  if (spec_.given_masks) writer.metadata("given_masks", "true");
  if (spec_.condition_channels > 0) writer.metadata("condition_channels", std::to_string(spec_.condition_channels));
  if (spec_.given_channels() > 0) {
    writer.metadata("height", std::to_string(spec_.sample.height));
    writer.metadata("width", std::to_string(spec_.sample.width));
  }
  if (!spec_.units.empty()) writer.metadata("units", spec_.units.to_json());
  if (!spec_.pixels.empty()) writer.metadata("pixels", json_text(spec_.pixels));
  if (!spec_.provenance.empty()) writer.metadata("provenance", spec_.provenance);
  std::vector<double> mixture_weights;
  std::vector<TorchArray> arrays = frozen_to_torch(*spec_.network);
  for (size_t i = 0; i < mixture_.size(); ++i) {
    const auto& [generator, weight] = mixture_[i];
    mixture_weights.push_back(weight);
    for (TorchArray& array : to_torch(*spec_.network, generator.weights, generator.state)) {
      array.name = prefix_of(i, mixture_.size()) + array.name;
      arrays.push_back(std::move(array));
    }
  }
  if (mixture_weights.size() > 1) writer.metadata("mixture", json_text(nlohmann::json(mixture_weights)));
  for (const TorchArray& array : arrays) writer.add(array.name, "F32", array.shape, array.values.data());
  writer.write(path);
}

void Generator::draw(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream, uint64_t iteration,
                     int64_t first) {
  const int64_t count = std::ssize(labels);
  if (noise_.view().batch != count) {
    noise_ = TensorBuffer(device_, 1, count, {1, 1, spec_.latent});
    labels_ = LabelBuffer(device_, 1, count);
    sample_ids_ = Buffer<uint32_t>(device_, count);
    iteration_ = Buffer<uint64_t>(device_, 1);
    if (spec_.condition()) conditions_ = TensorBuffer(device_, 1, count, *spec_.condition());
    if (spec_.sample != spec_.network->output()) samples_ = TensorBuffer(device_, 1, count, spec_.sample);
  }
  if (const AnnotationInfo& info = spec_.annotations; !info.attributes.empty()) {
    attributes_.clear();
    for (int64_t i = 0; i < count; ++i)
      std::ranges::copy(info.draw(spec_.classes > 0 ? labels[i] : -1, fixed_attributes_,
                                  HostRandom(seed, stream, static_cast<uint32_t>(first + i), iteration, /*draw=*/2)),
                        std::back_inserter(attributes_));
    for (size_t i = 0; !latents_.attributes.empty() && i < attributes_.size(); ++i)
      if (!fixed_attributes_.contains(i % info.attributes.size()))
        attributes_[i] = latents_.attributes.at(first * info.attributes.size() + i);
    std::vector<float> values = attributes_;
    for (size_t i = 0; i < values.size(); ++i)
      values[i] = info.attributes[i % info.attributes.size()].normalize(values[i]);
    conditions_.set(values);
  } else if (const std::optional<Shape> shape = spec_.condition()) {
    if (!spec_.conditions)
      fail(ErrorCode::kUsage,
           "the generator needs a condition of {} for each sample; use `agon sample --conditions DATA`", shape->text());
    std::vector<float> values(count * shape->size());
    for (int64_t i = 0; i < count; ++i) spec_.conditions(first + i, &values[i * shape->size()]);
    conditions_.set(values);
  }
  // Each sample's index takes the place of the worker in the random key, making it independent of the other samples.
  std::vector<uint32_t> ids(count);
  std::iota(ids.begin(), ids.end(), static_cast<uint32_t>(first));
  sample_ids_.set(ids);
  iteration_.set(std::span<const uint64_t>(&iteration, 1));
  labels_.set(labels);
  if (spec_.latent == 0) return;
  if (const std::vector<float>& given = latents_.vectors; !given.empty()) {
    if ((first + count) * spec_.latent > std::ssize(given))
      fail(ErrorCode::kUsage, "expected {} latent vectors, got {}", first + count, std::ssize(given) / spec_.latent);
    return noise_.set(std::span(given).subspan(first * spec_.latent, count * spec_.latent));
  }
  device_->run(ops::RandomFill{.replicas = count,
                               .count = spec_.latent,
                               .y = {noise_.view().data, spec_.latent},
                               .key = {.seed = seed,
                                       .stream = static_cast<uint32_t>(stream),
                                       .workers = sample_ids_.data(),
                                       .iteration = iteration_.data()}});
}

Latents Generator::draw_latents(const std::vector<int32_t>& labels, uint64_t seed) {
  Latents drawn;
  const int64_t chunk = chunk_size();
  for (int64_t first = 0, count = std::ssize(labels); first < count; first += chunk) {
    draw({labels.begin() + first, labels.begin() + std::min(count, first + chunk)}, seed, RandomStream::kSampling, 0,
         first);
    std::ranges::copy(noise_.host(), std::back_inserter(drawn.vectors));
    std::ranges::copy(attributes_, std::back_inserter(drawn.attributes));
  }
  return drawn;
}

Tensor Generator::sample(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream, uint64_t iteration,
                         int64_t first) {
  const int64_t count = static_cast<int64_t>(labels.size());
  if (count == 0) fail(ErrorCode::kUsage, "expected at least one sample to generate");
  if (spec_.classes > 0)
    for (int32_t label : labels)
      if (label < 0 || label >= spec_.classes)
        fail(ErrorCode::kUsage, "class {} is out of range; the generator has classes 0 to {}", label,
             spec_.classes - 1);
  draw(labels, seed, stream, iteration, first);
  output_ = mixture_.size() == 1 ? forward() : forward_mixture(seed, stream, iteration, first);
  if (spec_.sample == spec_.network->output()) return output_;
  Scratch unused(*model_);
  const Math math = model_->math(unused);
  const View samples(samples_.view());
  const int64_t generated = spec_.sample.channels - spec_.condition_channels;
  math.assign(samples.narrow(3, 0, generated), View(output_).narrow(3, 0, generated));
  if (spec_.condition_channels > 0)
    math.assign(samples.narrow(3, generated, spec_.condition_channels), conditions_.view());
  return samples_;
}

void Generator::append_annotations(Annotations& annotations) const {
  const AnnotationInfo& info = spec_.annotations;
  annotations.attribute_names = info.attribute_names();
  annotations.attributes.insert(annotations.attributes.end(), attributes_.begin(), attributes_.end());
  annotations.mask_values = info.mask_values;
  if (info.mask_values.empty()) return;
  if (!annotations.masks) annotations.masks = std::make_shared<std::vector<uint8_t>>();
  const Tensor& source = spec_.given_masks ? conditions_.view() : output_;
  const std::vector<float> values = to_host<float>(*device_, source.data, source.size_per_replica());
  for (auto end = values.begin(); end != values.end();) {
    end += source.shape.channels;
    const auto begin = end - info.mask_channels(), best = std::max_element(begin, end);
    annotations.masks->push_back(*best > 0 && info.mask_values.size() > 1 ? info.mask_values[1 + (best - begin)] : 0);
  }
}

Tensor Generator::segment(const Tensor& images) {
  const TensorBuffer unused(device_, 1, images.batch, spec_.network->input());
  const Tensor logits =
      model_->forward(unused, {.training = false, .inputs = {images}, .part = spec_.segmenter.value().logits});
  device_->synchronize();
  return logits;
}

// Each member generates the whole batch, and its own samples are kept.
Tensor Generator::forward_mixture(uint64_t seed, RandomStream stream, uint64_t iteration, int64_t first) {
  const int64_t count = labels_.view().batch;
  double total = 0;
  for (const MixtureComponent& member : mixture_) total += member.weight;
  std::vector<size_t> from;
  for (int64_t i = first; i < first + count; ++i) {
    double u = HostRandom(seed, stream, static_cast<uint32_t>(i), iteration, /*draw=*/1).uniform() * total;
    size_t member = 0;
    while (member + 1 < mixture_.size() && u >= mixture_[member].weight) u -= mixture_[member++].weight;
    from.push_back(member);
  }
  mixed_ = TensorBuffer(device_, 1, count, spec_.network->output());
  const auto size = static_cast<size_t>(spec_.network->output().size());
  for (size_t member = 0; member < mixture_.size(); ++member) {
    if (std::find(from.begin(), from.end(), member) == from.end()) continue;
    load(mixture_[member].generator);
    const Tensor generated = forward();
    for (size_t i = 0; i < from.size(); ++i)
      if (from[i] == member)
        device_->copy(mixed_.view().data + i * size, generated.data + i * size, size * sizeof(float));
  }
  return mixed_;
}

Tensor Generator::forward(float calibration_momentum) {
  return spec_.forward(
      *model_, noise_, conditions_,
      {.training = calibration_momentum > 0, .calibration_momentum = calibration_momentum, .labels = labels_});
}

int64_t Generator::chunk_size() const {
  return affordable_batch(*spec_.network, std::min<int64_t>(kChunkValues / spec_.sample.size(), 128));
}

std::vector<uint8_t> Generator::images(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream,
                                       uint64_t iteration, Annotations* annotations) {
  const size_t max = chunk_size();
  std::vector<uint8_t> images;
  for (size_t begin = 0; begin < labels.size(); begin += max) {
    const std::vector<int32_t> chunk(
        labels.begin() + static_cast<std::ptrdiff_t>(begin),
        labels.begin() + static_cast<std::ptrdiff_t>(std::min(labels.size(), begin + max)));
    const Tensor x = sample(chunk, seed, stream, iteration, static_cast<int64_t>(begin));
    if (annotations) append_annotations(*annotations);
    for (const float v : to_host<float>(*device_, x.data, x.size_per_replica())) {
      if (!std::isfinite(v))
        fail(ErrorCode::kRun, "the generator outputs NaN or infinite pixels: its training has diverged");
      images.push_back(static_cast<uint8_t>(std::clamp(std::lround((v + 1.f) * 127.5f), 0L, 255L)));
    }
  }
  return images;
}

std::string weights_hash(const GeneratorWeights& weights) {
  Checksum sum;
  sum.add(weights.weights.data(), weights.weights.size() * sizeof(float));
  sum.add(weights.state.data(), weights.state.size() * sizeof(float));
  return checksum_text(sum.value());
}

}  // namespace agon
