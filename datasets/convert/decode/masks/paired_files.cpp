#include "datasets/convert/decode/masks/paired_files.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <set>

#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/decode/geometry.h"
#include "datasets/convert/decode/image_files.h"
#include "datasets/convert/decode/image_selection.h"
#include "datasets/convert/decode/image_set.h"
#include "datasets/convert/decode/masks/coco.h"
#include "datasets/convert/decode/masks/mask_decoder.h"
#include "datasets/convert/doubt.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/image/image.h"
#include "datasets/masks.h"
#include "datasets/parallel.h"
#include "datasets/pixel_text.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

/// Returns the contrast (the MRI sequence, modality or spectral band, such as "t1") that the end of a file's name or
/// its folder names; empty if none. Only words of a fixed list are returned, because a path may also name a patient.
std::string known_contrast(const std::string& path) {
  const Words known = {"t1", "t1w", "t1n", "t1c", "t1ce", "t1gd", "t2",  "t2w",   "t2f",  "flair",
                       "pd", "dwi", "adc", "swi", "ct",   "pet",  "red", "green", "blue", "nir"};
  const std::string file = ascii_lower(without_image_suffix(path));
  for (const std::string& word :
       {file.substr(file.find_last_of("_-. /") + 1), std::filesystem::path(file).parent_path().filename().string()})
    if (is_among(word, known)) return word;
  return {};
}

/// Records the names of the contrasts (the channels that come from separate files) that the paths of `files` show.
void name_contrasts_by_paths(ImageFiles& files) {
  const ImageFiles::Entry& first = files.train.front();
  if (first.contrasts.empty()) return;
  std::vector<std::string> paths = first.contrasts;
  paths.insert(paths.begin(), first.name);
  std::vector<std::string> contrasts;
  for (const std::string& path : paths) contrasts.push_back(known_contrast(path));
  const bool are_known = std::ranges::count(contrasts, "") == 0;
  if (are_known) files.pixel_info.contrasts = names_text(contrasts);
  files.findings.push_back({Finding::kLayout,
                            are_known ? "The channels are " + format_list(contrasts)
                                      : fmt::format("The channels are from {} files", contrasts.size()),
                            "such as " + format_list(paths)});
}

/// Returns the names under `key` of a dataset.json by their number. Both {"1": "liver"} and {"liver": 1} occur.
std::map<std::string, std::string> declared_names(const nlohmann::json& declarations, const char* key) {
  std::map<std::string, std::string> names;
  const auto entries = declarations.find(key);
  if (entries == declarations.end() || !entries->is_object()) return names;
  for (const auto& [name, value] : entries->items())
    if (value.is_string())
      names[name] = value.get<std::string>();
    else
      names[json_text(value)] = name;
  return names;
}

/// Records the names of the channels and mask classes of a dataset of nnU-Net or the Medical Segmentation Decathlon,
/// from its dataset.json. Appends the mask values that it marks as unannotated to `ignored`.
void read_nnunet_declarations(ImageFiles& files, const ReadOptions& options, std::vector<int32_t>& ignored) {
  const auto annotated = std::ranges::find(files.train, false, &ImageFiles::Entry::has_empty_mask);
  if (annotated == files.train.end()) return;
  const std::string& first_mask = annotated->mask;
  const size_t root_end = first_mask.rfind("labelsTr/");
  if (root_end == std::string::npos) return;  // It is another kind of dataset.
  const FileBytes file = files.read(first_mask.substr(0, root_end) + "dataset.json");
  const nlohmann::json declarations =
      parse_untrusted_json(std::string(reinterpret_cast<const char*>(file.bytes.data()), file.bytes.size()));

  std::vector<std::string> contrasts;
  for (const char* key : {"channel_names", "modality"})
    for (const auto& [index, name] : declared_names(declarations, key)) contrasts.push_back(name);
  std::vector<std::string> classes;
  for (const auto& [value, name] : declared_names(declarations, "labels")) {
    const double number = parse_double(value);
    const bool means_unannotated = is_among(ascii_lower(name), {"ignore", "void", "unlabeled", "unlabelled"});
    if (means_unannotated && number > 0 && number < 1e6)
      ignored.push_back(static_cast<int32_t>(number));
    else if (value != "0")  // 0 is the background.
      classes.push_back(value + ":" + name);
  }
  if (!contrasts.empty()) files.pixel_info.contrasts = names_text(contrasts);
  const bool keeps_values = options.mask_classes.empty() && !options.mask_threshold;
  if (!classes.empty() && keeps_values) files.pixel_info.mask_classes = names_text(classes);
}

