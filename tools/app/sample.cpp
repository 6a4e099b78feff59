#include "tools/app/sample.h"

#include <fmt/ranges.h>

#include <charconv>
#include <chrono>
#include <cmath>
#include <deque>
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
#include "datasets/formats/masks.h"
#include "datasets/formats/packed.h"
#include "datasets/held_out.h"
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

/// Holds what is known about samples beside their images.
struct Targets {
  std::vector<int32_t> labels;  ///< [count]; zeros without classes
  Annotations annotations = {};

  bool is_annotated() const { return annotations.masks || !annotations.attributes.empty(); }
};

Targets targets_of(const Dataset& samples, const GeneratorSpec& spec) {
  return {spec.classes > 0 ? samples.labels() : std::vector<int32_t>(samples.count()), samples.annotations()};
}

/// Returns the attributes of the samples in `files` as a table.
std::string attribute_table(const std::vector<std::string>& files, const Annotations& annotations) {
  std::string text = "file";
  for (std::string name : annotations.attribute_names) {
    std::ranges::replace(name, '"', '\'');
    text += ",\"" + name + "\"";
  }
  const size_t count = annotations.attribute_names.size();
  for (size_t i = 0; i < files.size(); ++i)
    text +=
        fmt::format("\n{},{}", files[i], fmt::join(std::span(annotations.attributes).subspan(i * count, count), ","));
  return text + "\n";
}

/// Returns the dataset.json of nnU-Net v2, whose classes must be consecutive.
nlohmann::json nnunet_description(int64_t channels, int64_t count, const std::vector<uint8_t>& mask_values) {
  nlohmann::json table = {{"numTraining", count}, {"file_ending", ".png"}};
  for (int64_t c = 0; c < channels; ++c) table["channel_names"][std::to_string(c)] = fmt::format("channel {}", c);
  for (size_t k = 0; k < mask_values.size(); ++k)
    table["labels"][k == 0 ? "background" : fmt::format("value {}", mask_values[k])] = k;
  return table;
}

/// Writes one PNG per image, for clean-fid, pytorch-fid and torch-fidelity, and their labels as StyleGAN's
/// dataset.json. With masks, there are the folders images/ and masks/, or those of `nnunet`, which like images of other
/// than 1 or 3 channels has a file for each channel. The files appear only when all are written.
void write_folder(const std::string& folder, const std::vector<uint8_t>& images, const GeneratorSpec& spec,
                  const Targets& targets, bool nnunet, const Frontend& frontend) {
  const Shape& shape = spec.sample;
  const Annotations& annotations = targets.annotations;
  const int64_t count = std::ssize(targets.labels), area = shape.height * shape.width;
  const bool splits_channels = nnunet || (annotations.masks && shape.channels != 1 && shape.channels != 3);
  const std::string privacy = privacy_text(spec), prefix = nnunet ? "imagesTr/" : annotations.masks ? "images/" : "";
  AtomicFileGroup draft(folder);
  const auto write = [&](const std::string& file, const uint8_t* pixels, int64_t channels) {
    draft.write(file, with_png_text(encode_png(pixels, shape.height, shape.width, channels), "privacy", privacy));
  };
  nlohmann::json rows = nlohmann::json::array();
  std::vector<std::string> files;
  std::vector<uint8_t> plane(area);
  auto last_progress = std::chrono::steady_clock::now();
  for (int64_t i = 0; i < count; ++i) {
    const std::string name = fmt::format("{}{:07}", nnunet ? "sample_" : "", i);
    files.push_back(prefix + name + (splits_channels ? "_0000.png" : ".png"));
    rows.push_back(nlohmann::json::array({files.back(), targets.labels[i]}));
    const uint8_t* image = images.data() + i * shape.size();
    if (!splits_channels) write(files.back(), image, shape.channels);
    for (int64_t c = 0; splits_channels && c < shape.channels; ++c) {
      for (int64_t p = 0; p < area; ++p) plane[p] = image[p * shape.channels + c];
      write(fmt::format("{}{}_{:04}.png", prefix, name, c), plane.data(), 1);
    }
    if (annotations.masks) {
      const std::vector<uint8_t>& values = annotations.mask_values;
      std::transform(&(*annotations.masks)[i * area], &(*annotations.masks)[i * area] + area, plane.begin(),
                     [&](uint8_t value) {
                       return nnunet ? static_cast<uint8_t>(std::ranges::find(values, value) - values.begin()) : value;
                     });
      write(fmt::format("{}/{}.png", nnunet ? "labelsTr" : "masks", name), plane.data(), 1);
    }
    if (const auto now = std::chrono::steady_clock::now(); now - last_progress > std::chrono::seconds(5)) {
      frontend.print("agon: {} of {} images\n", format_count(i + 1), format_count(count));
      last_progress = now;
    }
  }
  if (!annotations.attributes.empty()) draft.write("attributes.csv", attribute_table(files, annotations));
  nlohmann::json table = {{"labels", nullptr}, {"provenance", spec.provenance}};
  if (nnunet)
    table.update(nnunet_description(shape.channels, count, annotations.mask_values));
  else if (spec.classes > 0)
    table.update({{"labels", rows}, {"class_names", names_of_classes(spec)}});
  draft.write("dataset.json", json_text(table));
  draft.commit();
}

