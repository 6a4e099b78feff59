#include "tools/app/sample.h"

#include <charconv>
#include <chrono>
#include <cmath>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/train/provenance.h"
#include "algorithms/train/run_folder.h"
#include "algorithms/train/sample_writer.h"
#include "datasets/arrays/npz.h"
#include "datasets/class_names.h"
#include "datasets/float_samples.h"
#include "datasets/folders/folder.h"
#include "datasets/formats/packed.h"
#include "datasets/image/image.h"
#include "datasets/image/png_text.h"
#include "datasets/image/scatter_plot.h"
#include "engine/io/files.h"
#include "engine/random.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/errors.h"
#include "tools/app/format.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

constexpr int64_t kMaxGridImages = 10000;
constexpr int64_t kMaxSamples = 10'000'000;

/// Replicates the channel of grayscale images, for tools that accept only RGB.
std::vector<uint8_t> to_rgb(const std::vector<uint8_t>& images) {
  std::vector<uint8_t> color;
  color.reserve(3 * images.size());
  for (const uint8_t gray : images) color.insert(color.end(), 3, gray);
  return color;
}

/// Returns the text of the entry "privacy" of a PNG file: the generator's guarantee as JSON, "none" or "unknown".
std::string privacy_text(const GeneratorSpec& spec) {
  const std::optional<Provenance> provenance = Provenance::parse(spec.provenance, "the generator");
  if (!provenance) return "unknown";
  const nlohmann::json privacy = provenance->to_json().at("privacy");
  return privacy.is_null() ? "none" : privacy.dump(-1, ' ', /*ensure_ascii=*/true);
}

void write_grid(const std::string& path, const Image& grid, const GeneratorSpec& spec) {
  write_atomically(path, with_png_text(encode_png(grid.pixels.data(), grid.height, grid.width, grid.channels),
                                       "privacy", privacy_text(spec)));
}

/// Writes one PNG per image, for clean-fid, pytorch-fid and torch-fidelity, and their labels as StyleGAN's
/// dataset.json. The files appear only when all are written.
void write_folder(const std::string& folder, const std::vector<uint8_t>& images, const GeneratorSpec& spec,
                  const std::vector<int32_t>& labels, const Frontend& frontend) {
  const Shape& shape = spec.sample;
  const int64_t count = std::ssize(labels);
  const std::string privacy = privacy_text(spec);
  AtomicFileGroup draft(folder);
  nlohmann::json rows = nlohmann::json::array();
  auto last_progress = std::chrono::steady_clock::now();
  for (int64_t i = 0; i < count; ++i) {
    const std::string file = fmt::format("{:07}.png", i);
    rows.push_back(nlohmann::json::array({file, labels[i]}));
    const uint8_t* image = images.data() + i * shape.size();
    draft.write(file, with_png_text(encode_png(image, shape.height, shape.width, shape.channels), "privacy", privacy));
    if (const auto now = std::chrono::steady_clock::now(); now - last_progress > std::chrono::seconds(5)) {
      frontend.print("agon: {} of {} images\n", format_count(i + 1), format_count(count));
      last_progress = now;
    }
  }
  nlohmann::json table = {{"labels", nullptr}, {"provenance", spec.provenance}};
  if (spec.classes > 0) table.update({{"labels", rows}, {"class_names", names_of_classes(spec)}});
  draft.write("dataset.json", json_text(table));
  draft.commit();
}

/// Writes samples as an .npy file, or as `arr_0` of an .npz file that also has their labels as `arr_1`.
void write_numpy(const std::string& path, NumpyArray samples, const GeneratorSpec& spec,
                 const std::vector<int32_t>& labels, const Frontend& frontend) {
  if (path.ends_with(".npy")) {
    if (privacy_text(spec).starts_with('{'))
      frontend.print("agon: an .npy file cannot record the samples' epsilon; an .npz file does\n");
    return write_npy(path, samples);
  }
  samples.name = "arr_0";
  std::vector<NumpyArray> arrays{samples};
  if (spec.classes > 0) arrays.push_back({"arr_1", "<i4", {std::ssize(labels)}, std::as_bytes(std::span(labels))});
  const std::u32string names = numpy_strings(names_of_classes(spec));
  if (spec.classes > 0)
    arrays.push_back({"class_names",
                      fmt::format("<U{}", std::ssize(names) / spec.classes),
                      {spec.classes},
                      std::as_bytes(std::span(names))});
  const std::u32string provenance = numpy_strings({spec.provenance});
  if (!spec.provenance.empty())
    arrays.push_back({"provenance", fmt::format("<U{}", provenance.size()), {1}, std::as_bytes(std::span(provenance))});
  write_npz(path, arrays);
}

