// Relates the requested size to the sizes of images and of their conditions.
#pragma once

#include <cstdint>
#include <string>

#include "datasets/convert/options.h"
#include "datasets/finding.h"

namespace agon {

/// Returns the fraction of an image of `height` x `width` pixels that the default center crop to options.size cuts off.
/// Returns 0 if there is no size, or if the user has chosen a mode with --resize.
double cropped_fraction(int64_t height, int64_t width, const TransformOptions& options);

/// Adds a note if cropped_fraction() is not zero.
void note_cropping(int64_t height, int64_t width, const TransformOptions& options, Findings& findings);

/// Holds the height and width of an image in pixels.
struct ImageSize {
  int64_t height = 0;
  int64_t width = 0;
};

/// Returns true if two images have the same aspect ratio, apart from rounding.
bool have_same_aspect_ratio(ImageSize one, ImageSize other);

/// Returns the options for reading conditions of the size `condition`, whose images are resized from `image` to
/// `resized`. The conditions are resized by the same factor, so that each pair keeps its relative scale.
TransformOptions options_for_conditions(TransformOptions options, ImageSize image, ImageSize condition,
                                        ImageSize resized);

/// Returns the TransformOptions::crop_step with which a random patch of an image covers the same region as the patch of
/// its condition. Throws Error(kData), naming `source`, if `options` ask for random patches and neither size is a whole
/// multiple of the other.
int64_t crop_step_of(ImageSize image, ImageSize condition, const TransformOptions& options, const std::string& source);

}  // namespace agon
