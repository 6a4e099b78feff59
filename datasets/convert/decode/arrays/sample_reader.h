#pragma once

#include <algorithm>
#include <cstring>
#include <numeric>

#include "datasets/io/named_array.h"

namespace agon {

/// Describes how the axes of a sample map to [channels, height, width].
struct SampleAxes {
  int64_t channels = 1, height = 1, width = 1;
  bool channels_last = false;
  std::string names;  ///< the interpretation for messages, such as "[N, height, width]"
  std::string hint;   ///< mentions another interpretation, if one is plausible

  bool is_image() const { return height > 1 && channels <= 4; }
};

/// Reads the samples of an array in the order [channels, height, width].
class SampleReader {
 public:
  /// Loads `array` [samples, ...], and computes where each value of a sample is stored. Throws like ArrayElements.
  SampleReader(const NamedArray& array, const SampleAxes& axes, const std::string& path)
      : elements_(array, path), count_(array.shape[0]), stride_(array.strides()[0]), offsets_{0} {
    std::vector<size_t> order(array.shape.size() - 1);
    std::iota(order.begin(), order.end(), 1);
    if (axes.channels_last) std::rotate(order.begin(), order.end() - 1, order.end());
    const std::vector<int64_t> strides = array.strides();
    // Expand the offsets one axis at a time, from the slowest axis of the output to the fastest.
    for (const size_t axis : order) {
      std::vector<int64_t> finer;
      for (const int64_t offset : offsets_)
        for (int64_t i = 0; i < array.shape[axis]; ++i) finer.push_back(offset + i * strides[axis]);
      offsets_ = std::move(finer);
    }
    is_contiguous_ = !offsets_.empty() && offsets_.back() == size() - 1 && std::ranges::is_sorted(offsets_);
  }

  int64_t count() const { return count_; }
  /// Returns the number of values in a sample.
  int64_t size() const { return std::ssize(offsets_); }
  double value(int64_t sample, int64_t i) const { return elements_.number(sample * stride_ + offsets_[i]); }
  /// Copies a sample of uint8 values.
  void copy(int64_t sample, uint8_t* to) const {
    const std::byte* from = elements_.at(sample * stride_);
    if (is_contiguous_) {
      std::memcpy(to, from, offsets_.size());
      return;
    }
    for (const int64_t offset : offsets_) *to++ = std::to_integer<uint8_t>(from[offset]);
  }

 private:
  ArrayElements elements_;
  int64_t count_;
  int64_t stride_;                // elements from one sample to the next
  std::vector<int64_t> offsets_;  // [size()]: where each value lies, relative to the sample's first element
  bool is_contiguous_;
};

}  // namespace agon
