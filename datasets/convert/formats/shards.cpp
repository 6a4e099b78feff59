#include "datasets/convert/formats/shards.h"

#include <algorithm>
#include <filesystem>
#include <memory>
#include <ranges>
#include <unordered_map>

#include "datasets/class_names.h"
#include "datasets/convert/check/doubts.h"
#include "datasets/convert/formats/folder.h"
#include "datasets/convert/list/label_tables.h"
#include "datasets/convert/list/label_values.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/list/listing.h"
#include "datasets/convert/list/numbered_names.h"
#include "datasets/convert/list/path_pattern.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/list/table_columns.h"
#include "datasets/parallel.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Holds what the path of a shard says.
struct ShardName {
  std::string split;   ///< a split_word(), of the file or else of the innermost folder that has one
  std::string family;  ///< the path without splits and numbers, which is the same for all shards of a dataset

  explicit ShardName(const std::string& path) {
    const Paths parts = split_list(path, '/');
    for (const std::string& part : parts) {
      const bool is_file = &part == &parts.back();
      const auto [rest, its_split] = without_split(is_file ? part.substr(0, part.find('.')) : part);
      if (!its_split.empty()) split = its_split;
      if (!is_file) {
        family += rest + "/";
        continue;
      }
      for (const std::string_view word : words_of(rest) | std::views::take_while(std::not_fn(has_digit)))
        family += word;
    }
  }
};

/// Holds all shards of a dataset.
struct Shards {
  FileTree tree;                    ///< the folder, with the images of each shard in its place
  Table samples;                    ///< An image field holds paths in `tree`, and a field of classes holds their names.
  std::vector<std::string> splits;  ///< [samples] the split of each sample's shard
  std::vector<size_t> image_columns;
  std::map<std::string, std::vector<std::string>> class_names;  ///< by field; empty lists if the shards disagree
  std::string label_field;
};

/// Returns the name of class number `cell`, or "" for -1, by which Hugging Face marks a missing label.
std::string class_name(const std::string& cell, const Paths& names, const Table& table, size_t row) {
  if (cell.empty() || cell == "-1") return {};
  const double number = is_digits(cell) ? parse_double(cell) : -1;
  if (number < 0 || number >= static_cast<double>(names.size()))
    fail(ErrorCode::kData, "expected a class from 0 to {} in {}, found {:.100}", names.size() - 1, table.place(row),
         cell);
  return names[static_cast<size_t>(number)];
}

/// Replaces the numbers of classes in the column `field` by their `names`, also within lists.
void name_classes(Table& table, const std::string& field, const Paths& names) {
  const size_t column = std::ranges::find(table.columns, field) - table.columns.begin();
  for (size_t row = 0; column < table.columns.size() && row < table.rows.size(); ++row) {
    std::string& cell = table.rows[row][column];
    if (!cell.starts_with('[')) {
      cell = class_name(cell, names, table, row);
      continue;
    }
    std::string items;
    for (const std::string& item : split_list(cell.substr(1, cell.size() - 2), '|'))
      items += (items.empty() ? "" : "|") + class_name(item, names, table, row);
    cell = "[" + items + "]";
  }
}

/// Appends the samples and the images of `shard`, which is the file `path` of all.tree.
void add_shard(Shards& all, const std::string& path, Shard& shard) {
  Table table = parse_table(std::exchange(shard.samples, {}), all.tree.prefix + path + ".jsonl", "UTF-8");
  table.name = all.tree.prefix + path;
  for (auto& [field, names] : shard.class_names) {
    for (std::string& name : names) name = normalized_name(trimmed(name));
    // ImageNet, for example, has two classes named "crane".
    const std::multiset<std::string> all_names(names.begin(), names.end());
    for (auto [number, name] : names | std::views::enumerate)
      if (all_names.count(name) > 1) name += fmt::format(" ({})", number);
    name_classes(table, field, names);
    if (const auto [known, is_new] = all.class_names.try_emplace(field, names); known->second != names)
      known->second.clear();
  }
  if (!shard.label_field.empty()) all.label_field = shard.label_field;

  std::vector<size_t> columns;  // in all.samples
  for (const std::string& field : table.columns) {
    columns.push_back(std::ranges::find(all.samples.columns, field) - all.samples.columns.begin());
    if (columns.back() == all.samples.columns.size()) all.samples.columns.push_back(field);
    if (shard.image_fields.contains(field) && !std::ranges::contains(all.image_columns, columns.back()))
      all.image_columns.push_back(columns.back());
  }
  const std::string split = ShardName(path).split;
  for (std::vector<std::string>& cells : table.rows) {
    std::vector<std::string>& row = all.samples.rows.emplace_back(all.samples.columns.size());
    all.samples.numbers.push_back(std::ssize(all.samples.rows));
    all.splits.push_back(split);
    for (size_t i = 0; i < cells.size(); ++i) {
      if (!cells[i].empty() && shard.image_fields.contains(table.columns[i]))
        all.tree.files.push_back({cells[i].insert(0, path + "/")});
      row[columns[i]] = std::move(cells[i]);
    }
  }
}

