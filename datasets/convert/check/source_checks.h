// Checks what has been read, whatever its format.
#pragma once

#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "datasets/dataset.h"
#include "datasets/finding.h"

namespace agon {

/// Adds warnings about suspicious class names, and about a class that occurs only in the test split.
void warn_about_classes(RawSource& source);

/// Throws Error(kData) if `options` ask for masks, conditions or attributes that `source` does not have.
void check_requested_annotations(const RawSource& source, const DecodeOptions& options);

/// Returns a warning if over a quarter of the images are black or white throughout.
Findings blank_image_warnings(const Dataset& train);

}  // namespace agon
