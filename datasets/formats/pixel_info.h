#pragma once

#include <map>
#include <optional>
#include <string>
#include <vector>

#include "datasets/dataset.h"

// Records what the pixels of a dataset mean, and finds the differences between datasets that are used together.

namespace agon {

/// Holds properties such as "window" and "modality" by name; pixel_info.cpp lists them. Names that begin with "--" are
/// options that the user gave, whether or not they had an effect. All others are derived from the files.
using PixelInfo = std::map<std::string, std::string>;

/// Returns the properties in the `notes` of a dataset (see Dataset::notes()), without those that are not valid.
PixelInfo pixel_info(const std::vector<std::string>& notes);
/// Sets one property in `notes`. `value` must not contain "; ".
void set_pixel_info(std::vector<std::string>& notes, const std::string& name, const std::string& value);
/// Returns the note that holds `info`.
std::string pixel_note(const PixelInfo& info);
/// Returns true for the result of pixel_note().
bool is_pixel_note(const std::string& note);

/// Returns true if all names are known, and all values are short and printable.
bool is_valid(const PixelInfo& info);

/// Returns true if images are gray, RGB, or RGB and alpha, and false for bands, volumes and other numbers of channels.
bool is_color_or_gray(int64_t channels, const PixelInfo& info);

/// Returns the axis along which volumes were cut, if the user has chosen another than the last.
std::optional<int> slice_axis_of(const PixelInfo& info);

/// Returns the range LOW:HIGH that a property holds; nullopt if it is absent or something else.
std::optional<Window> range_of(const PixelInfo& info, const std::string& name);
/// Formats the lowest and highest value of a dataset for the property "values", with two significant digits.
std::string values_text(const Window& range);
/// Formats names as a property, in lowercase. A list that is long or not ASCII is cut, and ends in its hash.
std::string names_text(const std::vector<std::string>& names);

/// Returns one message for each property in which two datasets differ so much that equal pixels mean different things.
std::vector<std::string> pixel_differences(const PixelInfo& one, const std::string& one_place, const PixelInfo& other,
                                           const std::string& other_place);
/// Logs each of pixel_differences() as a warning.
void warn_about_pixels(const PixelInfo& one, const std::string& one_place, const PixelInfo& other,
                       const std::string& other_place);

}  // namespace agon