/// Records what the paths and a dataset.json of `files` say about their channels and masks. Appends the mask values
/// that are declared as unannotated to `ignored`. Adds a note if that file cannot be read.
void read_declarations(ImageFiles& files, const ReadOptions& options, std::vector<int32_t>& ignored) try {
  name_contrasts_by_paths(files);
  read_nnunet_declarations(files, options, ignored);
} catch (const std::exception&) {
  files.findings.push_back(
      {Finding::kMasks, "it has no readable dataset.json, so all values of its masks are classes"});
}

/// Reports the images that do not fit their `partner` ("masks" or "conditions"), if there are any `problems`. Logs a
/// warning with --skip-bad, and throws Error(kData) without it or if no training image is left.
void report_misfits(const std::vector<SkippedFile>& problems, const char* partner, const ImageFiles& files,
                    const ReadOptions& options) {
  if (problems.empty()) return;
  const std::string problem = fmt::format("{} of the images in {} cannot be read with their {}:{}", problems.size(),
                                          files.name, partner, errors_by_cause(problems));
  if (files.train.empty()) throw Error(ErrorCode::kData, problem);
  if (options.skip_bad) return log_warning("skipped: {}", problem);
  throw DoubtError(problem, "Fix these files, or pass --skip-bad to leave them out.", "leave them out", {"--skip-bad"});
}

/// Returns the header of the file `name`. With options.skip_bad, decodes all of it, so that any damage shows now.
ImageHeader checked_header(const ImageFiles& files, const std::string& name, const ReadOptions& options) {
  const FileBytes file = files.read(name);
  if (is_lfs_pointer(file.bytes)) fail(ErrorCode::kData, "some files are {}; {}", kLfsPointers, kLfsAdvice);
  if (options.skip_bad) decode_frames(file.bytes, name, {.slice_axis = options.slice_axis}, [](Frame&) {});
  return read_image_header(file.bytes, name, {.slice_axis = options.slice_axis});
}

/// Converts the 8-bit `pixels` of the mask `name`, which have `channels` each, to `values`: grays or mask_color()s.
void convert_mask_pixels(const std::vector<uint8_t>& pixels, int64_t channels, const std::string& name,
                         std::vector<double>& values) {
  const bool has_alpha_channel = channels % 2 == 0;
  for (int64_t p = 0; p < std::ssize(values); ++p) {
    const uint8_t* const pixel = &pixels[p * channels];
    values[p] = channels < 3 ? pixel[0] : mask_color(pixel[0], pixel[1], pixel[2]);
    if (has_alpha_channel && pixel[channels - 1] < 255)
      fail(ErrorCode::kData, "the mask {} has transparent pixels, whose class is not obvious; save it without alpha",
           name);
  }
}

/// Passes the values [height, width] of each frame of a mask to `take`, as numbers or mask_color()s.
void decode_mask_values(const ImageFiles& files, const std::string& name, const ImageHeader& header,
                        const ReadOptions& options, const std::function<void(std::span<const double>)>& take) {
  const int64_t channels = header.channels;
  std::vector<double> values(header.height * header.width);
  int64_t frames = 0;
  const auto check = [&](bool as_in_header) {
    if (!as_in_header) fail(ErrorCode::kData, "{} does not match its header, or changed while it was read", name);
  };
  const FrameOptions like_header{.slice_axis = options.slice_axis, .exif_orientation = header.exif_orientation};
  decode_frames(files.read(name).bytes, name, like_header, [&](Frame& frame) {
    ++frames;
    const int64_t size = header.is_high_depth ? std::ssize(frame.values) : std::ssize(frame.pixels);
    check(frames <= header.frames && size == std::ssize(values) * channels);
    if (header.is_high_depth && channels > 1)
      fail(ErrorCode::kData, "expected one channel in the mask {}, which has more than 8 bits, found {}", name,
           channels);
    if (header.is_high_depth)
      std::ranges::copy(frame.values, values.begin());
    else
      convert_mask_pixels(frame.pixels, channels, name, values);
    take(values);
  });
  check(frames == header.frames);
}

