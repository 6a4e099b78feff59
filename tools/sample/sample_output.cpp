#include "tools/sample/sample_output.h"

#include <fmt/ranges.h>

#include <chrono>
#include <cmath>
#include <deque>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <numeric>
#include <set>

#include "algorithms/train/provenance.h"
#include "datasets/class_names.h"
#include "datasets/convert/formats/folder.h"
#include "datasets/float_samples.h"
#include "datasets/image/encode.h"
#include "datasets/image/scatter_plot.h"
#include "datasets/io/csv_cell.h"
#include "datasets/io/npz.h"
#include "datasets/io/signature.h"
#include "datasets/masks.h"
#include "datasets/packed.h"
#include "datasets/pixel_text.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/format.h"
#include "tools/app/outputs.h"
#include "tools/sample/sample.h"

namespace agon::app {
namespace {

constexpr int64_t kMaxGridImages = 10000;

/// Describes a format of image files.
struct FileFormat {
  const char* codec;  ///< for encode_image()
  std::vector<std::string> suffixes;
};
const FileFormat kPngFiles{"PNG", {".png"}};
const FileFormat kTiffFiles{"TIFF", {".tif", ".tiff"}};
const FileFormat kNiftiFiles{"NIfTI", {".nii.gz", ".nii"}};

/// Returns the format in which the file `path` holds all samples as a stack, or null.
const FileFormat* stack_format(const std::string& path) {
  for (const FileFormat* format : {&kTiffFiles, &kNiftiFiles})
    if (std::ranges::any_of(format->suffixes, [&](const std::string& suffix) { return path.ends_with(suffix); }))
      return format;
  return nullptr;
}

bool is_volume(const SamplingSpec& spec) { return spec.pixels.depth > 0; }

/// Returns the number of channels that image files show: all but the condition.
int64_t shown_channels(const SamplingSpec& spec) { return spec.sample.channels - spec.condition_channels; }

/// Returns the pixel type for writing samples in the units of the training data: 8 bits for ordinary images, 16 bits if
/// the intensity window fits into them and spans at least 256 integers, and float32 otherwise.
SampleType source_type(const SamplingSpec& spec) {
  const std::optional<Window> window = source_window(spec);
  if (!window) return spec.is_float ? SampleType{SampleType::kFloat, 32} : SampleType{};
  for (const SampleType type : {SampleType{SampleType::kUnsigned, 16}, SampleType{SampleType::kSigned, 16}})
    if (window->high - window->low >= 255 && window->low >= type.range().low && window->high <= type.range().high)
      return type;
  return {SampleType::kFloat, 32};
}

/// Returns the format of a folder's files: NIfTI for volumes, PNG if it holds the samples, and else TIFF.
const FileFormat& folder_format(const SamplingSpec& spec) {
  if (is_volume(spec)) return kNiftiFiles;
  const bool has_masks = !spec.annotations.mask_values.empty();  // Each channel may then have its own file.
  const bool fits_channels = has_masks || spec.pixels.is_color_or_gray(shown_channels(spec));
  const bool fits_values = !source_window(spec) || source_type(spec).kind == SampleType::kUnsigned;
  return fits_channels && fits_values ? kPngFiles : kTiffFiles;
}

/// Appends a value of the `type` that source_type() has chosen.
void append_value(double value, SampleType type, std::string& to) {
  const auto append = [&](auto number) { to.append(reinterpret_cast<const char*>(&number), sizeof number); };
  if (type.kind == SampleType::kFloat)
    append(static_cast<float>(value));
  else
    append(static_cast<uint16_t>(std::lround(value)));
}

/// Copies the samples [first, first + count) and their channels [channel, channel + channels) into a Raster with
/// interleaved channels. An image becomes one frame. In a volume, each channel is a slice and becomes its own frame.
/// Floats are mapped from [-1, 1] to their channel's window.
Raster raster_of(const Dataset& samples, const SamplingSpec& spec, int64_t first, int64_t count, int64_t channel,
                 int64_t channels) {
  const int64_t slices = is_volume(spec) ? channels : 1;
  const int64_t area = samples.height() * samples.width();
  Raster raster{.frames = count * slices,
                .height = samples.height(),
                .width = samples.width(),
                .channels = channels / slices,
                .is_color = channels > 1 && spec.pixels.is_color_or_gray(channels),
                .type = samples.is_float() ? source_type(spec) : SampleType{},
                .volumes = is_volume(spec) ? count : 1};
  raster.slice_axis = spec.pixels.slice_axis;
  for (int64_t frame = 0; frame < raster.frames; ++frame)
    for (int64_t pixel = 0; pixel < area; ++pixel)
      for (int64_t k = 0; k < raster.channels; ++k) {
        const int64_t sample = first + frame / slices;
        const int64_t slice = frame % slices;
        const int64_t c = channel + slice + k;
        const int64_t at = sample * samples.values_per_item() + c * area + pixel;
        if (samples.is_float())
          append_value(std::lerp(samples.units().windows[c].low, samples.units().windows[c].high,
                                 (samples.floats()[at] + 1.) / 2),
                       raster.type, raster.samples);
        else
          raster.samples.push_back(static_cast<char>(samples.images()[at]));
      }
  return raster;
}

/// Returns `images`, which are frames of one size, as a lossless file.
std::string encode_frames(const char* codec, const std::vector<Image>& images) {
  Raster raster{std::ssize(images), images[0].height, images[0].width, images[0].channels};
  raster.is_generated = true;
  for (const Image& image : images) raster.samples.append(image.pixels.begin(), image.pixels.end());
  return encode_image(codec, raster);
}

/// Writes a grid, a scatter plot, or an animated grid that plays forward and back.
void write_grid(const SampleOutput& output, const Dataset& samples, const SamplingSpec& spec) {
  if (samples.is_points())
    return write_atomically(
        output.path, encode_frames("PNG", {scatter_plot(plane_coordinates(samples, samples.count()), Dataset())}));
  std::vector<int32_t> indices(samples.count());
  std::iota(indices.begin(), indices.end(), 0);
  const bool is_plain =
      !samples.annotations().masks && !samples.is_float() && spec.pixels.is_color_or_gray(shown_channels(spec));
  const Dataset shown = [&] {
    if (is_plain) return samples;
    return samples.annotations().masks ? overlay_masks(quantize(samples)) : plot_samples(samples, indices);
  }();
  const int64_t channels = is_plain ? shown_channels(spec) : shown.channels();
  const int64_t frames = std::max<int64_t>(1, output.frames);
  const int64_t tiles = shown.count() / frames;
  std::vector<Image> grids;
  for (int64_t frame = 0; frame < frames; ++frame) {
    std::vector<uint8_t> planes;
    for (int64_t i = frame; i < shown.count(); i += frames)
      std::copy_n(shown.images() + i * shown.values_per_item(), channels * shown.height() * shown.width(),
                  std::back_inserter(planes));
    grids.push_back(make_grid_planar(planes.data(), tiles, channels, shown.height(), shown.width(), output.grid));
  }
  // Append the inner frames in reverse, so that the animation loops without a jump.
  for (int64_t frame = frames - 2; frame > 0; --frame) grids.push_back(grids[frame]);
  write_atomically(output.path, encode_frames(output.frames > 0 ? "WebP" : "PNG", grids));
}

/// Returns the attributes of the samples in `files` as a table.
std::string attribute_table(const std::vector<std::string>& files, const Annotations& annotations) {
  std::string text = "file";
  for (const std::string& name : annotations.attribute_names) text += "," + csv_cell(name);
  const size_t count = annotations.attribute_names.size();
  for (size_t i = 0; i < files.size(); ++i)
    text += fmt::format("\n{},{}", csv_cell(files[i]),
                        fmt::join(std::span(annotations.attributes).subspan(i * count, count), ","));
  return text + "\n";
}

/// Returns the dataset.json of nnU-Net v2, whose classes must be consecutive.
nlohmann::json nnunet_description(int64_t channels, int64_t count, const std::vector<uint8_t>& mask_values,
                                  const std::string& suffix) {
  nlohmann::json table = {{"numTraining", count}, {"file_ending", suffix}};
  for (int64_t c = 0; c < channels; ++c) table["channel_names"][std::to_string(c)] = fmt::format("channel {}", c);
  for (size_t k = 0; k < mask_values.size(); ++k)
    table["labels"][k == 0 ? "background" : fmt::format("value {}", mask_values[k])] = k;
  return table;
}

/// Returns a distinct folder name, with a trailing slash, for each class. Class names come from an untrusted file, so
/// they are sanitized: they must not leave the output folder or collide with its other files.
std::vector<std::string> class_folders(const SamplingSpec& spec) {
  std::vector<std::string> folders;
  std::set<std::string> taken = {"dataset.json", "attributes.csv"};
  for (const std::string& name : names_of_classes(spec)) {
    std::string folder = one_line(name.substr(0, 200));
    std::ranges::replace_if(
        folder, [](char c) { return c == '/' || c == '\\'; }, '_');
    if (folder.empty() || folder.starts_with('.')) folder.insert(0, 1, '_');
    while (!taken.insert(ascii_lower(folder)).second) folder += fmt::format("_{}", folders.size());
    folders.push_back(folder + "/");
  }
  return folders;
}

/// Returns the folder of an image within the output, with its slash, or "". `folders` are those of class_folders().
std::string image_subfolder(const SampleOutput& output, const Dataset& samples, const std::vector<std::string>& folders,
                            int32_t label) {
  if (output.layout == "nnunet") return "imagesTr/";
  if (samples.annotations().masks) return "images/";
  return output.layout == "classes" ? folders[label] : "";
}

/// Returns the mask of sample `index`. With `is_consecutive`, each value is replaced by its index among the mask
/// values.
Raster mask_raster(const Dataset& samples, const SamplingSpec& spec, int64_t index, bool is_consecutive) {
  const Annotations& annotations = samples.annotations();
  const std::vector<uint8_t>& values = annotations.mask_values;
  const int64_t area = samples.height() * samples.width();
  Raster mask = raster_of(samples, spec, index, 1, 0, 1);
  mask.type = {};
  mask.samples.clear();
  for (const uint8_t value : std::span(*annotations.masks).subspan(index * area, area))
    mask.samples.push_back(
        static_cast<char>(is_consecutive ? std::ranges::find(values, value) - values.begin() : value));
  return mask;
}

/// Returns the dataset.json of a folder. `rows` has [file, label] for each sample, and the files end in `suffix`.
nlohmann::json folder_description(const SampleOutput& output, const Dataset& samples, const SamplingSpec& spec,
                                  const nlohmann::json& rows, const std::string& suffix) {
  const Annotations& annotations = samples.annotations();
  nlohmann::json table = {{"labels", nullptr}, {"provenance", spec.provenance}, {"source", kGeneratedSignature}};
  if (output.layout == "nnunet")
    table.update(nnunet_description(shown_channels(spec), samples.count(), annotations.mask_values, suffix));
  else if (spec.classes > 0)
    table.update({{"labels", rows}, {"class_names", names_of_classes(spec)}});
  const std::vector<float>& soft = annotations.soft_labels;
  const size_t classes = soft.size() / samples.count();
  for (size_t first = 0; first < soft.size(); first += classes)
    table["soft_labels"].push_back(std::vector(&soft[first], &soft[first] + classes));
  return table;
}

/// Writes one file per image, as clean-fid, pytorch-fid and torch-fidelity read them, and the labels as StyleGAN's
/// dataset.json. The files appear only when all are written.
/// Samples with masks go into images/ and masks/, or into the folders of nnU-Net. Each channel gets its own file for
/// nnU-Net, and for PNG images with masks that have neither 1 nor 3 channels.
void write_folder(const SampleOutput& output, Dataset samples, const SamplingSpec& spec, const Frontend& frontend) {
  const FileFormat& format = folder_format(spec);
  if (&format == &kPngFiles && !source_window(spec)) samples = quantize(samples);
  const Annotations& annotations = samples.annotations();
  const int64_t count = samples.count();
  const int64_t channels = shown_channels(spec);
  const bool nnunet = output.layout == "nnunet";
  const bool exceeds_png = &format == &kPngFiles && channels != 1 && channels != 3;
  const bool splits_channels = nnunet || (annotations.masks && exceeds_png);
  const char* const name_prefix = nnunet ? "sample_" : "";
  const char* const mask_folder = nnunet ? "labelsTr/" : "masks/";
  const std::string suffix = format.suffixes.front();
  const std::vector<std::string> folders = class_folders(spec);
  const OutputCheck check = check_sample_folder(output.path, frontend);
  AtomicFileGroup draft(output.path);
  const auto write = [&](const std::string& name, Raster raster) {
    raster.is_generated = true;
    raster.compressed = true;
    draft.write(name + suffix, encode_image(format.codec, raster));
  };
  nlohmann::json rows = nlohmann::json::array();
  std::vector<std::string> files;
  auto last_progress = std::chrono::steady_clock::now();
  for (int64_t i = 0; i < count; ++i) {
    const int32_t label = samples.classes() > 0 ? samples.labels()[i] : 0;
    const std::string name = fmt::format("{}{:07}", name_prefix, i);
    const std::string stem = image_subfolder(output, samples, folders, label) + name;
    if (splits_channels) {
      files.push_back(stem + "_0000" + suffix);
      for (int64_t c = 0; c < channels; ++c)
        write(fmt::format("{}_{:04}", stem, c), raster_of(samples, spec, i, 1, c, 1));
    } else {
      files.push_back(stem + suffix);
      write(stem, raster_of(samples, spec, i, 1, 0, channels));
    }
    rows.push_back(nlohmann::json::array({files.back(), label}));
    if (annotations.masks) write(mask_folder + name, mask_raster(samples, spec, i, /*is_consecutive=*/nnunet));
    if (const auto now = std::chrono::steady_clock::now(); now - last_progress > std::chrono::seconds(5)) {
      frontend.print("agon: {} of {} images\n", format_count(i + 1), format_count(count));
      last_progress = now;
    }
  }
  if (!annotations.attributes.empty()) draft.write("attributes.csv", attribute_table(files, annotations));
  draft.write("dataset.json", json_text(folder_description(output, samples, spec, rows, suffix)));
  draft.commit();
}

bool is_annotated(const Dataset& samples) {
  const Annotations& annotations = samples.annotations();
  return annotations.masks || !annotations.attributes.empty() || !annotations.soft_labels.empty();
}

/// Tells the user if the format of `path` cannot store the masks, attributes or soft labels of `samples`.
void note_omitted_arrays(const std::string& path, const Dataset& samples, const Frontend& frontend) {
  if (!is_annotated(samples)) return;
  const char* omitted = "soft labels";
  if (samples.annotations().masks)
    omitted = "masks";
  else if (!samples.annotations().attributes.empty())
    omitted = "attributes";
  frontend.print("agon: {} has no room for {}; an .npz file does\n", path.ends_with(".npy") ? "an .npy file" : path,
                 omitted);
}

/// Converts `planes` from [N, C, H, W] to [N, H, W, C]. The dataset `like` gives the dimensions.
template <class T>
std::vector<T> channels_last(const T* planes, const Dataset& like) {
  const int64_t size = like.values_per_item();
  const int64_t area = size / like.channels();
  std::vector<T> values;
  values.reserve(like.count() * size);
  for (int64_t first = 0; first < like.count() * size; first += size)
    for (int64_t p = 0; p < area; ++p)
      for (int64_t at = first + p; at < first + size; at += area) values.push_back(planes[at]);
  return values;
}

/// Writes an .npz file with `values`, the array of `samples`, and with their labels, annotations, latent vectors and
/// provenance.
void write_sample_archive(const SampleOutput& output, const NumpyArray& values, const Dataset& samples,
                          const SamplingSpec& spec) {
  const Annotations& annotations = samples.annotations();
  const int64_t count = samples.count();
  std::vector<NumpyArray> arrays{values};
  std::deque<std::u32string> texts;  // owns the strings that `arrays` point to; a deque never moves them
  const auto add_texts = [&](const char* name, const std::vector<std::string>& strings) {
    const std::u32string& text = texts.emplace_back(numpy_strings(strings));
    arrays.push_back({name,
                      fmt::format("<U{}", text.size() / strings.size()),
                      {std::ssize(strings)},
                      std::as_bytes(std::span(text))});
  };
  if (spec.classes > 0) {
    arrays.push_back(
        {is_annotated(samples) ? "labels" : "arr_1", "<i4", {count}, std::as_bytes(std::span(samples.labels()))});
    add_texts("class_names", names_of_classes(spec));
  }
  if (const std::span<const float> soft = annotations.soft_labels; !soft.empty())
    arrays.push_back({"soft_labels", "<f4", {count, std::ssize(soft) / count}, std::as_bytes(soft)});
  if (annotations.masks)
    arrays.push_back(
        {"masks", "|u1", {count, spec.sample.height, spec.sample.width}, std::as_bytes(std::span(*annotations.masks))});
  if (const std::vector<std::string>& names = annotations.attribute_names; !names.empty()) {
    arrays.push_back(
        {"attributes", "<f4", {count, std::ssize(names)}, std::as_bytes(std::span(annotations.attributes))});
    add_texts("attribute_names", names);
  }
  if (!output.latents.empty())
    arrays.push_back({"latents", "<f4", {count, spec.latent}, std::as_bytes(output.latents)});
  if (!output.latents.empty() && !output.latent_labels.empty())
    arrays.push_back({"latent_labels", "<i4", {count}, std::as_bytes(output.latent_labels)});
  if (!spec.provenance.empty()) add_texts("provenance", {spec.provenance});
  write_npz(output.path, arrays);
}

/// Writes samples as an .npy or .npz file. In an .npz file, the samples and labels are called `arr_0` and `arr_1`, or
/// `images` and `labels` if there are also masks, attributes or soft labels.
/// Plain images are stored as [N, H, W, C], annotated images and volumes as [N, C, H, W], and float data in the shape
/// of the training array.
void write_numpy(const SampleOutput& output, const Dataset& samples, const SamplingSpec& spec,
                 const Frontend& frontend) {
  const int64_t count = samples.count();
  NumpyArray values{is_annotated(samples) ? "images" : "arr_0",
                    samples.is_float() ? "<f4" : "|u1",
                    {samples.channels(), samples.height(), samples.width()}};
  std::vector<float> floats = samples.is_float() ? denormalize(samples) : std::vector<float>();
  std::span<const uint8_t> pixels(samples.images(), samples.is_float() ? 0 : count * samples.values_per_item());
  std::vector<uint8_t> interleaved;
  if (spec.is_float) {
    values.shape = spec.units.empty() ? std::vector{samples.channels()} : spec.units.shape;
  } else if (!is_annotated(samples) && !is_volume(spec)) {
    values.shape = {samples.height(), samples.width(), samples.channels()};
    if (samples.is_float())
      floats = channels_last(floats.data(), samples);
    else
      pixels = interleaved = channels_last(samples.images(), samples);
  }
  values.shape.insert(values.shape.begin(), count);
  values.elements = samples.is_float() ? std::as_bytes(std::span(floats)) : std::as_bytes(pixels);
  if (!output.path.ends_with(".npy")) return write_sample_archive(output, values, samples, spec);
  note_omitted_arrays(output.path, samples, frontend);
  write_npy(output.path, values);
}

/// Throws Error(kUsage) if `output` is a folder that cannot hold samples of `spec`.
void check_folder(const SampleOutput& output, const SamplingSpec& spec, const Frontend& frontend) {
  const bool has_masks = !spec.annotations.mask_values.empty();
  if (spec.is_float && spec.sample.height == 1)
    fail(ErrorCode::kUsage,
         "{} is a folder, but samples of {} do not fit into PNG files; expected .npy, .npz or .safetensors",
         output.path, spec.sample.text());
  if (output.layout == "nnunet" && !has_masks)
    fail(ErrorCode::kUsage, "--layout nnunet needs masks, but this generator has none; remove it");
  if (output.layout == "classes" && (spec.classes == 0 || has_masks))
    fail(ErrorCode::kUsage, "--layout classes needs classes and no masks, but this generator has {}; remove it",
         has_masks ? "masks" : "no classes");
  (void)check_sample_folder(output.path, frontend);  // Fails early; the writer checks again.
}

}  // namespace

OutputCheck check_sample_folder(const std::string& path, const Frontend& frontend) {
  const auto check = [path, &frontend] {
    if (std::filesystem::is_directory(path) && has_images(path))
      fail(ErrorCode::kUsage,
           "{} already contains images, which would be mixed with the new ones; choose another folder", path);
    if (is_generated(path)) return;
    for (const char* table : {"dataset.json", "attributes.csv"}) (void)check_may_replace(path + table, frontend);
  };
  return {path, check};
}

std::optional<Window> source_window(const SamplingSpec& spec) {
  const bool has_alpha =
      spec.sample.channels == 4 && spec.pixels.is_color_or_gray(4) && spec.annotations.mask_values.empty();
  return spec.is_float || has_alpha ? std::nullopt : spec.pixels.window;
}

bool keeps_source_values(const std::string& path) {
  return !path.ends_with(".png") && !path.ends_with(".webp") && !path.ends_with(".safetensors");
}

void check_output_path(const std::string& path) {
  check_writable(path);
  const auto is_suffix = [&](const char* suffix) { return path.ends_with(suffix); };
  if (std::ranges::none_of(std::array{".png", ".webp", ".safetensors", ".npz", ".npy", "/"}, is_suffix) &&
      !stack_format(path))
    fail(ErrorCode::kUsage,
         "--out is {}, expected a name that ends in .png, .safetensors, .npz, .npy, .tif, .nii.gz, .webp or, for a "
         "folder of images, /",
         path);
}

void check_output(const SampleOutput& output, const SamplingSpec& spec, int64_t count, const Frontend& frontend) {
  const std::string& path = output.path;
  const auto ends_in = [&](auto... suffixes) { return (path.ends_with(suffixes) || ...); };
  if (!output.layout.empty() && output.layout != "nnunet" && output.layout != "classes")
    fail(ErrorCode::kUsage, "--layout is {}, expected classes or nnunet", output.layout);
  if (ends_in("/")) return check_folder(output, spec, frontend);
  if (!output.layout.empty()) fail(ErrorCode::kUsage, "--layout {} writes a folder; end --out in /", output.layout);
  if (ends_in(".safetensors")) check_no_test_split(path, "a set of samples");
  if (ends_in(".webp") && output.frames == 0)
    fail(ErrorCode::kUsage, "--out is {}, which is an animation; add --interpolate N, or write a .png file", path);
  const bool is_points = spec.is_float && spec.sample.flat();
  if (is_points && (ends_in(".webp") || stack_format(path)))
    fail(ErrorCode::kUsage, "--out is {}, but the samples are not images; expected .npy, .npz or .safetensors", path);
  if (ends_in(".png", ".webp") && !is_points && count > kMaxGridImages)
    fail(ErrorCode::kUsage, "--count is {}, but a PNG grid holds at most {} images; write a .safetensors file instead",
         count, format_count(kMaxGridImages));
}

EncodedImage encode_sample(std::vector<float> planes, const SamplingSpec& spec) {
  const auto [height, width, channels] = spec.sample;
  for (float& value : planes) value = std::clamp(value, -1.f, 1.f);
  DatasetContents contents{.name = "the sample",
                           .count = 1,
                           .channels = channels,
                           .height = height,
                           .width = width,
                           .floats = planes.data()};
  const std::optional<Window> window = source_window(spec);
  if (window) contents.units.windows.assign(channels, *window);
  const Dataset sample(std::move(contents));
  Raster raster = raster_of(window ? sample : quantize(sample), spec, 0, 1, 0, channels);
  raster.is_generated = true;
  raster.compressed = true;
  const FileFormat& format = folder_format(spec);
  return {format.suffixes.front(), encode_image(format.codec, raster)};
}

void write_samples(const SampleOutput& output, const Dataset& samples, const SamplingSpec& spec,
                   const Frontend& frontend) {
  const std::string& path = output.path;
  const Dataset& kept = keeps_source_values(path) || spec.is_float ? samples : quantize(samples);
  if (path.ends_with('/')) return write_folder(output, kept, spec, frontend);
  if (path.ends_with(".png") || path.ends_with(".webp")) return write_grid(output, kept, spec);
  if (path.ends_with(".safetensors")) {
    const OutputCheck check(path, [&] { check_no_test_split(path, "a set of samples"); });
    return write_packed(path, kept, "generated", nullptr, spec.provenance);
  }
  const FileFormat* format = stack_format(path);
  if (!format) return write_numpy(output, kept, spec, frontend);
  note_omitted_arrays(path, samples, frontend);
  Raster raster = raster_of(kept, spec, 0, kept.count(), 0, shown_channels(spec));
  raster.is_generated = true;
  raster.compressed = path.ends_with(".gz");
  write_atomically(path, encode_image(format->codec, raster));
}

}  // namespace agon::app