/// Writes `images` [labels, H, W, C] in the format that the end of `path` selects.
void write_images(const std::string& path, const std::vector<uint8_t>& images, const GeneratorSpec& spec,
                  const std::vector<int32_t>& labels, const std::string& name, const GridOptions& grid,
                  const Frontend& frontend) {
  const Shape& shape = spec.sample;
  const int64_t count = std::ssize(labels);
  if (spec.condition() && (path.ends_with(".png") || path.ends_with('/'))) {  // Pictures show the generated channels.
    GeneratorSpec generated = spec;
    generated.sample = spec.network->output();
    generated.condition_channels = 0;
    std::vector<uint8_t> pixels;
    for (int64_t i = 0; i < std::ssize(images); ++i)
      if (i % shape.channels < generated.sample.channels) pixels.push_back(images[i]);
    return write_images(path, pixels, generated, labels, name, grid, frontend);
  }
  if (path.ends_with(".png"))
    return write_grid(path, make_grid(images.data(), count, shape.height, shape.width, shape.channels, grid), spec);
  if (path.ends_with('/')) return write_folder(path, images, spec, labels, frontend);
  if (!path.ends_with(".safetensors")) {
    const bool replicate = path.ends_with(".npz") && shape.channels == 1;
    const std::vector<uint8_t> rgb = replicate ? to_rgb(images) : std::vector<uint8_t>();
    return write_numpy(path,
                       {.type = "|u1",
                        .shape = {count, shape.height, shape.width, replicate ? 3 : shape.channels},
                        .elements = std::as_bytes(std::span(replicate ? rgb : images))},
                       spec, labels, frontend);
  }
  const std::vector<uint8_t> planar = channels_first(images, shape);
  write_packed(path,
               Dataset({.name = name,
                        .count = count,
                        .channels = shape.channels,
                        .height = shape.height,
                        .width = shape.width,
                        .images = planar.data(),
                        .labels = spec.classes > 0 ? labels : std::vector<int32_t>(),
                        .class_names = spec.class_names}),
               "generated", nullptr, spec.provenance);
}

/// Writes float samples in the units and the shape of the training data, or plots them.
void write_floats(const std::string& path, const Dataset& samples, const GeneratorSpec& spec, const GridOptions& grid,
                  const Frontend& frontend) {
  if (path.ends_with(".safetensors")) return write_packed(path, samples, "generated", nullptr, spec.provenance);
  if (path.ends_with(".png") && samples.is_points())
    return write_grid(path, scatter_plot(plane_coordinates(samples, samples.count()), Dataset()), spec);
  if (path.ends_with(".png")) {
    std::vector<int32_t> all(samples.count());
    std::iota(all.begin(), all.end(), 0);
    const Dataset plots = plot_samples(samples, all);
    return write_grid(
        path, make_grid_planar(plots.images(), plots.count(), plots.channels(), plots.height(), plots.width(), grid),
        spec);
  }
  std::vector<int64_t> shape = spec.units.empty() ? std::vector{samples.channels()} : spec.units.shape;
  shape.insert(shape.begin(), samples.count());
  const std::vector<float> values = denormalize(samples);
  write_numpy(path, {.type = "<f4", .shape = shape, .elements = std::as_bytes(std::span(values))}, spec,
              samples.labels(), frontend);
}

/// Returns the index of the class called `name`, or else of the only class with its name_key(), or else -1.
int32_t class_called(const std::string& name, const std::vector<std::string>& names) {
  if (name.empty()) return -1;
  if (const auto found = std::ranges::find(names, utf8_text(normalized_name(name))); found != names.end())
    return static_cast<int32_t>(found - names.begin());
  const std::string key = name_key(name);
  if (std::ranges::count(names, key, name_key) != 1) return -1;
  return static_cast<int32_t>(std::ranges::find(names, key, name_key) - names.begin());
}

void check_sample_count(int64_t count) {
  if (count < 1 || count > kMaxSamples)
    fail(ErrorCode::kUsage, "--count is {}, expected 1 to {}", count, format_count(kMaxSamples));
}