/// Holds the header of an entry's mask, and what the entry's files have in common with it.
struct PairShape {
  ImageHeader mask;
  int64_t volumes = 1;  ///< frames of the image for each frame of the mask
  std::string problem;
  bool is_displaced = false;     ///< the files put the same voxel at different places in the patient
  bool is_turned = false;        ///< the mask has taken the EXIF orientation of its image
  bool is_turn_unknown = false;  ///< the mask may line up with the stored or with the upright image
  bool is_scaled = false;        ///< the mask is a smaller or larger version
};

/// Returns true if two volumes count their slices in opposite directions.
bool have_opposite_slices(const ImageHeader& image, const ImageHeader& mask, int axis) {
  double product = 0;
  for (size_t row = 0; image.affine && mask.affine && row < 3; ++row)
    product += (*image.affine)[row][axis] * (*mask.affine)[row][axis];
  return product < 0 && mask.frames > 1;
}

/// Returns true if two volumes differ by more than 1% in their axes, or by more than half a voxel in their origins.
bool are_displaced(const ImageHeader& image, const ImageHeader& mask) {
  if (!image.affine || !mask.affine) return false;
  const auto &a = *image.affine, &b = *mask.affine;
  const auto length = [&](int i) { return std::hypot(a[0][i], a[1][i], a[2][i]); };
  const auto distance = [&](int i) { return std::hypot(a[0][i] - b[0][i], a[1][i] - b[1][i], a[2][i] - b[2][i]); };
  return std::ranges::any_of(std::array{0, 1, 2}, [&](int i) { return distance(i) > 0.01 * length(i); }) ||
         distance(3) > 0.5 * std::max({length(0), length(1), length(2)});
}

/// Gives the mask of `shape` the EXIF orientation of its `image`, if it has none and lines up with the stored pixels.
void follow_orientation(const ImageHeader& image, MaskAlignment alignment, PairShape& shape) {
  ImageHeader& mask = shape.mask;
  if (image.exif_orientation == 1 || mask.exif_orientation != 1) return;
  const bool is_transposed = image.exif_orientation >= 5;
  if (alignment == MaskAlignment::kUnknown && is_transposed && image.height != image.width)
    alignment =
        (mask.height > mask.width) == (image.height > image.width) ? MaskAlignment::kUpright : MaskAlignment::kStored;
  shape.is_turn_unknown = alignment == MaskAlignment::kUnknown;
  if (alignment != MaskAlignment::kStored) return;
  mask.exif_orientation = image.exif_orientation;
  if (is_transposed) std::swap(mask.height, mask.width);
  shape.is_turned = true;
}

