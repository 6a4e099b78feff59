#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "datasets/dataset.h"

// Decodes image files. Formats are recognized by content; no function here looks at a file's suffix.

namespace agon {

/// Holds the options of decode_frames().
struct FrameOptions {
  int slice_axis = 2;  ///< NIfTI: the axis along which a volume is cut into frames
  /// Divides the frames' height and width by 1, 2, 4 or 8, rounding up. Needs an ImageHeader::reducible_from.
  int reduction = 1;
  int exif_orientation = 0;  ///< 1 to 8 replaces the orientation that the file declares
};

/// Describes an image file. All frames of a file have the same shape.
struct ImageHeader {
  std::string format;    ///< such as "PNG" or "DICOM"
  int64_t frames = 1;    ///< pages, frames or slices; 0: a valid file without pixels, such as a DICOMDIR
  int64_t height = 0;    ///< pixels, after EXIF orientation
  int64_t width = 0;     ///< pixels, after EXIF orientation
  int64_t channels = 0;  ///< 1: gray, 2: gray and alpha, 3: RGB, 4: RGB and alpha
  /// True if the values are not plain 8-bit pixels, e.g. 16-bit or float. They then come in Frame::values.
  bool is_high_depth = false;
  /// Says which part of the file is not decoded, or why the file has no frames. It is a fixed phrase without file
  /// names.
  std::string note;
  /// Holds a hash of DICOM's PatientID, or 0 if that is empty. It only serves to group files, and must never be saved.
  uint64_t patient = 0;
  std::vector<std::string> remarks;  ///< further fixed phrases that tell the user how the file was interpreted
  PixelInfo declared;                ///< the modality, units, intent and orientation that the file declares
  int64_t volumes = 1;      ///< NIfTI: the time points or contrasts, of which each has an equal part of the frames
  double pixel_aspect = 1;  ///< a pixel's height divided by its width
  double pixel_width = 0;   ///< mm; 0: unknown
  /// Maps the voxel (i, j, k, 1) of a NIfTI volume to its place in the patient, if the file says where that is.
  std::optional<std::array<std::array<double, 4>, 3>> affine;
  bool has_bands = false;  ///< there may be any number of `channels`, and none is alpha, as in multispectral images
  int64_t stacked = 1;     ///< each run of this many gray frames holds the channels of one image, as in ImageJ
  /// Is the offset of the compressed pixels, in bytes, if the file supports FrameOptions::reduction (JPEG); else 0.
  size_t reducible_from = 0;
  int exif_orientation = 1;         ///< 1 to 8; the frames are already turned by it
  bool flips_rows = false;          ///< the EXIF orientation reverses the order of the frame's rows
  bool flips_columns = false;       ///< the EXIF orientation reverses the order of the frame's columns
  bool has_burned_in_text = false;  ///< DICOM: the file declares that its pixels identify the patient
  bool is_accessory = false;        ///< DICOM: a localizer, or a secondary capture such as a dose report
};

/// Holds one decoded frame [height, width, channels], in either `pixels` or `values`.
struct Frame {
  std::vector<uint8_t> pixels;
  std::vector<float> values;      ///< in the file's units, after rescaling, possibly NaN; alpha is in [0, 255]
  std::optional<Window> window;   ///< the file's own window for `values`
  Window range;                   ///< the lowest and highest value that the file's type can hold; {0, 0} for floats
  bool inverted = false;          ///< the low end of the window is white (DICOM MONOCHROME1)
  std::optional<Window> padding;  ///< the `values`, both ends included, that mark pixels outside the image
};

/// Limits the prefix that image_format() looks at, in bytes.
constexpr size_t kFormatPrefix = 4096;

/// Returns the name of the image format that a file starts with, including formats that cannot be decoded, such as
/// "HEIC"; empty if it is not an image.
std::string image_format(std::span<const std::byte> prefix);

/// Reads the header of an image file. Thread-safe. Throws Error(kData), naming `path`, if the format is unknown or
/// unsupported, or if the header is invalid or implausible for the file's length.
ImageHeader read_image_header(std::span<const std::byte> file, const std::string& path,
                              const FrameOptions& options = {});

/// Decodes an image file and passes its frames to `take` in order. Applies the EXIF orientation and ignores gamma, as
/// Pillow with ImageOps.exif_transpose() does. Thread-safe. Throws Error(kData), naming `path`, if the file is
/// truncated or corrupt.
void decode_frames(std::span<const std::byte> file, const std::string& path, const FrameOptions& options,
                   const std::function<void(Frame&)>& take);

/// Returns the name of each format that agon can decode, with the library that does it or the reason why it is missing.
std::vector<std::pair<std::string, std::string>> image_codecs();

}  // namespace agon
