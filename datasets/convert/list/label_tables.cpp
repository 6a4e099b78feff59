// Matches the rows of a dataset's own tables to its image files, and copies their values into the index.
#include "datasets/convert/list/label_tables.h"

#include <ranges>
#include <set>

#include "datasets/class_names.h"
#include "datasets/convert/list/file_finder.h"
#include "datasets/convert/list/index_reader.h"
#include "datasets/convert/list/path_pattern.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/list/table.h"
#include "datasets/convert/list/table_columns.h"
#include "datasets/name_list.h"
#include "engine/io/files.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Holds what a table says about an image.
struct MatchedRow {
  IndexRow values;
  int64_t number;  ///< of the row in its table, for messages
};
/// Maps the index of an image to its row in a table.
using Rows = std::map<int32_t, MatchedRow>;

/// Names a table to read.
struct TableRequest {
  std::string path;   ///< in the tree, or else in the file system
  std::string label;  ///< the column of the labels; empty: that with a usual name; "none": no column
  bool is_in_tree = true;
  bool is_named = true;  ///< the user has named the table; otherwise it is skipped if it lacks the columns
};

/// Returns the tables that `file` refers to, each with the label column `label`. `file` is the path of an existing
/// file, or else a pattern that is matched against the ends of the dataset's paths.
std::vector<TableRequest> tables_named(const std::string& file, const std::string& label, const Index& index) {
  std::error_code ignored;
  const bool exists = fs::is_regular_file(file, ignored);
  const PathPattern pattern(exists || file.empty() ? "" : "**/" + file);
  std::vector<TableRequest> tables;
  for (const std::string& path : index.other_files)
    if (exists ? fs::equivalent(file, index.tree.prefix + path, ignored) : pattern.match(path).has_value())
      tables.push_back({path, label});
  if (exists && tables.empty()) tables.push_back({file, label, /*is_in_tree=*/false});
  return tables;
}

/// Appends to `tables` those that `file` refers to, with the label column `label`, unless they are listed already.
/// Throws Error(kData) if it refers to none.
void add_named_tables(const std::string& file, const std::string& label, const Index& index,
                      std::vector<TableRequest>& tables) {
  const std::vector<TableRequest> found = tables_named(file, label, index);
  if (found.empty())
    fail(ErrorCode::kData, "there is no file {} in the current folder or in {}", file, index.tree.name);
  for (const TableRequest& table : found)
    if (std::ranges::count(tables, table.path, &TableRequest::path) == 0) tables.push_back(table);
}

/// Returns the dataset's own candidates for a table with the label column `label`, shallowest first: dataset.json, and
/// other tables if `options` name any column.
std::vector<TableRequest> candidate_tables(const std::string& label, const ListOptions& options, const Index& index) {
  constexpr size_t kMaxSearched = 16;  // There may be one table per image.
  const bool names_columns =
      !(options.labels + options.group_column + options.site_column + options.attributes).empty();
  std::vector<TableRequest> tables;
  for (const std::string& path : index.other_files) {
    // The sample submission of a competition names the images too, but with made-up labels.
    const bool may_have_columns = names_columns && is_table_name(path) && !mentions(path, {"submission"});
    if (base_name(path) == "dataset.json" || may_have_columns)
      tables.push_back({.path = path, .label = label, .is_named = false});
  }
  std::ranges::stable_sort(tables, {}, [](const TableRequest& table) { return std::ranges::count(table.path, '/'); });
  tables.resize(std::min(tables.size(), kMaxSearched));
  return tables;
}

/// Returns the tables that --labels and --attributes name, or else the dataset's own candidates.
std::vector<TableRequest> requested_tables(const ListOptions& options, const Index& index) {
  // If the paths have given labels, a table replaces them only with a column that the user names.
  const std::string default_label = index.has(&IndexRow::label) ? "none" : "";
  std::string label_of_any_table = default_label;
  std::vector<TableRequest> tables;
  for (const std::string& part : split_outside_quotes(options.labels, '|')) {  // Each is FILE:COLUMN, FILE or COLUMN.
    const size_t colon = column_colon(part);
    const bool is_named_like_table = is_table_name(part) || part.ends_with(".json") || part.ends_with(".txt");
    if (colon != std::string::npos)
      add_named_tables(part.substr(0, colon), part.substr(colon + 1), index, tables);
    else if (is_named_like_table || !tables_named(part, "", index).empty())
      add_named_tables(part, default_label, index, tables);
    else
      label_of_any_table = part;
  }
  if (const size_t colon = column_colon(options.attributes); colon != std::string::npos) {
    // The table of the attributes gives the labels too, unless --labels has named one.
    const std::string label = tables.empty() ? label_of_any_table : "none";
    add_named_tables(options.attributes.substr(0, colon), label, index, tables);
  }
  if (tables.empty()) return candidate_tables(label_of_any_table, options, index);
  return tables;
}

