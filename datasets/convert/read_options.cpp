// The keys and flags that determine how a dataset is read.
#include <algorithm>
#include <charconv>
#include <cmath>

#include "datasets/class_names.h"
#include "datasets/convert/convert.h"
#include "datasets/convert/list/path_pattern.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/options.h"
#include "datasets/masks.h"
#include "datasets/name_list.h"
#include "engine/config/settings.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

Resize parse_resize(const std::string& text) {
  if (text == "crop") return Resize::kCrop;
  if (text == "pad") return Resize::kPad;
  if (text == "stretch") return Resize::kStretch;
  if (text == "random-crop") return Resize::kRandomCrop;
  fail(ErrorCode::kUsage, "data.resize is \"{}\", expected crop, pad, stretch or random-crop", text);
}

/// Parses `side`, which is all or part of the value `size` of data.size.
int64_t parse_side(std::string_view side, const std::string& size) {
  int64_t pixels = 0;
  const auto [end, error] = std::from_chars(side.data(), side.data() + side.size(), pixels);
  if (end != side.data() + side.size() || error != std::errc() || pixels < 1 || pixels > kMaxImageSide)
    fail(ErrorCode::kUsage, "--size is {}, expected N or HxW with 1 to {} pixels each, such as 64 or 48x64", size,
         kMaxImageSide);
  return pixels;
}

/// Parses the value of --window: "LOW:HIGH" or "each". Throws Error(kUsage) if it is invalid.
WindowOption parse_window(const std::string& text) {
  if (text == "each") return WindowOfEachFile();
  const size_t colon = text.find(':');
  const Window window{parse_double(text.substr(0, colon)), parse_double(text.substr(colon + 1))};
  if (!std::isfinite(window.high - window.low) || window.low >= window.high)
    fail(ErrorCode::kUsage, "--window is {}, expected LOW:HIGH with LOW < HIGH, such as 0:4095 or -1000:400, or each",
         text);
  return window;
}

/// Parses the value of --classes. Throws Error(kUsage) if a name is missing or repeated.
std::vector<std::string> parse_classes(const std::string& text) {
  std::vector<std::string> names;
  const bool has_gap = std::ranges::count(split_outside_quotes(text, ','), "") > 0;
  for (const std::string& written : split_names(text)) {
    const std::string name = normalized_name(written);
    if (has_gap || std::ranges::count(names, name) > 0)
      fail(ErrorCode::kUsage, "--classes is {}, expected distinct names with commas between them, such as cat,dog",
           text);
    names.push_back(name);
  }
  return names;
}

/// Parses a comma-separated list of distinct integers or #rrggbb colors. Throws Error(kUsage), naming `flag`, if it is
/// invalid.
std::vector<int32_t> parse_mask_values(const char* flag, const std::string& text) {
  std::vector<int32_t> values;
  for (const std::string& item : split_list(text)) {
    const bool is_color = item.starts_with('#') && item.size() == 7;
    int32_t value = 0;
    const auto [end, error] =
        std::from_chars(item.data() + is_color, item.data() + item.size(), value, is_color ? 16 : 10);
    if (is_color) value = mask_color(value >> 16, value >> 8 & 255, value & 255);
    if (error != std::errc() || *end != '\0' || std::ranges::count(values, value) > 0 ||
        std::ssize(values) == kMaxMaskClasses)
      fail(ErrorCode::kUsage,
           "{} is {}, expected up to {} distinct integers or colors, such as 0,1,2,4 or '#000000,#ff0000'", flag, text,
           kMaxMaskClasses);
    values.push_back(value);
  }
  return values;
}

/// Parses the value of --accept. Throws Error(kUsage) if it is invalid.
AcceptedDoubts parse_accepted(const std::string& text) {
  const std::vector<std::string> names = split_names(text);
  if (!std::ranges::all_of(names, [](const std::string& name) {
        return is_among(name, {"labels", "masks", "pixels", "splits"});
      }))
    fail(ErrorCode::kUsage, "--accept is {}, expected labels, masks, pixels or splits, with commas between them", text);
  const auto has = [&](const char* name) { return std::ranges::contains(names, name); };
  return {.labels = has("labels"), .masks = has("masks"), .pixels = has("pixels"), .splits = has("splits")};
}

