#include "datasets/pixel_info.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <cfloat>
#include <cmath>
#include <nlohmann/json.hpp>

#include "datasets/image/image.h"
#include "datasets/pixel_text.h"
#include "engine/io/checksum.h"
#include "engine/io/untrusted_json.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

constexpr size_t kMaxPropertyBytes = 64;

/// Returns true if either window is missing, or if their ends differ by more than 2% of the first one's width.
bool windows_differ(const PixelInfo& one, const PixelInfo& other) {
  const std::optional<Window>& a = one.window;
  const std::optional<Window>& b = other.window;
  return !a || !b || std::max(std::abs(a->low - b->low), std::abs(a->high - b->high)) > 0.02 * (a->high - a->low);
}

/// Returns true if the ranges of values suggest different units: one is over ten times as wide (12 and 16 bits), or
/// only one has large negative values (Hounsfield units and stored values).
bool scales_differ(const PixelInfo& one, const PixelInfo& other) {
  const Window a = *one.values, b = *other.values;
  const auto exceeds = [](const Window& x, const Window& y) {
    return x.high - x.low > 10 * (y.high - y.low) || (x.low < -0.25 * std::abs(x.high) && y.low >= 0);
  };
  return a.low < a.high && b.low < b.high && (exceeds(a, b) || exceeds(b, a));
}

bool sizes_differ(const PixelInfo& one, const PixelInfo& other) {
  return one.field_of_view > 2 * other.field_of_view || other.field_of_view > 2 * one.field_of_view;
}

/// Describes one property of a PixelInfo, and how messages present it.
struct PixelProperty {
  const char* name;
  std::string value;  ///< empty: not recorded
  const char* title;
  const char* advice;
  const char* absent = "";  ///< what an empty `value` means; empty: unknown
  /// Returns true if two known values that are shown differently differ enough to matter; null: they always do.
  bool (*differ)(const PixelInfo&, const PixelInfo&) = nullptr;
};

/// Returns all properties of `info` that are shown to the user or compared between datasets, in a fixed order.
std::vector<PixelProperty> properties_of(const PixelInfo& info) {
  constexpr const char* kOneKind = "check that both hold the same kind of images";
  const auto unless_default = [](double value, double absent) {
    return value == absent ? "" : fmt::format("{:g}", value);
  };
  std::string window = info.has_several_windows ? "each file's own" : "";
  if (info.window) window = window_text(*info.window);
  return {
      {"slice axis", unless_default(info.slice_axis, 2), "--slice-axis", "check that both are cut in the same plane",
       "2"},
      {"depth", unless_default(info.depth, 0), "--depth", "read both as volumes, or both as images", "not given"},
      {"window", window, "the window", "if their units are the same, read both with one --window",
       "none (8-bit images)", windows_differ},
      {"resize", info.resize ? resize_name(*info.resize) : "", "the resize mode", "read both with one --resize"},
      {"values", info.values ? fmt::format("{:g}:{:g}", info.values->low, info.values->high) : "",
       "the range of values", "check that both have the same units and bit depth", "", scales_differ},
      {"color", info.was_gray ? "gray" : "", "the source", "--channels 1 reads both as gray", "in color"},
      {"bands", unless_default(info.bands, 0), "the number of bands", kOneKind, "none (gray or color images)"},
      {"modality", info.modality, "the modality", kOneKind},
      {"units", info.units, "the unit", "convert them to one unit"},
      {"intent", info.intent, "the presentation intent", kOneKind},
      {"orientation", info.orientation, "the orientation (to the right, then down)",
       "reorient them, or check --slice-axis"},
      {"field of view", unless_default(info.field_of_view, 0), "the field of view in mm",
       "crop them to the same region", "", sizes_differ},
      {"contrasts", info.contrasts, "the list of contrasts",
       "channels are matched by position, so check that each means the same"},
      {"mask classes", info.mask_classes, "the meaning of the masks' values",
       "values are matched by number, so list them in one order with --mask-classes"},
      {"mask foreground", info.mask_foreground, "the masks' foreground",
       "both are read as class 1; if they are two classes, list both at each with --mask-classes"},
  };
}

// The members of each type, with their names in JSON.
constexpr std::pair<const char*, std::optional<Window> PixelInfo::*> kPixelRanges[] = {{"window", &PixelInfo::window},
                                                                                       {"values", &PixelInfo::values}};
constexpr std::pair<const char*, int64_t PixelInfo::*> kPixelCounts[] = {{"depth", &PixelInfo::depth},
                                                                         {"bands", &PixelInfo::bands}};
constexpr std::pair<const char*, bool PixelInfo::*> kPixelFlags[] = {
    {"has_several_windows", &PixelInfo::has_several_windows},
    {"window_is_from_data", &PixelInfo::window_is_from_data},
    {"was_gray", &PixelInfo::was_gray}};