/// Says which column of a table identifies the images.
struct KeyColumn {
  size_t index = 0;
  bool names_folders = false;  ///< its cells name folders of images, and not files
};

/// Returns the number of distinct files or folders that the cells of the column `key` name.
size_t count_distinct_matches(const Table& table, KeyColumn key, const FileFinder& finder) {
  std::set<std::string_view> cells_seen;
  std::set<int32_t> matches;
  for (const std::vector<std::string>& row : table.rows) {
    const std::string& cell = row[key.index];
    if (!cells_seen.insert(cell).second) continue;
    const FileFinder::Found found = key.names_folders ? finder.folder(cell) : finder.files(cell);
    if (!found.empty()) matches.insert(found.front());
  }
  return matches.size();
}

/// Returns how much a match in the column `key` counts. Files may be numbered like the rows or the patients, so several
/// columns may match equally well, and their names must decide.
size_t weight_of_matches(const Table& table, KeyColumn key) {
  constexpr size_t kUnnamed = 4, kNamed = 16, kFileBonus = 4, kIdBonus = 2, kNotFolderBonus = 1;
  if (table.is_unnamed(key.index)) return kUnnamed;  // It probably numbers the rows, as pandas does.
  const std::string name = ascii_lower(table.columns[key.index]);
  const auto has = [&](const char* word) { return name.find(word) != std::string::npos; };
  size_t weight = kNamed;
  if (has("file") || has("image") || has("img") || has("path")) weight += kFileBonus;
  if (has("id")) weight += kIdBonus;
  if (!key.names_folders) weight += kNotFolderBonus;
  return weight;
}

/// Finds the column of `table` that identifies the images: the one whose cells name the most distinct image files or
/// folders, other than the column `label`. Returns nothing if no column does.
std::optional<KeyColumn> key_column(const Table& table, const FileFinder& finder, const std::string& label) {
  std::optional<KeyColumn> best;
  size_t best_score = 0;
  for (const bool names_folders : {false, true})
    for (size_t column = 0; column < table.columns.size(); ++column) {
      if (!label.empty() && column == table.find({label})) continue;
      const KeyColumn candidate{column, names_folders};
      const size_t score = count_distinct_matches(table, candidate, finder) * weight_of_matches(table, candidate);
      if (score > best_score) {
        best_score = score;
        best = candidate;
      }
    }
  return best;
}

/// Returns the images that a `cell` of the table at `path` names, by its whole text or else by its first word. If that
/// is ambiguous, prefers the image whose folder occurs in the table's file name.
FileFinder::Found images_in_cell(const std::string& cell, const FileFinder& finder, const std::string& path,
                                 const Paths& images) {
  FileFinder::Found found = finder.files(cell);
  if (const size_t space = cell.find(' '); found.empty() && space != cell.npos)
    found = finder.files(cell.substr(0, space));
  const auto is_in_named_folder = [&](int32_t image) {  // train_labels.csv means train/1.png, and not test/1.png.
    return mentions(base_name(path), {ascii_lower(fs::path(images[image]).parent_path().filename().string())});
  };
  if (found.size() > 1 && std::ranges::count_if(found, is_in_named_folder) == 1)
    std::erase_if(found, std::not_fn(is_in_named_folder));
  return found;
}

/// Turns the header of `table` into its first row if it names an image, and numbers the columns from 1.
void number_columns_if_headerless(Table& table, const FileFinder& finder) {
  const auto names_image = [&](const std::string& cell) { return !finder.files(cell).empty(); };
  const auto is_repeated = [&](size_t column) {
    return !table.rows.empty() && table.rows[0][column] == table.columns[column];
  };
  const auto first_image = std::ranges::find_if(table.columns, names_image);
  if (first_image == table.columns.end() || is_repeated(first_image - table.columns.begin())) return;
  table.rows.insert(table.rows.begin(), table.columns);
  table.numbers.insert(table.numbers.begin(), 1);
  for (size_t column = 0; column < table.columns.size(); ++column) table.columns[column] = std::to_string(column + 1);
}

/// Returns the values of row `i`. If the row is malformed, returns only the error message, in IndexRow::doubt.
IndexRow read_row_or_doubt(const Table& table, const TableColumns& columns, size_t i) {
  IndexRow row;
  try {
    if (table.ragged.contains(table.numbers[i]))
      fail(ErrorCode::kData, "{} has other fields than the header", table.place(i));
    row = columns.read(i);
  } catch (const Error& error) {
    row.doubt = error.what();
  }
  return row;
}

