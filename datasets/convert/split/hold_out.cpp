#include "datasets/convert/split/hold_out.h"

#include <algorithm>
#include <optional>
#include <set>

#include "datasets/convert/report.h"
#include "datasets/convert/split/near_duplicates.h"
#include "datasets/held_out.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kMinUsefulHeldOut = 10;

constexpr const char* kVersionsAsClasses =
    "most images have a near duplicate in another class; if the classes are versions of the same images, name one with "
    "--images, and perhaps another with --conditions";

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
std::optional<RawSource> divided_again(RawSplit all, const std::vector<bool>& chosen, const RawSource& first,
                                       DuplicateSearch search) {
  std::vector<int32_t> places;  // each image's index in its split of `first`
  int32_t train_count = 0;
  int32_t test_count = 0;
  for (const bool is_held : chosen) places.push_back(is_held ? test_count++ : train_count++);
  all.image = [places, chosen, train = first.train.image, test = first.test->image](int64_t i, uint8_t* pixels) {
    (chosen[i] ? test : train)(places[i], pixels);
  };
  // With only a few large clusters of duplicates, hash bucket 0 may be empty or huge, so try each bucket in turn.
  for (int tenth = 0; tenth < 10; ++tenth) {
    const std::vector<bool> held = keep_near_duplicates_together(
        all, split_keys(all), [&](uint64_t key) { return tenth_of(key) == tenth; }, search);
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
  if (source.test && store)
    report_findings(source.train,
                    find_near_duplicates(source.train, *source.test, DuplicateSearch::kCentered).warnings());
  return source;
}

/// Names each unnamed class of `all` by its label.
void name_classes_by_labels(RawSplit& all) {
  const int64_t classes = detail::classes_of(all.name, all.count, all.labels, all.class_names);
  for (int64_t c = std::ssize(all.class_names); c < classes; ++c) all.class_names.push_back(std::to_string(c));
}

/// Returns `all` with the `chosen` images as its test split, or with others if the chosen ones have near duplicates
/// among the training images. `class_pattern` is ClassFolders::pattern.
RawSource with_new_test_split(const RawSplit& all, const std::vector<bool>& chosen, const std::string& class_pattern,
                              const SplitOptions& options, const StoreSplits& store) {
  const DuplicateSearch first_search =
      options.split_version == 1 ? DuplicateSearch::kCentered : DuplicateSearch::kShifted;
  RawSource splits = stored(divided(all, chosen), store);
  NearDuplicates duplicates = find_near_duplicates(splits.train, *splits.test, first_search);
  // If most held-out images have a near duplicate in another class, the classes may be versions of the same images.
  const bool classes_seem_versions = duplicates.relabeled > 4 && 3 * duplicates.relabeled > 2 * duplicates.examined;
  if (classes_seem_versions && !class_pattern.empty() && has_multiples_of_one_class(all))
    fail(ErrorCode::kData, "{}: {}; if they are classes, pass --images {}", all.name, kVersionsAsClasses,
         shell_quote(class_pattern));

  // Splitting again searches for all held-out images. If only a sample was examined, two hits are not worth that.
  const int64_t tolerated = duplicates.examined == splits.test->count ? 0 : 2;
  const bool has_shifted_copies = options.split_version > 1 && 10 * duplicates.shifted > duplicates.found;
  const DuplicateSearch search = has_shifted_copies ? DuplicateSearch::kThorough : DuplicateSearch::kCentered;
  if (duplicates.found > tolerated)
    if (const std::optional<RawSource> better = divided_again(all, chosen, splits, search)) {
      splits = stored(*better, store);
      duplicates = find_near_duplicates(splits.train, *splits.test, first_search);
      report_findings(
          splits.train,
          {{Finding::kLayout, "Near duplicates stay on one side of the held-out split as far as they were found"}});
    }

  report_findings(splits.train, duplicates.warnings());
  if (classes_seem_versions)
    report_findings(splits.train, {{Finding::kLabels, "Most images have a near duplicate in another class."}});
  check_split(splits.train, *splits.test);
  return splits;
}

}  // namespace

DataSource in_memory_with_test(RawSource& raw, SplitOptions options) {
  options.hold_out = true;
  // hold_out() decodes the splits through this callback, whose last call gets the final ones.
  DataSource decoded;
  const auto store_in_memory = [&](const RawSource& splits) {
    decoded = in_memory(splits);
    return decoded;
  };
  raw = hold_out(std::move(raw), options, store_in_memory);
  decoded.train.add_findings(raw.train.findings);  // Those about near duplicates were made after decoding.
  return decoded;
}

RawSource hold_out(RawSource source, const SplitOptions& options, const StoreSplits& store) {
  RawSplit& all = source.train;
  const bool wants_split = options.holds_out() && !source.test && all.count >= kMinImagesToSplit;
  if (!wants_split) return with_given_splits(std::move(source), store);

  all.keys = [keys = split_keys(all)] { return keys; };  // Compute the keys only once.
  const std::vector<bool> chosen = held_out_mask(all, /*redraws=*/options.split_version > 1);
  if (chosen.empty()) {
    warn_about_split(
        all, "it has too few distinct images or patients to hold any out: scores are computed on training images");
    return with_given_splits(std::move(source), store);
  }
  name_classes_by_labels(all);  // The highest label may end up in only one of the splits.
  return with_new_test_split(all, chosen, source.class_folders.pattern, options, store);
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
