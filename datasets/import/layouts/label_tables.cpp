// Matches the rows of a dataset's own tables to its image files, and copies their values into the index.
#include "datasets/import/layouts/label_tables.h"

#include <set>

#include "datasets/class_names.h"
#include "datasets/formats/report.h"
#include "engine/io/files.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

using Rows = std::map<int32_t, std::pair<IndexRow, int64_t>>;  // with their numbers in a table, by image

/// Returns true for the tables of StyleGAN and Hugging Face.
bool is_standard_table(const fs::path& path) { return path.filename() == "dataset.json" || path.stem() == "metadata"; }

/// Returns the files of the tree that `file` names, as a path of the file system or as the end of a path in the tree.
std::vector<std::string> tables_named(const std::string& file, const Index& index) {
  std::error_code ignored;
  const bool exists = fs::is_regular_file(file, ignored);
  std::vector<std::string> paths;
  for (const std::string& path : index.other_files)
    if (exists ? fs::equivalent(file, index.tree.prefix + path, ignored) : ("/" + path).ends_with("/" + file))
      paths.push_back(path);
  return exists && paths.empty() ? std::vector<std::string>{""} : paths;
}

/// Returns the table and the label column that `options` name; the column "none" if the labels are not from a table.
std::pair<std::string, std::string> requested_table(const ReadOptions& options, const Index& index) {
  std::string file = options.attributes.substr(0, options.attributes.rfind(':') + 1), label = options.labels;
  if (!file.empty()) file.pop_back();
  if (label.starts_with("folders")) label = "none";
  if (const std::string first = label.substr(0, label.rfind(':'));
      is_table_name(first) || first.ends_with(".json") || (!first.empty() && !tables_named(first, index).empty()))
    file = first, label.erase(0, first.size());
  if (!file.empty() && tables_named(file, index).empty())
    fail(ErrorCode::kData, "there is no file {} in the current folder or in {}", file, index.tree.name);
  return {file, label.substr(label.starts_with(':'))};
}

/// Takes the splits from lists such as train.txt and test_list.txt, which have a file and perhaps the number of its
/// class on each line. Of several folders with lists, that for masks or else the shallowest counts.
void read_split_lists(Index& index, const std::vector<std::string>& images, bool with_labels) {
  std::vector<std::string> lists;
  std::ranges::copy_if(index.other_files, std::back_inserter(lists), is_split_list);
  std::ranges::stable_sort(lists, {}, [](const fs::path& path) {
    return std::distance(path.begin(), path.end()) - RoleName(path.parent_path().filename().string()).is_mask;
  });
  std::map<int32_t, IndexRow> rows;
  for (const fs::path path : lists) {
    if (path.parent_path() != fs::path(lists[0]).parent_path()) continue;
    const FileFinder finder(images, path.filename());
    const FileBytes text = index.tree.read(path, SIZE_MAX);
    for (const std::string& line :
         split_list({reinterpret_cast<const char*>(text.bytes.data()), text.bytes.size()}, '\n')) {
      const std::vector<std::string> words = split_list(line, ' ');
      const bool has_label = words.size() > 1 && words.size() < 5 && is_digits(words[1]);  // Four numbers are a box.
      FileFinder::Found found = finder.files(line);
      if (words.size() > 1 && (found.empty() || has_image_suffix(words[0]))) found = finder.files(words[0]);
      if (found.size() == 1 && !is_held_out(rows[found[0]].split))
        rows[found[0]] = {.label = has_label && with_labels ? words[1] : "", .split = split_word(path.stem().string())};
    }
  }
  const auto held_out = std::ranges::count_if(rows, [](const auto& row) { return is_held_out(row.second.split); });
  if (held_out == 0 || held_out == std::ssize(rows)) return;
  for (const auto& [image, row] : rows) {
    index.rows[image].split = is_held_out(row.split) ? row.split : "train";
    if (index.rows[image].label.empty()) index.rows[image].label = row.label;
  }
  index.findings.push_back(
      {Finding::kLayout, "The splits are from lists such as " + fs::path(lists[0]).filename().string()});
  std::erase_if(index.other_files, is_split_list);
  if (with_labels && !rows.begin()->second.label.empty() && index.class_names.empty())
    index.layouts.insert(Layout::kTable);
}