/// Compares the header of an entry's mask with those of its image files. If their sizes, orientations or slice orders
/// do not fit, or a file is unreadable, says so in PairShape::problem instead of throwing.
PairShape inspect_pair(const ImageFiles& files, const ImageFiles::Entry& entry, const ReadOptions& options) try {
  const auto header_of = [&](const std::string& name) { return checked_header(files, name, options); };
  if (entry.mask.empty()) return {.problem = entry.name + " has no mask"};
  PairShape shape{header_of(entry.mask)};
  if (entry.has_empty_mask && entry.contrasts.empty()) shape.mask.frames /= shape.mask.volumes;
  const ImageHeader& mask = shape.mask;
  std::vector<std::string> names = entry.contrasts;
  names.push_back(entry.name);
  for (const std::string& name : names) {
    const ImageHeader image = header_of(name);
    follow_orientation(image, options.mask_alignment, shape);
    // The volumes of a 4D image become its channels, and share one mask.
    if (image.volumes > 1 && entry.contrasts.empty() && mask.frames > 0) shape.volumes = image.frames / mask.frames;
    const bool differs_in_size = image.height != mask.height || image.width != mask.width;
    // A single 2D image may have a mask of another size, if their aspect ratios agree within 1%.
    const bool may_scale_mask = entry.contrasts.empty() && image.frames == 1 && options.resize != Resize::kRandomCrop;
    shape.is_scaled = differs_in_size && may_scale_mask &&
                      100 * std::abs(image.height * mask.width - image.width * mask.height) < image.height * mask.width;
    const bool frames_fit = image.frames != 0 && image.frames == shape.volumes * mask.frames;
    if ((differs_in_size && !shape.is_scaled) || !frames_fit)
      return {.problem = fmt::format("{} has {} x {} x {} pixels, but its mask {} x {} x {}", name, image.frames,
                                     image.height, image.width, mask.frames, mask.height, mask.width)};
    const std::string& image_orientation = image.declared.orientation;
    const std::string& mask_orientation = mask.declared.orientation;
    if (!image_orientation.empty() && !mask_orientation.empty() && image_orientation != mask_orientation)
      return {.problem =
                  fmt::format("{} has the orientation {}, but its mask {}", name, image_orientation, mask_orientation)};
    if (have_opposite_slices(image, mask, options.slice_axis))
      return {.problem = name + " has its slices in the opposite order of its mask"};
    shape.is_displaced |= are_displaced(image, mask);
  }
  return shape;
} catch (const Error& error) {
  if (error.code() != ErrorCode::kData) throw;
  return {.problem = error.what()};
}

/// Returns true if the image of `entry`, or one of its contrasts, declares identifying text in its pixels.
bool declares_burned_in_text(const ImageFiles& files, const ImageFiles::Entry& entry) {
  const auto declares = [&](const std::string& name) {
    try {
      const FileBytes file = files.read(name);
      return image_format(file.bytes) == "DICOM" && read_image_header(file.bytes, name).has_burned_in_text;
    } catch (const Error&) {  // Reading the images reports it.
      return false;
    }
  };
  return declares(entry.name) || (!entry.condition.empty() && declares(entry.condition)) ||
         std::ranges::any_of(entry.contrasts, declares);
}

/// Removes the entries whose DICOM files declare identifying text in their pixels, together with their masks and
/// contrasts. Throws Error(kData) if no training image is left.
void drop_burned_in_entries(ImageFiles& files) {
  for (auto* entries : {&files.train, &files.test}) {
    std::vector<uint8_t> drops(entries->size());
    ParallelPass("looking for burned-in text in " + files.name, std::ssize(drops))
        .run(std::ssize(drops), [&](int64_t i) { drops[i] = declares_burned_in_text(files, (*entries)[i]); });
    for (size_t i = 0; i < drops.size(); ++i)
      if (drops[i]) files.skipped.push_back({(*entries)[i].name, kBurnedInReason});
    std::erase_if(*entries, [&](const ImageFiles::Entry& entry) { return drops[&entry - entries->data()]; });
  }
  if (files.train.empty())
    fail(ErrorCode::kData, "no training image is left in {}: each {}", files.name, kBurnedInReason);
}

/// Appends the channels of `added` to those of `split`.
void append_channels(RawSplit& split, const RawSplit& added) {
  split.image = [first = std::move(split.image), second = added.image, bytes = split.image_bytes()](int64_t index,
                                                                                                    uint8_t* to) {
    first(index, to);
    second(index, to + bytes);
  };
  split.channels += added.channels;
}

/// Returns `files` changed to give channel number `channel` (from 1) of each image: that volume, or that contrast.
ImageFiles files_of_channel(ImageFiles files, int64_t channel) {
  if (files.volumes > 1) {
    files.volume = channel;
    return files;
  }
  for (auto* entries : {&files.train, &files.test})
    for (ImageFiles::Entry& entry : *entries) entry.name = entry.contrasts[channel - 1];
  return files;
}

