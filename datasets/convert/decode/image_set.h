// The files of a dataset of images while they are inspected, and the decoding of their frames.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/list/image_list.h"
#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "datasets/finding.h"
#include "datasets/pixel_info.h"

namespace agon {

/// Is the side of images of mixed sizes, in pixels.
constexpr int64_t kDefaultSide = 64;
/// Limits the side, in pixels, up to which images of mixed sizes get the size of the majority.
constexpr int64_t kMaxCommonSide = 256;

/// Holds what is known about one file of an ImageSet.
struct ImageFile {
  const ImageFiles::Entry* entry = nullptr;
  bool is_test = false;
  ImageHeader header;  // after stack_frames(set)
  uint64_t key = 0;    // see RawSplit::keys; 0 until hash_files() if the file is in no group
  int64_t first = 0;   // index of its first sample in its split
  bool group_is_stated = false;
  std::optional<Window> window;          // with --window each
  std::optional<uint64_t> converted_at;  // offset of its samples, if hash_files() has kept them
  std::string error;

  bool is_bad() const { return !error.empty(); }
};

/// Holds the image files of both splits, and the size, channels and window that are chosen for all of them.
///
/// A high-depth image has more than 8 bits per value. Its "window" is the range of values that is mapped to 0..255.
struct ImageSet {
  ImageFiles listing;
  const TransformOptions shape;
  const DecodeOptions options;
  std::vector<ImageFile> files;  ///< training files first; they point into `listing`
  int64_t channels = 0;
  int64_t height = 0;       ///< pixels
  int64_t width = 0;        ///< pixels
  int64_t median_side = 0;  ///< see RawSplit::median_side
  Window window;            ///< of the high-depth frames that have none of their own; {0, 0} if there are none
  std::map<std::string, int64_t> own_windows;  ///< numbers of frames, by window_text()
  bool ignores_own_windows = false;            ///< `window` applies to all high-depth frames
  Findings findings = listing.findings;
  PixelInfo info = listing.pixel_info;
  std::once_flag checked;
  std::atomic<bool> warned_of_nan = false;
};

/// Returns true if an image with this many interleaved `channels` ends in alpha.
inline bool has_alpha(int64_t channels) { return channels % 2 == 0; }
/// Returns true if the frames of a file end in an alpha channel.
inline bool has_alpha(const ImageHeader& header) { return !header.has_bands && has_alpha(header.channels); }

/// Summarizes `errors` for a message: one line for each frequent cause, with a count and an example. Each line begins
/// with a line break.
std::string errors_by_cause(const std::vector<SkippedFile>& errors);

/// Returns true if a file is worth decoding at a reduced size, when it shrinks anyway.
bool is_reducible(const ImageHeader& header);

/// Returns the length of a side of `pixels` in a frame that is smaller by `reduction`.
int64_t reduced(int64_t pixels, int reduction);

/// Returns true if `value` marks a pixel outside the image of `frame`.
bool is_padding(const Frame& frame, float value);

/// Lists the most frequent texts with their counts, such as "CT (12) and MR (3)".
std::string most_frequent(const std::map<std::string, int64_t>& counts);

/// Returns true if a file of the training split is left.
bool has_training_files(const ImageSet& set);

/// Returns true if a file of the test split is left.
bool has_test_files(const ImageSet& set);

/// Returns the number of samples that a file gives.
int64_t samples_of(const ImageSet& set, const ImageFile& file);

/// Calls `inspect` for each file, in parallel.
void for_each_file(ImageSet& set, const char* action, const std::function<void(ImageFile&)>& inspect);

/// Reads the header of each file into ImageFile::header, or the reason why that fails into ImageFile::error.
void read_headers(ImageSet& set);

/// Skips the files that cannot be decoded. Throws Error(kData) if these are all.
void drop_bad_files(ImageSet& set);

/// Throws Error(kData), with an example of each cause, if any files are bad. Thread-safe.
void fail_for_bad_files(ImageSet& set);

/// Decodes `file`, and calls take(index, frame) for each of its frames, whose sides shrink by the factor `reduction`.
/// If the file is bad, throws like fail_for_bad_files().
void decode_or_fail(ImageSet& set, const ImageFile& file, const std::function<void(int64_t, Frame&)>& take,
                    int reduction = 1);

}  // namespace agon
