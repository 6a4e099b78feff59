// The registry of readers, and parallel decoding.
#include "datasets/convert/reader.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <future>
#include <map>
#include <set>

#include "datasets/class_names.h"
#include "datasets/convert/check/identifiers.h"
#include "datasets/convert/check/mixed_folder.h"
#include "datasets/convert/decode/window.h"
#include "datasets/convert/import_steps.h"
#include "datasets/convert/list/layouts.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/report.h"
#include "datasets/convert/transform/conditions.h"
#include "datasets/held_out.h"
#include "datasets/image/image.h"
#include "datasets/masks.h"
#include "datasets/name_list.h"
#include "datasets/parallel.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kBlockBytesPerThread = 4 << 20, kMaxBlockBytes = 64 << 20;

std::vector<Reader>& reader_registry() {
  static std::vector<Reader> readers;
  return readers;
}

/// Returns a sentence to append to a list of formats, on those that this build lacks; empty if it has them all.
const char* missing_formats() {
  return import_steps() ? "" : ". Arrays, and images other than PNG and JPEG, need a build with -DAGON_IMPORT=ON";
}

/// Calls `use` and converts file system errors, such as a missing permission, to Error(kData).
template <class Use>
auto readable(const Use& use) {
  try {
    return use();
  } catch (const std::filesystem::filesystem_error& error) {
    fail(ErrorCode::kData, "cannot read {}: {}", error.path1().string(), error.code().message());
  }
}

/// Decodes images [first, first + count) in parallel, and rethrows the first error.
void decode(const RawSplit& split, int64_t first, int64_t count, uint8_t* pixels, ParallelPass& pass) {
  pass.run(count, [&](int64_t i) { split.image(first + i, pixels + i * split.image_bytes()); });
}

/// Returns `split` with each sample `times` times in a row. The copies of a sample are in one group.
RawSplit repeated(RawSplit split, int64_t times) {
  if (split.count * times > INT32_MAX)
    fail(ErrorCode::kData, "expected at most {} images, but flips and crops make {} of {}; lower --crops", INT32_MAX,
         split.count * times, split.name);
  std::vector<int32_t> indices;
  for (int32_t i = 0; i < split.count; ++i) indices.insert(indices.end(), times, i);
  RawSplit copies = subset(split, indices);
  if (times > 1 && copies.annotations.groups.empty()) {
    copies.annotations.groups = indices;
    copies.annotations.groups_are_guessed = true;
  }
  return copies;
}

/// Reverses each row of `width` values of `size` bytes.
void flip_rows(std::span<uint8_t> rows, int64_t width, int64_t size) {
  for (uint8_t* row = rows.data(); row < rows.data() + rows.size(); row += width * size)
    for (int64_t x = 0; x < width / 2; ++x)
      std::swap_ranges(row + x * size, row + (x + 1) * size, row + (width - 1 - x) * size);
}

/// Puts its mirror image after each image, as the option xflip of StyleGAN2-ADA does (Karras et al. 2020).
RawSplit with_flips(const RawSplit& original) {
  if (original.height == 1)
    fail(ErrorCode::kUsage, "--flip applies to images, but {} holds points; remove it", original.name);
  RawSplit split = repeated(original, 2);
  if (original.conditions) split.conditions = std::make_shared<RawSplit>(with_flips(*original.conditions));
  const int64_t area = split.height * split.width;
  // The copies at odd indices are the mirrored ones. Masks are flipped now, and images when they are decoded.
  for (int64_t i = 1; split.annotations.masks && i < split.count; i += 2)
    flip_rows(std::span(*split.annotations.masks).subspan(i * area, area), split.width, 1);
  split.image = [image = original.image, bytes = split.image_bytes(), width = split.width,
                 size = split.is_float() ? 4 : 1](int64_t index, uint8_t* pixels) {
    image(index / 2, pixels);
    if (index % 2 == 1) flip_rows(std::span(pixels, bytes), width, size);
  };
  return split;
}