/// Updates what `info` says about the window, for a further channel that `channel` describes.
void merge_channel_window(PixelInfo& info, const PixelInfo& channel) {
  info.window_is_from_data |= channel.window_is_from_data;
  info.has_several_windows |= channel.has_several_windows || channel.window != info.window;
  if (info.has_several_windows) info.window.reset();
}

/// Reads images whose channels are separate files (contrasts), or the volumes of a 4D file. Each channel is read as a
/// dataset of its own, so that it gets its own window, and the results are stacked.
RawSource read_contrasts(const ImageFiles& files, const ReadOptions& options) {
  // An image has either several volumes or further contrasts, and never both.
  const int64_t count = files.volumes + std::ssize(files.train.front().contrasts);
  RawSource source = read_image_files(files, options, options);  // the first channel
  for (int64_t c = 1; c < count; ++c) {
    const RawSource channel = read_image_files(files_of_channel(files, c), options, options);
    append_channels(source.train, channel.train);
    if (source.test) append_channels(*source.test, *channel.test);
    merge_channel_window(source.train.pixel_info, channel.train.pixel_info);
    add_findings(source.train.findings, channel.train.findings);
  }
  if (files.volumes > 1)
    source.train.findings.push_back(
        {Finding::kLayout, fmt::format("The {} volumes of each file are its channels.", count)});
  return source;
}

/// Collects the results of comparing images with their masks.
struct PairChecks {
  std::map<std::string, ImageHeader> mask_headers;  ///< of the masks that fit, by file name
  std::vector<SkippedFile> misfits;                 ///< images that do not fit their masks
  std::vector<std::string> scaled_masks;            ///< masks of another size than their images
  std::vector<std::string> turned_masks;            ///< masks that have taken the EXIF orientation of their images
  std::vector<std::string> turned_images;    ///< images with an EXIF orientation whose masks may or may not need it
  std::vector<std::string> displaced_masks;  ///< masks of another spacing or origin than their images
};

/// Removes the `entries` of one split that do not fit their masks, and records the results in `checks`. The first pair
/// that fits sets files.volumes. Throws Error(kData) if a later pair has another number of volumes.
void keep_fitting_pairs(std::vector<ImageFiles::Entry>& entries, ImageFiles& files, const ReadOptions& options,
                        PairChecks& checks) {
  std::vector<PairShape> shapes(entries.size());
  ParallelPass("reading the headers of the masks in " + files.name, std::ssize(shapes))
      .run(std::ssize(shapes), [&](int64_t i) { shapes[i] = inspect_pair(files, entries[i], options); });
  std::vector<ImageFiles::Entry> kept;
  for (size_t i = 0; i < shapes.size(); ++i) {
    ImageFiles::Entry& entry = entries[i];
    const PairShape& shape = shapes[i];
    if (checks.mask_headers.empty()) files.volumes = shape.volumes;
    if (!shape.problem.empty()) {
      checks.misfits.push_back({entry.name, shape.problem});
      files.skipped.push_back({entry.name, "does not fit its mask"});
      continue;
    }
    if (shape.volumes != files.volumes)
      fail(ErrorCode::kData, "expected {} volumes in {} as in the files before it, found {}; remove one kind",
           files.volumes, entry.name, shape.volumes);
    checks.mask_headers[entry.mask] = shape.mask;
    if (shape.is_scaled) checks.scaled_masks.push_back(entry.mask);
    if (shape.is_turned) checks.turned_masks.push_back(entry.mask);
    if (shape.is_turn_unknown) checks.turned_images.push_back(entry.name);
    if (shape.is_displaced) checks.displaced_masks.push_back(entry.mask);
    // The channels of such an image are read separately. A common group makes each reading hold out the same images.
    if (entry.group == 0 && (files.volumes > 1 || !entry.contrasts.empty())) {
      const FileBytes file = files.read(entry.name);
      entry.group = checksum64(file.bytes.data(), file.bytes.size());
    }
    kept.push_back(std::move(entry));
  }
  entries = std::move(kept);
}