/// Matches the rows of `table` to `images`, and adds findings to `index`. An image whose row is malformed, ambiguous or
/// contradicted gets only a message, in IndexRow::doubt. Throws Error(kData) if the table names no image, or lacks a
/// requested column.
Rows match_table(Table& table, const TableRequest& request, const ListOptions& options, const Paths& images,
                 Index& index) {
  const std::string path = request.is_in_tree ? request.path : "";
  const FileFinder finder(images, path, index.tree.path_encoding(options.encoding));
  number_columns_if_headerless(table, finder);
  const std::optional<KeyColumn> key = key_column(table, finder, request.label);
  if (!key) fail(ErrorCode::kData, "expected a column in {} that names the images, such as {}", table.name, images[0]);
  const TableColumns columns(table, {key->index}, request.label, options, /*is_index=*/false);
  const std::string split_in_table_name = split_word(fs::path(table.name).stem().string());

  Rows rows;
  Paths unmatched;
  for (size_t i = 0; i < table.rows.size(); ++i) {
    IndexRow row = read_row_or_doubt(table, columns, i);
    if (!columns.split) row.split = split_in_table_name;
    const std::string& cell = table.rows[i][key->index];
    const FileFinder::Found found =
        key->names_folders ? finder.folder(cell) : images_in_cell(cell, finder, path, images);
    const bool is_ambiguous = found.size() > 1 && !key->names_folders;
    if (is_ambiguous)
      row = {.doubt =
                 fmt::format("{} in {} may be {} or {}", cell, table.place(i), images[found[0]], images[found[1]])};
    if (found.empty()) unmatched.push_back(fmt::format("{} lists {}, which is not an image", table.place(i), cell));
    for (const int32_t image : found) {
      const auto [entry, is_new] = rows.try_emplace(image, MatchedRow{row, table.numbers[i]});
      MatchedRow& first = entry->second;
      if (is_new || first.values == row) continue;
      first.values = {.doubt =
                          fmt::format("{} has two rows, row {} and {}", images[image], first.number, table.place(i))};
    }
  }
  add_findings(index.findings, columns.findings);
  if (index.unread_split_column.empty()) index.unread_split_column = columns.unread_split_column();
  if (!unmatched.empty())
    index.findings.push_back(
        {Finding::kLeftOut,
         fmt::format("{} of the {} rows of a table have no image file", unmatched.size(), table.rows.size()),
         unmatched.front()});
  return rows;
}

/// Merges two tables' rows for the image `file`: fills the empty fields of `row` from `other_row`. If the rows disagree
/// about the label or the split, clears `row` and stores a message for the user in IndexRow::doubt.
void merge_row(IndexRow& row, IndexRow other_row, const std::string& file) {
  // A list such as trainval.txt holds two splits, so the other table's split is the more precise one.
  if (other_row.split == "trainval")
    other_row.split = row.split;
  else if (row.split == "trainval")
    row.split = other_row.split;
  const auto differ = [&](const std::string& a, const std::string& b) { return !a.empty() && !b.empty() && a != b; };
  // One table trains on the image, and the other holds it out.
  const bool splits_conflict =
      !row.split.empty() && !other_row.split.empty() && is_held_out(row.split) != is_held_out(other_row.split);
  if (differ(row.label, other_row.label) || splits_conflict) {
    row = {.doubt = fmt::format("two tables disagree about the {} of {}", splits_conflict ? "split" : "label", file)};
    return;
  }
  for (const auto field : {&IndexRow::label, &IndexRow::group, &IndexRow::guessed_group, &IndexRow::site,
                           &IndexRow::split, &IndexRow::doubt})
    if ((row.*field).empty()) row.*field = std::move(other_row.*field);
  if (row.attributes) return;
  row.attributes = std::move(other_row.attributes);
  row.attribute_cells = std::move(other_row.attribute_cells);
}

/// Returns `options` without the columns that `table` lacks, and that another of several tables may have.
ListOptions without_missing_columns(ListOptions options, const Table& table) {
  for (std::string* column : {&options.group_column, &options.site_column})
    if (!table.find({*column})) column->clear();
  const Paths attributes = split_names(columns_after_file(options.attributes));
  if (options.attributes != "none" && !attributes.empty() && !table.find({attributes[0]})) options.attributes.clear();
  return options;
}

