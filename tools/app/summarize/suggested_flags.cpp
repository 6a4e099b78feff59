#include "tools/app/summarize/suggested_flags.h"

#include <fmt/ranges.h>

#include <algorithm>

#include "algorithms/core/options.h"
#include "datasets/formats/packed.h"
#include "datasets/formats/window.h"
#include "datasets/held_out.h"
#include "datasets/import/arrays/arrays.h"
#include "datasets/read_options.h"
#include "datasets/standard/listing.h"
#include "datasets/standard/table.h"
#include "engine/text.h"
#include "tools/app/format.h"

namespace agon::app {
namespace {

/// Holds values by flag.
using SuggestedFlags = std::map<std::string, std::string>;

/// Suggests the columns of the first table in a folder of images.
void suggest_columns(const std::string& path, SuggestedFlags& flags) {
  const FileTree tree = open_file_tree(path);
  const auto file = std::ranges::find_if(tree.files, is_table_name, &FileTree::File::path);
  if (file == tree.files.end()) return;
  for (const std::string& column : read_table(tree, file->path).columns) {
    if (ArrayName(column).role == ArrayName::kLabels || ascii_lower(column) == "class")
      flags.emplace("--labels", file->path + ":" + column);
    if (ArrayName(column).role == ArrayName::kGroups) flags.emplace("--group-column", column);
  }
}

/// Suggests the patients and the window of arrays.
void suggest_arrays(const std::string& path, ReadOptions options, SuggestedFlags& flags) {
  const std::vector<NamedArray> arrays = list_array_files(path, options);
  const ChosenArrays chosen = choose_arrays(arrays, path, options);
  if (chosen.groups) flags["--group-column"] = chosen.groups->name;
  if (chosen.samples->type.bytes > 1) flags["--window"] = "0:255";  // unless the ordinary reader takes another
}

/// Adds what an ordinary run would have taken from the data, and returns whether they name their patients.
bool suggest_from_data(const std::string& path, ReadOptions options, SuggestedFlags& flags) {
  constexpr int64_t kUsualSide = 64;
  options.on_read = [](const RawSource&) {};
  options.skip_bad = true;
  options.surveys = false;
  options.hold_out = false;
  const bool is_packed = is_packed_file(path, options);
  if (const std::string kind = is_packed ? "" : detect_format(path).kind; kind == "folder")
    suggest_columns(path, flags);
  else if (kind == "arrays")
    suggest_arrays(path, options, flags);
  const RawSplit data = is_packed ? unpacked(read_packed(path)) : read_raw(detect_format(path), path, options).train;
  flags["--size"] = std::max(data.height, data.width) > kUsualSide ? std::to_string(kUsualSide)
                    : data.height == data.width                    ? std::to_string(data.height)
                                                                   : fmt::format("{}x{}", data.height, data.width);
  flags["--channels"] = std::to_string(data.channels);
  std::vector<std::string> classes = data.class_names;
  while (std::ssize(classes) < classes_of(path, data.count, data.labels, data.class_names))
    classes.push_back(std::to_string(classes.size()));
  flags["--classes"] = fmt::to_string(fmt::join(classes, ","));
  if (const std::optional<Window> window = data.is_float() ? data.windows.front() : data.pixel_info.window;
      window && !is_packed)
    flags["--window"] = window_text(*window);
  if (data.annotations.masks) flags["--mask-classes"] = fmt::to_string(fmt::join(data.annotations.mask_values, ","));
  const bool has_patients = !data.annotations.groups.empty() && !data.annotations.groups_are_guessed;
  if (is_packed && has_patients) flags["--group-column"] = "groups";
  return has_patients || flags.contains("--group-column");
}

}  // namespace

void fail_with_suggested_flags(const std::string& problem, const Settings& settings, const std::string& path,
                               double epsilon, const Frontend& frontend) {
  const ReadOptions given = read_options(settings);
  const auto& privacy = config_of(settings).privacy;
  SuggestedFlags flags{{"--size", "64"}, {"--channels", "3"}, {"--classes", "NAME,NAME"}};
  bool has_patients = !given.group_column.empty();
  try {
    has_patients |= suggest_from_data(path, given, flags);
  } catch (const Error&) {  // The placeholders stay.
  }
  if (given.depth > 0) flags.erase("--channels");
  if (flags["--classes"].empty() && !settings.is_set("data.classes")) flags["--labels"] = "none";
  if (flags["--classes"].empty() || given.labels == "none") flags.erase("--classes");
  if (given.mask_threshold || given.masks == "none") flags.erase("--mask-classes");
  if (privacy.unit == "group" && !has_patients) flags.emplace("--group-column", "COLUMN");

  std::string more;
  for (const auto& [flag, value] : flags) {
    std::string key = "data." + flag.substr(2);
    std::ranges::replace(key, '-', '_');
    const bool is_stated =
        key == "data.classes" ? settings.is_set(key) : settings.raw(key) != "" && settings.raw(key) != 0;
    if (!is_stated) more += fmt::format(" {} {}", flag, shell_quote(value));
  }
  if (epsilon > 0 && privacy.unit.empty())
    more += has_patients ? " --set privacy.unit=group" : " --set privacy.unit=image";
  if (epsilon > 0 && privacy.epsilon == 0) more += fmt::format(" --set privacy.epsilon={}", epsilon);
  if (more.empty()) fail(ErrorCode::kUsage, "{}", problem);
  fail(ErrorCode::kUsage,
       "{}. Nothing has been spent. The values below come from the data, and will be public: keep only those that you "
       "would have chosen without looking, and {}\n  {}{}",
       problem, frontend.command.empty() ? "add" : "run", frontend.command, more);
}

}  // namespace agon::app
