// Loads a built-in dataset, a packed file, or any format that a reader recognizes.
#include <algorithm>
#include <cstring>
#include <filesystem>
#include <map>
#include <set>

#include "datasets/class_names.h"
#include "datasets/convert/check/identifiers.h"
#include "datasets/convert/decode/window.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/report.h"
#include "datasets/convert/split/near_duplicates.h"
#include "datasets/float_samples.h"
#include "datasets/held_out.h"
#include "datasets/io/signature.h"
#include "datasets/packed.h"
#include "datasets/pixel_text.h"
#include "datasets/sites.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr int64_t kMinImagesToSplit = 20, kMinUsefulHeldOut = 10;

constexpr const char* kVersionsAsClasses =
    "most images have a near duplicate in another class; if the classes are versions of the same images, name one with "
    "--images, and perhaps another with --conditions";

/// Hashes the key of an image to one of ten buckets. The images in bucket 0 are held out.
int tenth_of(uint64_t key) {
  constexpr uint64_t kHashKey = 0x68656c642d6f7574;  // "held-out"; another value would change every split
  const uint64_t both[] = {kHashKey, key};
  return checksum64(both, sizeof(both)) % 10;
}

/// Returns true if the size of each class is a multiple of the smallest, as with versions of the same images.
bool has_multiples_of_one_class(const RawSplit& all) {
  std::vector<int64_t> counts(all.class_names.size());
  for (const int32_t label : all.labels) ++counts[label];
  const int64_t fewest = std::ranges::min(counts);
  return fewest > 4 && std::ranges::all_of(counts, [&](int64_t count) { return count % fewest == 0; });
}

/// Records and reports `findings` about `train`.
void report_findings(RawSplit& train, const Findings& findings) {
  add_findings(train.findings, findings);
  ReadingReport::add(train.name, findings);
}

void warn_about_split(RawSplit& train, const std::string& problem) {
  report_findings(train, {{Finding::kPoorSplit, problem + "; provide a test split, or pass --hold-out no"}});
}

/// Warns if the held-out split is too small or too large, or takes all images of a class or a site.
void check_split(RawSplit& train, const RawSplit& test) {
  const int64_t all = train.count + test.count;
  if (test.count < kMinUsefulHeldOut)
    warn_about_split(train, fmt::format("only {} of its {} images are held out, too few for reliable scores and audits",
                                        test.count, all));
  else if (4 * test.count > all)
    warn_about_split(
        train, fmt::format("it has so few patients or volumes that {} of its {} images are held out", test.count, all));
  const auto check = [&](const char* kind, const std::vector<int32_t>& training, const std::vector<int32_t>& held_out,
                         const std::vector<std::string>& names) {
    std::set<int32_t> lost(held_out.begin(), held_out.end());
    for (const int32_t index : training) lost.erase(index);
    if (!lost.empty())
      warn_about_split(train, fmt::format("all images of the {} \"{}\"{} are held out", kind, names[*lost.begin()],
                                          lost.size() > 1 ? fmt::format(" and of {} more", lost.size() - 1) : ""));
  };
  check("class", train.labels, test.labels, train.class_names);
  check("site", train.annotations.sites, test.annotations.sites, train.annotations.site_names);
}

/// Returns the chosen images if `held_out` is true, and all others if it is false.
RawSplit part_of_split(const RawSplit& all, const std::vector<bool>& chosen, bool held_out) {
  std::vector<int32_t> items;
  for (int32_t i = 0; i < all.count; ++i)
    if (chosen[i] == held_out) items.push_back(i);
  return subset(all, std::move(items));
}

/// Returns the `chosen` images of `all` as a test split, and the others as a training split.
RawSource divided(const RawSplit& all, const std::vector<bool>& chosen) {
  return {.train = part_of_split(all, chosen, false), .test = part_of_split(all, chosen, true)};
}

/// Makes `split` take its pixels from `data`, which holds them decoded.
void use_decoded(RawSplit& split, const Dataset& data) {
  const RawSplit decoded = unpacked(data);
  split.image = decoded.image;
  split.conditions = decoded.conditions;
}

/// Returns `source` with its pixels taken from `store`, if there is one.
RawSource stored(RawSource source, const StoreSplits& store) {
  if (!store) return source;
  const DataSource data = store(source);
  use_decoded(source.train, data.train);
  if (source.test) use_decoded(*source.test, *data.test);
  return source;
}

