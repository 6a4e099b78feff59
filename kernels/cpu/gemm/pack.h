#pragma once

// Packs operands into the layouts that the microkernels read. With T = Bfloat16, values are rounded and two of them
// share a 32-bit word.

#include "kernels/cpu/gemm/tiles.h"

#if AGON_TILES

namespace agon::cpu {

/// Returns the number of 32-bit words that hold `count` elements of T.
template <class T>
int64_t words_for(int64_t count) {
  return (count + kPerWord<T> - 1) / kPerWord<T>;
}

/// Packs even[i] and odd[i] (0 if `odd` is null) into word to[i] for i < count; for T = float it copies `even`. Pads
/// with zeros up to `width` words.
template <class T>
void interleave(const float* even, const float* odd, float* to, int64_t count, int64_t width);

/// Packs columns [begin, begin + kVector * vectors) of a matrix [rows, columns] with leading dimension `ld` into the
/// panel to [words_for(rows), kVector * vectors]. Pads missing columns and an odd row count with zeros.
template <class T>
void pack_panel(const float* from, int64_t rows, int64_t columns, int64_t ld, int64_t begin, int64_t vectors,
                float* to);

/// Transposes a matrix [rows, columns] into to [words_for(columns), rows]. For bf16, word j of a row holds its elements
/// 2 j and 2 j + 1, padded with zero.
template <class T>
void transpose(const float* from, int64_t rows, int64_t columns, int64_t from_ld, float* to, int64_t to_ld);

/// Describes the zero padding of images [batch, height, width, channels].
struct Padding {
  int64_t batch;             ///< images
  int64_t height;            ///< rows before padding
  int64_t width;             ///< columns before padding
  int64_t channels;          ///< elements per pixel
  int64_t top;               ///< rows added above
  int64_t left;              ///< columns added on the left
  int64_t padded_height;     ///< rows after padding
  int64_t padded_width;      ///< columns after padding
  int64_t pitch = channels;  ///< elements between pixels of the padded images

  /// Returns the elements per padded row.
  int64_t line() const { return padded_width * pitch; }
  /// Returns the elements of all padded images.
  int64_t count() const { return batch * padded_height * line(); }
  /// Returns true if padding would change nothing.
  bool none() const { return padded_height == height && padded_width == width && pitch == channels; }
};

/// Pads images into to [batch, padded_height, padded_width, channels], followed by one zero word. Requires pitch ==
/// channels.
template <class T>
void pad(const Padding& padding, const float* from, T* to);

/// Pads images into words to [words_for(batch), padded_height, padded_width, pitch]. For bf16, each word interleaves
/// two consecutive images.
template <class T>
void pad_pairs(const Padding& padding, const float* from, float* to);

}  // namespace agon::cpu

#endif
