#include "datasets/convert/list/pattern_layout.h"

#include <fmt/ranges.h>

#include "datasets/class_names.h"
#include "datasets/convert/list/path_pattern.h"
#include "datasets/convert/list/path_words.h"

namespace agon {
namespace {

/// Holds a file, and what its pattern has read from its path.
struct MatchedFile {
  std::string path;
  PathPattern::Match match;
};

/// Holds the files that have one role in a layout.
struct FileRole {
  const char* name;  ///< such as "mask"
  PathPattern pattern;
  std::vector<MatchedFile> files = {};
};

/// Adds `path` to the role (image, mask or condition) whose pattern matches it with the most literal characters.
/// Returns false if no pattern matches. Throws Error(kData) on a tie.
bool assign_role(const std::string& path, std::span<FileRole> roles) {
  FileRole* best = nullptr;
  FileRole* tied = nullptr;
  std::optional<PathPattern::Match> best_match;
  for (FileRole& role : roles) {
    std::optional<PathPattern::Match> match = role.pattern.match(path);
    if (!match || (best && match->literals < best_match->literals)) continue;
    tied = best && match->literals == best_match->literals ? best : nullptr;
    best = &role;
    best_match = std::move(match);
  }
  if (tied)
    fail(ErrorCode::kData,
         "{} matches the patterns of both --{}s and --{}s; spell out what tells them apart, as in '{{id}}.jpg' and "
         "'{{id}}.png'",
         path, tied->name, best->name);
  if (best) best->files.push_back({path, std::move(*best_match)});
  return best != nullptr;
}

/// Computes the text that is equal for the files of two patterns that belong together.
class PairingKey {
 public:
  PairingKey(const PathPattern& one, const PathPattern& other) {
    for (const auto placeholder :
         {PathPattern::kClass, PathPattern::kSplit, PathPattern::kSite, PathPattern::kGroup, PathPattern::kId})
      if (one.has(placeholder) && other.has(placeholder)) shared_.push_back(placeholder);
    if (one.has(PathPattern::kId) != other.has(PathPattern::kId))
      fail(ErrorCode::kUsage, "expected {{id}} in both patterns of a pair, or in neither, found it in one");
    if (!one.has(PathPattern::kId)) wildcards_ = std::min(one.wildcards(), other.wildcards());
  }

  std::string operator()(const PathPattern::Match& match) const {
    std::string key;
    for (const PathPattern::Placeholder placeholder : shared_) {
      const std::string& value = match.values[placeholder];
      key += (placeholder == PathPattern::kSplit ? value.substr(0, 2) : value) + '\0';  // "val" is "validation".
    }
    for (const std::string& text : std::span(match.wildcards).last(wildcards_)) key += text + '\0';
    return key;
  }