constexpr std::pair<const char*, std::string PixelInfo::*> kPixelTexts[] = {
    {"modality", &PixelInfo::modality},
    {"units", &PixelInfo::units},
    {"intent", &PixelInfo::intent},
    {"orientation", &PixelInfo::orientation},
    {"contrasts", &PixelInfo::contrasts},
    {"mask_classes", &PixelInfo::mask_classes},
    {"mask_foreground", &PixelInfo::mask_foreground}};

}  // namespace

std::string window_text(const Window& window) { return fmt::format("{}:{}", window.low, window.high); }

const char* resize_name(Resize mode) {
  return std::array{"crop", "pad", "stretch", "random-crop"}[static_cast<int>(mode)];
}

bool PixelInfo::is_color_or_gray(int64_t channels) const {
  return channels == 1 || (is_drawable(channels) && bands == 0 && depth == 0);
}

bool PixelInfo::covers(const PixelInfo& other) const {
  return std::ranges::equal(properties_of(*this), properties_of(other), [](const auto& own, const auto& others) {
    return !own.value.empty() || others.value.empty();
  });
}

PixelInfo PixelInfo::released() const {
  return {.window = window,
          .has_several_windows = has_several_windows,
          .slice_axis = slice_axis,
          .depth = depth,
          .bands = bands,
          .units = units};
}

std::string PixelInfo::text() const {
  std::vector<std::string> parts;
  for (const PixelProperty& property : properties_of(*this))
    if (!property.value.empty()) parts.push_back(fmt::format("{} = {}", property.name, property.value));
  return parts.empty() ? "" : fmt::format("Pixels: {}", fmt::join(parts, "; "));
}

std::string PixelInfo::to_json() const {
  nlohmann::json json = nlohmann::json::object();
  for (const auto& [name, member] : kPixelRanges)
    if (const std::optional<Window>& range = this->*member) json[name] = {range->low, range->high};
  for (const auto& [name, member] : kPixelCounts)
    if (this->*member > 0) json[name] = this->*member;
  for (const auto& [name, member] : kPixelFlags)
    if (this->*member) json[name] = true;
  for (const auto& [name, member] : kPixelTexts)
    if (!(this->*member).empty()) json[name] = this->*member;
  if (resize) json["resize"] = resize_name(*resize);
  if (slice_axis != 2) json["slice_axis"] = slice_axis;
  if (field_of_view > 0) json["field_of_view"] = field_of_view;
  return json_text(json);
}

PixelInfo PixelInfo::from_json(const std::string& text, const std::string& source) {
  PixelInfo info;
  if (text.empty()) return info;
  const UntrustedJson json = UntrustedJson::parse(text, "the description of the pixels in " + source);
  // Each known member is removed from `members` as it is parsed. Any that remain are rejected.
  std::map<std::string, UntrustedJson> members = json.members();
  for (const auto& [name, member] : kPixelRanges)
    if (const auto found = members.extract(name)) {
      const std::vector<UntrustedJson> ends = found.mapped().list(2);
      const double low = ends[0].number(-DBL_MAX, DBL_MAX);
      info.*member = Window{low, ends[1].number(low, DBL_MAX)};
    }
  if (info.window && !std::isnormal(info.window->high - info.window->low)) json.at("window").reject("a finite width");
  for (const auto& [name, member] : kPixelCounts)
    if (const auto found = members.extract(name)) info.*member = found.mapped().integer(1, INT32_MAX);
  for (const auto& [name, member] : kPixelFlags)
    if (const auto found = members.extract(name)) info.*member = found.mapped().flag();
  for (const auto& [name, member] : kPixelTexts)
    if (const auto found = members.extract(name)) info.*member = one_line(found.mapped().text(kMaxPropertyBytes));
  if (const auto found = members.extract("resize")) {
    for (const Resize mode : {Resize::kCrop, Resize::kPad, Resize::kStretch, Resize::kRandomCrop})
      if (found.mapped().text(kMaxPropertyBytes) == resize_name(mode)) info.resize = mode;
    if (!info.resize) found.mapped().reject("a mode of --resize");
  }
  if (const auto found = members.extract("slice_axis"))
    info.slice_axis = static_cast<int>(found.mapped().integer(0, 2));
  if (const auto found = members.extract("field_of_view")) info.field_of_view = found.mapped().number(0, DBL_MAX);
  if (!members.empty()) json.reject("only the properties that this release of agon knows");
  return info;
}

Window rounded_range(const Window& range) {
  const auto rounded = [](double value) { return parse_double(fmt::format("{:.2g}", value)); };
  return {rounded(range.low), rounded(range.high)};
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
  const std::vector<PixelProperty> properties = properties_of(one);
  const std::vector<PixelProperty> other_properties = properties_of(other);
  const auto shown = [](const PixelProperty& property) {
    return property.value.empty() ? property.absent : property.value;
  };
  for (size_t i = 0; i < properties.size(); ++i) {
    const PixelProperty& property = properties[i];
    const std::string a = shown(property);
    const std::string b = shown(other_properties[i]);
    if (a.empty() || b.empty() || a == b) continue;
    const bool matters = !property.differ || property.differ(one, other);
    if (matters)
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