/// Returns the labels [count] for one choice; see SampleArguments::labels. Returns zeros for an unconditional
/// generator.
std::vector<int32_t> labels_of(const std::string& choice, int64_t count, uint64_t seed, const GeneratorSpec& spec) {
  std::vector<int32_t> labels(count, 0);
  if (spec.classes == 0) {
    if (!choice.empty() && choice != "cycle" && !find_dataset(choice))
      fail(ErrorCode::kUsage, "--labels {} selects a class, but this generator is unconditional; remove --labels",
           choice);
    return labels;
  }
  const std::vector<std::string> names = names_of_classes(spec);
  int32_t wanted = class_called(choice, names);
  if (wanted < 0 && (choice.empty() || choice == "cycle")) {
    for (size_t i = 0; i < labels.size(); ++i) labels[i] = static_cast<int32_t>(i % static_cast<size_t>(spec.classes));
    return labels;
  }
  const bool takes_index = std::ranges::none_of(names, is_numeric_class);  // otherwise it would be ambiguous
  const char* end = choice.data() + choice.size();
  if (wanted < 0 && takes_index && std::from_chars(choice.data(), end, wanted).ptr != end) wanted = -1;
  if (const std::optional<DataSource> source = wanted < 0 ? find_dataset(choice) : std::nullopt) {
    const Dataset& data = source->train;
    const std::vector<int32_t> numbers = data.label_mapping(spec.class_names, spec.classes);
    if (numbers.empty())
      fail(ErrorCode::kUsage, "--labels is {}, which has {} classes, but the generator has {}", choice,
           data.classes() == spec.classes ? "other" : std::to_string(data.classes()),
           spec.class_names.empty() ? std::to_string(spec.classes) : format_list(spec.class_names));
    HostRandom random(seed, RandomStream::kSampling, kServerRandomId);
    for (int32_t& label : labels) label = numbers[data.labels()[random.randint(data.count())]];
    return labels;
  }
  if (wanted < 0 || wanted >= spec.classes)
    fail(ErrorCode::kUsage,
         "--labels is {}, expected cycle, a dataset with the same classes, or one of the classes {:.1000}{}", choice,
         printable(format_list(names, "or")), takes_index ? fmt::format(" (indices 0 to {})", spec.classes - 1) : "");
  std::fill(labels.begin(), labels.end(), wanted);
  return labels;
}

/// Returns the labels [count] that `arguments` select.
std::vector<int32_t> labels_of(const SampleArguments& arguments, const GeneratorSpec& spec) {
  const int64_t choices = std::ssize(arguments.labels);
  if (choices != 1 && choices != arguments.count)
    fail(ErrorCode::kUsage, "expected one label, or one for each of the {} samples, got {}", arguments.count, choices);
  std::vector<int32_t> labels;
  for (const std::string& choice : arguments.labels)
    std::ranges::copy(labels_of(choice, arguments.count / choices, arguments.seed, spec), std::back_inserter(labels));
  return labels;
}

/// Opens the generator, and gives it its conditions.
Generator open_for_sampling(const SampleArguments& arguments, const Frontend& frontend) {
  Generator generator = open_generator(open_device(arguments.device), arguments.source, frontend);
  if (arguments.conditions.empty()) return generator;
  const GeneratorSpec& spec = generator.spec();
  if (!spec.condition())
    fail(ErrorCode::kUsage, "--conditions is set, but {} was trained without gan.condition_channels; remove it",
         arguments.source);
  DataSource data = open_dataset(arguments.conditions, {.hold_out = false}, arguments.seed, frontend);
  const Shape shape = shape_of(data).sample;
  const bool has_units = !spec.units.empty();  // They belong to all channels.
  if (shape != spec.sample && (has_units || shape != spec.condition()))
    fail(ErrorCode::kData, "expected samples of {}{} in {}, got {}", spec.sample.text(),
         has_units ? "" : " or conditions of " + spec.condition()->text(), arguments.conditions, shape.text());
  generator.set_conditions(conditions_of(rescale(data, spec.units).train, spec.condition_channels));
  return generator;
}

}  // namespace

Samples sample(const SampleArguments& arguments, const Frontend& frontend) {
  check_sample_count(arguments.count);
  Generator generator = open_for_sampling(arguments, frontend);
  const GeneratorSpec& spec = generator.spec();
  Samples result{.shape = {spec.sample.channels, spec.sample.height, spec.sample.width},
                 .labels = labels_of(arguments, spec),
                 .class_names = names_of_classes(spec)};
  if (!generates_floats(spec)) {
    result.pixels =
        channels_first(generator.images(result.labels, arguments.seed, RandomStream::kSampling, 0), spec.sample);
  } else if (const Dataset samples = generate_floats(generator, result.labels, arguments.seed); samples.height() > 1) {
    const Dataset unscaled = rescale(samples, {});
    result.floats.assign(unscaled.floats(), unscaled.floats() + arguments.count * unscaled.values_per_item());
  } else {
    result.floats = denormalize(samples);
    result.shape = spec.units.empty() ? std::vector{samples.channels()} : spec.units.shape;
  }
  result.shape.insert(result.shape.begin(), arguments.count);
  return result;
}

GeneratorSpec export_onnx(const std::string& source, const std::string& out, const Frontend& frontend) {
  check_writable(out);
  if (std::filesystem::path(out).extension() != ".onnx")
    fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .onnx", out);
  check_not_overwriting(out, source);
  const Generator generator = open_generator(open_device("cpu"), source, frontend);
  generator.save_onnx(out);
  return generator.spec();
}

