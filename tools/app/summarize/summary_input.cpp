#include "tools/app/summarize/summary_input.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>

#include "datasets/formats/links.h"
#include "datasets/formats/packed.h"
#include "datasets/formats/report.h"
#include "datasets/formats/window.h"
#include "datasets/import/arrays/arrays.h"
#include "datasets/standard/file_tree.h"
#include "datasets/standard/path_words.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

namespace fs = std::filesystem;

/// Returns the flags among `options` that say where in a folder or a table something is, with their values.
std::map<std::string, std::string> layout_flags(const ReadOptions& options) {
  std::map<std::string, std::string> flags;
  if (!is_among(options.labels, {"", "none", "label", "labels"})) flags["--labels"] = options.labels;
  if (!is_among(options.group_column, {"", "group", "groups"})) flags["--group-column"] = options.group_column;
  if (!is_among(options.masks, {"", "none", "mask", "masks"})) flags["--masks"] = options.masks;
  if (options.attributes.find(':') != std::string::npos) flags["--attributes"] = options.attributes;
  return flags;
}

/// Returns `command` for a shell, with the values of `flags` in place of its own. An empty value removes a flag.
std::string with_flags(const std::vector<std::string>& command, const std::map<std::string, std::string>& flags) {
  std::vector<std::string> words;
  for (size_t i = 0; i < command.size(); ++i)
    if (flags.contains(command[i]))
      ++i;
    else if (!flags.contains(command[i].substr(0, command[i].find('='))))
      words.push_back(shell_quote(command[i]));
  for (const auto& [flag, value] : flags)
    if (!value.empty()) words.push_back(flag + " " + shell_quote(value));
  return fmt::to_string(fmt::join(words, " "));
}

/// Returns the commands that make the table of the folder or archive `path`, and that repeat `command` with it.
std::vector<std::string> table_commands(fs::path path, const ReadOptions& options,
                                        const std::vector<std::string>& command) {
  std::vector<std::string> commands;
  const std::string stem = (fs::absolute(path) / "").lexically_normal().parent_path().stem();
  std::string name = stem;  // of a table, and perhaps a folder, that do not exist yet
  for (int n = 2; fs::exists(name + ".csv") || (!fs::is_directory(path) && fs::exists(name)); ++n)
    name = fmt::format("{}-{}", stem, n);
  if (!fs::is_directory(path)) {
    commands.push_back(
        fmt::format(fmt::runtime(path.extension() == ".zip" ? "unzip -q {} -d {}" : "tar -xf {} --one-top-level={}"),
                    shell_quote(path), shell_quote(name)));
    path = name;
  }
  std::map<std::string, std::string> layout = layout_flags(options), flags{{"--data", path / "index.csv"}};
  for (const auto& [flag, value] : layout)
    flags[flag] = flag == "--attributes" ? value.substr(value.rfind(':') + 1) : "";
  if (!fs::exists(path / "index.csv")) {
    std::vector<std::string> index{
        command.empty() ? "agon" : command[0], "data", "index", path, "--out", name + ".csv"};
    if (options.follow_links) index.push_back("--follow-links");
    layout.insert({{"--attributes", options.attributes}, {"--group-column", options.group_column}});
    commands.push_back(with_flags(index, layout));
    flags["--data"] = name + ".csv";
    flags["--root"] = leaves_folder(path, ".") ? path : "";
  }
  commands.push_back(command.empty() ? "and then use " + with_flags({}, flags) : with_flags(command, flags));
  return commands;
}

/// Returns the arrays of a built-in dataset.
std::vector<NamedArray> built_in_arrays(const std::string& name) {
  const auto data = std::make_shared<const Dataset>(load_data(name, /*seed=*/1).train);
  const auto loader = [data](auto values) { return [=] { return FileBytes{std::as_bytes(values), data}; }; };
  return {{.name = "images",
           .type = {ElementType::kUnsigned, 1},
           .shape = {data->count(), data->channels(), data->height(), data->width()},
           .load = loader(std::span(data->images(), data->count() * data->values_per_item()))},
          {.name = "labels",
           .type = {ElementType::kSigned, 4},
           .shape = {data->count()},
           .load = loader(std::span(data->labels()))}};
}