/// Throws Error(kData) if masks may lie beside their objects, and --mask-alignment does not settle that.
void check_mask_alignment(const PairChecks& checks, const ImageFiles& files, MaskAlignment alignment) {
  if (!checks.turned_images.empty())
    fail(ErrorCode::kData,
         "{} images in {}, such as {}, have an EXIF orientation that their masks lack; pass --mask-alignment stored if "
         "the "
         "masks were drawn on the stored pixels, or --mask-alignment upright if on the images as a viewer shows them",
         checks.turned_images.size(), files.name, checks.turned_images.front());
  if (!checks.displaced_masks.empty() && alignment != MaskAlignment::kStored)
    fail(ErrorCode::kData,
         "{} masks in {}, such as {}, have another spacing or origin than their images; resample them with "
         "nibabel.processing.resample_from_to(mask, image, order=0), or pass --mask-alignment stored if they match "
         "voxel by voxel",
         checks.displaced_masks.size(), files.name, checks.displaced_masks.front());
}

/// Tells the user about the masks that are scaled, turned or displaced relative to their images.
void note_adjusted_masks(const PairChecks& checks, ImageFiles& files) {
  const std::vector<std::string>& scaled = checks.scaled_masks;
  const std::vector<std::string>& displaced = checks.displaced_masks;
  if (!scaled.empty())
    files.findings.push_back(
        {Finding::kMasks,
         fmt::format("{} of the masks have another size than their images, and were scaled", scaled.size()),
         "such as " + scaled[0]});
  if (const std::vector<std::string>& turned = checks.turned_masks; !turned.empty())
    files.findings.push_back(
        {Finding::kMasks, fmt::format("{} masks were turned by the EXIF orientation of their images", turned.size()),
         "such as " + turned.front()});
  if (!displaced.empty())
    files.findings.push_back(
        {Finding::kMasks,
         fmt::format("{} masks have another spacing or origin than their images, and were matched voxel by voxel",
                     displaced.size()),
         "such as " + displaced.front()});
}

/// Checks each image against its mask, and returns the masks' headers by file name. Images that do not fit are removed
/// with --skip-bad, and are otherwise an error.
std::map<std::string, ImageHeader> check_pairs(ImageFiles& files, const ReadOptions& options) {
  PairChecks checks;
  keep_fitting_pairs(files.train, files, options, checks);
  keep_fitting_pairs(files.test, files, options, checks);
  report_misfits(checks.misfits, "masks", files, options);
  check_mask_alignment(checks, files, options.mask_alignment);
  note_adjusted_masks(checks, files);
  return std::move(checks.mask_headers);
}

/// Holds the sizes of an image and its condition, or why they do not fit.
struct PairSizes {
  ImageSize image, condition;
  std::string problem;
  bool differ_in_shape = false;  ///< in their aspect ratios
};

/// Returns the sizes of an entry's image and condition. If their frames or aspect ratios differ, or a file is
/// unreadable, says so in PairSizes::problem instead of throwing.
PairSizes inspect_condition(const ImageFiles& files, const ImageFiles::Entry& entry, const ReadOptions& options) try {
  const ImageHeader image = checked_header(files, entry.name, options);
  const ImageHeader condition = checked_header(files, entry.condition, options);
  PairSizes sizes{{image.height, image.width}, {condition.height, condition.width}};
  const bool has_same_shape =
      options.resize == Resize::kStretch || have_same_aspect_ratio(sizes.image, sizes.condition);
  if (image.frames != condition.frames || image.frames == 0)
    sizes.problem = fmt::format("{} has {} frames, but its condition {}", entry.name, image.frames, condition.frames);
  else if (!has_same_shape)
    sizes.problem = fmt::format("{} has {} x {} pixels, but its condition {} x {}", entry.name, image.height,
                                image.width, condition.height, condition.width);
  sizes.differ_in_shape = !has_same_shape;
  if (sizes.problem.empty()) crop_step_of(sizes.image, sizes.condition, options, entry.name);  // only as a check
  return sizes;
} catch (const Error& error) {
  if (error.code() != ErrorCode::kData) throw;
  return {.problem = error.what()};
}

/// Collects the results of comparing images with their conditions.
struct ConditionChecks {
  std::vector<PairSizes> fitting;
  std::vector<SkippedFile> misfits;
  bool has_other_aspect_ratio = false;  ///< that is the problem of some of the `misfits`
};

