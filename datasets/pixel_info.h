// Records what the pixels of a dataset mean.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

namespace agon {

/// Describes the range of source values, in their own units, that is mapped linearly to pixels from 0 to 255, or to
/// floats in [-1, 1]. Values outside it are clipped.
struct Window {
  double low = 0;
  double high = 0;

  bool operator==(const Window&) const = default;
};

/// Selects how an image is fitted to another aspect ratio.
enum class Resize {
  kCrop,        ///< keep the center, like PIL.ImageOps.fit()
  kPad,         ///< keep everything and add black borders, like PIL.ImageOps.pad()
  kStretch,     ///< change the aspect ratio, like PIL.Image.resize()
  kRandomCrop,  ///< keep the scale, and cut out patches with random_crop(); resize() treats it as kCrop
};

/// Describes how the samples of a dataset relate to its source. Packed files, generators and sites record it.
struct PixelInfo {
  std::optional<Window> window;      ///< the window of images of more than 8 bits, if all share one
  bool has_several_windows = false;  ///< the window differs between files, contrasts or sites
  bool window_is_from_data = false;  ///< a window was computed from the values, instead of being given
  std::optional<Window> values;      ///< lowest and highest value in the source; see rounded_range()
  std::optional<Resize> resize;      ///< empty if the aspect ratio was kept
  int slice_axis = 2;                ///< the axis along which volumes were cut
  int64_t depth = 0;                 ///< number of slices, if the channels are those of a volume
  int64_t bands = 0;                 ///< number of channels, if they are neither colors nor slices
  bool was_gray = false;             ///< gray images were converted to RGB
  double field_of_view = 0;          ///< median width of an image in mm; 0: unknown
  // The texts are what the files declare. They are only shown and compared, and are empty if unknown.
  std::string modality;         ///< such as "CT"
  std::string units;            ///< of `window` and `values`, such as "HU"
  std::string intent;           ///< DICOM's presentation intent
  std::string orientation;      ///< directions in the patient: to the right, then down
  std::string contrasts;        ///< names of the channels; see names_text()
  std::string mask_classes;     ///< names of the masks' values
  std::string mask_foreground;  ///< the value or color in the masks that became class 1

  bool operator==(const PixelInfo&) const = default;

  /// Returns true if nothing is recorded.
  bool empty() const { return *this == PixelInfo(); }
  /// Returns true if images are gray, RGB, or RGB and alpha; false for bands, volumes and other numbers of channels.
  bool is_color_or_gray(int64_t channels) const;
  /// Returns true if every property that is known in `other` is known here too.
  bool covers(const PixelInfo& other) const;
  /// Returns a copy with only the properties that are needed to convert samples back to the source's values. These may
  /// be published with a generator.
  PixelInfo released() const;
  /// Returns a line for people, such as "Pixels: window = -160:240; modality = CT", or "" if there is nothing to show.
  std::string text() const;
  /// Returns a JSON object with the members that do not have their default.
  std::string to_json() const;
  /// Parses untrusted output of to_json(), or "". Throws Error(kData), naming `source`, if it is invalid.
  static PixelInfo from_json(const std::string& text, const std::string& source);
};

}  // namespace agon