/// Notes that `options` make several samples of one image.
void note_copies(const ReadOptions& options, Findings& findings) {
  if (options.flip) findings.push_back({Finding::kPixels, "Each image is also used flipped from left to right."});
  if (options.resize == Resize::kRandomCrop)
    findings.push_back(
        {Finding::kPixels, fmt::format("{} random patches were cut from each larger image.", options.crops)});
}

/// Returns `split` with each image once for each patch that `options` cut from it, and with its masks cropped. The
/// images are not cropped yet, but will match, because a patch's position depends only on its index.
RawSplit repeated_for_patches(RawSplit split, int64_t to_height, int64_t to_width, const ReadOptions& options) {
  const int64_t height = split.height, width = split.width, area = height * width;
  const int64_t crops = options.crops_of(height, width);
  const std::shared_ptr<SampleBuffer> whole_masks = std::exchange(split.annotations.masks, nullptr);
  split = repeated(std::move(split), crops);
  if (!whole_masks) return split;
  split.annotations.masks = std::make_shared<SampleBuffer>();
  for (int64_t i = 0; i < split.count; ++i) {
    const auto mask = whole_masks->begin() + i / crops * area;
    split.annotations.masks->append(
        random_crop({height, width, 1, {mask, mask + area}}, to_height, to_width, i, options.crop_step).pixels);
  }
  return split;
}

/// Makes `split` resize or crop each channel of an image to `to_height` x `to_width` when it is decoded.
void resize_on_decoding(RawSplit& split, int64_t to_height, int64_t to_width, const ReadOptions& options) {
  const int64_t height = split.height, width = split.width, channels = split.channels;
  split.image = [=, mode = options.resize, step = options.crop_step, original = std::move(split.image)](
                    int64_t index, uint8_t* pixels) {
    std::vector<uint8_t> planes(channels * height * width);
    original(index, planes.data());
    for (auto plane = planes.begin(); plane != planes.end(); plane += height * width) {
      const Image whole{height, width, 1, {plane, plane + height * width}};
      const Image fitted = mode == Resize::kRandomCrop ? random_crop(whole, to_height, to_width, index, step)
                                                       : resize(whole, to_height, to_width, mode);
      pixels = std::ranges::copy(fitted.pixels, pixels).out;
    }
  };
  split.height = to_height;
  split.width = to_width;
}

/// Records in `split` what resizing it as `options` say will do to its images.
void note_effects_of_resizing(RawSplit& split, const ReadOptions& options) {
  note_cropping(split.height, split.width, options, split.findings);
  const bool may_have_alpha = split.channels == 4 && split.pixel_info.is_color_or_gray(split.channels);
  if (may_have_alpha && options.resize != Resize::kRandomCrop)
    split.findings.push_back(
        {Finding::kPixels,
         "The four channels were resized separately; if the last is alpha, resize image files instead."});
  const bool changes_aspect_ratio =
      cropped_fraction(split.height, split.width, {.size = options.size, .width = options.width}) > 0;
  if (changes_aspect_ratio) split.pixel_info.resize = options.resize.value_or(Resize::kCrop);
}

/// Resizes or crops the images of a split as `options` say.
RawSplit scaled(RawSplit split, ReadOptions options) {
  const int64_t height = split.height, width = split.width;
  const int64_t to_height = options.size, to_width = options.width > 0 ? options.width : options.size;
  if (options.size == 0 || (height == to_height && width == to_width)) return split;
  // Images and their conditions are resized separately, by the same factor.
  if (const std::shared_ptr<const RawSplit> conditions = std::exchange(split.conditions, nullptr)) {
    const ImageSize condition_size{conditions->height, conditions->width};
    options.crop_step = crop_step_of({height, width}, condition_size, options, split.name);
    split = scaled(std::move(split), options);
    split.conditions = std::make_shared<RawSplit>(
        scaled(*conditions, options_for_conditions(options, {height, width}, condition_size, {to_height, to_width})));
    return split;
  }
  note_effects_of_resizing(split, options);
  if (options.resize == Resize::kRandomCrop)
    split = repeated_for_patches(std::move(split), to_height, to_width, options);
  else
    split.annotations = resize_masks(std::move(split.annotations), height, width, to_height, to_width, options.resize);
  resize_on_decoding(split, to_height, to_width, options);
  return split;
}