/// Reads the keys for labels, groups, masks and attributes.
void read_annotation_options(const Keys& keys, ReadOptions& options) {
  options.labels =
      keys.text("data.labels", "",
                "Source of the labels: FILE:COLUMN of a table or list, the name of an array or of an "
                "attribute of CelebA, or none. FILE may be a path pattern; `{split}.txt` gives the splits.");
  options.group_column = keys.verbatim(
      "data.group_column", "",
      "Column of the labels file or name of an array, such as a patient ID, whose images stay on one side of "
      "the held-out split.");
  options.site_column =
      keys.verbatim("data.site_column", "",
                    "Column of the labels file that names each image's site; site for a packed file that has sites.");
  if (PathPattern(options.images).has(PathPattern::kSite)) options.site_column = "site";
  options.classes =
      parse_classes(keys.verbatim("data.classes", "",
                                  "Names of all classes, separated by commas, in the order of their labels; "
                                  "by default, those that the data have. A name with a comma goes in double quotes."));
  options.masks = keys.text(
      "data.masks", "",
      "Source of the segmentation masks: a path pattern such as `truth/{id}_a.png`, a COCO file, the name of an "
      "array, last-channel or none; by default, masks/ beside images/, COCO files, or an array called masks.");
  options.mask_classes = parse_mask_values(
      "--mask-classes",
      keys.text("data.mask_classes", "",
                "Values or colors (#rrggbb) of all classes in the masks, separated by commas, background first; they "
                "become 0, 1, and so on. By default, the values that the masks have, with 0 as the background."));
  options.mask_ignore = parse_mask_values(
      "--mask-ignore",
      keys.text("data.mask_ignore", "",
                "Values or colors of the pixels in the masks that are not annotated, separated by commas; by default, "
                "-1, -100, 255 beside small classes, the borders of Pascal VOC, and nnU-Net's label ignore."));
  const std::string threshold = keys.text(
      "data.mask_threshold", "", "Value from which on a pixel of a mask is foreground, which makes masks binary.");
  const std::string alignment = keys.choice(
      "data.mask_alignment", "auto", {"auto", "stored", "upright"},
      "What masks line up with if their images have an EXIF orientation or another affine: the stored pixels, or the "
      "upright image; auto stops unless the sizes tell.");
  if (alignment != "auto")
    options.mask_alignment = alignment == "stored" ? MaskAlignment::kStored : MaskAlignment::kUpright;
  options.fills_missing_masks =
      keys.choice(
          "data.missing_masks", "incomplete", {"incomplete", "empty"},
          "What it means if an image has no mask while others do: that it is incomplete, or that its mask is empty.") ==
      "empty";
  options.attributes = keys.text("data.attributes", "",
                                 "Source of attributes, which are numbers or several labels for each image: "
                                 "[FILE:]COLUMN,... of a table, names of arrays, or none; by default, an array "
                                 "called attributes, and labels that are lists or decimals.");
  if (!threshold.empty()) options.mask_threshold = parse_double(threshold);
  if (!threshold.empty() && (!std::isfinite(*options.mask_threshold) || !options.mask_classes.empty()))
    fail(ErrorCode::kUsage, "--mask-threshold is {}, expected a number, and no --mask-classes with it", threshold);
}

}  // namespace

std::vector<Settings::Option> read_keys() {
  std::vector<Settings::Option> options;
  read_options(Keys(options));
  return options;
}

bool is_table_key(std::string_view key) {
  return is_among(key, {"data.labels", "data.group_column", "data.site_column", "data.attributes"});
}

bool is_pattern_key(std::string_view key) { return is_among(key, {"data.images", "data.masks", "data.conditions"}); }

