// Converts samples to the contents of image files.
#pragma once

#include <string>
#include <vector>

#include "algorithms/generator/generator.h"
#include "datasets/dataset.h"
#include "datasets/image/encode.h"

namespace agon::app {

/// Describes a format of image files.
struct FileFormat {
  const char* codec;  ///< for encode_image()
  std::vector<std::string> suffixes;
};
extern const FileFormat kPngFiles;
extern const FileFormat kTiffFiles;

/// Returns the format in which the file `path` holds all samples as a stack, or null.
const FileFormat* stack_format(const std::string& path);
/// Returns the format of a folder's files: NIfTI for volumes, PNG if it holds the samples, and else TIFF.
const FileFormat& folder_format(const SamplingSpec& spec);

inline bool is_volume(const SamplingSpec& spec) { return spec.pixels.depth > 0; }
/// Returns the number of channels that image files show: all but the condition.
inline int64_t shown_channels(const SamplingSpec& spec) { return spec.sample.channels - spec.condition_channels; }

/// Returns a Raster without samples for `count` samples like those of `like`, and `channels` of their channels. An
/// image becomes one frame. In a volume, each channel is a slice and becomes its own frame.
Raster raster_layout(const Dataset& like, const SamplingSpec& spec, int64_t count, int64_t channels);

/// Copies the samples [first, first + count) and their channels [channel, channel + channels) into a raster_layout().
/// Floats are mapped from [-1, 1] to their channel's window.
Raster raster_of(const Dataset& samples, const SamplingSpec& spec, int64_t first, int64_t count, int64_t channel,
                 int64_t channels);

/// Holds an encoded image.
struct EncodedImage {
  std::string suffix;  ///< such as ".png"
  std::string bytes;
};

/// Encodes one sample [C, H, W] with finite values as an image file, in the format that a folder of samples uses.
EncodedImage encode_sample(std::vector<float> planes, const SamplingSpec& spec);

}  // namespace agon::app
