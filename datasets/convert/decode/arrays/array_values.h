// Maps the values of arrays to pixels or to float samples.
#pragma once

#include <string>
#include <vector>

#include "datasets/convert/decode/arrays/array_split.h"
#include "datasets/convert/decode/arrays/sample_reader.h"
#include "datasets/convert/options.h"
#include "datasets/finding.h"

namespace agon {

/// Sets up each split to decode its samples as float32 in [-1, 1]. Throws Error(kUsage) if `options` ask for another
/// size or number of channels, since float samples are not resized.
void read_as_floats(std::vector<ArraySplit>& splits, const SampleAxes& axes, const std::string& path,
                    const ReadOptions& options, Findings& findings);

/// Sets up each split to decode its integer samples as 8-bit pixels. uint8 is copied, and other types are mapped to
/// 0..255 by pixel_window().
void read_as_pixels(std::vector<ArraySplit>& splits, const std::string& path, const ReadOptions& options,
                    Findings& findings);

/// Examines a subsample of each split, and records the range of its values. Warns if the training and test splits
/// differ in that range, or if many samples use so little of the window that they would look uniform.
void survey_values(std::vector<ArraySplit>& splits, const SampleAxes& axes, const ReadOptions& options,
                   Findings& findings);

}  // namespace agon
