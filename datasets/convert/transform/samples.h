// Resizes, crops, flips and converts the samples of a source, when they are decoded.
#pragma once

#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "datasets/finding.h"

namespace agon {

/// Notes that `options` make several samples of one image.
void note_copies(const TransformOptions& options, Findings& findings);

/// Converts the 8-bit splits to the channels and size that `options` ask for. By default, all get the channels of the
/// split with the most. Side-by-side pairs are separated into images and conditions.
void convert_channels_and_size(RawSource& source, const TransformOptions& options);

/// Adds the flipped images, and stacks the conditions onto the images, if `options` ask for that.
void add_flips_and_conditions(RawSource& source, const TransformOptions& options);

}  // namespace agon
