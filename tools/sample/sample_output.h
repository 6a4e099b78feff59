// Writes samples as grids, animations, arrays and image files.
#pragma once

#include <optional>
#include <string>

#include "algorithms/generator/generator.h"
#include "datasets/dataset.h"
#include "datasets/image/image.h"
#include "engine/io/output_check.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Describes where and how samples are written.
struct SampleOutput {
  std::string path;         ///< A file, whose suffix selects the format, or a folder that ends in "/".
  std::string layout = "";  ///< Layout of a folder: "", "classes" or "nnunet".
  GridOptions grid = {};
  int64_t frames = 0;                   ///< Frames of an animation; each tile shows this many consecutive samples.
  std::span<const float> latents = {};  ///< [count, latent] for an .npz file; may be empty.
  /// [count], the classes that the generator was given with `latents`. Empty unless a teacher has relabeled samples.
  std::span<const int32_t> latent_labels = {};
};

/// Returns the intensity range that training mapped to [-1, 1], if the generator was trained on images of more than 8
/// bits, such as CT scans, with one common range. Returns nullopt otherwise.
std::optional<Window> source_window(const SamplingSpec& spec);

/// Returns true if the format that `path` selects stores pixels in the original units (see source_window()), and false
/// if it stores 8-bit pixels.
bool keeps_source_values(const std::string& path);

/// Throws Error(kUsage) if `path` cannot be written, or selects no format.
void check_output_path(const std::string& path);

/// Throws Error(kUsage) if `output` cannot hold `count` samples of `spec`, or would mix them with other images.
void check_output(const SampleOutput& output, const SamplingSpec& spec, int64_t count, const Frontend& frontend);

/// Throws Error(kUsage) if the folder `path`, which ends in "/", has images or tables that samples would be mixed with
/// or replace. Keep the result until the samples are written.
OutputCheck check_sample_folder(const std::string& path, const Frontend& frontend);

/// Holds an encoded image.
struct EncodedImage {
  std::string suffix;  ///< such as ".png"
  std::string bytes;
};

/// Encodes one sample [C, H, W] with finite values as an image file, in the format that a folder of samples uses.
EncodedImage encode_sample(std::vector<float> planes, const SamplingSpec& spec);

/// Writes `samples` of `spec` atomically, after check_output(). Floats are written in the units of their windows.
/// Throws Error(kRun) on failure.
void write_samples(const SampleOutput& output, const Dataset& samples, const SamplingSpec& spec,
                   const Frontend& frontend);

}  // namespace agon::app
