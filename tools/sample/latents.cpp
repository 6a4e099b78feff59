#include "tools/sample/latents.h"

#include <fmt/ranges.h>

#include <cmath>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/generator/projector.h"
#include "datasets/float_samples.h"
#include "datasets/io/npz.h"
#include "engine/io/files.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "tools/app/errors.h"
#include "tools/app/outputs.h"
#include "tools/app/samples.h"
#include "tools/app/train/progress.h"
#include "tools/sample/sample.h"

namespace agon::app {
namespace {

/// Returns the first `rows` rows of `array`, which must have the `shape` and finite numbers.
std::vector<float> read_rows(const NamedArray& array, const std::vector<int64_t>& shape, int64_t rows,
                             const std::string& path) {
  if (array.shape != shape || !array.type.is_number())
    fail(ErrorCode::kData, "expected numbers of the shape [{}] for this generator, found {} in {}",
         fmt::join(shape, ", "), array.text(), path);
  const ArrayElements elements(array, path);
  const std::vector<int64_t> strides = array.strides();
  std::vector<float> values;
  for (int64_t i = 0; i < rows; ++i)
    for (int64_t k = 0; k < array.size() / shape[0]; ++k) {
      const double value = elements.number(i * strides[0] + k * strides.back());
      if (!(std::abs(value) < 1e30))
        fail(ErrorCode::kData, "expected finite numbers, found {} in row {} of {} in {}", value, i, array.text(), path);
      values.push_back(static_cast<float>(value));
    }
  return values;
}

/// Appends the rows [first, first + count) of `from` to `to`.
void append_rows(const LabeledLatents& from, int64_t first, int64_t count, LabeledLatents& to) {
  const auto append = [&](const auto& values, auto& result) {
    const int64_t size = std::ssize(values) / std::ssize(from.labels);
    result.insert(result.end(), values.begin() + first * size, values.begin() + (first + count) * size);
  };
  append(from.latents.vectors, to.latents.vectors);
  append(from.latents.attributes, to.latents.attributes);
  append(from.labels, to.labels);
}

/// Loads the images at `path` for project(), each as floats [H, W, C] in [-1, 1] with the shape of the generator's
/// samples. Throws Error(kData) if they are missing or do not fit.
std::vector<std::vector<float>> load_targets(const std::string& path, const SamplingSpec& spec) {
  if (!std::filesystem::exists(path)) fail(ErrorCode::kData, "there is no image file or folder {}", path);
  const auto [height, width, channels] = spec.sample;
  // load_samples() converts images to the format of a reference dataset, so build one with a single blank sample.
  const std::vector<float> zeros(spec.sample.size());
  DatasetContents like{.name = "the training data",
                       .count = 1,
                       .channels = channels,
                       .height = height,
                       .width = width,
                       .pixel_info = spec.pixels};
  if (spec.is_float)
    like.floats = zeros.data();
  else
    like.images = reinterpret_cast<const uint8_t*>(zeros.data());
  like.units = spec.units;
  const std::optional<Dataset> data = load_samples(path, Dataset(like), {});
  if (!data || Shape{data->height(), data->width(), data->channels()} != spec.sample)
    fail(ErrorCode::kData, "expected images of {} in {}, found {}", spec.sample.text(), path,
         data ? Shape{data->height(), data->width(), data->channels()}.text() : "a generator");
  std::vector<std::vector<float>> targets(data->count(), zeros);
  for (int64_t i = 0; i < data->count(); ++i) write_network_input(*data, i, targets[i].data());
  return targets;
}

/// Returns the pretrained model whose features project() compares, or "" to compare only pixels. Without a `wanted`
/// model, chooses the default backbone for gray or RGB images of at least 32 x 32, if it is available.
std::string projection_extractor(const std::string& wanted, const SamplingSpec& spec, const Frontend& frontend) {
  if (!wanted.empty()) return wanted == "none" ? "" : wanted;
  const auto [height, width, channels] = spec.sample;
  if (spec.is_float || channels == 4 || !spec.pixels.is_color_or_gray(channels) || std::min(height, width) < 32)
    return "";
  const std::string reason = model_problem(kDefaultBackbone);
  if (!reason.empty()) frontend.print("agon: comparing pixels only (`--extractor none` silences this): {}\n", reason);
  return reason.empty() ? kDefaultBackbone : "";
}

/// Returns the first stages of a pretrained `model`, which respond to edges and textures.
std::shared_ptr<const Network> projection_features(const std::string& model, const Shape& image) {
  nlohmann::json layers;
  for (const int stage : {1, 2, 3})
    layers.push_back({{"layer", "pretrained"},
                      {"model", model},
                      {"first_stage", stage == 1 ? 0 : stage},
                      {"last_stage", stage},
                      {"name", fmt::format("stage{}", stage)},
                      {"output", stage < 3}});
  return std::make_shared<Network>("extractor", image, parse_layers(layers, "--extractor", 1),
                                   NetworkOptions{.find_model = download_model});
}

}  // namespace

LabeledLatents read_latents(const std::string& path, const SamplingSpec& spec, std::optional<int64_t> count) {
  const auto file = std::make_shared<const MappedFile>(path);
  const FileBytes bytes{file->bytes(), file};
  const std::vector<NamedArray> arrays =
      path.ends_with(".npy") ? std::vector{parse_npy(bytes, "latents", path)} : parse_npz(bytes, path);
  const auto find = [&](const char* name) -> const NamedArray* {
    const auto found = std::ranges::find(arrays, name, &NamedArray::name);
    return found == arrays.end() ? nullptr : &*found;
  };
  const NamedArray* vectors = find("latents");
  if (!vectors || vectors->shape.empty() || vectors->size() < 1)
    fail(ErrorCode::kData, "expected an array \"latents\" [n, {}] in {}, as agon sample and agon project write it",
         spec.latent, path);
  const int64_t stored_rows = vectors->shape[0];
  const int64_t rows = count.value_or(stored_rows);
  if (rows > stored_rows)
    fail(ErrorCode::kUsage, "--count is {}, but {} has {} latent vectors; remove --count", rows, path, stored_rows);
  LabeledLatents result{{read_rows(*vectors, {stored_rows, spec.latent}, rows, path)}};
  if (const int64_t columns = std::ssize(spec.annotations.attributes); columns > 0 && find("attributes"))
    result.latents.attributes = read_rows(*find("attributes"), {stored_rows, columns}, rows, path);
  // If a teacher has relabeled the samples, `latent_labels` holds the classes that the generator was given.
  const NamedArray* labels = find("latent_labels");
  if (!labels) labels = find("labels");
  if (!labels) labels = find("arr_1");
  if (!labels || spec.classes == 0) return result;
  for (const float label : read_rows(*labels, {stored_rows}, rows, path)) {
    if (label < 0 || label >= static_cast<float>(spec.classes) || label != std::floor(label))
      fail(ErrorCode::kData, "expected labels from 0 to {}, found {} in {}", spec.classes - 1, label, path);
    result.labels.push_back(static_cast<int32_t>(label));
  }
  return result;
}

void write_latents(const std::string& path, const LabeledLatents& inputs, const SamplingSpec& spec) {
  const int64_t count = std::ssize(inputs.labels);
  const auto& [vectors, attributes] = inputs.latents;
  std::vector<NumpyArray> arrays{{"latents", "<f4", {count, spec.latent}, std::as_bytes(std::span(vectors))}};
  if (spec.classes > 0) arrays.push_back({"labels", "<i4", {count}, std::as_bytes(std::span(inputs.labels))});
  if (!attributes.empty())
    arrays.push_back(
        {"attributes", "<f4", {count, std::ssize(attributes) / count}, std::as_bytes(std::span(attributes))});
  write_npz(path, arrays);
}

LabeledLatents rows_of(const LabeledLatents& inputs, int64_t first, int64_t count) {
  LabeledLatents part;
  append_rows(inputs, first, count, part);
  return part;
}

LabeledLatents interpolate(const LabeledLatents& from, const LabeledLatents& to, int64_t steps) {
  const int64_t count = std::ssize(from.labels);
  const int64_t size = std::ssize(from.latents.vectors) / count;
  LabeledLatents paths;
  paths.latents.vectors.reserve(count * steps * size);
  for (int64_t row = 0; row < count; ++row) {
    const float* a = &from.latents.vectors[row * size];
    const float* b = &to.latents.vectors[row * size];
    const auto dot = [&](const float* x, const float* y) { return std::inner_product(x, x + size, y, 0.0); };
    const double angle = std::acos(std::clamp(dot(a, b) / std::sqrt(dot(a, a) * dot(b, b)), -1., 1.));
    // Spherical interpolation is undefined for zero or parallel vectors, so these are interpolated linearly.
    const auto weight = [&](double t) { return std::sin(angle) > 1e-3 ? std::sin(t * angle) / std::sin(angle) : t; };
    for (int64_t step = 0; step < steps; ++step) {
      const double t = static_cast<double>(step) / static_cast<double>(steps - 1);
      // Copy the row of the nearer end for its label and attributes, and then overwrite its latent vector.
      append_rows(t < 0.5 ? from : to, row, 1, paths);
      std::transform(a, a + size, b, paths.latents.vectors.end() - size,
                     [&](double x, double y) { return static_cast<float>(weight(1 - t) * x + weight(t) * y); });
    }
  }
  return paths;
}

nlohmann::json project(const ProjectArguments& arguments, const Frontend& frontend) {
  check_range("--steps", arguments.steps, 1, 1'000'000);
  if (!arguments.out.ends_with(".npz"))
    fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .npz", arguments.out);
  check_writable(arguments.out);
  for (const std::string& path : arguments.images) check_not_overwriting(arguments.out, path);
  const OutputCheck check = check_may_replace(arguments.out, frontend, datasets_of(arguments.source));
  const std::shared_ptr<Device> device = open_device(arguments.device);
  Generator generator =
      open_for_sampling(device, {.source = arguments.source, .attributes = arguments.attributes}, frontend);
  const SamplingSpec& spec = generator.spec();
  std::vector<std::vector<float>> targets;
  nlohmann::json result;
  for (const std::string& path : arguments.images) {
    const std::vector<std::vector<float>> images = load_targets(path, spec);
    targets.insert(targets.end(), images.begin(), images.end());
    for (size_t i = 0; i < images.size(); ++i)
      result["images"].push_back(utf8_text(images.size() == 1 ? path : fmt::format("{}[{}]", path, i)));
  }
  if (targets.empty()) fail(ErrorCode::kUsage, "expected at least one image to project");
  const std::string extractor = projection_extractor(arguments.extractor, spec, frontend);
  Projector projector(device, generator,
                      choose_labels({arguments.label}, std::max<int64_t>(1, spec.classes), arguments.seed, spec),
                      extractor.empty() ? nullptr : projection_features(extractor, spec.sample), arguments.seed);

  result["extractor"] = extractor.empty() ? nlohmann::json() : nlohmann::json(extractor);
  LabeledLatents found;
  Progress progress(frontend);
  const std::string stage = fmt::format("projecting {} {}", targets.size(), targets.size() == 1 ? "image" : "images");
  for (const std::vector<float>& target : targets) {
    progress.show_stage(stage, static_cast<double>(found.labels.size()) / static_cast<double>(targets.size()));
    const Projection projection = projector.project(target, arguments.steps);
    append_rows({projection.latents, {projection.label}}, 0, 1, found);
    result["psnr"].push_back(projection.psnr);
    if (spec.classes > 0) result["labels"].push_back(names_of_classes(spec)[projection.label]);
  }
  progress.show_stage(stage, 1);
  write_latents(arguments.out, found, spec);
  return result;
}

}  // namespace agon::app