/// Returns the column that names the most images, or folders if `by_folder` is set, other than the column `label`.
std::optional<size_t> key_column(const Table& table, const FileFinder& finder, const std::string& label,
                                 bool& by_folder) {
  std::optional<size_t> key;
  size_t best = 0;
  for (const bool folders : {false, true})
    for (size_t column = 0; column < table.columns.size(); ++column) {
      if (!label.empty() && column == table.find({label})) continue;
      std::set<std::string_view> cells;
      std::set<int32_t> distinct;
      for (const std::vector<std::string>& row : table.rows)
        if (cells.insert(row[column]).second)
          if (const auto found = folders ? finder.folder(row[column]) : finder.files(row[column]); !found.empty())
            distinct.insert(found.front());
      // Files may be numbered like the rows or the patients, so the column's name counts too.
      const auto has = [name = ascii_lower(table.columns[column])](const char* word) {
        return name.find(word) != name.npos;
      };
      const size_t weight =
          16 + 4 * (has("file") || has("image") || has("img") || has("path")) + 2 * has("id") + !folders;
      if (const size_t score = distinct.size() * (table.is_unnamed(column) ? 4 : weight); score > best)
        best = score, key = column, by_folder = folders;
    }
  return key;
}

/// Returns what the table at `path` in the tree says about `images`, and adds to `findings`. An image with a flawed row
/// gets only a doubt. Throws Error(kData) if the table says nothing of use.
Rows match_table(Table& table, const std::string& path, const std::string& label, const ReadOptions& options,
                 const std::vector<std::string>& images, Index& index, Findings& findings) {
  const FileFinder finder(images, path);
  bool by_folder = false;
  const std::optional<size_t> key = key_column(table, finder, label, by_folder);
  const bool is_asked_for =
      (!label.empty() && label != "none") || !(options.group_column + options.site_column + options.attributes).empty();
  if (!key || (by_folder && !is_asked_for))
    fail(ErrorCode::kData, "expected a column in {} that names the images, such as {}", table.name, images[0]);
  const auto find = [&](const std::string& cell) { return by_folder ? finder.folder(cell) : finder.files(cell); };
  if (!find(table.columns[*key]).empty() && table.columns[*key] != table.rows[0][*key]) {  // There is no header.
    table.rows.insert(table.rows.begin(), table.columns);
    table.numbers.insert(table.numbers.begin(), 1);
    for (size_t column = 0; column < table.columns.size(); ++column) table.columns[column] = std::to_string(column + 1);
  }
  if (!is_asked_for &&
      (table.find({"xmin", "x_min", "x1"}) || ascii_lower(table.column_list()).find("bbox") != label.npos))
    fail(ErrorCode::kData, "{} describes boxes, not whole images", table.name);
  const TableColumns columns(table, {*key}, label, options, /*is_index=*/false);
  if (!columns.label && !columns.replaces_labels && !columns.split && !is_asked_for)
    fail(ErrorCode::kData, "no column of {} is obviously the label", table.name);
  const bool is_strict = table.columns[*key] == "file_name" && is_standard_table(path);
  Rows rows;
  size_t unmatched = 0;
  bool is_complete = true;
  std::string example;
  for (size_t i = 0; i < table.rows.size(); ++i) {
    IndexRow row;
    try {
      if (table.ragged.contains(table.numbers[i]))
        fail(ErrorCode::kData, "{} has other fields than the header", table.place(i));
      row = columns.read(i);
    } catch (const Error& error) {
      row.doubt = error.what();
    }
    if (!columns.split) row.split = split_word(fs::path(table.name).stem().string());
    const std::string& cell = table.rows[i][*key];
    FileFinder::Found found = find(cell);
    // train_labels.csv means train/1.png, and not test/1.png.
    const auto is_named = [&](int32_t image) {
      return ascii_lower(base_name(path))
                 .find(ascii_lower(fs::path(images[image]).parent_path().filename().string())) != path.npos;
    };
    if (found.size() > 1 && !by_folder && std::ranges::count_if(found, is_named) == 1)
      std::erase_if(found, std::not_fn(is_named));
    if (is_strict &&
        ((found.empty() && !options.skip_bad) || !path_in_tree(fs::path(path).parent_path() / cell, index.tree)))
      if (std::exchange(is_complete, false))
        index.doubts.push_back(
            {fmt::format("there is no file \"{:.200}\" in the dataset, which {} names", cell, table.place(i)),
             Doubt::kAccept});
    if (found.size() > 1 && !by_folder)
      row = {.doubt =
                 fmt::format("{} in {} may be {} or {}", cell, table.place(i), images[found[0]], images[found[1]])};
    if (found.empty() && unmatched++ == 0)
      example = fmt::format("{} lists {}, which is not an image", table.place(i), cell);
    for (const int32_t image : found) {
      const auto [known, is_new] = rows.try_emplace(image, row, table.numbers[i]);
      if (is_new || (known->second.first == row && !is_strict)) continue;
      known->second.first = {
          .doubt = fmt::format("{} has two rows, row {} and {}", images[image], known->second.second, table.place(i))};
    }
  }
  add_findings(findings, columns.findings);
  for (const std::string& name : table.columns)
    if ((is_among(name_key(name), {"split", "partition", "subset", "set"}) ||
         (!split_word(name).empty() && name_key(name).starts_with("is"))) &&
        !index.has(&IndexRow::split) &&
        std::ranges::all_of(rows, [&](const auto& one) { return one.second.first.split.empty() || !columns.split; }))
      index.doubts.push_back({fmt::format(
          "the column {} of {} seems to define splits, but its values are not train, val and test", name, table.name)});
  if (unmatched == 0) return rows;
  findings.push_back({Finding::kUnreadTable,
                      fmt::format("{} of the {} rows of the table have no image file", unmatched, table.rows.size()),
                      example});
  index.labels_are_given = false;  // Images without a row may be named in another way.
  return rows;
}

