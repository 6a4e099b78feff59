// The keys and flags that determine how a dataset is read.
#include "datasets/read_options.h"

#include <algorithm>
#include <charconv>
#include <cmath>
#include <sstream>

#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr Choice<Resize> kResizeChoices[] = {
    {"crop", Resize::kCrop}, {"pad", Resize::kPad}, {"stretch", Resize::kStretch}};

/// Parses `side`, which is all or part of the value `size` of data.size.
int64_t parse_side(std::string_view side, const std::string& size) {
  int64_t pixels = 0;
  const auto [end, error] = std::from_chars(side.data(), side.data() + side.size(), pixels);
  if (end != side.data() + side.size() || error != std::errc() || pixels < 1 || pixels > kMaxImageSide)
    fail(ErrorCode::kUsage, "--size is {}, expected N or HxW with 1 to {} pixels each, such as 64 or 48x64", size,
         kMaxImageSide);
  return pixels;
}

Window parse_window(const std::string& text) {
  const size_t colon = text.find(':');
  const Window window{parse_double(text.substr(0, colon)), parse_double(text.substr(colon + 1))};
  if (!std::isfinite(window.high - window.low) || window.low >= window.high)
    fail(ErrorCode::kUsage, "--window is {}, expected LOW:HIGH with LOW < HIGH, such as 0:4095 or -1000:400", text);
  return window;
}

std::vector<std::string> parse_classes(const std::string& text) {
  std::vector<std::string> names;
  std::istringstream list(text);
  for (std::string name; std::getline(list, name, ',');) {
    name = trimmed(name);
    if (name.empty() || std::ranges::count(names, name) > 0)
      fail(ErrorCode::kUsage, "--classes is {}, expected distinct names with commas between them, such as cat,dog",
           text);
    names.push_back(name);
  }
  return names;
}

}  // namespace

std::vector<Settings::Option> read_keys() {
  return {
      {"data.size", "\"\"",
       "Size to which images are resized, as N or HxW (height first), in pixels; by default, only images of mixed "
       "sizes are resized."},
      {"data.resize", "\"\"",
       "How images of another aspect ratio are resized, with Pillow's bicubic filter: crop, pad (with black) or "
       "stretch; by default they are cropped, and a square size uses the Mitchell filter."},
      {"data.channels", "0",
       "Number of channels: 1 (gray), 3 (RGB) or 4 (RGB and alpha); 0 means RGB if any image is in color, else gray."},
      {"data.window", "\"\"",
       "Values LOW:HIGH that become black and white in images of more than 8 bits; by default, each file's own window, "
       "or else percentiles of the training split."},
      {"data.slice_axis", "2", "Axis (0, 1 or 2) along which NIfTI volumes are cut into images."},
      {"data.skip_bad", "false", "Whether to leave out files that cannot be decoded, instead of failing."},
      {"data.labels", "\"\"",
       "Source of the labels: FILE:COLUMN of a CSV or JSONL file, folders, folders:LEVEL or none; by default, an "
       "obvious table or else the class folders."},
      {"data.group_column", "\"\"",
       "Column of the labels file, such as a patient ID, whose images stay on one side of the held-out split."},
      {"data.site_column", "\"\"", "Column of the labels file that names each image's site."},
      {"data.classes", "\"\"",
       "Names of all classes, separated by commas, in the order of their labels; by default, those that the data "
       "have."},
      {"data.hold_out",
       "\"auto\"",
       "Whether about a tenth of data without a test split is held out for scores and audits: yes, no, or auto, which "
       "means no in a private run and at a site, and else yes.",
       {"auto", "yes", "no"}},
  };
}

ReadOptions read_options(const Settings& settings) {
  ReadOptions options{.channels = settings.integer("data.channels"),
                      .skip_bad = settings.flag("data.skip_bad"),
                      .labels = settings.text("data.labels"),
                      .group_column = settings.text("data.group_column"),
                      .site_column = settings.text("data.site_column"),
                      .slice_axis = static_cast<int>(settings.integer("data.slice_axis", 0, 2))};
  if (options.channels < 0 || options.channels == 2 || options.channels > 4)
    fail(ErrorCode::kUsage, "--channels is {}, expected 1, 3 or 4", options.channels);
  if (const std::string size = settings.text("data.size"); !size.empty()) {
    const size_t cross = size.find('x');
    options.size = parse_side(size.substr(0, cross), size);
    if (cross != std::string::npos) options.width = parse_side(size.substr(cross + 1), size);
  }
  if (!settings.text("data.resize").empty()) options.resize = settings.choice("data.resize", kResizeChoices);
  if (const std::string window = settings.text("data.window"); !window.empty()) options.window = parse_window(window);
  options.classes = parse_classes(settings.text("data.classes"));
  if (const std::string choice = settings.text("data.hold_out"); choice != "auto") options.hold_out = choice == "yes";
  return options;
}

}  // namespace agon