/// Copies the values of the tables' `rows` into `index`. Labels from tables replace those from the images' paths, but
/// splits, groups and sites from the paths take precedence.
void copy_cells(std::map<int32_t, IndexRow> rows, Index& index) {
  const auto any_row = [&](const auto& test) {
    return std::ranges::any_of(rows, [&](const auto& entry) { return test(entry.second); });
  };
  const bool with_labels = any_row([](const IndexRow& row) { return !row.label.empty(); });
  const bool with_splits = !index.has_test_split() &&
                           any_row([](const IndexRow& row) { return is_held_out(row.split); }) &&
                           any_row([](const IndexRow& row) { return row.split.starts_with("train"); });
  for (int32_t i = 0; i < std::ssize(index.rows); ++i) {
    IndexRow& row = index.rows[i];
    IndexRow cells = std::move(rows[i]);
    if (!cells.doubt.empty()) {
      row.doubt = cells.doubt;
      index.flaws.push_back(row.doubt);
      cells = {};
    }
    if (with_labels) row.label = cells.label;
    if (with_splits) row.split = cells.split;
    if (row.group.empty()) row.group = cells.group;
    if (row.site.empty()) row.site = cells.site;
    row.guessed_group = cells.guessed_group;
    row.attribute_cells = std::move(cells.attribute_cells);
    row.attributes = std::move(cells.attributes);
  }
  if (with_splits) index.findings.push_back({Finding::kLayout, "The splits are from the tables"});
}

/// Reads the requested table, and merges what it says about `images` into `rows`. Throws Error(kData) if it does not
/// fit.
void merge_label_table(const TableRequest& request, bool is_one_of_several, const ListOptions& options,
                       const Paths& images, Index& index, std::map<int32_t, IndexRow>& rows) {
  Table table = request.is_in_tree
                    ? read_table(index.tree, request.path, options.encoding, /*keeps_ragged=*/true)
                    : parse_table(read_text(request.path), request.path, options.encoding, /*keeps_ragged=*/true);
  if (request.is_in_tree) std::erase(index.other_files, request.path);
  if (table.rows.empty() && request.path.ends_with(".json")) return;  // It says that there are no labels.
  const ListOptions table_options =
      is_one_of_several && is_split_list(request.path) ? without_missing_columns(options, table) : options;
  for (auto& [image, row] : match_table(table, request, table_options, images, index))
    if (const auto [known, is_new] = rows.try_emplace(image, row.values); !is_new)
      merge_row(known->second, std::move(row.values), images[image]);
  if (!table.class_names.empty()) index.class_names.clear();
  for (const std::string& name : table.class_names) index.class_names.push_back(normalized_name(name));
}

/// Returns true if a table has given `row` a label, a split, attributes or a doubt.
bool has_table_values(const IndexRow& row) {
  return !(row.label + row.split + row.doubt).empty() || !row.attribute_cells.empty();
}

}  // namespace

void read_label_tables(Index& index, const ListOptions& options) {
  const Paths images = index.files();
  const std::vector<TableRequest> requests = requested_tables(options, index);
  std::map<int32_t, IndexRow> rows;
  std::string problem;
  for (const TableRequest& request : requests) {
    try {
      merge_label_table(request, /*is_one_of_several=*/requests.size() > 1, options, images, index, rows);
    } catch (const Error& error) {
      // A table that was only a candidate is skipped. Its error is kept, in case no other table fits either.
      if (request.is_named || base_name(request.path) == "dataset.json") throw;
      if (std::ranges::count(index.other_files, request.path) == 0) index.other_files.push_back(request.path);
      if (problem.empty()) problem = fmt::format(" ({})", error.what());
    }
  }
  const bool names_labels = !options.labels.empty() && options.labels != "none";
  const bool names_groups_or_sites = !options.group_column.empty() || !options.site_column.empty();
  if (rows.empty() && (names_labels || names_groups_or_sites))
    fail(ErrorCode::kData,
         "expected a table in {} that names the images and has the columns that were given, found none{}; name it with "
         "--labels FILE:COLUMN",
         index.tree.name, problem);
  const auto names_column = [](const TableRequest& request) {
    return !request.label.empty() && request.label != "none";
  };
  const auto named = std::ranges::find_if(requests, names_column);
  check_named_columns(rows | std::views::values | std::ranges::to<std::vector>(),
                      named == requests.end() ? "" : named->label, options, "the tables of " + index.tree.name);
  const auto says_something = [](const auto& entry) { return has_table_values(entry.second); };
  if (names_labels && !names_groups_or_sites && std::ranges::none_of(rows, says_something))
    fail(ErrorCode::kData, "no column of {} is obviously the label; name it, as in --labels {}", requests[0].path,
         shell_quote(options.labels + ":COLUMN"));
  index.layouts.insert(Layout::kTable);
  copy_cells(std::move(rows), index);
}

}  // namespace agon