/// Returns true if the labels of `rows` divide the images into the same classes as their folders do.
bool repeats_folders(const Rows& rows, const Index& index) {
  std::map<std::string, std::string> labels, folders;
  for (const auto& [image, row] : rows)
    if (const std::string& folder = index.rows[image].label, &label = row.first.label; !label.empty())
      if (folder.empty() || labels.emplace(folder, label).first->second != label ||
          folders.emplace(label, folder).first->second != folder)
        return false;
  return labels.size() > 1;
}

/// Returns the tables that may hold the labels, the likeliest first: those called `file`, unless that is empty.
std::vector<std::string> candidate_tables(const std::string& file, const Index& index) {
  constexpr size_t kMaxSearched = 16;  // There may be one table per image.
  std::vector<std::string> paths = file.empty() ? index.other_files : tables_named(file, index);
  std::erase_if(paths, [&](const std::string& path) {  // Kaggle's sample_submission.csv has made-up labels.
    return file.empty() &&
           (!is_table_name(path) || path == "index.csv" || ascii_lower(path).find("submission") != path.npos);
  });
  std::ranges::stable_sort(
      paths, {}, [](const auto& path) { return is_standard_table(path) ? -1 : std::ranges::count(path, '/'); });
  paths.resize(std::min(paths.size(), std::ranges::count_if(paths, is_standard_table) + kMaxSearched));
  return paths;
}

/// Copies the tables' `rows` into `index`, and adds a doubt if some are flawed.
void copy_cells(Rows rows, bool with_labels, bool with_splits, const ReadOptions& options, Index& index) {
  std::set<std::string> flaws;
  size_t flawed = 0;
  for (int32_t i = 0; i < std::ssize(index.rows); ++i) {
    IndexRow &row = index.rows[i], cells = std::move(rows[i].first);
    if (with_labels) row.label = cells.label;
    if (with_splits) row.split = cells.split;
    if (options.group_column != "folder" && !(cells.group + cells.guessed_group).empty()) {
      row.group = cells.group;
      row.guessed_group = cells.guessed_group;
    }
    row.site = cells.site;
    if (!cells.doubt.empty()) flaws.insert(row.doubt = cells.doubt), ++flawed;
    row.attribute_cells = std::move(cells.attribute_cells);
    row.attributes = std::move(cells.attributes);
  }
  if (!flaws.empty() && !options.skip_bad)
    index.doubts.push_back({fmt::format("{} images have flawed rows, which are not used: {}{}", flawed, *flaws.begin(),
                                        flaws.size() == 1 ? "" : "; " + *flaws.rbegin()),
                            10 * flawed < index.rows.size() ? Doubt::kAccept : Doubt::kEdit});
}

}  // namespace