/// Removes the `entries` of one split that do not fit their conditions, and records the results in `checks`.
void keep_fitting_conditions(std::vector<ImageFiles::Entry>& entries, ImageFiles& files, const ReadOptions& options,
                             ConditionChecks& checks) {
  std::vector<PairSizes> sizes(entries.size());
  ParallelPass("reading the headers of the conditions in " + files.name, std::ssize(sizes))
      .run(std::ssize(sizes), [&](int64_t i) { sizes[i] = inspect_condition(files, entries[i], options); });
  std::vector<ImageFiles::Entry> kept;
  for (size_t i = 0; i < sizes.size(); ++i) {
    if (sizes[i].problem.empty()) {
      kept.push_back(std::move(entries[i]));
      checks.fitting.push_back(sizes[i]);
    } else {
      checks.misfits.push_back({entries[i].name, sizes[i].problem});
      checks.has_other_aspect_ratio |= sizes[i].differ_in_shape;
      files.skipped.push_back({entries[i].name, "does not fit its condition"});
    }
  }
  entries = std::move(kept);
}

/// Returns the one of `pairs` whose ratio of heights is the median. Adds a finding to `files` if the ratios differ by
/// over 20%, or throws Error(kData) if patches are to be cut from such pairs.
PairSizes pair_of_median_scale(std::vector<PairSizes> pairs, ImageFiles& files, const ReadOptions& options) {
  const auto scale_of = [](const PairSizes& pair) {
    return static_cast<double>(pair.condition.height) / pair.image.height;
  };
  std::ranges::stable_sort(pairs, {}, scale_of);
  if (scale_of(pairs.back()) > 1.2 * scale_of(pairs.front())) {
    if (options.resize == Resize::kRandomCrop)
      fail(ErrorCode::kData, "--resize random-crop expects one scale of the conditions in {}, found several",
           files.name);
    files.findings.push_back(
        {Finding::kPixels, "The conditions have several scales, and were resized to their median one."});
  }
  return pairs[pairs.size() / 2];
}

/// Checks each image against its condition, and returns the sizes of the pair whose ratio of heights is the median.
/// Images that do not fit are removed with --skip-bad, and are otherwise an error.
PairSizes check_conditions(ImageFiles& files, const ReadOptions& options) {
  ConditionChecks checks;
  keep_fitting_conditions(files.train, files, options, checks);
  keep_fitting_conditions(files.test, files, options, checks);
  const std::vector<SkippedFile>& misfits = checks.misfits;
  if (checks.has_other_aspect_ratio && !options.skip_bad)  // Either remedy loses something, so none is chosen.
    fail(ErrorCode::kData,
         "{} of the {} images in {} do not fit their conditions:{}\nIf the two files of a pair show the same view, "
         "--resize stretch keeps those with other aspect ratios. Otherwise --skip-bad leaves them out.",
         misfits.size(), misfits.size() + checks.fitting.size(), files.name, errors_by_cause(misfits));
  report_misfits(misfits, "conditions", files, options);
  return pair_of_median_scale(std::move(checks.fitting), files, options);
}

/// Reads the conditions of `files` like a dataset of their own, and pairs its splits with those of `source`.
void add_conditions(RawSource& source, ImageFiles files, const PairSizes& sizes, const ReadOptions& options) {
  for (auto* entries : {&files.train, &files.test})
    for (ImageFiles::Entry& entry : *entries) entry.name = entry.condition;
  files.volumes = 1;
  files.findings.clear();
  const ImageSize resized{source.train.height, source.train.width};
  RawSource conditions =
      read_image_files(files, options_for_conditions(options, sizes.image, sizes.condition, resized), options);
  for (size_t i = 0; i < source.splits().size(); ++i) {
    if (conditions.splits().size() <= i || conditions.splits()[i]->count != source.splits()[i]->count)
      fail(ErrorCode::kData, "the files of {} changed while they were read", files.name);
    source.splits()[i]->conditions = std::make_shared<RawSplit>(*conditions.splits()[i]);
  }
  for (const Finding& finding : conditions.train.findings)
    if (std::ranges::count(source.train.findings, finding) == 0)
      source.train.findings.push_back({finding.kind, "Conditions: " + finding.text, finding.detail});
}