/// Writes samples as an .npy file, or as `arr_0` of an .npz file that also has their labels as `arr_1`. Beside masks or
/// attributes, these arrays are called images and labels.
void write_numpy(const std::string& path, NumpyArray samples, const GeneratorSpec& spec, const Targets& targets,
                 const Frontend& frontend) {
  const Annotations& annotations = targets.annotations;
  const int64_t count = std::ssize(targets.labels);
  if (path.ends_with(".npy")) {
    if (privacy_text(spec).starts_with('{'))
      frontend.print("agon: an .npy file cannot record the samples' epsilon; an .npz file does\n");
    if (targets.is_annotated())
      frontend.print("agon: an .npy file has no room for {}; an .npz file does\n",
                     annotations.masks ? "masks" : "attributes");
    return write_npy(path, samples);
  }
  samples.name = targets.is_annotated() ? "images" : "arr_0";
  std::vector<NumpyArray> arrays{samples};
  std::deque<std::u32string> texts;
  const auto add_texts = [&](const char* name, const std::vector<std::string>& strings) {
    const std::u32string& text = texts.emplace_back(numpy_strings(strings));
    arrays.push_back({name,
                      fmt::format("<U{}", text.size() / strings.size()),
                      {std::ssize(strings)},
                      std::as_bytes(std::span(text))});
  };
  if (spec.classes > 0) {
    arrays.push_back(
        {targets.is_annotated() ? "labels" : "arr_1", "<i4", {count}, std::as_bytes(std::span(targets.labels))});
    add_texts("class_names", names_of_classes(spec));
  }
  if (annotations.masks)
    arrays.push_back(
        {"masks", "|u1", {count, spec.sample.height, spec.sample.width}, std::as_bytes(std::span(*annotations.masks))});
  if (const std::vector<std::string>& names = annotations.attribute_names; !names.empty()) {
    arrays.push_back(
        {"attributes", "<f4", {count, std::ssize(names)}, std::as_bytes(std::span(annotations.attributes))});
    add_texts("attribute_names", names);
  }
  if (!spec.provenance.empty()) add_texts("provenance", {spec.provenance});
  write_npz(path, arrays);
}