/// Opens the `shards` among the files of `folder`.
Shards open_shards(const FileTree& folder, const Paths& shards, const std::function<Shard(const std::string&)>& open) {
  Shards all{.tree = folder, .samples = {.name = fs::path(folder.name) / "metadata"}};
  const std::set<std::string> is_shard(shards.begin(), shards.end());
  std::erase_if(all.tree.files, [&](const FileTree::File& file) {
    // img2dataset repeats the fields of 00000.tar in 00000.parquet.
    return is_shard.contains(file.path) ||
           (file.path.ends_with(".parquet") && is_shard.contains(fs::path(file.path).replace_extension(".tar")));
  });
  const auto readers = std::make_shared<std::map<std::string, decltype(FileTree::read)>>();  // by "SHARD/"
  std::vector<Shard> opened(shards.size());
  ParallelPass("opening the shards of " + folder.name, std::ssize(shards)).run(std::ssize(shards), [&](int64_t i) {
    check_not_lfs_pointer(folder.prefix + shards[i]);
    opened[i] = open(folder.prefix + shards[i]);
  });
  for (auto [path, shard] : std::views::zip(shards, opened)) {
    add_shard(all, path, shard);
    readers->emplace(path + "/", std::move(shard.read));
  }
  for (std::vector<std::string>& row : all.samples.rows) row.resize(all.samples.columns.size());
  sort_files(all.tree);
  all.tree.read = [readers, outside = folder.read](const std::string& path, size_t limit) {
    // No shard lies in another, so only the last one before `path` can hold it.
    const auto after = readers->upper_bound(path);
    if (after == readers->begin() || !path.starts_with(std::prev(after)->first)) return outside(path, limit);
    const auto& [shard, read] = *std::prev(after);
    return read(path.substr(shard.size()), limit);
  };
  return all;
}

/// Returns a pattern for the images in the column of the field with this name.
std::string field_pattern(const std::string& field) { return "**/*." + escaped_pattern(field); }

/// Throws Error(kData) if the paths of the shards differ in more than their splits and numbers.
void check_one_family(const Shards& all, const Paths& shards) {
  const auto is_training = [](const std::string& path) { return ShardName(path).split.starts_with("train"); };
  const auto training = std::ranges::find_if(shards, is_training);
  const std::string& first = training == shards.end() ? shards.front() : *training;
  const ShardName name(first);
  const auto other = std::ranges::find_if(shards, [&](const std::string& path) {
    return ShardName(path).family != name.family || ShardName(path).split.empty() != name.split.empty();
  });
  if (other == shards.end()) return;
  // Suggest the shards that are named like the first, in any split.
  const std::string file(base_name(first));
  std::string pattern = escaped_pattern(parent_of(first)) +
                        escaped_pattern(file.substr(0, std::min(file.find_first_of(kDigits), file.find('.')))) + "*/";
  if (const size_t at = name.split.empty() ? pattern.npos : pattern.rfind(name.split); at != pattern.npos)
    pattern.replace(at, name.split.size(), "{split}");
  fail(
      ErrorCode::kData,
      "the shards {} and {} in {} may be of different datasets, versions or classes; pass the folder of one, or select "
      "shards with a pattern, as in --images {}",
      first, *other, all.tree.name, shell_quote(pattern + field_pattern(all.samples.columns[all.image_columns[0]])));
}

/// Checks the names that count their shards, as train-00001-of-00008 does. Returns notes on missing shards, and throws
/// Error(kData) if two names disagree, as those of two versions of a dataset do.
Findings check_shard_counts(const Paths& shards, const std::string& dataset) {
  struct Series {
    std::string total;
    std::map<std::string, std::string> paths;  // by number
  };
  std::map<std::string, Series> by_prefix;
  for (const std::string& path : shards) {
    const size_t of = path.rfind("-of-");
    if (of == path.npos || of == 0) continue;
    const size_t first = path.find_last_not_of(kDigits, of - 1) + 1;
    const std::string total = path.substr(of + 4, path.find_first_not_of(kDigits, of + 4) - of - 4);
    if (first == of || total.empty()) continue;
    Series& series = by_prefix.try_emplace(path.substr(0, first), total).first->second;
    const auto [same, is_new] = series.paths.try_emplace(path.substr(first, of - first), path);
    if (!is_new || series.total != total)
      fail(ErrorCode::kData,
           "the shards {} and {} in {} are of different versions of it; move those of one version away",
           is_new ? series.paths.begin()->second : same->second, path, dataset);
  }
  Findings notes;
  for (const auto& [prefix, series] : by_prefix)
    if (const double total = parse_double(series.total); static_cast<double>(series.paths.size()) < total)
      notes.push_back(
          {Finding::kLayout, fmt::format("Only {} of {} shards are there", series.paths.size(), total), prefix + "*"});
  return notes;
}

