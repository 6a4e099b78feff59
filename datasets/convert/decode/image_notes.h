// Records what the headers of image files declare, and what reading changes.
#pragma once

#include "datasets/convert/decode/image_set.h"

namespace agon {

/// Records what the headers declare about the images, and findings where the files disagree.
void note_declared_properties(ImageSet& set);

/// Records the median physical width of the images, and warns if the widths differ by more than a factor of 2.
void note_field_of_view(ImageSet& set);

/// Records how reading changes the images: the axis of slicing, the expansion of gray, and the change of shape.
void note_conversions(ImageSet& set);

/// Adds a note if the alpha channel is kept and images that have one are resized, which weights their colors by it.
void note_alpha_weighting(ImageSet& set);

/// Warns if transparent pixels are composited on white, and throws a DoubtError if that would erase the images. Only
/// adds a note if the user chose the channels, or for generated samples.
void check_dropped_transparency(ImageSet& set);

}  // namespace agon
