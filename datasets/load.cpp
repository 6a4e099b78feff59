// Loads a built-in dataset, a packed file, or any format that a reader recognizes.
#include <spdlog/spdlog.h>
#include <algorithm>
#include <cstring>
#include <filesystem>
#include <map>
#include <numeric>

#include "datasets/float_samples.h"
#include "datasets/formats/packed.h"
#include "datasets/formats/window.h"
#include "datasets/held_out.h"
#include "datasets/sites.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/random.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr int64_t kMinImagesToSplit = 20, kHeldOutDivisor = 10,
                  kMaxHeldOut = 10'000;           // the MD-GAN paper holds out 10,000 of CelebA
constexpr int64_t kMaxCopied = int64_t{4} << 30;  // bytes; larger packed files are not copied to be split

/// Selects `held` images by stratified sampling, never the last image of a class. Positions are random because the
/// order of a dataset may be meaningful.
std::vector<bool> draw_held_out(const RawSplit& all, int64_t held) {
  std::vector<int64_t> order(all.count);
  std::iota(order.begin(), order.end(), 0);
  if (!all.labels.empty())
    std::stable_sort(order.begin(), order.end(), [&](int64_t a, int64_t b) { return all.labels[a] < all.labels[b]; });
  std::map<int32_t, int64_t> left;  // remaining images per class
  for (const int32_t label : all.labels) ++left[label];
  std::vector<bool> chosen(order.size());
  HostRandom random(0, RandomStream::kPartition);
  for (int64_t part = 0; part < held; ++part) {
    const int64_t begin = all.count * part / held, end = all.count * (part + 1) / held;
    const int64_t one = order[begin + random.randint(end - begin)];
    chosen[one] = all.labels.empty() || --left[all.labels[one]] > 0;
  }
  return chosen;
}

/// Selects whole groups of about `held` images in all, and of about the same fraction of each class. Never selects the
/// last images of a class or a site, or more than half of all images.
std::vector<bool> draw_held_out_groups(const RawSplit& all, int64_t held) {
  struct Group {
    std::vector<int64_t> images;
    std::map<int32_t, int64_t> classes, sites;  // numbers of images
  };
  std::map<int64_t, Group> by_number;
  Group whole, taken;
  for (int64_t i = 0; i < all.count; ++i)
    for (Group* group : {&by_number[all.groups.empty() ? i : all.groups[i]], &whole}) {
      group->images.push_back(i);
      ++group->classes[all.labels.empty() ? 0 : all.labels[i]];
      ++group->sites[all.sites.empty() ? 0 : all.sites[i]];
    }
  std::vector<const Group*> groups;
  for (const auto& [number, group] : by_number) groups.push_back(&group);
  HostRandom(0, RandomStream::kPartition).shuffle(groups);

  std::vector<bool> chosen(all.count);
  const auto take = [&](const Group& group) {
    if (chosen[group.images.front()] || 2 * std::ssize(taken.images) + 2 * std::ssize(group.images) > all.count) return;
    for (const auto counts : {&Group::classes, &Group::sites})
      for (const auto& [key, count] : group.*counts)
        if ((taken.*counts)[key] + count == (whole.*counts)[key]) return;
    for (const auto counts : {&Group::classes, &Group::sites})
      for (const auto& [key, count] : group.*counts) (taken.*counts)[key] += count;
    for (const int64_t i : group.images) chosen[i] = true;
    taken.images.insert(taken.images.end(), group.images.begin(), group.images.end());
  };
  // Take the groups that reduce the squared distance to the wanted class counts.
  const double fraction = static_cast<double>(held) / static_cast<double>(all.count);
  for (const Group* group : groups) {
    double change = 0;
    for (const auto& [label, count] : group->classes)
      change += count * (count + 2 * (taken.classes[label] - fraction * whole.classes[label]));
    if (change < 0) take(*group);
  }
  // Groups that are large for their classes never do: fill up with the smallest ones, from classes that have none.
  std::ranges::stable_sort(groups, {}, [](const Group* group) { return group->images.size(); });
  for (const Group* group : groups) {
    const bool fits = std::ssize(taken.images) + std::ssize(group->images) / 2 < held;
    if (taken.images.size() < 2 || (fits && taken.classes[group->classes.begin()->first] == 0)) take(*group);
  }
  return chosen;
}

/// Returns the chosen images if `held_out` is true, and all others if it is false.
RawSplit part_of_split(const RawSplit& all, const std::vector<bool>& chosen, bool held_out) {
  std::vector<int64_t> items;
  for (int64_t i = 0; i < all.count; ++i)
    if (chosen[i] == held_out) items.push_back(i);
  RawSplit part = all;
  part.count = std::ssize(items);
  for (const auto values : {&RawSplit::labels, &RawSplit::groups, &RawSplit::sites}) {
    if ((all.*values).empty()) continue;
    (part.*values).clear();
    for (const int64_t i : items) (part.*values).push_back((all.*values)[i]);
  }
  part.image = [items = std::move(items), image = all.image](int64_t index, uint8_t* pixels) {
    image(items[index], pixels);
  };
  return part;
}

DataSource in_memory(const RawSource& raw) {
  DataSource source{.train = in_memory(raw.train)};
  if (raw.test) source.test = in_memory(*raw.test);
  return source;
}

/// Returns true if `options` ask for another size or other channels than `data` have.
bool changes_shape(const Dataset& data, const ReadOptions& options) {
  const int64_t width = options.width > 0 ? options.width : options.size;
  return (options.size > 0 && (data.height() != options.size || data.width() != width)) ||
         (options.channels > 0 && data.channels() != options.channels);
}

