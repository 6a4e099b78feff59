#pragma once

#include <filesystem>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <variant>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/image/image.h"

namespace agon {

struct RawSource;

/// Limits ReadOptions::size and width, in pixels.
constexpr int64_t kMaxImageSide = 4096;

/// Stands for --window each, which maps each file by its own percentiles.
struct WindowOfEachFile {};
/// Holds the value of --window, the range of values that is mapped to the levels 0..255. By default, images of more
/// than 8 bits use the window that their file declares, or else one that is computed from the data.
using WindowOption = std::variant<std::monostate, Window, WindowOfEachFile>;

/// Holds the options with which a dataset is read.
struct ReadOptions {
  int64_t size = 0;              ///< height in pixels; 0: keep, unless sizes are mixed (celeba: 128)
  int64_t width = 0;             ///< pixels; 0: the same as `size`
  std::optional<Resize> resize;  ///< see resize()
  int64_t channels = 0;          ///< 1: gray, 3: RGB, 4: RGB and alpha; 0: all bands, or RGB if any image is in color
  WindowOption window;           ///< maps values to pixels
  bool data_dependent = true;    ///< false for sites: the window must not be computed from the data
  bool skip_bad = false;         ///< leave out files that cannot be read, instead of failing
  std::string labels;            ///< FILE:COLUMN of a table, "none", or an attribute of CelebA
  std::string group_column;      ///< column whose values, such as patients, stay on one side of the held-out split
  std::string site_column;       ///< column that names each image's site
  int slice_axis = 2;            ///< NIfTI: the axis along which a volume is cut into images
  int64_t default_height = 0;    ///< pixels, for images of mixed sizes without `size`; 0: chosen by the reader
  int64_t default_width = 0;     ///< pixels
  /// Receives the findings and skipped files of a source, which are logged if this is null.
  std::function<void(const RawSource&)> on_read;
  std::vector<std::string> classes;      ///< names of all classes, in the order of their labels; empty: from the data
  std::optional<bool> hold_out;          ///< data.hold_out; empty for "auto"
  std::string masks;                     ///< "none", "last-channel", an array, or a PathPattern; empty: by convention
  std::vector<int32_t> mask_classes;     ///< values or mask_color()s that become 0, 1, ...; empty: values are kept
  std::optional<double> mask_threshold;  ///< values from this one on become 1, and the others 0
  std::string attributes;                ///< "none", or [FILE:]COLUMN,... or names of arrays; empty: by the labels
  int64_t depth = 0;   ///< reads each file as one volume, with this many slices as channels; 0: each frame is an image
  int64_t crops = 16;  ///< patches of each image, with Resize::kRandomCrop
  /// The source is a generator's output, not training data. Generated images are then read even if real ones lie beside
  /// them, and the checks for mistakes in training data are relaxed.
  bool reads_generated_samples = false;
  bool flip = false;                 ///< each image also occurs mirrored
  std::string paired;                ///< "left" or "right": the half of each file that is the condition; "no"; or empty
  std::vector<int32_t> mask_ignore;  ///< values or mask_color()s of pixels that are not annotated
  bool exact_range = false;          ///< do not round a range of float samples that is computed from the data
  bool keep_burned_in_text = false;  ///< read DICOM images that declare identifying text in their pixels
  std::string root;                  ///< folder or archive at which the paths of a table begin; empty: its own folder
  bool follow_links = false;         ///< symbolic links may lead out of the dataset's folder
  bool keeps_rgb = false;            ///< RGB files that look gray still get three channels
  std::string images;                ///< a PathPattern; empty: by convention
  std::string conditions;            ///< a PathPattern, or an array
  int64_t condition_channels = 0;    ///< gan.condition_channels; unless 0, conditions become the images' last channels
  int64_t crop_step = 1;             ///< pixels between the places at which a patch may begin; see crop_step_of()