/// Crops or resizes a `mask` with this `header` to the size of `split`. The index of its `sample` selects the same
/// patch as for the image.
std::vector<uint8_t> fit_mask_to_sample(const std::vector<uint8_t>& mask, const ImageHeader& header,
                                        const RawSplit& split, int64_t sample, const ReadOptions& options) {
  if (options.resize != Resize::kRandomCrop)
    return resize_mask(mask, header.width, split.height, split.width, options.resize);
  return random_crop({header.height, header.width, 1, mask}, split.height, split.width, sample, options.crop_step)
      .pixels;
}

/// Decodes the masks of `entries`, which are those of `files` that make up `split`, into its annotations. `headers` has
/// the header of each mask, by file name.
void read_masks_of_split(const ImageFiles& files, const std::vector<ImageFiles::Entry>& entries,
                         const std::map<std::string, ImageHeader>& headers, const ReadOptions& options,
                         MaskDecoder& decoder, RawSplit& split) {
  // An entry yields one sample for each frame and crop. first_sample[i] is the index of the first sample of entry i.
  std::vector<int64_t> first_sample;
  int64_t samples = 0;
  for (const ImageFiles::Entry& entry : entries) {
    const ImageHeader& header = headers.at(entry.mask);
    first_sample.push_back(samples);
    samples += header.frames * options.crops_of(header.height, header.width);
  }
  if (samples != split.count) fail(ErrorCode::kData, "the files of {} changed while they were read", files.name);

  const int64_t area = split.height * split.width;
  split.annotations.masks = std::make_shared<SampleBuffer>(split.count * area);
  uint8_t* const masks = split.annotations.masks->data();  // [count, height, width]
  ParallelPass("decoding the masks of " + files.name, std::ssize(entries)).run(std::ssize(entries), [&](int64_t i) {
    const std::string& name = entries[i].mask;
    const ImageHeader& header = headers.at(name);
    const int64_t crops = options.crops_of(header.height, header.width);
    if (entries[i].has_empty_mask) {
      std::fill_n(masks + first_sample[i] * area, header.frames * crops * area, 0);
      return;
    }
    const bool is_lossy = header.format == "JPEG";
    int64_t sample = first_sample[i];
    decode_mask_values(files, name, header, options, [&](std::span<const double> values) {
      const std::vector<uint8_t> mask = decoder.decode(values, header.width, is_lossy, name);
      for (int64_t crop = 0; crop < crops; ++crop, ++sample)
        std::ranges::copy(fit_mask_to_sample(mask, header, split, sample, options), masks + sample * area);
    });
  });
}

}  // namespace

RawSource read_paired_files(ImageFiles files, const ReadOptions& given) {
  ReadOptions options = given;
  std::vector<int32_t> ignored;
  if (!options.keep_burned_in_text) drop_burned_in_entries(files);
  read_declarations(files, options, ignored);
  const bool has_masks = !files.train.front().mask.empty();
  if (has_masks && options.depth > 0)
    fail(ErrorCode::kUsage, "volumes cannot have masks, but {} has; remove --depth, or pass --masks none", files.name);
  std::map<std::string, ImageHeader> headers;
  if (has_masks) {
    draw_coco_masks(files, options);
    headers = check_pairs(files, options);
  }
  std::optional<PairSizes> sizes;
  if (!files.train.front().condition.empty()) {
    sizes = check_conditions(files, options);
    options.crop_step = crop_step_of(sizes->image, sizes->condition, options, files.name);
  }
  RawSource source = read_contrasts(files, options);
  if (sizes) add_conditions(source, files, *sizes, options);
  if (!has_masks) return source;

  MaskDecoder decoder(options, ignored);
  read_masks_of_split(files, files.train, headers, options, decoder, source.train);
  if (source.test) read_masks_of_split(files, files.test, headers, options, decoder, *source.test);
  decoder.finish(source);
  return source;
}

}  // namespace agon
