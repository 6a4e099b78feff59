// Leaves out the image files that are no training images.
#pragma once

#include "datasets/convert/decode/image_set.h"

namespace agon {

/// Explains to the user why a file with ImageHeader::has_burned_in_text is left out.
inline constexpr const char* kBurnedInReason =
    "declares identifying text that is burned into the pixels; --keep-burned-in-text keeps it";

/// Skips valid files that are not images, such as DICOMDIR.
void drop_files_without_pixels(ImageSet& set);

/// Skips the files that declare identifying text in their pixels. Throws Error(kData) if no training image is left.
void drop_burned_in_text(ImageSet& set);

/// Skips the localizers (scout images) and screenshots that a scanner exports with its slices, unless they number
/// more than a quarter of the CT, MR and PET slices.
void drop_accessory_images(ImageSet& set);

/// Adds findings that count the files which are only partly read, such as animations, or whose pixels need a warning.
void note_unread_parts(ImageSet& set);

}  // namespace agon