/// Returns the arrays of a safetensors file. A packed dataset numbers its labels; each gets its own text back here.
std::vector<NamedArray> packed_arrays(const std::string& path, const Request& request, const ReadOptions& options) {
  const SafetensorsFile file = SafetensorsFile::open(path);
  if (file.metadata("groups") == "guessed")
    fail(ErrorCode::kData,
         "{} has groups that were guessed, so neither its images nor its groups are known to be patients; summarize a "
         "table of the original files",
         path);
  const Findings warnings = warnings_among(read_findings(file));
  ReadingReport::add(path, warnings);
  if (warning_kinds(warnings).contains(Finding::kBurnedInText) && !options.keep_burned_in_text)
    fail(ErrorCode::kData, "{} has images with burned-in text; convert it without them, or pass --keep-burned-in-text",
         path);
  check_window_allowed(PixelInfo::from_json(file.metadata("pixels"), path), request.reading, path);
  if (const auto own = file.names("attribute_names"), named = request.annotations.attribute_names();
      !own.empty() && !named.empty() && own != named)
    fail(ErrorCode::kUsage, "expected --attributes to name all attributes of {} in their order: {:.300}", path,
         printable(format_list(own)));
  std::vector<NamedArray> arrays = arrays_in_file(path);
  const std::vector<std::string> names = file.names("class_names");
  if (names.empty()) return arrays;
  arrays.pop_back();  // class_names
  for (NamedArray& array : arrays) {
    if (array.name != "labels") continue;
    const ArrayElements labels(array, path);
    std::vector<std::string_view> texts(array.size());
    for (int64_t i = 0; i < array.size(); ++i)
      if (const double label = labels.number(i);
          label >= 0 && label < static_cast<double>(names.size()) && label == std::floor(label))
        texts[i] = std::string_view(names[static_cast<size_t>(label)]).substr(0, 255);  // A request has none as long.
    array = string_array("labels", texts, path);
  }
  return arrays;
}

}  // namespace

void check_summary_input(const std::string& path, const ReadOptions& options, const Frontend& frontend) {
  if (path != kInMemory && !is_synthetic(path)) {
    if (!fs::exists(path)) fail(ErrorCode::kData, "there is no file {}", path);
    const bool is_named_so = path.ends_with(".csv") || has_array_suffix(path);
    if (fs::is_directory(path) || (!is_named_so && is_zip_or_tar(path)))
      fail(ErrorCode::kUsage,
           "a summary reads a CSV table or a file of arrays, but {} is a folder or an archive. The guarantee starts at "
           "the table, so check it, above all that its column group names each image's patient:\n  {}",
           path, fmt::join(table_commands(path, options, frontend.command), "\n  "));
    if (!is_named_so)
      fail(ErrorCode::kUsage,
           "expected a .csv table or a file of arrays for a summary, got {}; save a table as CSV with commas, or "
           "convert other data with agon data convert",
           path);
  }
  if (const auto flags = layout_flags(options); !flags.empty())
    fail(ErrorCode::kUsage,
         "a summary reads columns and arrays with fixed names; remove {}, or pass that to agon data index",
         with_flags({}, flags));
  if (options.flip || !(options.site_column + options.paired).empty() || options.hold_out.value_or(false))
    fail(ErrorCode::kUsage,
         "--flip, --paired, --site-column and --hold-out do not apply to a summary; remove them. To hold images out, "
         "give them the split test in the table");
  if (const bool has_values = options.mask_threshold || !options.mask_classes.empty();
      !options.masks.empty() && has_values == (options.masks == "none"))
    fail(ErrorCode::kUsage, "--masks is {}, but the request asks for {} (data.mask_classes); remove the flag",
         options.masks, has_values ? "masks" : "none");
}

Records open_records(const std::string& path, const Request& request, const ReadOptions& options) {
  if (options.keep_burned_in_text)
    ReadingReport::add(path,
                       {{Finding::kBurnedInText,
                         "images that declare identifying text to be burned into their pixels are summarized too"}});
  if (path.ends_with(".csv")) return table_records(path, request, options);
  if (is_synthetic(path)) return array_records(built_in_arrays(path), path, request);
  std::vector<NamedArray> arrays =
      path.ends_with(".safetensors") ? packed_arrays(path, request, options) : arrays_in_file(path);
  if (path.ends_with(".npy") && arrays.size() == 1) arrays[0].name = "images";  // It has no name of its own.
  return array_records(arrays, path, request);
}

}  // namespace agon::app
