// Writes samples as grids, animations, arrays and image files.
#pragma once

#include <optional>
#include <string>

#include "algorithms/generator/generator.h"
#include "datasets/dataset.h"
#include "datasets/image/image.h"
#include "engine/io/output_check.h"
#include "tools/app/frontend.h"
#include "tools/sample/sample_stream.h"

namespace agon::app {

/// Describes where and how samples are written.
struct SampleOutput {
  std::string path;         ///< A file, whose suffix selects the format, or a folder that ends in "/".
  std::string layout = "";  ///< Layout of a folder: "", "classes" or "nnunet".
  GridOptions grid = {};
  int64_t frames = 0;  ///< Frames of an animation; each tile shows this many consecutive samples.
};

/// Returns the intensity range that training mapped to [-1, 1], if the generator was trained on images of more than 8
/// bits, such as CT scans, with one common range. Returns nullopt otherwise.
std::optional<Window> source_window(const SamplingSpec& spec);

/// Returns true if `path` selects a grid or an animation.
bool is_grid_path(const std::string& path);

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

/// Writes a `stream` of samples of `spec` atomically, after check_output(). Floats are written in the units of their
/// windows, and are allowed only for float data or if keeps_source_values(). A grid takes a stream of one block. Throws
/// Error(kRun) on failure, which is before the second block if the disk is too small.
void write_samples(const SampleOutput& output, SampleStream stream, const SamplingSpec& spec, const Frontend& frontend);
/// Writes `samples` that are in memory. Rounds them to 8 bits if the format needs that.
void write_samples(const SampleOutput& output, const Dataset& samples, const SamplingSpec& spec,
                   const Frontend& frontend);

}  // namespace agon::app
