#pragma once

#include <array>
#include <map>
#include <mutex>
#include <set>

#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "datasets/raw_split.h"

namespace agon {

/// Turns the values of a source's masks into classes, as `options` say. Refuses values that could mean several things.
class MaskDecoder {
 public:
  /// Keeps a reference to `options`, which must outlive it. `declared_ignore` are values that the source itself marks
  /// as not annotated.
  explicit MaskDecoder(const DecodeOptions& options, std::vector<int32_t> declared_ignore = {});

  /// Returns a code for each of the `values` [height, width] of one mask, which are numbers or mask_color()s. The code
  /// of the background is 0. With options.mask_classes or mask_threshold, the codes are the classes or kIgnoredPixel;
  /// otherwise they are arbitrary until finish(). `is_lossy` says that the values may have the noise of JPEG.
  /// Thread-safe. Throws Error(kData), naming `where`.
  std::vector<uint8_t> decode(std::span<const double> values, int64_t width, bool is_lossy, const std::string& where);
  /// Turns the codes in the masks of `source` into classes, sets their mask_values, and adds notes. Throws Error(kData)
  /// if the values are ambiguous.
  void finish(RawSource& source) const;

 private:
  /// Describes where a code occurs.
  struct Use {
    int64_t pixels = 0, masks = 0;
    bool has_area = false;  ///< it fills 3 x 3 pixels somewhere
  };

  /// Returns the code of a mask value, and assigns one on first use. Thread-safe. Throws Error(kData), naming the mask
  /// `where`, if --mask-classes does not list the value.
  uint8_t code_of(int32_t value, const std::string& where);
  /// Returns true if a mask is to be rounded to black and white. Throws Error(kData) if a lossy one has other classes.
  bool needs_rounding(std::span<const double> values, int64_t width, bool is_lossy, const std::string& where) const;
  /// Returns where each code occurs in one mask.
  static std::array<Use, 256> count_uses(const std::vector<uint8_t>& mask, int64_t width);
  /// Adds the statistics of one mask to the totals. Thread-safe. Calls refuse() if the mask has far too many values.
  void record_mask(const std::array<Use, 256>& uses, const std::map<int32_t, uint8_t>& codes_by_value, bool is_rounded,
                   const std::string& where);
  /// Returns the number of pixels with `value`, in all masks so far.
  int64_t pixels_of(int32_t value) const { return uses_[codes_.at(value)].pixels; }
  /// Removes the values from `found` that only a few scattered pixels have, and returns them.
  std::vector<int32_t> take_strays(std::vector<int32_t>& found) const;
  /// Throws a DoubtError that lists the ambiguous values `found` and explains the `doubt`. It suggests --mask-threshold
  /// if the values look like soft edges (`are_soft`), and otherwise --mask-classes.
  [[noreturn]] void refuse(const std::string& source, std::vector<int32_t> found, const std::string& doubt,
                           bool are_soft = false) const;
  /// Calls refuse() if the sorted values `found` look like soft edges or instance numbers, or if the background is
  /// unclear.
  void check_values_are_obvious(RawSplit& train, const std::vector<int32_t>& found) const;
  /// Returns the class of each value in `found`. Colors of Pascal VOC's palette get their index in it, and small
  /// integers stay as they are. The foreground of a binary mask becomes 1 if it is a color or too large for a class
  /// number.
  std::map<int32_t, uint8_t> number_values(RawSplit& train, const std::vector<int32_t>& found,
                                           const std::set<int32_t>& ignored) const;
  /// Infers the class of each mask value when the user has listed none. Values that mark unannotated or stray pixels
  /// are added to `ignored` instead. Calls refuse() if the values are ambiguous.
  std::map<int32_t, uint8_t> guess_classes(RawSplit& train, std::set<int32_t>& ignored) const;

  const DecodeOptions& options_;
  std::vector<int32_t> ignore_;
  std::mutex mutex_;
  std::map<int32_t, uint8_t> codes_;  // by value, of all masks so far
  std::array<Use, 256> uses_;         // by code
  uint8_t next_code_ = 1;
  int64_t masks_ = 0;
  int64_t lossy_ = 0;         // number of masks that were rounded to black and white
  int64_t white_beside_ = 0;  // number of masks with 255 and another foreground, minus that of those with only 255
};

/// Makes the last channel of each image its mask. Throws Error(kData) if that is no mask.
void split_off_masks(RawSource& source, const DecodeOptions& options);

}  // namespace agon
