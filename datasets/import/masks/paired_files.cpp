#include "datasets/import/masks/paired_files.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <set>

#include "datasets/formats/conditions.h"
#include "datasets/formats/doubt.h"
#include "datasets/formats/links.h"
#include "datasets/formats/parallel.h"
#include "datasets/image/decode.h"
#include "datasets/import/masks/coco.h"
#include "datasets/import/masks/mask_decoder.h"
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

/// Records the names of the contrasts (the channels that come from separate files) in `files`. For datasets of nnU-Net
/// or the Medical Segmentation Decathlon, also reads the names of the channels and mask classes from dataset.json, and
/// appends the mask values that it marks as unannotated to `ignored`.
void read_declarations(ImageFiles& files, const ReadOptions& options, std::vector<int32_t>& ignored) try {
  const ImageFiles::Entry& first = files.train.front();
  std::vector<std::string> contrasts = first.contrasts;
  std::vector<std::string> classes;
  if (!contrasts.empty()) {
    contrasts.insert(contrasts.begin(), first.name);
    const std::string example = "such as " + format_list(contrasts);
    std::ranges::transform(contrasts, contrasts.begin(), known_contrast);
    const bool are_known = std::ranges::count(contrasts, "") == 0;
    if (are_known) files.pixel_info.contrasts = names_text(contrasts);
    files.findings.push_back({Finding::kLayout,
                              are_known ? "The channels are " + format_list(contrasts)
                                        : fmt::format("The channels are from {} files", contrasts.size()),
                              example});
  }
  const bool keeps_values = options.mask_classes.empty() && !options.mask_threshold;
  const size_t folder = first.mask.rfind("labelsTr/");
  if (folder == std::string::npos) return;
  const FileBytes file = files.read(first.mask.substr(0, folder) + "dataset.json");
  const nlohmann::json table =
      parse_untrusted_json(std::string(reinterpret_cast<const char*>(file.bytes.data()), file.bytes.size()));
  // Returns the names under `key` by their number. Both {"1": "liver"} and {"liver": 1} occur.
  const auto names_in = [&](const char* key) {
    std::map<std::string, std::string> names;
    const auto entries = table.find(key);
    if (entries == table.end() || !entries->is_object()) return names;
    for (const auto& [name, value] : entries->items())
      if (value.is_string())
        names[name] = value.get<std::string>();
      else
        names[json_text(value)] = name;
    return names;
  };
  contrasts.clear();
  for (const char* key : {"channel_names", "modality"})
    for (const auto& [index, name] : names_in(key)) contrasts.push_back(name);
  for (const auto& [value, name] : names_in("labels"))
    if (const double number = parse_double(value);
        number > 0 && number < 1e6 && is_among(ascii_lower(name), {"ignore", "void", "unlabeled", "unlabelled"}))
      ignored.push_back(static_cast<int32_t>(number));
    else if (value != "0")
      classes.push_back(value + ":" + name);
  if (!contrasts.empty()) files.pixel_info.contrasts = names_text(contrasts);
  if (!classes.empty() && keeps_values) files.pixel_info.mask_classes = names_text(classes);
} catch (const std::exception&) {
  files.findings.push_back(
      {Finding::kDoubtfulMasks, "it has no readable dataset.json, so all values of its masks are classes"});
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

/// Passes the values [height, width] of each frame of a mask to `take`, as numbers or mask_color()s.
void decode_mask_values(const ImageFiles& files, const std::string& name, const ImageHeader& header,
                        const ReadOptions& options, const std::function<void(std::span<const double>)>& take) {
  const int64_t channels = header.channels;
  std::vector<double> values(header.height * header.width);
  int64_t frames = 0;
  const auto check = [&](bool as_in_header) {
    if (!as_in_header) fail(ErrorCode::kData, "{} does not match its header, or changed while it was read", name);
  };
  decode_frames(files.read(name).bytes, name, {.slice_axis = options.slice_axis}, [&](Frame& frame) {
    check(++frames <= header.frames && (header.is_high_depth ? std::ssize(frame.values) : std::ssize(frame.pixels)) ==
                                           std::ssize(values) * channels);
    if (header.is_high_depth && channels > 1)
      fail(ErrorCode::kData, "expected one channel in the mask {}, which has more than 8 bits, found {}", name,
           channels);
    if (header.is_high_depth) std::ranges::copy(frame.values, values.begin());
    for (int64_t p = 0; !header.is_high_depth && p < std::ssize(values); ++p) {
      const uint8_t* const pixel = &frame.pixels[p * channels];
      values[p] = channels < 3 ? pixel[0] : mask_color(pixel[0], pixel[1], pixel[2]);
      if (channels % 2 == 0 && pixel[channels - 1] < 255)
        fail(ErrorCode::kData, "the mask {} has transparent pixels, whose class is not obvious; save it without alpha",
             name);
    }
    take(values);
  });
  check(frames == header.frames);
}

/// Holds the header of an entry's mask, and what the entry's files have in common with it.
struct PairShape {
  ImageHeader mask;
  int64_t volumes = 1;  ///< frames of the image for each frame of the mask
  std::string problem;
  bool is_displaced = false;  ///< the files put the same voxel at different places in the patient
  bool is_scaled = false;     ///< the mask is a smaller or larger version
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

/// Compares the header of an entry's mask with those of its image files. If their sizes, orientations or slice orders
/// do not fit, or a file is unreadable, says so in PairShape::problem instead of throwing.
PairShape inspect_pair(const ImageFiles& files, const ImageFiles::Entry& entry, const ReadOptions& options) try {
  const auto header_of = [&](const std::string& name) { return checked_header(files, name, options); };
  if (entry.mask.empty()) return {.problem = entry.name + " has no mask"};
  PairShape shape{header_of(entry.mask)};
  const ImageHeader& mask = shape.mask;
  std::vector<std::string> names = entry.contrasts;
  names.push_back(entry.name);
  for (const std::string& name : names) {
    const ImageHeader image = header_of(name);
    if (image.volumes > 1 && entry.contrasts.empty() && mask.frames > 0) shape.volumes = image.frames / mask.frames;
    const bool differs = image.height != mask.height || image.width != mask.width;
    // A single 2D image may have a mask of another size, if their aspect ratios agree within 1%.
    shape.is_scaled = differs && names.size() == 1 && image.frames == 1 && options.resize != Resize::kRandomCrop &&
                      100 * std::abs(image.height * mask.width - image.width * mask.height) < image.height * mask.width;
    if ((differs && !shape.is_scaled) || image.frames != shape.volumes * mask.frames || image.frames == 0)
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

/// Reads images whose channels are separate files (contrasts), or the volumes of a 4D file. Each channel is read as a
/// dataset of its own, so that it gets its own window, and the results are stacked.
RawSource read_contrasts(const ImageFiles& files, const ReadOptions& options) {
  const int64_t count = files.volumes + std::ssize(files.train.front().contrasts);
  RawSource source = read_image_files(files, options);
  for (int64_t c = 1; c < count; ++c) {
    ImageFiles channel_files = files;
    if (files.volumes > 1)
      channel_files.volume = c;
    else
      for (auto* entries : {&channel_files.train, &channel_files.test})
        for (ImageFiles::Entry& entry : *entries) entry.name = entry.contrasts[c - 1];
    const RawSource channel = read_image_files(std::move(channel_files), options);
    append_channels(source.train, channel.train);
    if (source.test) append_channels(*source.test, *channel.test);
    PixelInfo& info = source.train.pixel_info;
    const PixelInfo& channel_info = channel.train.pixel_info;
    info.window_is_from_data |= channel_info.window_is_from_data;
    info.has_several_windows |= channel_info.has_several_windows || channel_info.window != info.window;
    if (info.has_several_windows) info.window.reset();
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
  std::vector<std::string> displaced_masks;         ///< masks of another spacing or origin than their images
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

/// Tells the user about the masks that are scaled or displaced relative to their images.
void note_adjusted_masks(const PairChecks& checks, ImageFiles& files) {
  const std::vector<std::string>& scaled = checks.scaled_masks;
  const std::vector<std::string>& displaced = checks.displaced_masks;
  if (!scaled.empty())
    files.findings.push_back(
        {Finding::kMasks,
         fmt::format("{} of the masks have another size than their images, and were scaled", scaled.size()),
         "such as " + scaled[0]});
  if (!displaced.empty())
    files.findings.push_back({Finding::kDoubtfulMasks,
                              fmt::format("{} masks have another spacing or origin than their images; they are matched "
                                          "voxel by voxel, so check them with agon data preview",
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

/// Checks each image against its condition, and returns the sizes of the pair whose ratio of heights is the median.
/// Images that do not fit are removed with --skip-bad, and are otherwise an error.
PairSizes check_conditions(ImageFiles& files, const ReadOptions& options) {
  std::vector<SkippedFile> problems;
  std::vector<PairSizes> kept;
  size_t misshapen = 0;
  for (auto* entries : {&files.train, &files.test}) {
    std::vector<PairSizes> sizes(entries->size());
    ParallelPass("reading the headers of the conditions in " + files.name, std::ssize(sizes))
        .run(std::ssize(sizes), [&](int64_t i) { sizes[i] = inspect_condition(files, (*entries)[i], options); });
    std::vector<ImageFiles::Entry> fitting;
    for (size_t i = 0; i < sizes.size(); ++i)
      if (ImageFiles::Entry& entry = (*entries)[i]; sizes[i].problem.empty()) {
        fitting.push_back(std::move(entry));
        kept.push_back(sizes[i]);
      } else {
        problems.push_back({entry.name, sizes[i].problem});
        misshapen += sizes[i].differ_in_shape;
        files.skipped.push_back({entry.name, "does not fit its condition"});
      }
    *entries = std::move(fitting);
  }
  if (misshapen > 0 && !options.skip_bad)  // Either remedy loses something, so none is chosen.
    fail(ErrorCode::kData,
         "{} of the {} images in {} do not fit their conditions:{}\nIf the two files of a pair show the same view, "
         "--resize stretch keeps those with other aspect ratios. Otherwise --skip-bad leaves them out.",
         problems.size(), problems.size() + kept.size(), files.name, errors_by_cause(problems));
  report_misfits(problems, "conditions", files, options);
  const auto scale_of = [](const PairSizes& pair) {
    return static_cast<double>(pair.condition.height) / pair.image.height;
  };
  std::ranges::stable_sort(kept, {}, scale_of);
  if (scale_of(kept.back()) > 1.2 * scale_of(kept.front())) {
    if (options.resize == Resize::kRandomCrop)
      fail(ErrorCode::kData, "--resize random-crop expects one scale of the conditions in {}, found several",
           files.name);
    files.findings.push_back(
        {Finding::kPixels, "The conditions have several scales, and were resized to their median one."});
  }
  return kept[kept.size() / 2];
}

/// Reads the conditions of `files` like a dataset of their own, and pairs its splits with those of `source`.
void add_conditions(RawSource& source, ImageFiles files, const PairSizes& sizes, const ReadOptions& options) {
  for (auto* entries : {&files.train, &files.test})
    for (ImageFiles::Entry& entry : *entries) entry.name = entry.condition;
  files.volumes = 1;
  files.findings.clear();
  const ImageSize resized{source.train.height, source.train.width};
  RawSource conditions =
      read_image_files(files, options_for_conditions(options, sizes.image, sizes.condition, resized));
  for (size_t i = 0; i < source.splits().size(); ++i) {
    if (conditions.splits().size() <= i || conditions.splits()[i]->count != source.splits()[i]->count)
      fail(ErrorCode::kData, "the files of {} changed while they were read", files.name);
    source.splits()[i]->conditions = std::make_shared<RawSplit>(*conditions.splits()[i]);
  }
  for (const Finding& finding : conditions.train.findings)
    if (std::ranges::count(source.train.findings, finding) == 0)
      source.train.findings.push_back({finding.kind, "Conditions: " + finding.text, finding.detail});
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
  for (RawSplit* split : source.splits()) {
    const std::vector<ImageFiles::Entry>& entries = split == &source.train ? files.train : files.test;
    // An entry yields one sample for each frame and crop. first_sample[i] is the index of the first sample of entry i.
    std::vector<int64_t> first_sample{0};
    for (const ImageFiles::Entry& entry : entries) {
      const ImageHeader& header = headers.at(entry.mask);
      first_sample.push_back(first_sample.back() + header.frames * options.crops_of(header.height, header.width));
    }
    if (first_sample.back() != split->count)
      fail(ErrorCode::kData, "the files of {} changed while they were read", files.name);
    const int64_t area = split->height * split->width;
    const auto masks = split->annotations.masks = std::make_shared<SampleBuffer>(split->count * area);
    ParallelPass("decoding the masks of " + files.name, std::ssize(entries)).run(std::ssize(entries), [&](int64_t i) {
      const std::string& name = entries[i].mask;
      const ImageHeader& header = headers.at(name);
      auto to = masks->begin() + first_sample[i] * area;
      decode_mask_values(files, name, header, options, [&](std::span<const double> values) {
        const std::vector<uint8_t> mask = decoder.decode(values, header.width, header.format == "JPEG", name);
        for (int64_t crop = options.crops_of(header.height, header.width); crop > 0; --crop) {
          const int64_t sample = (to - masks->begin()) / area;  // gives the same patch as for the image
          const std::vector<uint8_t> fitted =
              options.resize == Resize::kRandomCrop
                  ? random_crop({header.height, header.width, 1, mask}, split->height, split->width, sample,
                                options.crop_step)
                        .pixels
                  : resize_mask(mask, header.width, split->height, split->width, options.resize);
          to = std::ranges::copy(fitted, to).out;
        }
      });
    });
  }
  decoder.finish(source);
  return source;
}

}  // namespace agon
