#include "datasets/convert/load_packed.h"

#include <algorithm>
#include <filesystem>
#include <optional>

#include "datasets/class_names.h"
#include "datasets/convert/check/identifiers.h"
#include "datasets/convert/convert.h"
#include "datasets/convert/decode/window.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/split/hold_out.h"
#include "datasets/float_samples.h"
#include "datasets/held_out.h"
#include "datasets/io/signature.h"
#include "datasets/packed.h"
#include "datasets/pixel_text.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns true if `options` ask for another size or other channels than `data` have.
bool changes_shape(const Dataset& data, const ReadOptions& options) {
  const int64_t width = options.width > 0 ? options.width : options.size;
  return (options.size > 0 && (data.height() != options.size || data.width() != width)) ||
         (options.channels > 0 && data.channels() != options.channels);
}

/// Returns `data` with the class list of `options`. The samples are not copied.
Dataset with_classes(const Dataset& data, const ReadOptions& options) {
  DatasetContents contents = data.contents();
  apply_classes(options.classes, data.name(), contents.labels, contents.class_names);
  return Dataset(std::move(contents));
}

/// Returns `data` without its labels. The samples are not copied.
Dataset without_labels(const Dataset& data) {
  DatasetContents contents = data.contents();
  contents.labels.clear();
  contents.class_names.clear();
  contents.annotations.soft_labels.clear();
  return Dataset(std::move(contents));
}

/// Returns true if `data` were converted with another --window than that of `options`, or with none.
bool has_other_window(const Dataset& data, const ReadOptions& options) {
  const PixelInfo& pixels = data.pixel_info();
  if (!options.has_window() || (!pixels.window && options.accepted.pixels)) return false;
  if (options.windows_each_file()) return !pixels.has_several_windows;
  const auto is_given = [&](const Window& window) { return window == *options.fixed_window(); };
  if (!data.units().empty()) return !std::ranges::all_of(data.units().windows, is_given);
  return !pixels.window || !is_given(*pixels.window);
}

/// Returns the flags among `options` that `data` cannot obey, because they apply only to raw files.
std::vector<std::string> raw_file_flags(const Dataset& data, const ReadOptions& options) {
  const auto names_source = [](const std::string& value) { return !value.empty() && value != "none"; };
  std::vector<std::string> flags;
  for (const auto& [flag, is_given] :
       {std::pair{"--images", !options.images.empty()},
        {"--masks", options.has_mask_files()},
        {"--conditions", !options.conditions.empty()},
        {"--labels", names_source(options.labels)},
        {"--attributes", names_source(options.attributes)},
        {"--group-column", !options.group_column.empty()},
        {"--site-column", !options.site_column.empty() && data.annotations().sites.empty()},
        {"--mask-classes", !options.mask_classes.empty()},
        {"--mask-ignore", !options.mask_ignore.empty()},
        {"--mask-threshold", options.mask_threshold.has_value()},
        {"--window", has_other_window(data, options)}})
    if (is_given) flags.emplace_back(flag);
  return flags;
}

/// Makes the checks of read_raw() for `data` that do not pass through it, and adds their findings.
void check_packed_as_is(Dataset& data, const std::string& path, const ReadOptions& options) {
  check_window_allowed(data.pixel_info(), options, path);
  // Data with only labels are not checked for identifiers again: in a small shard, many classes have one image.
  if (!data.annotations().groups.empty() || !data.annotations().attributes.empty()) {
    RawSplit checked = unpacked(data);
    check_for_identifiers(checked, options);
    data.add_findings(checked.findings);
  }
  Findings notes = data.findings();
  add_class_notes(data.class_names(), notes);
  data.add_findings(notes);
}

/// Returns a copy of `source` that read_raw() has resized, flipped and converted as `options` say.
DataSource converted_copy(const DataSource& source, const std::string& path, ReadOptions options) {
  if (source.train.is_float() && changes_shape(source.train, options))
    fail(ErrorCode::kUsage, "--size and --channels apply to images, but {} contains floats; remove them", path);
  const auto read_from_memory = [&](const SourceFiles&, const ReadOptions&) {
    return RawSource{unpacked(source.train), source.test ? std::optional(unpacked(*source.test)) : std::nullopt};
  };
  options.conditions.clear();  // The pattern has no effect here, and read_raw() would refuse it without conditions.
  options.accepted = AcceptedDoubts::all();  // They were settled when the data were converted.
  return in_memory(read_raw({.read = read_from_memory}, path, options));
}

}  // namespace

void check_raw_file_flags(const Dataset& data, const std::string& path, const ReadOptions& options) {
  const std::vector<std::string> flags = raw_file_flags(data, options);
  if (flags.empty()) return;
  const std::string problem =
      fmt::format("{} is already converted, so {} cannot apply to it", path, format_list(flags));
  if (!options.data_dependent) return log_warning("{}", problem);
  fail(ErrorCode::kUsage, "{}; remove {}, or convert the original files again", problem,
       flags.size() > 1 ? "them" : "it");
}

bool changes_samples(const Dataset& data, const ReadOptions& options) {
  const bool stacks_conditions = data.conditions() && options.condition_channels > 0;
  const bool takes_labels_from_masks = options.labels == "none" && data.annotations().masks;
  return changes_shape(data, options) || takes_labels_from_masks || options.flip || options.splits_halves() ||
         stacks_conditions || !(options.masks + options.attributes).empty();
}

DataSource with_options(DataSource source, const std::string& path, const ReadOptions& options) {
  if (options.labels == "none") {
    source.train = without_labels(source.train);
    if (source.test) source.test = without_labels(*source.test);
  }
  if (!options.classes.empty()) {
    if (source.train.classes() == 0)
      fail(ErrorCode::kData, "--classes lists classes, but {} has no labels; remove it", path);
    source.train = with_classes(source.train, options);
    if (source.test) source.test = with_classes(*source.test, options);
  }
  check_raw_file_flags(source.train, path, options);
  if (changes_samples(source.train, options)) return converted_copy(source, path, options);
  check_packed_as_is(source.train, path, options);
  return source;
}

DataSource load_packed(const std::string& path, const ReadOptions& options, bool with_test) {
  DataSource source{.train = read_packed(path)};
  const std::string sibling = test_sibling(path);
  if (!fs::exists(sibling)) {
    const bool unscaled = source.train.is_float() && source.train.units().empty();
    if (!with_test || unscaled) return source;
    RawSource raw{.train = unpacked(source.train)};
    return in_memory_with_test(raw, options);
  }
  check_sibling_link(sibling, path, options);
  check_not_generated(sibling, path);
  source.test = rescale(read_packed(sibling), source.train.units());
  check_alike(source.train, path, *source.test, sibling);
  for (const std::string& difference :
       pixel_differences(source.train.pixel_info(), "the training split", source.test->pixel_info(), "its test split"))
    source.train.add_findings({{Finding::kDoubtfulPixels, difference}});
  return source;
}

}  // namespace agon