/// Converts a split to gray (1 channel) or RGB (3). Returns other numbers of channels unchanged.
RawSplit in_channels(RawSplit split, int64_t channels) {
  const int64_t from = split.channels, pixels = split.height * split.width;
  if (std::min(from, channels) != 1 || std::max(from, channels) != 3) return split;
  split.image = [=, original = std::move(split.image)](int64_t index, uint8_t* planes) {
    std::vector<uint8_t> image(from * pixels);
    original(index, image.data());
    convert_planes(image.data(), from, planes, channels, pixels);
  };
  split.channels = channels;
  split.pixel_info.was_gray |= from == 1;
  return split;
}

/// Adds warnings about suspicious class names, and about a class that occurs only in the test split.
void warn_about_classes(RawSource& source) {
  RawSplit& train = source.train;
  add_findings(train.findings, class_warnings(train.class_names));
  // A class that derives from masks may be missing by chance, and the user has not named it.
  const bool has_classes_from_masks =
      train.annotations.masks && !train.class_names.empty() && is_foreground_class(train.class_names.back());
  if (!source.test || train.labels.empty() || has_classes_from_masks) return;
  const std::set<int32_t> trained(train.labels.begin(), train.labels.end());
  const auto unseen =
      std::ranges::find_if(source.test->labels, [&](int32_t label) { return !trained.contains(label); });
  if (unseen != source.test->labels.end())
    add_findings(
        train.findings,
        {{Finding::kDoubtfulLabels,
          fmt::format(
              "class \"{}\" is only in the test split; check that both splits name and number their classes alike",
              *unseen < std::ssize(train.class_names) ? train.class_names[*unseen] : std::to_string(*unseen))}});
}

/// Applies the options that drop or split off annotations, such as --masks none.
void select_annotations(RawSource& source, const ReadOptions& options) {
  if (options.masks == "last-channel") require_import("--masks last-channel").split_off_masks(source, options);
  for (RawSplit* split : source.splits()) {
    Annotations& annotations = split->annotations;
    if (options.masks == "none") {
      annotations.masks = nullptr;
      annotations.mask_values.clear();
    }
    if (options.attributes == "none") {
      annotations.attributes.clear();
      annotations.attribute_names.clear();
    }
    if (!options.classes.empty()) annotations.soft_labels.clear();  // The classes are renumbered.
  }
}

/// Throws Error(kData) if `options` ask for masks, conditions or attributes that `source` does not have.
void check_requested_annotations(const RawSource& source, const ReadOptions& options) {
  const Annotations& found = source.train.annotations;
  const bool has_mask_options = !options.masks.empty() || !options.mask_classes.empty() || options.mask_threshold;
  if (!found.masks && options.masks != "none" && has_mask_options)
    fail(
        ErrorCode::kData,
        "expected masks in {}, found none; name them with --images and --masks PATTERN, in the column mask of a table, "
        "or as an array \"masks\", or remove --masks, --mask-classes and --mask-threshold",
        source.train.name);
  if (!source.train.conditions && !options.conditions.empty())
    fail(ErrorCode::kData, "--conditions applies to image files and arrays, but not to {}; remove it",
         source.train.name);
  if (found.attributes.empty() && !options.attributes.empty() && options.attributes != "none")
    fail(ErrorCode::kData, "--attributes applies to arrays, and to image files with a table, but not to {}; remove it",
         source.train.name);
}

/// Hashes an image [channels, pixels]. An RGB image with three equal channels gets the hash of its gray version.
template <class Value>
uint64_t hash_planes(std::span<const Value> planes, int64_t channels) {
  const size_t area = planes.size() / channels;
  const bool is_gray = channels == 3 && std::ranges::equal(planes.first(2 * area), planes.subspan(area));
  return checksum64(planes.data(), (is_gray ? area : planes.size()) * sizeof(Value));
}

}  // namespace