/// Writes `images` [labels, H, W, C] in the format that the end of `path` selects.
void write_images(const std::string& path, const std::vector<uint8_t>& images, const GeneratorSpec& spec,
                  const Targets& targets, const std::string& name, const GridOptions& grid, const Frontend& frontend) {
  const Shape& shape = spec.sample;
  const std::vector<int32_t>& labels = targets.labels;
  const int64_t count = std::ssize(labels);
  // PNG files show only the generated channels.
  if (spec.condition_channels > 0 && (path.ends_with(".png") || path.ends_with('/'))) {
    GeneratorSpec generated = spec;
    generated.sample = spec.network->output();
    generated.condition_channels = 0;
    std::vector<uint8_t> pixels;
    for (int64_t i = 0; i < std::ssize(images); ++i)
      if (i % shape.channels < generated.sample.channels) pixels.push_back(images[i]);
    return write_images(path, pixels, generated, targets, name, grid, frontend);
  }
  if (path.ends_with(".png") && targets.annotations.masks) {
    const std::vector<uint8_t> shown =
        overlay_masks(images, shape.height, shape.width, shape.channels, targets.annotations);
    return write_grid(path, make_grid(shown.data(), count, shape.height, shape.width, 3, grid), spec);
  }
  if (path.ends_with(".png"))
    return write_grid(path, make_grid(images.data(), count, shape.height, shape.width, shape.channels, grid), spec);
  if (path.ends_with('/')) return write_folder(path, images, spec, targets, /*nnunet=*/false, frontend);
  if (!path.ends_with(".safetensors") && !targets.is_annotated()) {
    const bool replicate = path.ends_with(".npz") && shape.channels == 1;
    const std::vector<uint8_t> rgb = replicate ? to_rgb(images) : std::vector<uint8_t>();
    return write_numpy(path,
                       {.type = "|u1",
                        .shape = {count, shape.height, shape.width, replicate ? 3 : shape.channels},
                        .elements = std::as_bytes(std::span(replicate ? rgb : images))},
                       spec, targets, frontend);
  }
  const std::vector<uint8_t> planar = channels_first(images, shape);
  if (!path.ends_with(".safetensors"))
    return write_numpy(
        path, {"", "|u1", {count, shape.channels, shape.height, shape.width}, std::as_bytes(std::span(planar))}, spec,
        targets, frontend);
  write_packed(path,
               Dataset({.name = name,
                        .count = count,
                        .channels = shape.channels,
                        .height = shape.height,
                        .width = shape.width,
                        .images = planar.data(),
                        .labels = spec.classes > 0 ? labels : std::vector<int32_t>(),
                        .class_names = spec.class_names,
                        .annotations = targets.annotations}),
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
    const Dataset plots = samples.annotations().masks ? overlay_masks(quantize(samples)) : plot_samples(samples, all);
    return write_grid(
        path, make_grid_planar(plots.images(), plots.count(), plots.channels(), plots.height(), plots.width(), grid),
        spec);
  }
  std::vector<int64_t> shape = spec.units.empty() ? std::vector{samples.channels()} : spec.units.shape;
  shape.insert(shape.begin(), samples.count());
  const std::vector<float> values = denormalize(samples);
  write_numpy(path, {.type = "<f4", .shape = shape, .elements = std::as_bytes(std::span(values))}, spec,
              targets_of(samples, spec), frontend);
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

/// Parses SampleArguments::attributes. Returns the values by index.
std::map<int64_t, double> parse_attributes(const std::string& text, const AnnotationInfo& info,
                                           const Frontend& frontend) {
  std::map<int64_t, double> values;
  const std::vector<std::string> names = info.attribute_names();
  for (const std::string& item : split_list(text)) {
    // A name alone means 1, and may itself contain "=", as in site=A.
    int32_t index = class_called(item, names);
    double value = 1;
    if (const size_t sign = item.rfind('='); index < 0 && sign != item.npos) {
      index = class_called(trimmed(item.substr(0, sign)), names);
      value = parse_double(trimmed(item.substr(sign + 1)));
    }
    if (index < 0)
      fail(ErrorCode::kUsage, "--attributes has \"{}\", but the generator has {}", printable(item),
           names.empty() ? "no attributes; remove it" : fmt::format("the attributes {:.1000}", format_list(names)));
    const AnnotationInfo::Attribute& attribute = info.attributes[index];
    if (attribute.is_number ? !(std::abs(value) < 1e30) : value != 0 && value != 1)
      fail(ErrorCode::kUsage, "--attributes has \"{}\", expected {}={}", printable(item), attribute.name,
           attribute.is_number ? "NUMBER" : "0 or 1");
    if (value < attribute.low || value > attribute.high)
      frontend.print("agon: warning: {} is {:g}, but the training data have only {:g} to {:g}\n", attribute.name, value,
                     attribute.low, attribute.high);
    const std::string column = attribute.name.substr(0, attribute.name.find('=') + 1);  // "site=", or empty
    for (const auto& [other, is_set] : values)
      if (other != index && value == 1 && is_set == 1 && !column.empty() && names[other].starts_with(column))
        fail(ErrorCode::kUsage, "--attributes has both {} and {}, but an image has only one of them; remove one",
             names[other], attribute.name);
    values[index] = value;
  }
  return values;
}

/// Returns the dataset `name` with masks that suit `spec`. If it has none, its images are the masks.
Dataset open_given_masks(const std::string& name, const GeneratorSpec& spec) {
  const Shape& shape = spec.sample;
  const std::vector<uint8_t>& values = spec.annotations.mask_values;
  DatasetContents data = load_data(require_data_path(name), /*seed=*/1, {}).train.contents();
  Annotations& annotations = data.annotations;
  if (!annotations.masks && (data.channels != 1 || !data.images))
    fail(ErrorCode::kData, "expected images with masks, or masks alone as gray images, in {}", name);
  if (!annotations.masks)
    annotations.masks =
        std::make_shared<std::vector<uint8_t>>(data.images, data.images + data.count * data.height * data.width);
  for (uint8_t& value : *annotations.masks) {
    value = respell_mask_value(value, values);
    if (std::ranges::count(values, value) == 0)
      fail(ErrorCode::kData, "expected masks with the values {}, found {} in {}; convert them with --mask-classes",
           fmt::join(values, ", "), value, name);
  }
  const auto blank = std::make_shared<std::vector<uint8_t>>(data.count * shape.height * shape.width);
  return Dataset({.name = name,
                  .count = data.count,
                  .channels = 1,
                  .height = shape.height,
                  .width = shape.width,
                  .images = blank->data(),
                  .storage = blank,
                  .annotations = resize_masks({annotations.masks, values}, data.height, data.width, shape.height,
                                              shape.width, {})});
}

/// Opens the generator, and gives it its conditions.
Generator open_for_sampling(const SampleArguments& arguments, const Frontend& frontend) {
  Generator generator = open_generator(open_device(arguments.device), arguments.source, frontend);
  const GeneratorSpec& spec = generator.spec();
  generator.fix_attributes(parse_attributes(arguments.attributes, spec.annotations, frontend));
  if (arguments.conditions.empty()) return generator;
  if (spec.given_channels() == 0)
    fail(ErrorCode::kUsage,
         "--conditions is set, but {} was trained without gan.condition_channels or gan.masks=condition; remove it",
         arguments.source);
  if (spec.given_masks) {
    generator.set_conditions(conditions_of(open_given_masks(arguments.conditions, spec), spec));
    return generator;
  }
  DataSource data = open_dataset(arguments.conditions, {.hold_out = false}, arguments.seed, frontend);
  const Shape shape = shape_of(data).sample;
  const bool has_units = !spec.units.empty();  // They belong to all channels.
  if (shape != spec.sample && (has_units || shape != spec.condition()))
    fail(ErrorCode::kData, "expected samples of {}{} in {}, got {}", spec.sample.text(),
         has_units ? "" : " or conditions of " + spec.condition()->text(), arguments.conditions, shape.text());
  generator.set_conditions(conditions_of(rescale(data, spec.units).train, spec));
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
    result.pixels = channels_first(
        generator.images(result.labels, arguments.seed, RandomStream::kSampling, 0, &result.annotations), spec.sample);
  } else if (const Dataset samples = generate_floats(generator, result.labels, arguments.seed); samples.height() > 1) {
    const Dataset unscaled = rescale(samples, {});
    result.annotations = samples.annotations();
    result.floats.assign(unscaled.floats(), unscaled.floats() + arguments.count * unscaled.values_per_item());
  } else {
    result.floats = denormalize(samples);
    result.annotations = samples.annotations();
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
  for (const char* inner : {"", "images", "masks", "imagesTr", "labelsTr"})
    if (extension == "/" && std::filesystem::is_directory(out + inner) && has_images(out + inner))
      fail(ErrorCode::kUsage,
           "{} already contains images, which would be mixed with the new ones; choose another folder", out);
  check_not_overwriting(out, generator_file(arguments.source));
  Generator generator = open_for_sampling(arguments, frontend);
  const GeneratorSpec& spec = generator.spec();
  const Shape shape{spec.sample.height, spec.sample.width, spec.sample.channels - spec.condition_channels};
  const bool is_float = generates_floats(spec), has_masks = !spec.annotations.mask_values.empty();
  if (!arguments.layout.empty() && arguments.layout != "nnunet")
    fail(ErrorCode::kUsage, "--layout is {}, expected nnunet", arguments.layout);
  if (!arguments.layout.empty() && (extension != "/" || !has_masks))
    fail(ErrorCode::kUsage, "--layout nnunet {}",
         has_masks ? "writes a folder; end --out in /" : "needs masks, but this generator has none; remove it");
  if (extension == ".png" && !(is_float && shape.flat()) && arguments.count > kMaxGridImages)
    fail(ErrorCode::kUsage, "--count is {}, but a PNG grid holds at most {} images; write a .safetensors file instead",
         arguments.count, format_count(kMaxGridImages));
  if (extension == "/" && ((!is_drawable(shape.channels) && !has_masks) || (is_float && shape.height == 1)))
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

  Targets targets{labels};
  const std::vector<uint8_t> images =
      generator.images(labels, arguments.seed, RandomStream::kSampling, 0, &targets.annotations);
  if (!arguments.layout.empty()) return write_folder(out, images, spec, targets, /*nnunet=*/true, frontend);
  write_images(out, images, spec, targets, name, grid, frontend);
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
  write_images(path, images, spec, targets_of(samples, spec), samples.name(), {}, frontend);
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