 private:
  std::vector<PathPattern::Placeholder> shared_;
  size_t wildcards_ = 0;
};

[[noreturn]] void fail_for_rivals(const std::string& one, const std::string& other, const std::string& role) {
  fail(
      ErrorCode::kData,
      "the patterns are ambiguous: both {} and {} would be {}; spell out which one is meant, or put a placeholder such "
      "as {{class}}, {{split}} or {{group}} for what tells them apart into both patterns",
      one, other, role);
}

IndexRow row_of(const MatchedFile& image) {
  const auto& values = image.match.values;
  return {.file = image.path,
          .label = normalized_name(trimmed(values[PathPattern::kClass])),
          .group = values[PathPattern::kGroup],
          .site = site_name(values[PathPattern::kSite]),
          .split = values[PathPattern::kSplit]};
}

using FilesByChannel = std::map<std::string, const MatchedFile*>;

/// Returns the names of the `channels` of one image: in the order red, green, blue if they are colors, and else sorted.
Paths ordered_channel_names(const FilesByChannel& channels) {
  std::set<std::string> names;
  for (const auto& [name, file] : channels) names.insert(name);
  for (const Paths& colors : {Paths{"r", "g", "b"}, Paths{"R", "G", "B"}, Paths{"red", "green", "blue"}})
    if (std::ranges::is_permutation(names, colors)) return colors;
  return sorted_class_names(names);
}

/// Returns the names of the channels that most `images` have. In a tie, the longer list wins.
Paths usual_channel_names(const std::map<std::string, FilesByChannel>& images) {
  std::map<Paths, size_t> counts;
  for (const auto& [key, channels] : images) ++counts[ordered_channel_names(channels)];
  const auto count_and_length = [](const auto& entry) { return std::pair(entry.second, entry.first.size()); };
  return std::ranges::max_element(counts, {}, count_and_length)->first;
}

/// Merges the files that hold the {channel}s of one image into one row, and keeps only each image's first file in
/// images.files. An image whose set of channels is not the most frequent one is reported in result.flaws.
void add_rows_of_channels(FileRole& images, MatchedFiles& result) {
  const PairingKey key_of(images.pattern, images.pattern);
  std::map<std::string, FilesByChannel> by_key;
  for (const MatchedFile& file : images.files) {
    const auto [known, is_new] = by_key[key_of(file.match)].emplace(file.match.values[PathPattern::kChannel], &file);
    if (!is_new) fail_for_rivals(known->second->path, file.path, "the same channel of an image");
  }
  const Paths usual = usual_channel_names(by_key);

  std::vector<MatchedFile> first_files;
  for (const auto& [key, channels] : by_key) {
    if (ordered_channel_names(channels) != usual) {
      result.flaws.push_back(fmt::format("{} is of an image with {} channels, unlike the {} of most",
                                         channels.begin()->second->path, channels.size(), usual.size()));
      for (const auto& [name, file] : channels) result.unused.push_back({file->path, "lacks a channel"});
      continue;
    }
    const MatchedFile& first_channel = *channels.at(usual[0]);
    first_files.push_back(first_channel);
    IndexRow& row = result.rows.emplace_back(row_of(first_channel));
    for (const std::string& name : std::span(usual).subspan(1)) row.contrasts.push_back(channels.at(name)->path);
  }
  images.files = std::move(first_files);
}

/// Pairs each image with its mask or condition among `partners`, and stores that path in `column` of its row. A label,
/// group, site or split that only the partner's path states is copied too. Reports unpaired files in result.flaws.
void add_partners(const FileRole& images, const FileRole& partners, std::string IndexRow::*column,
                  MatchedFiles& result) {
  const PairingKey key_of(images.pattern, partners.pattern);
  std::unordered_multimap<std::string, size_t> rows;  // by key
  for (size_t i = 0; i < images.files.size(); ++i) rows.emplace(key_of(images.files[i].match), i);
  Paths without_image;
  std::set<std::string> paired_splits;
  for (const MatchedFile& partner : partners.files) {
    const auto [found, end] = rows.equal_range(key_of(partner.match));
    if (found == end) {
      without_image.push_back(partner.path + " has no image");
      result.unused.push_back({partner.path, fmt::format("a {} without an image", partners.name)});
      continue;
    }
    IndexRow& row = result.rows[found->second];
    if (std::next(found) != end)
      fail_for_rivals(row.file, result.rows[std::next(found)->second].file, "the image of " + partner.path);
    if (!(row.*column).empty())
      fail_for_rivals(row.*column, partner.path, fmt::format("the {} of {}", partners.name, row.file));
    row.*column = partner.path;
    const IndexRow stated = row_of(partner);
    for (const auto value : {&IndexRow::label, &IndexRow::group, &IndexRow::site, &IndexRow::split})
      if ((row.*value).empty()) row.*value = stated.*value;
    paired_splits.insert(row.split);
  }
  for (const IndexRow& row : result.rows) {
    // A held-out split may lack partners altogether, as in competitions.
    const bool needs_partner = !is_held_out(row.split) || paired_splits.contains(row.split);
    if (needs_partner && (row.*column).empty())
      result.flaws.push_back(fmt::format("{} has no {}", row.file, partners.name));
  }
  std::ranges::move(without_image, std::back_inserter(result.flaws));
}

}  // namespace

MatchedFiles match_files(const Paths& files, const PatternLayout& layout) {
  std::array roles{FileRole{"image", PathPattern(layout.images)}, FileRole{"mask", PathPattern(layout.masks)},
                   FileRole{"condition", PathPattern(layout.conditions)}};
  auto& [images, masks, conditions] = roles;
  if (masks.pattern.has(PathPattern::kChannel) || conditions.pattern.has(PathPattern::kChannel))
    fail(ErrorCode::kUsage, "expected {{channel}} only in --images; a mask or a condition is one file");
  MatchedFiles result;
  for (const std::string& path : files)
    if (!assign_role(path, roles)) result.unmatched.push_back(path);
  if (images.files.empty()) return result;

  if (images.pattern.has(PathPattern::kChannel))
    add_rows_of_channels(images, result);
  else
    std::ranges::transform(images.files, std::back_inserter(result.rows), row_of);
  if (!layout.masks.empty()) add_partners(images, masks, &IndexRow::mask, result);
  if (!layout.conditions.empty()) add_partners(images, conditions, &IndexRow::condition, result);
  return result;
}

}  // namespace agon