RawSplit subset(const RawSplit& split, std::vector<int32_t> indices) {
  RawSplit part = split;
  part.count = std::ssize(indices);
  part.labels.clear();
  for (size_t i = 0; i < indices.size() && !split.labels.empty(); ++i) part.labels.push_back(split.labels[indices[i]]);
  if (split.conditions) part.conditions = std::make_shared<RawSplit>(subset(*split.conditions, indices));
  part.annotations = split.annotations.subset(indices, split.count);
  if (split.keys)
    part.keys = [indices, all_keys = split.keys] {
      const std::vector<uint64_t> keys = all_keys();
      std::vector<uint64_t> selected;
      for (const int32_t i : indices) selected.push_back(keys[i]);
      return selected;
    };
  part.image = [indices = std::move(indices), image = split.image](int64_t index, uint8_t* pixels) {
    image(indices[index], pixels);
  };
  return part;
}

uint64_t image_key(std::span<const uint8_t> planes, int64_t channels) { return hash_planes(planes, channels); }

uint64_t image_key(std::span<const float> planes, int64_t channels) {
  const auto is_byte = [](float value) { return value >= 0 && value <= 255 && value == std::floor(value); };
  if (!std::ranges::all_of(planes, is_byte)) return hash_planes(planes, channels);
  return image_key(std::vector<uint8_t>(planes.begin(), planes.end()), channels);
}

std::vector<uint64_t> split_keys(const RawSplit& split) {
  if (split.keys) return split.keys();
  std::vector<uint64_t> keys(split.count);
  ParallelPass("choosing the held-out images of " + split.name, split.count).run(split.count, [&](int64_t i) {
    std::vector<uint8_t> image(split.image_bytes());
    split.image(i, image.data());
    keys[i] = image_key(image, split.channels);
  });
  return keys;
}

void apply_classes(const std::vector<std::string>& classes, const std::string& source, std::vector<int32_t>& labels,
                   std::vector<std::string>& names) {
  std::map<std::string, int32_t> numbers;
  for (const std::string& name : classes) numbers.emplace(name, numbers.size());
  for (int32_t& label : labels) {
    const std::string name = names.empty() ? std::to_string(label) : names[label];
    const auto found = numbers.find(name);
    if (found == numbers.end())
      fail(ErrorCode::kData,
           "expected only the classes {:.300} (--classes), found \"{}\" in {}; list it{}, or remove it",
           format_list(classes), name, source,
           quoted_name(name) == name ? "" : " as " + shell_quote(quoted_name(name)));
    label = found->second;
  }
  if (!labels.empty()) names = classes;
}

RegisterReader::RegisterReader(Reader reader) {
  auto& list = reader_registry();
  const auto has_lower_rank = [](const Reader& a, const Reader& b) { return a.rank < b.rank; };
  const auto place = std::upper_bound(list.begin(), list.end(), reader, has_lower_rank);
  list.insert(place, std::move(reader));
}

const std::vector<Reader>& readers() { return reader_registry(); }

const Reader& reader(const std::string& kind) {
  std::vector<std::string> kinds;
  for (const Reader& candidate : readers()) {
    if (candidate.kind == kind) return candidate;
    kinds.push_back(candidate.kind);
  }
  fail(ErrorCode::kUsage, "unknown data format \"{}\"; did you mean \"{}\"? Available: {}{}", kind,
       nearest(kind, kinds), format_list(kinds), missing_formats());
}

const Reader& detect_format(const std::filesystem::path& path, const ReadOptions& options) {
  check_not_lfs_pointer(path);
  if (!options.images.empty()) return reader(options.images.ends_with(".npy") ? "npy-folder" : "folder");
  // Open the folder once, so that a missing permission is reported as such, and not as an unknown format.
  if (std::filesystem::is_directory(path)) readable([&] { return std::filesystem::directory_iterator(path); });
  std::vector<std::string> kinds;
  for (const Reader& candidate : readers()) {
    if (readable([&] { return candidate.recognizes(path); })) {
      const OtherData other = readable([&] { return find_other_data(path, candidate.kind); });
      if (other.samples > 1) fail_mixed_folder(path, other);  // one image may be a preview; read_raw() warns of it
      return candidate;
    }
    kinds.push_back(candidate.expects);
  }
  check_not_unreadable_folder(path);
  fail(ErrorCode::kData, "cannot detect the data format of {}; expected a packed .safetensors file; {}{}",
       path.string(), fmt::join(kinds, "; "), missing_formats());
}