/// Returns the member of IndexRow that takes the images of `field`, in samples with several images.
std::string IndexRow::*role_of(const std::string& field) {
  if (is_among(name_key(field), {name_key("condition"), name_key("conditioning_image")})) return &IndexRow::condition;
  return names_masks(field) ? &IndexRow::mask : &IndexRow::file;
}

/// Returns an index with the files of each sample. Throws Error(kData) if a sample has two images with the same role.
Index rows_of_samples(const Shards& all, const ListOptions& options) {
  Index index{.tree = all.tree};
  const Table& table = all.samples;
  std::vector<std::string IndexRow::*> roles;
  for (const size_t column : all.image_columns)
    roles.push_back(all.image_columns.size() == 1 ? &IndexRow::file : role_of(table.columns[column]));
  std::set<std::string_view> in_samples;
  for (size_t i = 0; i < table.rows.size(); ++i) {
    IndexRow row;
    for (const auto [column, role] : std::views::zip(all.image_columns, roles)) {
      const std::string& path = table.rows[i][column];
      if (path.empty()) continue;
      in_samples.insert(path);
      if (role == &IndexRow::mask && options.masks == "none") continue;
      if (!(row.*role).empty())
        fail(ErrorCode::kData,
             "the samples of {} have several images, such as {} and {}; name the field to train on, as in --images {}, "
             "and another likewise with --masks or --conditions",
             all.tree.name, row.*role, path, shell_quote(field_pattern(table.columns[column])));
      row.*role = path;
    }
    if (row.file.empty()) {
      if (!options.skip_bad)
        fail(ErrorCode::kData, "{} has no image; pass --skip-bad to leave such samples out", table.place(i));
      index.skip(table.place(i), "a sample without an image");
    } else {
      index.rows.push_back(std::move(row));
    }
  }
  for (const FileTree::File& file : all.tree.files) {
    if (in_samples.contains(file.path)) continue;
    if (has_image_suffix(file.path))
      index.skip(file.path, "an image outside the shards");
    else
      index.other_files.push_back(file.path);
  }
  return index;
}

/// Returns the field of the labels: the one that --labels names, or else the format's. Returns "" to leave the choice
/// to the names of the fields, unless none is called "label" and one has class names. Throws Error(kData) if several
/// do.
std::string label_field(const Shards& all, const ListOptions& options) {
  if (!options.labels.empty()) return options.labels;
  if (!all.label_field.empty()) return all.label_field;
  const auto usual = all.samples.find({"label", "labels"});
  if (usual && !std::ranges::contains(all.image_columns, *usual)) return {};
  Paths fields = all.class_names | std::views::keys | std::ranges::to<Paths>();
  std::erase(fields, "split");
  if (fields.size() < 2) return fields.empty() ? "" : fields[0];
  fail(ErrorCode::kData, "the samples of {} have the classes {}; choose one kind, as in --labels {}", all.tree.name,
       format_list(fields), shell_quote(fields[0]));
}