ReadOptions read_options(const Keys& keys) {
  ReadOptions options;
  const std::string size = keys.text("data.size", "",
                                     "Size to which images are resized, as N or HxW (height first), in pixels; by "
                                     "default, only images of mixed sizes are resized.");
  const std::string resize =
      keys.text("data.resize", "",
                "How images of another aspect ratio are resized, with Pillow's bicubic filter: crop, pad (with black) "
                "or stretch; by default they are cropped, and a square size uses the Mitchell filter; "
                "random-crop keeps the scale, and cuts data.crops patches of data.size from each image.");
  options.crops = keys.integer("data.crops", options.crops, {1, 4096},
                               "Number of patches that random-crop cuts from each image, once, at random places.");
  options.flip = keys.flag("data.flip", false, "Whether each image is also used flipped from left to right.");
  options.channels =
      keys.integer("data.channels", 0, {},
                   "Number of channels: 1 (gray), 3 (RGB) or 4 (RGB and alpha); 0 means all bands of "
                   "multi-band TIFF files, gray for files that are gray but for a few marks, and else RGB.");
  const std::string window = keys.text("data.window", "",
                                       "Values LOW:HIGH that become black and white in images of more than 8 bits; by "
                                       "default, each file's own window, or else percentiles of the training split. "
                                       "\"each\" takes the percentiles of each file, as is usual for MRI.");
  options.exact_range = keys.flag("data.exact_range", false,
                                  "Whether float arrays are scaled by their exact extremes, instead of by a rounded "
                                  "range; the generator then stores these values of single samples.");
  options.slice_axis = static_cast<int>(
      keys.integer("data.slice_axis", 2, {0, 2}, "Axis (0, 1 or 2) along which NIfTI volumes are cut into images."));
  options.depth = keys.integer("data.depth", 0, {0, 1024},
                               "Number of evenly spaced slices with which each NIfTI, multi-page TIFF or multi-frame "
                               "DICOM file is read as one volume; 0 reads every slice as an image.");
  options.skip_bad =
      keys.flag("data.skip_bad", false, "Whether to leave out files that cannot be decoded, instead of failing.");
  options.root = keys.text("data.root", "",
                           "Folder or archive at which the paths of a table begin; by default, the table's folder.");
  options.encoding = keys.text("data.encoding", "",
                               "Encoding of the tables and file names that state none, such as cp1252, cp1251, gbk or "
                               "cp932; by default, UTF-8.");
  options.follow_links =
      keys.flag("data.follow_links", false, "Whether symbolic links may lead out of the dataset's folder.");
  options.keep_burned_in_text = keys.flag(
      "data.keep_burned_in_text", false,
      "Whether to read DICOM images that declare identifying text in their pixels, instead of leaving them out.");
  options.images =
      keys.text("data.images", "",
                "Path pattern of the images inside a folder or archive, such as `{split}/{class}/*`, with the "
                "placeholders class, subclass, split, site, group, id and channel; by default, a convention must "
                "explain all files.");
  options.conditions =
      keys.text("data.conditions", "",
                "Source of the image that is paired with each image, such as a sketch or a smaller copy: a "
                "path pattern such as `blur/{id}.png`, or the name of an array.");
  read_annotation_options(keys, options);
  options.paired = keys.choice("data.paired", "auto", {"auto", "no", "left", "right"},
                               "Half of each file that is the condition of the other, if files hold two images side by "
                               "side; auto stops if they seem to.");
  if (options.paired == "auto") options.paired.clear();
  options.split_version = keys.integer("data.split_version", options.split_version, {1, 2},
                                       "Version of the rules by which images are held out; runs of agon 0.1.0 have 1.");
  options.accepted = parse_accepted(
      keys.text("data.accept", "",
                "What you have checked, so that doubts about it no longer stop the reading: labels, masks, pixels or "
                "splits, separated by commas. The doubts are then recorded as warnings."));
  const std::string hold_out =
      keys.choice("data.hold_out", "auto", {"auto", "yes", "no"},
                  "Whether about a tenth of data without a test split is held out for scores and audits: yes, no, or "
                  "auto, which means no at a site, and else yes.");

  if (options.channels < 0 || options.channels == 2 || options.channels > 4)
    fail(ErrorCode::kUsage, "--channels is {}, expected 1, 3 or 4", options.channels);
  if (!size.empty()) {
    const size_t cross = size.find('x');
    options.size = parse_side(size.substr(0, cross), size);
    if (cross != std::string::npos) options.width = parse_side(size.substr(cross + 1), size);
  }
  if (!resize.empty()) options.resize = parse_resize(resize);
  if (options.resize == Resize::kRandomCrop && size.empty())
    fail(ErrorCode::kUsage, "--resize random-crop needs the size of the patches; add --size, such as --size 64");
  if (options.depth > 0 && options.channels > 0)
    fail(ErrorCode::kUsage, "--depth makes the slices of a volume its channels; remove --channels");
  if (!window.empty()) options.window = parse_window(window);
  if (hold_out != "auto") options.hold_out = hold_out == "yes";
  return options;
}

}  // namespace agon