void sample_into(const std::string& out, const SampleArguments& arguments, const Frontend& frontend) {
  check_writable(out);
  const std::string extension = out.ends_with('/') ? "/" : std::filesystem::path(out).extension().string();
  if (std::ranges::count(std::array{".png", ".safetensors", ".npz", ".npy", "/"}, extension) == 0)
    fail(ErrorCode::kUsage,
         "--out is {}, expected a name that ends in .png, .safetensors, .npz, .npy or, for a folder of images, /", out);
  check_sample_count(arguments.count);
  if (extension == ".safetensors") check_no_test_split(out, "a set of samples");
  if (extension == "/" && std::filesystem::is_directory(out) && has_images(out))
    fail(ErrorCode::kUsage, "{} already contains images, which would be mixed with the new ones; choose another folder",
         out);
  check_not_overwriting(out, generator_file(arguments.source));
  Generator generator = open_for_sampling(arguments, frontend);
  const GeneratorSpec& spec = generator.spec();
  const Shape& shape = spec.network->output();
  const bool is_float = generates_floats(spec);
  if (extension == ".png" && !(is_float && shape.flat()) && arguments.count > kMaxGridImages)
    fail(ErrorCode::kUsage, "--count is {}, but a PNG grid holds at most {} images; write a .safetensors file instead",
         arguments.count, format_count(kMaxGridImages));
  if (extension == "/" && (!is_drawable(shape.channels) || (is_float && shape.height == 1)))
    fail(ErrorCode::kUsage,
         "--out is {}, but samples of {} do not fit into PNG files; expected .npy, .npz or .safetensors", out,
         shape.text());
  const std::vector<int32_t> labels = labels_of(arguments, spec);
  const std::string& choice = arguments.labels.front();
  const std::vector<std::string> names = names_of_classes(spec);
  const bool is_name = class_called(choice, names) >= 0;
  const bool cycles = !is_name && (choice.empty() || choice == "cycle");
  if (!is_name && !names.empty() && choice == std::to_string(labels.front()))
    frontend.print("agon: --labels {} is the index, from 0, of the class \"{}\"\n", choice,
                   printable(names[labels.front()]));
  const std::string name = "samples of " + arguments.source;
  // Each column shows one class, and the classes repeat until the grid is nearly square.
  const int64_t cycle = cycles && spec.classes > 1 ? std::min<int64_t>(spec.classes, 50) : 0;
  const GridOptions grid{
      .columns = cycle == 0 ? 0 : cycle * std::max<int64_t>(1, std::llround(std::sqrt(arguments.count) / cycle))};
  if (is_float && extension != "/")
    return write_floats(out, generate_floats(generator, labels, arguments.seed, name), spec, grid, frontend);

  write_images(out, generator.images(labels, arguments.seed, RandomStream::kSampling, 0), spec, labels, name, grid,
               frontend);
}

void write_samples(const std::string& path, const Dataset& samples, const std::string& provenance,
                   const Frontend& frontend) {
  const GeneratorSpec spec{.classes = samples.classes(),
                           .class_names = samples.class_names(),
                           .sample = {samples.height(), samples.width(), samples.channels()},
                           .units = units_of(samples),
                           .provenance = provenance};
  if (samples.is_float()) return write_floats(path, samples, spec, {}, frontend);
  const int64_t size = samples.values_per_item(), channels = samples.channels();
  std::vector<uint8_t> images(samples.count() * size);
  const uint8_t* from = samples.images();
  for (int64_t first = 0; first < std::ssize(images); first += size)
    for (int64_t c = 0; c < channels; ++c)
      for (int64_t p = c; p < size; p += channels) images[first + p] = *from++;
  write_images(path, images, spec, spec.classes > 0 ? samples.labels() : std::vector<int32_t>(samples.count()),
               samples.name(), {}, frontend);
}

std::vector<std::string> names_of_classes(const GeneratorSpec& spec) {
  std::vector<std::string> names = spec.class_names;
  while (std::ssize(names) < spec.classes) names.push_back(std::to_string(names.size()));
  names.resize(spec.classes);
  return names;
}

bool generates_floats(const GeneratorSpec& spec) { return !spec.units.empty() || spec.sample == Shape{1, 1, 2}; }

std::vector<uint8_t> channels_first(const std::vector<uint8_t>& images, const Shape& shape) {
  if (shape.channels == 1) return images;
  std::vector<uint8_t> planar(images.size());
  const auto pixels = static_cast<size_t>(shape.height * shape.width), channels = static_cast<size_t>(shape.channels);
  for (size_t i = 0; i < images.size(); ++i) {
    const size_t image = i / (pixels * channels), pixel = i / channels % pixels, channel = i % channels;
    planar[(image * channels + channel) * pixels + pixel] = images[i];
  }
  return planar;
}

}  // namespace agon::app