/// Divides `all` into a training and a test split again, now with near duplicates kept together. `first` is the earlier
/// division by `chosen`, whose decoded pixels are reused. Returns nullopt if no test split of a useful size results, as
/// for the frames of a single video.
std::optional<RawSource> divided_again(RawSplit all, const std::vector<bool>& chosen, const RawSource& first) {
  std::vector<int32_t> places;  // each image's index in its split of `first`
  int32_t train_count = 0;
  int32_t test_count = 0;
  for (const bool is_held : chosen) places.push_back(is_held ? test_count++ : train_count++);
  all.image = [places, chosen, train = first.train.image, test = first.test->image](int64_t i, uint8_t* pixels) {
    (chosen[i] ? test : train)(places[i], pixels);
  };
  // With only a few large clusters of duplicates, hash bucket 0 may be empty or huge, so try each bucket in turn.
  for (int tenth = 0; tenth < 10; ++tenth) {
    const std::vector<bool> held =
        keep_near_duplicates_together(all, split_keys(all), [&](uint64_t key) { return tenth_of(key) == tenth; });
    const int64_t count = std::ranges::count(held, true);
    const bool is_large_enough = count >= std::max<int64_t>(2, first.test->count / 2);
    if (is_large_enough && 2 * count <= all.count) return divided(all, held);
  }
  return std::nullopt;
}

/// Stores `source` with the splits that it has. If these include a test split, warns about near duplicates in it.
RawSource with_given_splits(RawSource source, const StoreSplits& store) {
  source = stored(std::move(source), store);
  // Without a store, the search would decode all images just for this warning.
  if (source.test && store) report_findings(source.train, find_near_duplicates(source.train, *source.test).warnings());
  return source;
}

/// Names each unnamed class of `all` by its label.
void name_classes_by_labels(RawSplit& all) {
  const int64_t classes = detail::classes_of(all.name, all.count, all.labels, all.class_names);
  for (int64_t c = std::ssize(all.class_names); c < classes; ++c) all.class_names.push_back(std::to_string(c));
}

/// Returns `all` with the `chosen` images as its test split, or with others if the chosen ones have near duplicates
/// among the training images. `class_pattern` is RawSource::class_pattern.
RawSource with_new_test_split(const RawSplit& all, const std::vector<bool>& chosen, const std::string& class_pattern,
                              const StoreSplits& store) {
  RawSource splits = stored(divided(all, chosen), store);
  NearDuplicates duplicates = find_near_duplicates(splits.train, *splits.test);
  // If most held-out images have a near duplicate in another class, the classes may be versions of the same images.
  const bool classes_seem_versions = duplicates.relabeled > 4 && 3 * duplicates.relabeled > 2 * duplicates.examined;
  if (classes_seem_versions && !class_pattern.empty() && has_multiples_of_one_class(all))
    fail(ErrorCode::kData, "{}: {}; if they are classes, pass --images {}", all.name, kVersionsAsClasses,
         shell_quote(class_pattern));

  // Splitting again searches for all held-out images. If only a sample was examined, two hits are not worth that.
  const int64_t tolerated = duplicates.examined == splits.test->count ? 0 : 2;
  if (duplicates.found > tolerated)
    if (const std::optional<RawSource> better = divided_again(all, chosen, splits)) {
      splits = stored(*better, store);
      duplicates = find_near_duplicates(splits.train, *splits.test);
      report_findings(splits.train, {{Finding::kLayout, "Near duplicates stay on one side of the held-out split"}});
    }

  report_findings(splits.train, duplicates.warnings());
  if (classes_seem_versions) report_findings(splits.train, {{Finding::kDoubtfulLabels, kVersionsAsClasses}});
  check_split(splits.train, *splits.test);
  return splits;
}

DataSource in_memory(const RawSource& raw) {
  DataSource source{.train = in_memory(raw.train)};
  if (raw.test) source.test = in_memory(*raw.test);
  return source;
}

/// Applies hold_out() to `raw`, and returns it in memory.
DataSource in_memory_with_test(RawSource& raw) {
  // hold_out() decodes the splits through this callback, whose last call gets the final ones.
  DataSource decoded;
  const auto store_in_memory = [&](const RawSource& splits) {
    decoded = in_memory(splits);
    return decoded;
  };
  raw = hold_out(std::move(raw), {}, store_in_memory);
  decoded.train.add_findings(raw.train.findings);  // Those about near duplicates were made after decoding.
  return decoded;
}