namespace {

/// Returns the options to pass to the reader. They equal `options` unless each file holds a pair side by side: such
/// files are read at their full size, because their halves are resized separately later.
ReadOptions options_for_whole_images(const ReadOptions& options) {
  ReadOptions whole = options;
  if (options.splits_halves()) {
    whole.default_height = options.size > 0 ? options.size : 64;
    whole.default_width = 2 * (options.width > 0 ? options.width : whole.default_height);
    whole.size = whole.width = 0;
    whole.resize = Resize::kStretch;
  }
  return whole;
}

/// Adds a finding that names the dataset's layout, unless the reader has added one, and another if `path` also holds
/// data that the reader has not read. Throws Error(kUsage) if --images is given for a standard dataset.
void note_layout_and_other_data(const Reader& reader, const std::filesystem::path& path, const ReadOptions& options,
                                Findings& findings) {
  const bool is_standard =
      !reader.kind.empty() && std::ranges::count(findings, Finding::kLayoutName, &Finding::kind) == 0;
  if (is_standard) {
    if (!options.images.empty())
      fail(ErrorCode::kUsage, "--images applies to folders of images, not to {}; remove it", path.string());
    findings.insert(findings.begin(), {Finding::kLayoutName,
                                       fmt::format("Layout: {} ({})", kLayoutNames[Layout::kStandard], reader.kind)});
  }
  const OtherData other =
      options.images.empty() ? readable([&] { return find_other_data(path, reader.kind); }) : OtherData();
  if (!other.message.empty()) findings.push_back({Finding::kOtherData, other.message});
}

/// Converts the 8-bit splits to the channels and size that `options` ask for. By default, all get the channels of the
/// split with the most. Side-by-side pairs are separated into images and conditions.
void convert_channels_and_size(RawSource& source, const ReadOptions& options) {
  const int64_t most_channels = std::max(source.train.channels, source.test ? source.test->channels : 0);
  for (RawSplit* split : source.splits()) {
    if (split->is_float()) continue;
    *split = in_channels(std::move(*split), options.channels > 0 ? options.channels : most_channels);
    if (options.channels > 0 && split->channels != options.channels)
      fail(ErrorCode::kData, "cannot convert the {} channels of {} to {}; remove --channels", split->channels,
           split->name, options.channels);
    if (options.splits_halves()) *split = with_halves_stacked(std::move(*split), options.paired == "left");
    *split = scaled(std::move(*split), options);
    if (options.splits_halves()) *split = with_last_channels_as_conditions(std::move(*split));
  }
}

/// Adds the flipped images, and stacks the conditions onto the images, if `options` ask for that.
void add_flips_and_conditions(RawSource& source, const ReadOptions& options) {
  for (RawSplit* split : source.splits()) {
    if (options.flip) *split = with_flips(*split);
    if (split->conditions && options.condition_channels > 0)
      *split = with_conditions_stacked(std::move(*split), options.condition_channels);
  }
}

/// Checks the labels of each split, and numbers them as options.classes lists them.
void check_and_order_classes(RawSource& source, const ReadOptions& options) {
  for (RawSplit* split : source.splits()) {
    detail::classes_of(split->name, split->count, split->labels, split->class_names);  // checks the labels
    if (!options.classes.empty()) apply_classes(options.classes, split->name, split->labels, split->class_names);
  }
}

/// Adds a finding for each reason for which files were left out.
void note_left_out_files(RawSource& source) {
  std::map<std::string, int64_t> counts;  // no names, which may identify patients
  for (const SkippedFile& file : source.skipped) ++counts[file.reason];
  for (const auto& [reason, count] : counts)
    source.train.findings.push_back(
        {Finding::kLeftOut, fmt::format("Left out {} {} ({}).", count, count == 1 ? "file" : "files", reason)});
}

}  // namespace