  /// Returns true if --window was given, with either kind of value.
  bool has_window() const { return !std::holds_alternative<std::monostate>(window); }
  /// Returns the window of --window LOW:HIGH, or null.
  const Window* fixed_window() const { return std::get_if<Window>(&window); }
  /// Returns true for --window each.
  bool windows_each_file() const { return std::holds_alternative<WindowOfEachFile>(window); }
  /// Returns true if `masks` names separate files or an array that hold the masks.
  bool has_mask_files() const { return !masks.empty() && masks != "none" && masks != "last-channel"; }
  /// Returns true if each file holds a pair side by side.
  bool splits_halves() const { return paired == "left" || paired == "right"; }
  /// Returns the number of samples that are cut from an image of `height` x `from_width` pixels.
  int64_t crops_of(int64_t height, int64_t from_width) const {
    const bool is_larger = height >= size + crop_step || from_width >= (width > 0 ? width : size) + crop_step;
    return resize == Resize::kRandomCrop && is_larger ? crops : 1;
  }
  /// Returns whether a run holds out a test split if its data have none. Sites do so only if `hold_out` is true.
  bool holds_out() const { return hold_out.value_or(true); }
};

/// Lists what a file may lack that the others of its dataset have.
enum class Lack { kNothing, kSplit, kMask, kCondition, kLabel, kAttribute, kSite, kRow };

/// Describes a file that is not part of the dataset.
struct SkippedFile {
  std::string name;
  std::string reason;          ///< files with the same reason are counted together
  Lack lack = Lack::kNothing;  ///< what the file lacks, if that is why it is left out
};

/// Describes one split whose images are decoded lazily, so that a dataset larger than memory can be converted.
struct RawSplit {
  std::string name;
  int64_t count = 0;  ///< number of images
  int64_t channels = 0;
  int64_t height = 0;           ///< pixels
  int64_t width = 0;            ///< pixels
  int64_t median_side = 0;      ///< shorter side in pixels, if images of mixed sizes were shrunk by default; else 0
  std::vector<int32_t> labels;  ///< [count], or empty for unlabeled data
  std::vector<std::string> class_names;
  std::function<void(int64_t index, uint8_t* pixels)> image;  ///< writes [channels, height, width]; thread-safe
  /// Returns the keys [count] from which hold_out() decides: a hash of each image's group, such as its patient, or else
  /// its image_key() before any option is applied. If it is null, split_keys() hashes what `image` writes.
  std::function<std::vector<uint64_t>()> keys;
  Findings findings;
  PixelInfo pixel_info;

  /// Holds the source's units [channels] of float samples. If it is not empty, `image` writes float32 in [-1, 1].
  std::vector<Window> windows;
  std::vector<int64_t> sample_shape;           ///< see Dataset::sample_shape()
  Annotations annotations;                     ///< decoded already
  std::shared_ptr<const RawSplit> conditions;  ///< an 8-bit image of any size for each image, or null

  /// Returns true if the samples are floats, not uint8 images.
  bool is_float() const { return !windows.empty(); }
  /// Returns the size of one decoded image, in bytes.
  int64_t image_bytes() const { return channels * height * width * (is_float() ? 4 : 1); }
};

/// Returns the samples of `split` at `indices`.
RawSplit subset(const RawSplit& split, std::vector<int32_t> indices);

/// Returns a hash of an image [channels, height, width]. It is the same for gray and for RGB with equal channels, and
/// for bytes and for floats with the same values.
uint64_t image_key(std::span<const uint8_t> planes, int64_t channels);
uint64_t image_key(std::span<const float> planes, int64_t channels);

/// Returns the keys [count] of a split; see RawSplit::keys. May decode all images.
std::vector<uint64_t> split_keys(const RawSplit& split);

/// Holds the splits that a reader found.
struct RawSource {
  RawSplit train;
  std::optional<RawSplit> test;
  std::vector<SkippedFile> skipped;
  bool has_unused_arrays = false;  ///< the source has arrays that were not read, apart from "provenance"
  std::string class_pattern;       ///< see Index::class_pattern

  /// Returns the training split and, if there is one, the test split.
  std::vector<RawSplit*> splits() { return test ? std::vector{&train, &*test} : std::vector{&train}; }
};

/// Describes an input format. To add one, define a file-scope `const RegisterReader` in a new file.
struct Reader {
  std::string kind;     ///< as in `agon data convert KIND`
  std::string expects;  ///< description of a valid source, for error messages and help
  /// Returns true if a path looks like this format, judging by file names.
  std::function<bool(const std::filesystem::path&)> recognizes;
  /// Reads the metadata of the dataset at a path. Throws Error(kData) if it is malformed.
  std::function<RawSource(const std::filesystem::path&, const ReadOptions&)> read;
  int rank = 0;  ///< formats are tried in ascending order of rank
};

/// Registers a Reader during static initialization.
struct RegisterReader {
  explicit RegisterReader(Reader reader);
};

/// Returns all registered readers, in order of rank.
const std::vector<Reader>& readers();
/// Returns the reader of a format. Throws Error(kUsage), suggesting the closest name, if it is unknown.
const Reader& reader(const std::string& kind);

/// Returns the first reader that recognizes `path`, or that of image files if options.images has a pattern. Throws
/// Error(kData), showing what is there or listing the supported formats, if none does.
const Reader& detect_format(const std::filesystem::path& path, const ReadOptions& options = {});

/// Reads a dataset, applies `options`, and reports what was changed or left out. Throws Error(kData) for file system
/// errors, invalid labels, or splits that do not match.
RawSource read_raw(const Reader& reader, const std::filesystem::path& path, const ReadOptions& options);

/// Renumbers `labels` for the list `classes`, which replaces `names` (empty: the labels are the names). Throws
/// Error(kData), naming `source`, if a label's class is not listed.
void apply_classes(const std::vector<std::string>& classes, const std::string& source, std::vector<int32_t>& labels,
                   std::vector<std::string>& names);

/// Decodes all images in parallel and passes them to `take` in order, in blocks of a few MiB per core. `take` runs on
/// another thread.
void for_each_block(const RawSplit& split, const std::function<void(const uint8_t* pixels, int64_t images)>& take);

/// Decodes all images into a SampleBuffer, and returns them as a Dataset.
Dataset in_memory(const RawSplit& split);

}  // namespace agon