/// Returns true if `options` ask for another size or other channels than `data` have.
bool changes_shape(const Dataset& data, const ReadOptions& options) {
  const int64_t width = options.width > 0 ? options.width : options.size;
  return (options.size > 0 && (data.height() != options.size || data.width() != width)) ||
         (options.channels > 0 && data.channels() != options.channels);
}

/// Returns true if `options` ask for another shape, for flips, or for other masks or attributes, than packed `data`
/// have.
bool changes_samples(const Dataset& data, const ReadOptions& options) {
  const bool stacks_conditions = data.conditions() && options.condition_channels > 0;
  return changes_shape(data, options) || options.flip || options.splits_halves() || stacks_conditions ||
         !(options.masks + options.attributes).empty();
}

/// Returns `data` with the class list of `options`. The samples are not copied.
Dataset with_classes(const Dataset& data, const ReadOptions& options) {
  DatasetContents contents = data.contents();
  apply_classes(options.classes, data.name(), contents.labels, contents.class_names);
  return Dataset(std::move(contents));
}

/// Logs a warning if `options` have settings that apply only to raw files, and so not to the packed `data` at `path`.
void warn_about_raw_file_options(const Dataset& data, const std::string& path, const ReadOptions& options) {
  const bool names_columns_or_patterns =
      !(options.labels + options.group_column + options.images + options.conditions).empty();
  const bool names_missing_sites = !options.site_column.empty() && data.annotations().sites.empty();
  const bool maps_mask_values = options.mask_threshold || !options.mask_classes.empty();
  if (options.has_window() || names_columns_or_patterns || names_missing_sites || maps_mask_values)
    log_warning(
        "{} is already converted, so --window, --labels, --mask-classes, --mask-threshold, patterns and columns have "
        "no effect on it",
        path);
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
  data.add_findings(class_warnings(data.class_names()));
}

/// Returns a copy of `source` that read_raw() has resized, flipped and converted as `options` say.
DataSource converted_copy(const DataSource& source, const std::string& path, ReadOptions options) {
  if (source.train.is_float() && changes_shape(source.train, options))
    fail(ErrorCode::kUsage, "--size and --channels apply to images, but {} contains floats; remove them", path);
  const auto read_from_memory = [&](const fs::path&, const ReadOptions&) {
    return RawSource{unpacked(source.train), source.test ? std::optional(unpacked(*source.test)) : std::nullopt};
  };
  options.conditions.clear();  // The pattern has no effect here, and read_raw() would refuse it without conditions.
  return in_memory(read_raw({.read = read_from_memory}, path, options));
}

/// Applies `options` to a packed or built-in dataset, and warns about options that apply only to raw files. The samples
/// are copied only if the options change them.
DataSource with_options(DataSource source, const std::string& path, const ReadOptions& options) {
  if (!options.classes.empty()) {
    if (source.train.classes() == 0)
      fail(ErrorCode::kData, "--classes lists classes, but {} has no labels; remove it", path);
    source.train = with_classes(source.train, options);
    if (source.test) source.test = with_classes(*source.test, options);
  }
  warn_about_raw_file_options(source.train, path, options);
  if (changes_samples(source.train, options)) return converted_copy(source, path, options);
  check_packed_as_is(source.train, path, options);
  return source;
}

/// Loads a packed file and its "-test" sibling. If there is no sibling and `with_test` is set, holds out a test split.
DataSource load_packed(const std::string& path, const ReadOptions& options, bool with_test) {
  DataSource source{.train = read_packed(path)};
  const std::string sibling = test_sibling(path);
  if (!fs::exists(sibling)) {
    const bool unscaled = source.train.is_float() && source.train.windows().empty();
    if (!with_test || unscaled) return source;
    RawSource raw{.train = unpacked(source.train)};
    return in_memory_with_test(raw);
  }
  check_sibling_link(sibling, path, options);
  check_not_generated(sibling, path);
  source.test = rescale(read_packed(sibling), units_of(source.train));
  check_alike(source.train, path, *source.test, sibling);
  for (const std::string& difference :
       pixel_differences(source.train.pixel_info(), "the training split", source.test->pixel_info(), "its test split"))
    source.train.add_findings({{Finding::kDoubtfulPixels, difference}});
  return source;
}

void check_exists(const std::string& path) {
  const std::vector<std::string> names = synthetic_names();
  std::error_code ignored;
  if (!fs::exists(path, ignored))
    fail(ErrorCode::kData, "there is no file or folder {}, and it is not a built-in dataset ({}); did you mean \"{}\"?",
         path, format_list(names), nearest(path, names));
}