/// Applies `options` to a packed or built-in dataset.
DataSource with_options(DataSource source, const std::string& path, const ReadOptions& options) {
  const Dataset& train = source.train;
  check_notes_allowed(train.notes(), options, path);
  if (options.window || !(options.labels + options.group_column + options.site_column).empty())
    spdlog::warn("{} is already converted, so --window, --labels and columns have no effect on it", path);
  if (!changes_shape(train, options)) return source;
  if (train.is_float())
    fail(ErrorCode::kUsage, "--size and --channels apply to images, but {} contains floats; remove them", path);
  const auto read = [&](const fs::path&, const ReadOptions&) {
    return RawSource{unpacked(train), source.test ? std::optional(unpacked(*source.test)) : std::nullopt};
  };
  return in_memory(read_raw({.read = read}, path, options));
}

DataSource load_packed(const std::string& path, bool with_test) {
  DataSource source{.train = read_packed(path)};
  const std::string sibling = test_sibling(path);
  if (!fs::exists(sibling)) {
    const bool unscaled = source.train.is_float() && source.train.windows().empty();
    if (!with_test || unscaled || source.train.count() < kMinImagesToSplit) return source;
    if (source.train.count() * source.train.values_per_item() <= kMaxCopied)
      return in_memory(hold_out({.train = unpacked(source.train)}));
    spdlog::warn("there is no {}, and {} is too large to split automatically: scores are computed on training images",
                 sibling, path);
    return source;
  }
  source.test = rescale(read_packed(sibling), units_of(source.train));
  check_alike(source.train, path, *source.test, sibling);
  return source;
}

void check_exists(const std::string& path) {
  const std::vector<std::string> names = synthetic_names();
  std::error_code ignored;
  if (!fs::exists(path, ignored))
    fail(ErrorCode::kData, "there is no file or folder {}, and it is not a built-in dataset ({}); did you mean \"{}\"?",
         path, format_list(names), nearest(path, names));
}

DataSource load(const std::string& path_or_name, uint64_t seed, const ReadOptions& options, bool with_test) {
  const std::vector<std::string> names = synthetic_names();
  if (std::find(names.begin(), names.end(), path_or_name) != names.end())
    return with_options(synthesize(path_or_name, {.seed = seed}), path_or_name, options);
  check_exists(path_or_name);
  const fs::path path(path_or_name);
  if (is_packed_file(path, options)) return with_options(load_packed(path, with_test), path, options);
  RawSource raw = read_raw(detect_format(path), path, options);
  if (!with_test) return in_memory(raw);
  raw = hold_out(std::move(raw));
  const DataSource source = in_memory(raw);
  if (raw.train.sites.empty()) return source;
  raw.train.image = unpacked(source.train).image;  // decoded already
  std::vector<Site> sites;
  for (const auto& [name, split] : split_by_site(raw.train)) sites.push_back(make_site(name, {in_memory(split)}));
  return sites_data_source(std::move(sites), &source);
}

}  // namespace

std::optional<RawSplit> training_split(const std::string& path, const ReadOptions& options) {
  check_exists(path);
  if (!is_packed_file(path, options)) return hold_out(read_raw(detect_format(path), path, options)).train;
  const Dataset packed = read_packed(path);
  check_notes_allowed(packed.notes(), options, path);
  if (packed.is_float() || changes_shape(packed, options)) return std::nullopt;
  const bool whole = fs::exists(test_sibling(path)) || packed.count() * packed.values_per_item() > kMaxCopied;
  return whole ? unpacked(packed) : hold_out({.train = unpacked(packed)}).train;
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
  const int64_t held = std::min(all.count / kHeldOutDivisor, kMaxHeldOut);
  std::vector<bool> chosen =
      all.groups.empty() && all.sites.empty() ? draw_held_out(all, held) : draw_held_out_groups(all, held);
  if (std::ranges::count(chosen, true) < 2) return {};  // too few to evaluate on
  return chosen;
}

RawSource hold_out(RawSource source) {
  const RawSplit& all = source.train;
  if (source.test || all.count < kMinImagesToSplit) return source;
  // Name all classes now, because the highest label may end up in only one of the splits.
  const int64_t classes = classes_of(all.name, all.count, all.labels, all.class_names);
  for (int64_t c = std::ssize(all.class_names); c < classes; ++c) source.train.class_names.push_back(std::to_string(c));
  const std::vector<bool> chosen = held_out_mask(all);
  if (chosen.empty() && !all.groups.empty())
    spdlog::warn("{} has too few patients or volumes to hold one out: scores are computed on training images",
                 all.name);
  if (chosen.empty()) return source;
  if (const auto held = std::ranges::count(chosen, true); 4 * held > all.count)
    spdlog::warn("{} has so few patients or volumes that {} of its {} images are held out for scoring", all.name, held,
                 all.count);
  return {.train = part_of_split(all, chosen, false), .test = part_of_split(all, chosen, true)};
}

std::map<std::string, RawSplit> split_by_site(const RawSplit& all) {
  std::map<std::string, RawSplit> splits;
  for (int32_t site = 0; site < std::ssize(all.site_names); ++site) {
    std::vector<bool> chosen;
    for (const int32_t own : all.sites) chosen.push_back(own == site);
    if (RawSplit part = part_of_split(all, chosen, true); part.count > 0)
      splits[all.site_names[site]] = std::move(part);
  }
  return splits;
}

}  // namespace agon
