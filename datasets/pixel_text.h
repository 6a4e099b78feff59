// Formats what the pixels of a dataset mean, and words the differences between datasets that are used together.
#pragma once

#include <string>
#include <vector>

#include "datasets/pixel_info.h"

namespace agon {

/// Formats a window as --window takes it.
std::string window_text(const Window& window);

/// Returns a mode as --resize takes it.
const char* resize_name(Resize mode);

/// Rounds a range to two significant digits, so that it reveals no single value.
Window rounded_range(const Window& range);
/// Joins `names` with commas, in lowercase, for a text of PixelInfo. A list that is too long or not ASCII is shortened,
/// and ends in a hash of the full list.
std::string names_text(const std::vector<std::string>& names);

/// Returns one message for each property in which two datasets differ so much that equal pixels mean different things.
std::vector<std::string> pixel_differences(const PixelInfo& one, const std::string& one_place, const PixelInfo& other,
                                           const std::string& other_place);
/// Logs each of pixel_differences() as a warning.
void warn_about_pixels(const PixelInfo& one, const std::string& one_place, const PixelInfo& other,
                       const std::string& other_place);

}  // namespace agon