/// Loads a built-in dataset, a packed file or a dataset in any other format. With --site-column, divides it into sites.
DataSource read_source(const std::string& path_or_name, uint64_t seed, const ReadOptions& options, bool with_test) {
  const std::vector<std::string> names = synthetic_names();
  if (std::find(names.begin(), names.end(), path_or_name) != names.end())
    return with_options(synthesize(path_or_name, {.seed = seed}), path_or_name, options);
  check_exists(path_or_name);
  const fs::path path(path_or_name);
  DataSource source;
  if (is_packed_file(path, options)) {
    source = with_options(load_packed(path, options, with_test), path, options);
  } else {
    RawSource raw = read_raw(detect_format(path, options), path, options);
    source = with_test ? in_memory_with_test(raw) : in_memory(raw);
  }
  if (options.site_column.empty() || source.train.annotations().sites.empty()) return source;
  std::vector<Site> sites;
  for (const auto& [name, split] : split_by_site(unpacked(source.train)))
    sites.push_back(make_site(name, {in_memory(split)}));
  return sites_data_source(std::move(sites), &source);
}

DataSource load(const std::string& path_or_name, uint64_t seed, const ReadOptions& options, bool with_test) {
  ReadingReport report(options);
  finish_replacing(path_or_name);
  DataSource source = read_source(path_or_name, seed, options, with_test);
  ReadingReport::add(source.train.name(), warnings_among(source.train.findings()));
  return source;
}

}  // namespace

std::optional<RawSplit> training_split(const std::string& path, const ReadOptions& options) {
  ReadingReport report(options);
  finish_replacing(path);
  check_exists(path);
  if (!is_packed_file(path, options))
    return hold_out(read_raw(detect_format(path, options), path, options), options).train;
  const Dataset packed = read_packed(path);
  if (packed.is_float() || changes_samples(packed, options) || !options.classes.empty()) return std::nullopt;
  check_window_allowed(packed.pixel_info(), options, path);
  ReadingReport::add(packed.name(), warnings_among(packed.findings()));
  return fs::exists(test_sibling(path)) ? unpacked(packed) : hold_out({.train = unpacked(packed)}, options).train;
}

DataSource load_data(const std::string& path_or_name, uint64_t seed) { return load_data(path_or_name, seed, {}); }
DataSource load_data(const std::string& path_or_name, uint64_t seed, const ReadOptions& options) {
  return load(path_or_name, seed, options, /*with_test=*/false);
}
DataSource load_with_test(const std::string& path_or_name, uint64_t seed, const ReadOptions& options) {
  return load(path_or_name, seed, options, /*with_test=*/true);
}

std::vector<bool> held_out_mask(const RawSplit& all) {
  if (all.count < kMinImagesToSplit) return {};
  std::vector<bool> chosen;
  for (const uint64_t key : split_keys(all)) chosen.push_back(tenth_of(key) == 0);
  const auto held = std::ranges::count(chosen, true);
  return held < 2 || held == all.count ? std::vector<bool>() : chosen;  // one image is too few to score with
}

RawSource hold_out(RawSource source, const ReadOptions& options, const StoreSplits& store) {
  RawSplit& all = source.train;
  const bool wants_split = options.holds_out() && !source.test && all.count >= kMinImagesToSplit;
  if (!wants_split) return with_given_splits(std::move(source), store);

  all.keys = [keys = split_keys(all)] { return keys; };  // Compute the keys only once.
  const std::vector<bool> chosen = held_out_mask(all);
  if (chosen.empty()) {
    warn_about_split(
        all, "it has too few distinct images or patients to hold any out: scores are computed on training images");
    return with_given_splits(std::move(source), store);
  }
  name_classes_by_labels(all);  // The highest label may end up in only one of the splits.
  return with_new_test_split(all, chosen, source.class_pattern, store);
}

std::map<std::string, RawSplit> split_by_site(const RawSplit& all) {
  std::map<std::string, RawSplit> splits;
  const Annotations& annotations = all.annotations;
  for (int32_t site = 0; site < std::ssize(annotations.site_names); ++site) {
    std::vector<bool> chosen;
    for (const int32_t site_of_image : annotations.sites) chosen.push_back(site_of_image == site);
    RawSplit part = part_of_split(all, chosen, true);
    part.annotations.sites.clear();  // A site's data do not name the others.
    part.annotations.site_names.clear();
    if (part.count > 0) splits[annotations.site_names[site]] = std::move(part);
  }
  return splits;
}

}  // namespace agon