/// Completes the rows of `index` from the fields of their samples, and from the names of their shards. What a pattern
/// has stated stays.
void add_fields(Index& index, Shards& all, const ListOptions& options) {
  const bool has_labels = index.has(&IndexRow::label) && options.labels.empty();
  const std::string label = has_labels ? "none" : label_field(all, options);
  const auto named = all.samples.find(label.empty() ? Paths{"label", "labels"} : Paths{label});
  if (named && all.class_names.contains(all.samples.columns[*named]) &&
      !all.samples.rows.front()[*named].starts_with('['))
    all.samples.class_names = all.class_names.at(all.samples.columns[*named]);
  const TableColumns columns(all.samples, all.image_columns, label, options, /*is_index=*/true);
  if (!has_labels) index.class_names = all.samples.class_names;
  add_findings(index.findings, columns.findings);
  index.groups_are_given = true;
  index.unread_split_column = columns.unread_split_column();

  std::unordered_map<std::string_view, size_t> sample_of;  // by image
  for (size_t i = 0; i < all.samples.rows.size(); ++i)
    for (const size_t column : all.image_columns) sample_of.emplace(all.samples.rows[i][column], i);
  for (IndexRow& row : index.rows) {
    const auto sample = sample_of.find(row.file);
    if (sample == sample_of.end()) continue;  // A pattern has selected an image outside the shards.
    IndexRow fields = columns.read(sample->second);
    if (!has_labels) row.label = std::move(fields.label);
    if (row.group.empty()) row.group = std::move(fields.group);
    if (row.site.empty()) row.site = std::move(fields.site);
    row.guessed_group = std::move(fields.guessed_group);
    row.attributes = std::move(fields.attributes);
    row.attribute_cells = std::move(fields.attribute_cells);
    if (row.split.empty()) row.split = all.splits[sample->second];
    if (!fields.split.empty() && !is_held_out(row.split)) row.split = fields.split;
  }
  if (index.has(&IndexRow::split))
    for (IndexRow& row : index.rows)
      if (row.split.empty()) row.split = "train";
  check_named_columns(index.rows, options.labels, options, all.samples.name);
}

/// Throws Error(kData) if the images of a shard lie in several folders that may be their classes or splits.
void check_folders_are_explained(const Index& index, const Paths& shards, const ListOptions& options) {
  const std::set<std::string> is_shard(shards.begin(), shards.end());
  std::set<std::string_view> folders;  // within their shards
  for (const IndexRow& row : index.rows) {
    size_t end = row.file.find('/');
    while (!is_shard.contains(row.file.substr(0, end))) end = row.file.find('/', end + 1);
    folders.insert(parent_of(std::string_view(row.file).substr(end + 1)));
  }
  const auto names_split = [](std::string_view folder) {
    return is_held_out(ShardName(std::string(folder) + "0").split);
  };
  const bool lacks_splits = !index.has_test_split() && std::ranges::any_of(folders, names_split);
  const bool lacks_labels = !index.has(&IndexRow::label) && (options.labels + options.attributes).empty();
  if (folders.size() > 1 && (lacks_splits || lacks_labels))
    fail(ErrorCode::kData,
         "the images in the shards of {} lie in folders such as {} and {}; say what these mean, as in --images "
         "'**/{{{}}}/*', or pass --images '**' if they mean nothing",
         index.tree.name, *folders.begin(), *folders.rbegin(), lacks_splits ? "split" : "class");
}

}  // namespace

Paths find_shards(const SourceFiles& source, const std::function<bool(const std::string& path)>& is_shard) {
  constexpr int64_t kMaxImages = 3;  // such as the figures of a README
  const std::vector<FileTree::File>& files = source.tree().files;
  if (std::ranges::count_if(files, has_image_suffix, &FileTree::File::path) > kMaxImages) return {};
  return files | std::views::transform(&FileTree::File::path) | std::views::filter(is_shard) | std::ranges::to<Paths>();
}

RawSource read_shards(const SourceFiles& source, const Paths& shards,
                      const std::function<Shard(const std::string& file)>& open, const ReadOptions& options) {
  FileTree folder = fs::is_directory(source.path()) ? source.tree() : unlisted_folder(source.path().parent_path());
  folder.name = source.path();
  Shards all = open_shards(folder, shards, open);
  if (all.image_columns.empty()) fail(ErrorCode::kData, "expected images in the shards of {}, found none", folder.name);

  // The columns that options name are fields of the samples, unless a table is named too, as in labels.csv:dx.
  ListOptions without_columns = options;
  without_columns.labels = without_columns.attributes = without_columns.group_column = without_columns.site_column = "";
  const bool names_table = (options.labels + options.attributes).find_first_of(".:") != std::string::npos;
  const bool has_patterns = !(options.images + options.conditions).empty() || options.has_mask_files();
  if (!has_patterns) check_one_family(all, shards);
  Index index = has_patterns ? list_rows(all.tree, without_columns, {}) : rows_of_samples(all, options);
  index.layouts.insert(Layout::kShards);
  if (!has_patterns && fs::is_directory(source.path()))
    add_findings(index.findings, check_shard_counts(shards, folder.name));
  add_fields(index, all, names_table ? without_columns : ListOptions(options));
  if (names_table) read_label_tables(index, options);
  settle_labels(index, options);
  if (!has_patterns) {
    check_folders_are_explained(index, shards, options);
    if (!index.has(&IndexRow::label)) doubt_other_files(index, options);
  }
  group_numbered_patients(index, options);
  skip_other_files(index);
  return read_index(std::move(index), options);
}

}  // namespace agon