bool read_label_tables(Index& index, const ReadOptions& given) {
  ReadOptions options = given;
  if (options.group_column == "folder") options.group_column.clear();
  const auto [file, label] = requested_table(options, index);
  Findings findings, unread;
  std::vector<std::string> images, class_names;
  for (const IndexRow& row : index.rows) images.push_back(row.file);
  const std::vector<std::string> paths = candidate_tables(file, index);

  Rows rows;
  bool is_unlabeled = false, is_settled = false;
  for (const std::string& path : paths) {
    if (is_settled && !is_standard_table(path)) break;
    Table table;
    try {
      table = path.empty() ? parse_table(read_text(file), file, true) : read_table(index.tree, path, true);
      if (path.ends_with("dataset.json") && table.rows.empty())  // That of nnU-Net has no columns either.
        is_unlabeled |= !table.columns.empty() && label != "none";
      else
        for (const auto& [image, row] : match_table(table, path, label, options, images, index, findings))
          if (IndexRow& known = rows.emplace(image, row).first->second.first; known.label != row.first.label)
            known = {.doubt =
                         fmt::format("two tables disagree about {}; --labels FILE:COLUMN chooses one", images[image])};
      for (const std::string& name : table.class_names) class_names.push_back(normalized_name(name));
      std::erase(index.other_files, path);
      is_settled |= is_standard_table(path) && !rows.empty();
    } catch (const Error& error) {
      if (table.name.empty() && (!file.empty() || is_standard_table(path))) {  // An index can do without it.
        index.error = error.what();
        return false;
      }
      if (!file.empty() || (is_standard_table(path) && table.find({"label"}))) throw;
      unread.push_back(
          {Finding::kUnreadTable, "a table was not read; to do without, say where the labels are with --labels",
           fmt::format("{} was not read: {}. To take labels from it, pass --labels {}:COLUMN; its columns are {}", path,
                       error.what(), shell_quote(path), table.column_list())});
    }
  }
  if (rows.empty() && (!(options.group_column + options.site_column).empty() || (!label.empty() && label != "none"))) {
    ReadingReport::add(index.tree.name, unread);
    fail(ErrorCode::kData,
         "expected a table in {} that names the images and has the columns that were given, found none; "
         "name it with --labels FILE:COLUMN",
         index.tree.name);
  }

  const auto any = [&](const auto& test) {
    return std::ranges::any_of(rows, [&](const auto& one) { return test(one.second.first); });
  };
  const bool lacks_splits = !index.has(&IndexRow::split);
  const bool with_splits = lacks_splits && any([](auto& row) { return is_held_out(row.split); }) &&
                           any([](auto& row) { return row.split.starts_with("train"); });
  // Class folders that a table only repeats keep their names.
  const bool with_labels =
      is_unlabeled || (any([](auto& row) { return !row.label.empty(); }) &&
                       (!options.labels.empty() || paths[0].ends_with(".json") || !repeats_folders(rows, index)));
  if (lacks_splits && !with_splits) read_split_lists(index, images, label.empty() && rows.empty());
  if (with_labels) index.class_names = class_names, index.layouts.erase(Layout::kClassFolders);
  if (!rows.empty()) index.layouts.insert(Layout::kTable);
  copy_cells(std::move(rows), with_labels, with_splits, given, index);
  if (with_splits) findings.push_back({Finding::kLayout, "The splits are from the table"});
  add_findings(index.findings, findings);
  return with_labels;
}

}  // namespace agon
