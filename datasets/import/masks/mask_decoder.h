#pragma once

#include <array>
#include <map>
#include <mutex>
#include <set>

#include "datasets/formats/masks.h"

namespace agon {

/// Turns the values of a source's masks into classes, as `options` say. Refuses values that could mean several things.
class MaskDecoder {
 public:
  /// Keeps a reference to `options`, which must outlive it. `declared_ignore` are values that the source itself marks
  /// as not annotated.
  explicit MaskDecoder(const ReadOptions& options, std::vector<int32_t> declared_ignore = {});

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

  uint8_t code_of(int32_t value, const std::string& where);
  /// Returns true if a mask is to be rounded to black and white. Throws Error(kData) if a lossy one has other classes.
  bool needs_rounding(std::span<const double> values, int64_t width, bool is_lossy, const std::string& where) const;
  /// Returns where each code occurs in one mask.
  static std::array<Use, 256> count_uses(const std::vector<uint8_t>& mask, int64_t width);
  /// Adds one mask to the totals; `own` has its codes by value. Thread-safe. Refuses a mask with far too many values.
  void record_mask(const std::array<Use, 256>& uses, const std::map<int32_t, uint8_t>& own, bool is_rounded,
                   const std::string& where);
  /// Returns the number of pixels with `value`, in all masks so far.
  int64_t pixels_of(int32_t value) const { return uses_[codes_.at(value)].pixels; }
  /// Removes the values from `found` that only a few scattered pixels have, and returns them.
  std::vector<int32_t> take_strays(std::vector<int32_t>& found) const;
  /// Throws a DoubtError for masks with the values `found`, and advises the most frequent one as the background.
  [[noreturn]] void refuse(const std::string& source, std::vector<int32_t> found, const std::string& doubt,
                           bool are_soft = false) const;
  /// Refuses the sorted values `found` if they may be no classes, or if the background is not obvious.
  void check_values_are_obvious(RawSplit& train, const std::vector<int32_t>& found) const;
  /// Returns the class of each value in `found`: its index in Pascal VOC's palette, itself, or 1 for one high value.
  std::map<int32_t, uint8_t> number_values(RawSplit& train, const std::vector<int32_t>& found,
                                           const std::set<int32_t>& ignored) const;
  /// Returns the class of each value that has one, and adds the others to `ignored`.
  std::map<int32_t, uint8_t> guess_classes(RawSplit& train, std::set<int32_t>& ignored) const;

  const ReadOptions& options_;
  std::vector<int32_t> ignore_;
  std::mutex mutex_;
  std::map<int32_t, uint8_t> codes_;  // by value, of all masks so far
  std::array<Use, 256> uses_;         // by code
  uint8_t next_code_ = 1;
  int64_t masks_ = 0;
  int64_t lossy_ = 0;         // number of masks
  int64_t white_beside_ = 0;  // number of masks with 255 and another foreground, minus that of those with only 255
};

/// Makes the last channel of each image its mask. Throws Error(kData) if that is no mask.
void split_off_masks(RawSource& source, const ReadOptions& options);

}  // namespace agon
