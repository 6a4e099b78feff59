// The options of each stage of reading a dataset. ReadOptions joins them.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <variant>
#include <vector>

#include "datasets/pixel_info.h"

namespace agon {

/// Limits ReadOptions::size and width, in pixels.
constexpr int64_t kMaxImageSide = 4096;

/// Stands for --window each, which maps each file by its own percentiles.
struct WindowOfEachFile {};

/// Holds the value of --window, the range of values that is mapped to the levels 0..255. By default, images of more
/// than 8 bits use the window that their file declares, or else one that is computed from the data.
using WindowOption = std::variant<std::monostate, Window, WindowOfEachFile>;

/// Says what a mask lines up with, if its image has an EXIF orientation or another place in the patient.
enum class MaskAlignment {
  kUnknown,
  kStored,   ///< the pixels or voxels as the image's file stores them
  kUpright,  ///< the image as a viewer shows it
};

/// Lists the doubts that the user has checked, with --accept. Any other doubt stops the reading.
struct AcceptedDoubts {
  bool labels = false;
  bool masks = false;
  bool pixels = false;
  bool splits = false;

  static AcceptedDoubts all() { return {true, true, true, true}; }
};

/// Says which files, columns and arrays belong to a dataset, and what they mean.
struct ListOptions {
  std::string images;                ///< a PathPattern; empty: by convention
  std::string masks;                 ///< "none", "last-channel", an array, or a PathPattern; empty: by convention
  std::string conditions;            ///< a PathPattern, or an array
  std::string labels;                ///< FILE:COLUMN of a table, "none", or an attribute of CelebA
  std::string attributes;            ///< "none", or [FILE:]COLUMN,... or names of arrays; empty: by the labels
  std::string group_column;          ///< column whose values, such as patients, stay on one side of the held-out split
  std::string site_column;           ///< column that names each image's site
  std::vector<std::string> classes;  ///< names of all classes, in the order of their labels; empty: from the data
  std::string root;                  ///< folder or archive at which the paths of a table begin; empty: its own folder
  std::string encoding;              ///< of tables and paths that state none, as iconv names it; empty: UTF-8
  bool follow_links = false;         ///< symbolic links may lead out of the dataset's folder
  bool fills_missing_masks = false;  ///< an image without a mask file is all background
  bool skip_bad = false;             ///< leave out files that cannot be read, instead of failing
  bool data_dependent = true;        ///< false for sites: no choice, such as the window, may depend on the data
  /// The source is a generator's output, not training data. Generated images are then read even if real ones lie beside
  /// them, and the checks for mistakes in training data are relaxed.
  bool reads_generated_samples = false;
  AcceptedDoubts accepted = {};

  /// Returns true if `masks` names separate files or an array that hold the masks.
  bool has_mask_files() const { return !masks.empty() && masks != "none" && masks != "last-channel"; }
};

/// Says whether a test split is held out.
struct SplitOptions {
  std::optional<bool> hold_out;  ///< data.hold_out; empty for "auto"
  int64_t split_version = 2;     ///< 1: the rules by which runs of agon 0.1.0 have held out images

  /// Returns whether a run holds out a test split if its data have none. Sites do so only if `hold_out` is true.
  bool holds_out() const { return hold_out.value_or(true); }
};

/// Says how stored values become pixels and mask classes. A decoder also needs to know what each file or array means,
/// and which images are held out, because these must not influence the window.
struct DecodeOptions : ListOptions, SplitOptions {
  WindowOption window;  ///< maps values to pixels
  int slice_axis = 2;   ///< NIfTI: the axis along which a volume is cut into images
  int64_t depth = 0;    ///< reads each file as one volume, with this many slices as channels; 0: each frame is an image
  int64_t default_height = 0;        ///< pixels, for images of mixed sizes without `size`; 0: chosen by the reader
  int64_t default_width = 0;         ///< pixels
  bool exact_range = false;          ///< do not round a range of float samples that is computed from the data
  bool keep_burned_in_text = false;  ///< read DICOM images that declare identifying text in their pixels
  bool skips_values = false;         ///< only sizes and labels are needed, so windows and transparency are not examined
  bool keeps_rgb = false;            ///< RGB files that look gray still get three channels
  std::vector<int32_t> mask_classes;  ///< values or mask_color()s that become 0, 1, ...; empty: values are kept
  std::vector<int32_t> mask_ignore;   ///< values or mask_color()s of pixels that are not annotated
  MaskAlignment mask_alignment = MaskAlignment::kUnknown;
  std::optional<double> mask_threshold;  ///< values from this one on become 1, and the others 0

  /// Returns true if --window was given, with either kind of value.
  bool has_window() const { return !std::holds_alternative<std::monostate>(window); }
  /// Returns the window of --window LOW:HIGH, or null.
  const Window* fixed_window() const { return std::get_if<Window>(&window); }
  /// Returns true for --window each.
  bool windows_each_file() const { return std::holds_alternative<WindowOfEachFile>(window); }
};

/// Says how images are resized, cut and copied.
struct TransformOptions {
  int64_t size = 0;                ///< height in pixels; 0: keep, unless sizes are mixed (celeba: 128)
  int64_t width = 0;               ///< pixels; 0: the same as `size`
  std::optional<Resize> resize;    ///< see resize()
  int64_t channels = 0;            ///< 1: gray, 3: RGB, 4: RGB and alpha; 0: all bands, or RGB if any image is in color
  int64_t crops = 16;              ///< patches of each image, with Resize::kRandomCrop
  int64_t crop_step = 1;           ///< pixels between the places at which a patch may begin; see crop_step_of()
  bool flip = false;               ///< each image also occurs mirrored
  std::string paired;              ///< "left" or "right": the half of each file that is the condition; "no"; or empty
  int64_t condition_channels = 0;  ///< gan.condition_channels; unless 0, conditions become the images' last channels

  /// Returns true if each file holds a pair side by side.
  bool splits_halves() const { return paired == "left" || paired == "right"; }
  /// Returns the number of samples that are cut from an image of `height` x `from_width` pixels.
  int64_t crops_of(int64_t height, int64_t from_width) const {
    const bool is_larger = height >= size + crop_step || from_width >= (width > 0 ? width : size) + crop_step;
    return resize == Resize::kRandomCrop && is_larger ? crops : 1;
  }
};

struct RawSource;

/// Holds the options of all stages. The options of one stage convert to it, with the defaults of the others.
struct ReadOptions : DecodeOptions, TransformOptions {
  ReadOptions() = default;
  ReadOptions(ListOptions list) : DecodeOptions{std::move(list)} {}
  ReadOptions(TransformOptions transform) : TransformOptions(std::move(transform)) {}

  /// Receives the findings and skipped files of a source, which are logged if this is null.
  std::function<void(const RawSource&)> on_read;
};

}  // namespace agon