RawSource read_raw(const Reader& reader, const std::filesystem::path& path, const ReadOptions& options) {
  for (const int64_t side : {options.size, options.width})
    if (side < 0 || side > kMaxImageSide)
      fail(ErrorCode::kUsage, "expected a size from 1 to {} pixels, got {}", kMaxImageSide, side);
  ReadingReport report(options);
  finish_replacing(path);
  check_links_below(path, options);
  const ReadOptions whole = options_for_whole_images(options);
  RawSource source = readable([&] { return reader.read(path, whole); });
  note_layout_and_other_data(reader, path, options, source.train.findings);
  // Hash the images as they are now, so that --size and similar options do not change which ones are held out.
  for (RawSplit* split : source.splits())
    if (!split->keys) split->keys = [original = *split] { return split_keys(original); };

  select_annotations(source, options);
  check_requested_annotations(source, options);
  convert_channels_and_size(source, options);
  if (options.depth > 0 && source.train.pixel_info.depth == 0)
    fail(ErrorCode::kUsage, "--depth applies to image files without masks, not to {}; remove it", source.train.name);
  add_flips_and_conditions(source, options);
  note_copies(options, source.train.findings);
  label_by_foreground(source);

  check_and_order_classes(source, options);
  if (source.test) check_alike(source.train, source.train.name, *source.test, source.test->name);
  if (!options.classes.empty() && source.train.labels.empty())
    fail(ErrorCode::kData, "--classes lists classes, but {} has no labels; remove it", source.train.name);
  check_window_allowed(source.train.pixel_info, options, path);
  check_for_identifiers(source.train, options);
  warn_about_classes(source);

  if (options.on_read)
    options.on_read(source);
  else
    ReadingReport::add(source.train.name, source.train.findings, source.skipped);
  note_left_out_files(source);
  if (source.test) {  // All steps above record these only in the training split.
    source.test->findings = source.train.findings;
    source.test->pixel_info = source.train.pixel_info;
  }
  return source;
}

void for_each_block(const RawSplit& split, const std::function<void(const uint8_t* pixels, int64_t images)>& take) {
  const int64_t threads = ParallelPass::threads();
  const int64_t block_bytes = std::min(threads * kBlockBytesPerThread, kMaxBlockBytes);
  const int64_t block = std::min(split.count, std::max(threads, block_bytes / split.image_bytes()));
  ParallelPass pass("decoding " + split.name, split.count);
  // Double buffering: `take` consumes one block on another thread while the next one is decoded.
  std::vector<uint8_t> decoded;
  std::vector<uint8_t> taken;
  std::future<void> taking;
  for (int64_t first = 0; first < split.count; first += block) {
    const int64_t images = std::min(block, split.count - first);
    decoded.resize(images * split.image_bytes());
    decode(split, first, images, decoded.data(), pass);
    if (taking.valid()) taking.get();
    std::swap(decoded, taken);
    taking = std::async(std::launch::async, [&, images] { take(taken.data(), images); });
  }
  if (taking.valid()) taking.get();
}

Dataset in_memory(const RawSplit& split) {
  const auto pixels = std::make_shared<SampleBuffer>(split.count * split.image_bytes());
  ParallelPass pass("decoding " + split.name, split.count);
  decode(split, 0, split.count, pixels->data(), pass);
  return Dataset({.name = split.name,
                  .count = split.count,
                  .channels = split.channels,
                  .height = split.height,
                  .width = split.width,
                  .images = split.is_float() ? nullptr : pixels->data(),
                  .floats = split.is_float() ? pixels->as<float>() : nullptr,
                  .labels = split.labels,
                  .class_names = split.class_names,
                  .storage = pixels,
                  .windows = split.windows,
                  .sample_shape = split.sample_shape,
                  .findings = split.findings,
                  .pixel_info = split.pixel_info,
                  .annotations = split.annotations,
                  .conditions = split.conditions ? std::make_shared<Dataset>(in_memory(*split.conditions)) : nullptr});
}

}  // namespace agon
