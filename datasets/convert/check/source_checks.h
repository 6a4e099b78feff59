// Checks what has been read, whatever its format.
#pragma once

#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "datasets/dataset.h"
#include "datasets/finding.h"

namespace agon {

/// Adds findings about unusual class names, and about a class that occurs only in the test split.
void check_classes(RawSource& source);

/// Throws Error(kData) if a finding about `source` says that it may have been misread, or that a known
/// patient is in both splits, unless options.accepted has that kind. Samples of a generator never stop.
void stop_for_doubts(const RawSource& source, const DecodeOptions& options);

/// Throws Error(kData) if `options` ask for masks, conditions or attributes that `source` does not have.
void check_requested_annotations(const RawSource& source, const DecodeOptions& options);

/// Returns a warning if over a quarter of the images are black or white throughout.
Findings blank_image_warnings(const Dataset& train);

}  // namespace agon
