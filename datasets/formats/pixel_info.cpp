#include "datasets/formats/pixel_info.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>

#include "datasets/image/image.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

constexpr std::string_view kPixelNote = "Pixels: ";
constexpr size_t kMaxPropertyBytes = 64;

std::optional<Window> parse_range(const std::string& text) {
  const size_t colon = text.find(':');
  const Window range{parse_double(text.substr(0, colon)), parse_double(text.substr(colon + 1))};
  return range.low < range.high && std::isfinite(range.high - range.low) ? std::optional(range) : std::nullopt;
}

bool texts_differ(const std::string& one, const std::string& other) { return one != other; }

bool windows_differ(const std::string& one, const std::string& other) {
  const std::optional<Window> a = parse_range(one), b = parse_range(other);
  if (!a || !b) return one != other;
  return std::max(std::abs(a->low - b->low), std::abs(a->high - b->high)) > 0.02 * (a->high - a->low);
}

/// Tells 0 to 1 from -1 to 1 and 0 to 255, 12 bits from 16, and Hounsfield units from stored values.
bool scales_differ(const std::string& one, const std::string& other) {
  const std::optional<Window> a = parse_range(one), b = parse_range(other);
  if (!a || !b) return false;
  const auto exceeds = [](const Window& x, const Window& y) {
    return x.high - x.low > 10 * (y.high - y.low) || (x.low < -0.25 * std::abs(x.high) && y.low >= 0);
  };
  return exceeds(*a, *b) || exceeds(*b, *a);
}

bool sizes_differ(const std::string& one, const std::string& other) {
  const double a = parse_double(one), b = parse_double(other);
  return a > 2 * b || b > 2 * a;
}

struct PixelProperty {
  const char* name;
  const char* title;
  const char* advice;
  bool (*differ)(const std::string&, const std::string&) = texts_differ;
  const char* absent = nullptr;  ///< the value of a dataset that lacks the property; null: unknown
};

constexpr const char *kOneWindow = "if their units are the same, read both with one --window",
                     *kOneResize = "read both with one --resize",
                     *kOneKind = "check that both hold the same kind of images";

constexpr PixelProperty kPixelProperties[] = {
    {"--slice-axis", "--slice-axis", "check that both are cut in the same plane", texts_differ, "2"},
    {"--depth", "--depth", "read both as volumes, or both as images", texts_differ, "not given"},
    {"window", "the window", kOneWindow, windows_differ, "none (8-bit images)"},
    {"resize", "the resize mode", kOneResize},
    {"values", "the range of values", "check that both have the same units and bit depth", scales_differ},
    {"color", "the source", "--channels 1 reads both as gray", texts_differ, "in color"},
    {"bands", "the number of bands", kOneKind, texts_differ, "none (gray or color images)"},
    {"modality", "the modality", kOneKind},
    {"units", "the unit", "convert them to one unit"},
    {"intent", "the presentation intent", kOneKind},
    {"orientation", "the orientation (to the right, then down)", "reorient them, or check --slice-axis"},
    {"field of view", "the field of view in mm", "crop them to the same region", sizes_differ},
    {"contrasts", "the list of contrasts", "channels are matched by position, so check that each means the same"},
    {"mask classes", "the meaning of the masks' values",
     "values are matched by number, so list them in one order with --mask-classes"},
    {"mask foreground", "the masks' foreground",
     "both are read as class 1; if they are two classes, list both at each with --mask-classes"},
};

bool is_valid_property(const std::string& name, const std::string& value) {
  const auto is_this = [&](const PixelProperty& property) { return name == property.name; };
  return std::ranges::any_of(kPixelProperties, is_this) && value.size() <= kMaxPropertyBytes &&
         printable(value) == value;
}

}  // namespace

bool is_pixel_note(const std::string& note) { return note.starts_with(kPixelNote); }

std::string pixel_note(const PixelInfo& info) {
  std::vector<std::string> parts;
  for (const auto& [name, value] : info) parts.push_back(name + " = " + value);
  return fmt::format("{}{}", kPixelNote, fmt::join(parts, "; "));
}

PixelInfo pixel_info(const std::vector<std::string>& notes) {
  PixelInfo info;
  const auto note = std::ranges::find_if(notes, is_pixel_note);
  if (note == notes.end()) return info;
  for (size_t begin = kPixelNote.size(), end; begin < note->size(); begin = end + 2) {
    end = std::min(note->find("; ", begin), note->size());
    const std::string part = note->substr(begin, end - begin);
    if (const size_t sign = part.find(" = ");
        sign != part.npos && is_valid_property(part.substr(0, sign), part.substr(sign + 3)))
      info[part.substr(0, sign)] = part.substr(sign + 3);
  }
  return info;
}

void set_pixel_info(std::vector<std::string>& notes, const std::string& name, const std::string& value) {
  PixelInfo info = pixel_info(notes);
  info[name] = value;
  std::erase_if(notes, is_pixel_note);
  notes.push_back(pixel_note(info));
}

bool is_valid(const PixelInfo& info) {
  return std::ranges::all_of(info, [](const auto& one) { return is_valid_property(one.first, one.second); });
}

bool is_color_or_gray(int64_t channels, const PixelInfo& info) {
  return channels == 1 || (is_drawable(channels) && !info.contains("bands") && !info.contains("--depth"));
}

std::optional<int> slice_axis_of(const PixelInfo& info) {
  for (const int axis : {0, 1})
    if (info.contains("--slice-axis") && info.at("--slice-axis") == std::to_string(axis)) return axis;
  return std::nullopt;
}

std::optional<Window> range_of(const PixelInfo& info, const std::string& name) {
  return info.contains(name) ? parse_range(info.at(name)) : std::nullopt;
}

std::string values_text(const Window& range) {
  const auto rounded = [](double value) { return parse_double(fmt::format("{:.2g}", value)); };
  return fmt::format("{:g}:{:g}", rounded(range.low), rounded(range.high));
}

std::string names_text(const std::vector<std::string>& names) {
  std::string text = ascii_lower(fmt::format("{}", fmt::join(names, ",")));
  const std::string hash = checksum_text(checksum64(text.data(), text.size()));
  const auto erased = std::erase_if(text, [](char c) { return c < ' ' || c > '~' || c == ';'; });
  if (erased == 0 && text.size() <= kMaxPropertyBytes) return text;
  return text.substr(0, kMaxPropertyBytes - 3 - hash.size()) + "..." + hash;
}

std::vector<std::string> pixel_differences(const PixelInfo& one, const std::string& one_place, const PixelInfo& other,
                                           const std::string& other_place) {
  std::vector<std::string> messages;
  for (const PixelProperty& property : kPixelProperties) {
    const auto value = [&](const PixelInfo& info) {
      return info.contains(property.name) ? info.at(property.name).c_str() : property.absent;
    };
    if (const char* a = value(one), *b = value(other); a && b && property.differ(a, b))
      messages.push_back(fmt::format("{} is {} in {}, but {} in {}; {}", property.title, a, one_place, b, other_place,
                                     property.advice));
  }
  return messages;
}

void warn_about_pixels(const PixelInfo& one, const std::string& one_place, const PixelInfo& other,
                       const std::string& other_place) {
  for (const std::string& message : pixel_differences(one, one_place, other, other_place))
    log_warning("warning: {}", message);
}

}  // namespace agon
