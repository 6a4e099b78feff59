#include "datasets/convert/list/table_columns.h"

#include <algorithm>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <set>

#include "datasets/convert/list/identifier_names.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/name_list.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns the column "split", or else one whose few values name a training and a held-out split, as Training and
/// PublicTest do.
std::optional<size_t> split_column(const Table& table, const std::vector<size_t>& files) {
  if (const auto named = table.find({"split"})) return named;
  for (size_t column = 0; column < table.columns.size(); ++column) {
    std::set<std::string> values;
    constexpr size_t kMaxSplits = 5;
    // Stop as soon as there are too many values, even without the empty one.
    for (size_t i = 0; i < table.rows.size() && values.size() <= kMaxSplits + 1; ++i)
      values.insert(table.rows[i][column]);
    values.erase("");
    const auto held_out = std::ranges::count_if(values, is_held_out, split_word);
    const bool has_both_sides = held_out > 0 && held_out < std::ssize(values);
    if (values.size() > kMaxSplits || !has_both_sides) continue;
    const bool names_only_splits = std::ranges::none_of(values, &std::string::empty, split_word);
    const bool has_other_role =
        std::ranges::count(files, column) > 0 || is_among(table.columns[column], {"label", "group", "guessed_group"});
    if (names_only_splits && !has_other_role) return column;
  }
  return std::nullopt;
}

/// Throws Error(kData) if `column` would identify patients, whose IDs are in the column `ids`. That is the case if at
/// least 5 of its values, and more than one per 4 patients, each belong to a single patient. Lists do not count, and
/// numbers only if they equal the ID.
void check_against_ids(const Table& table, size_t column, size_t ids) {
  std::set<std::string> patients;
  std::map<std::string, std::set<std::string>> patients_by_name;
  for (const std::vector<std::string>& row : table.rows) {
    const std::string name = cell_value(row[column]), id = cell_value(row[ids]);
    if (name.empty() || id.empty()) continue;
    patients.insert(id);
    if (name == id || (!is_numeric_class(name) && name.find_first_of("|[") == name.npos))
      patients_by_name[name].insert(id);
  }
  const auto unique_names =
      std::ranges::count_if(patients_by_name, [](const auto& entry) { return entry.second.size() == 1; });
  if (unique_names >= 5 && 4 * unique_names > std::ssize(patients))
    fail(ErrorCode::kData,
         "the column \"{}\" of {} tells patients apart, as \"{}\" does; choose another, or if it holds classes, list "
         "them with --classes",
         table.columns[column], table.name, table.columns[ids]);
}

/// Returns the column whose name ends in "label" or "labels", such as "Finding Labels", if there is exactly one.
std::optional<size_t> only_column_ending_in_label(const Table& table) {
  std::vector<size_t> found;
  for (size_t column = 0; column < table.columns.size(); ++column) {
    const std::string key = name_key(table.columns[column]);
    if (key.ends_with(" label") || key.ends_with(" labels")) found.push_back(column);
  }
  if (found.size() != 1) return std::nullopt;
  return found[0];
}

/// Returns true if `table` seems to list just files and labels: it has two columns, and either no header or "label" in
/// its file name.
bool is_plain_label_list(const Table& table) {
  if (table.columns.size() != 2) return false;
  const bool has_no_header = table.columns[0] == "1";  // Such a table gets numbers as column names.
  return has_no_header || ascii_lower(fs::path(table.name).filename().string()).find("label") != std::string::npos;
}

}  // namespace

bool holds_paths(const Table& table, size_t column) {
  if (table.columns[column] == "label" && table.find({kClassesColumn})) return false;
  const auto first =
      std::ranges::find_if(table.rows, [&](const auto& row) { return !cell_value(row[column]).empty(); });
  return first != table.rows.end() && has_image_suffix((*first)[column]);
}

std::vector<std::string> listed_names(const Table& table, const char* name) {
  std::vector<std::string> names;
  const std::optional<size_t> column = table.find({name});
  for (size_t i = 0; column && names.empty() && i < table.rows.size(); ++i)
    if (const std::string& cell = table.rows[i][*column]; !cell_value(cell).empty()) {
      const nlohmann::json list = try_parse_json(cell);
      if (!list.is_array() || !std::all_of(list.begin(), list.end(), [](const auto& item) { return item.is_string(); }))
        fail(ErrorCode::kData, "expected a JSON list of names in the column {} in {}; correct or remove it", name,
             table.place(i));
      names = list.get<std::vector<std::string>>();
    }
  return names;
}

TableColumns::TableColumns(Table& table, const std::vector<size_t>& files, const std::string& label_name,
                           const ListOptions& options, bool is_index)
    : table_(table), files_(files) {
  split = split_column(table, files);
  choose_group(options, is_index);
  if (!options.site_column.empty()) site = table.require(options.site_column);
  const size_t original_columns = table.columns.size();  // Merging one-hot columns adds one.
  choose_label_and_attributes(table, label_name, options, is_index);
  // A column "group" that is read as something else is no guess at the patients.
  if (guessed_group && guessed_group == table.find({"group"}) && is_published(*guessed_group)) guessed_group.reset();
  check_published_columns(original_columns, options);
  note_choices(original_columns, options, is_index);
}

void TableColumns::choose_group(const ListOptions& options, bool is_index) {
  guessed_group = table_.find({"guessed_group"});
  // In an index, the column "group" holds the patients. In other tables, which include Hugging Face's metadata.csv, it
  // may be a visit or an arm of the study, so it is at most a guess.
  const bool group_means_patient = is_index && fs::path(table_.name).stem() != "metadata";
  std::optional<size_t> patient_column;
  if (group_means_patient) patient_column = table_.find({"group"});
  if (!patient_column) patient_column = table_.find({"patient_id", "patientid", "patient", "subject_id"});
  std::optional<size_t> possible_group_column;
  if (table_.find({"file_name"})) possible_group_column = table_.find({"group"});
  if (!possible_group_column) possible_group_column = table_.find({"lesion_id"});

  if (!options.group_column.empty())
    group = table_.require(options.group_column);
  else if (is_free(patient_column))
    group = patient_column;
  else if (is_free(possible_group_column))
    guessed_group = possible_group_column;
  if (group && group == guessed_group)
    fail(ErrorCode::kUsage,
         "--group-column is guessed_group, but a guess is never a patient; if each value in {} is one person, rename "
         "the column to group",
         table_.name);
}

void TableColumns::choose_label_and_attributes(Table& table, const std::string& label_name, const ListOptions& options,
                                               bool is_index) {
  const bool may_guess_label = !is_index && options.attributes.empty();
  std::vector<size_t> as_attributes = choose_label(table, label_name, may_guess_label);
  replaces_labels =
      !as_attributes.empty() || (label && table.class_names.empty() && AttributeColumn(table, *label).is_no_class());
  if (replaces_labels && label) as_attributes.push_back(*label);

  if (options.attributes != "none") {
    for (const std::string& name : split_names(columns_after_file(options.attributes)))
      as_attributes.push_back(table.require(name));
  }
  // Without --attributes, an index says itself which of its columns are attributes.
  if (is_index && options.attributes.empty()) {
    for (const std::string& name : listed_names(table, kAttributesColumn)) {
      const std::optional<size_t> column = table.find({name + kAttributeSuffix, name});
      const bool is_named_label = column == label && !label_name.empty();
      if (!column || is_named_label) continue;
      as_attributes.push_back(*column);
      table.columns[*column] = name;  // without the suffix that index_text() gives to a reserved name
    }
  }

  const bool label_is_attribute = label && std::ranges::count(as_attributes, *label) > 0;
  if (label_is_attribute) {
    label.reset();
    replaces_labels = true;
  }
  if (options.attributes == "none") return;
  for (const size_t column : as_attributes) attributes_.try_emplace(column, table, column);
}

void TableColumns::check_published_columns(size_t original_columns, const ListOptions& options) const {
  for (size_t column = 0; column < original_columns; ++column) {
    if (!is_published(column)) continue;
    check_may_publish(column);
    const bool has_listed_classes = column == label && !options.classes.empty();
    if (has_listed_classes) continue;
    for (size_t ids = 0; ids < original_columns; ++ids)
      if (names_patients(table_.columns[ids])) check_against_ids(table_, column, ids);
  }
}

std::vector<std::string> TableColumns::unused_columns() const {
  std::vector<std::string> unused;
  for (size_t column = 0; column < table_.columns.size(); ++column)
    if (!is_published(column) && is_free(column) && !table_.is_unnamed(column))
      unused.push_back(table_.columns[column]);
  return unused;
}

void TableColumns::note_choices(size_t original_columns, const ListOptions& options, bool is_index) {
  const std::string file = "in " + fs::path(table_.name).filename().string();  // It may be named after a patient.
  const auto note = [&](const std::string& text, const std::string& detail = {}) {
    findings.push_back({Finding::kLayout, text, detail});
  };
  if (label && *label < original_columns && (!is_index || table_.columns[*label] != "label"))
    note("The labels are from column " + table_.columns[*label], file);

  std::vector<std::string> used;
  for (const auto& [column, attribute] : attributes_)
    used.push_back(table_.columns[column] + (attribute.blanks_mean_no() ? " (a blank means no)" : ""));
  if (!used.empty()) note(fmt::format("The attributes are from {:.300}", format_list(used)), file);

  const bool has_merged_columns = original_columns != table_.columns.size();
  const std::vector<std::string> unused = has_merged_columns ? std::vector<std::string>() : unused_columns();
  const bool groups_are_patients = group && names_patients(table_.columns[*group]);
  if (const auto patient = std::ranges::find_if(unused, names_patients);
      patient != unused.end() && !groups_are_patients)
    note(
        fmt::format("The column {0} seems to name patients, but is not read; to group the images by it, pass "
                    "--group-column {0}",
                    shell_quote(*patient)));
  if (is_index && !unused.empty())
    note(fmt::format("These columns are not read: {:.300}; --labels, --attributes and --site-column name those to use",
                     format_list(unused)));

  const std::optional<size_t> key = group ? group : guessed_group;
  if (key && !split && options.group_column.empty() && table_.columns[*key] != "group")
    note(fmt::format("The images of a {} stay on one side of the held-out split", table_.columns[*key]));
}

bool TableColumns::is_published(size_t column) const {
  return column == label || column == site || attributes_.contains(column);
}

bool TableColumns::is_free(std::optional<size_t> column) const {
  return column && column != group && column != guessed_group && column != site && column != split &&
         std::ranges::count(files_, *column) == 0;
}

std::vector<size_t> TableColumns::choose_label(Table& table, const std::string& name, bool may_guess) {
  if (name == "none") return {};
  if (name.empty()) {
    label = table.find({"label", "labels", "class", "class_name", "category", "target", "diagnosis", "dx"});
    if (!is_free(label)) label = only_column_ending_in_label(table);
    if (!is_free(label) && may_guess && is_plain_label_list(table)) label = 1 - files_[0];  // the other of two columns
    if (!is_free(label)) label.reset();
    // Columns such as "sex=female" are encoded attributes, and must not be merged into a label.
    const auto is_encoded_attribute = [](const std::string& column) { return column.find('=') != column.npos; };
    if (label || !may_guess || std::ranges::any_of(table.columns, is_encoded_attribute)) return {};
  } else {
    label = table.find({name});
    if (const std::vector<std::string> unquoted = split_names(name); !label && unquoted.size() == 1)
      label = table.find(unquoted);
    if (label) return {};
  }

  // No single column holds the label, so try one-hot columns: those that `name` lists, or else any.
  std::vector<size_t> listed_columns;
  for (const std::string& column_name : split_names(name)) listed_columns.push_back(table.require(column_name));
  const std::optional<std::string> note = merge_one_hot_columns(table, files_[0], listed_columns);
  if (!note) return listed_columns;
  label = table.columns.size() - 1;  // The merged column was appended.
  findings.push_back({Finding::kLayout, *note});
  return {};
}

void TableColumns::check_may_publish(size_t column) const {
  const std::string& name = table_.columns[column];
  if (column == group || column == guessed_group || std::ranges::count(files_, column) > 0 ||
      holds_paths(table_, column))
    fail(ErrorCode::kData,
         "the column \"{}\" of {} names files or tells patients apart, so it cannot give classes, attributes or sites; "
         "choose another",
         name, table_.name);
  check_not_identifier(name, table_.name);
}

IndexRow TableColumns::read(size_t i) const try {
  const std::vector<std::string>& cells = table_.rows[i];
  const auto value = [&](std::optional<size_t> column) { return column ? cell_value(cells[*column]) : ""; };
  // A line break in a cell suggests that an unbalanced quote has swallowed the following rows, unless the table
  // lists the cell as a class.
  for (size_t column = 0; column < cells.size(); ++column)
    if (is_published(column) && cells[column].find_first_of("\r\n") != std::string::npos &&
        std::ranges::count(table_.class_names, cells[column]) == 0)
      fail(ErrorCode::kData, "expected one line in the column {} of row {}, found several; look for a stray quote",
           table_.columns[column], table_.numbers[i]);
  // A listed class keeps its name, even one like NA.
  const std::string written = label ? normalized_name(cells[*label]) : "";
  const bool is_kept = written != value(label) && std::ranges::count(table_.class_names, written) > 0;
  IndexRow row{.label = is_kept ? written : value(label),
               .group = value(group).empty() ? "" : cells[*group],
               .guessed_group = value(guessed_group),
               .site = site_name(value(site)),
               .split = split_word(value(split))};
  if (!attributes_.empty()) row.attributes.emplace();
  for (const auto& [column, attribute] : attributes_) {
    row.attribute_cells[table_.columns[column]] = cells[column];
    if (row.attributes && !attribute.read(cells, *row.attributes)) row.attributes.reset();
  }
  return row;
} catch (const Error& error) {
  fail(error.code(), "{}: {}", table_.name, error.what());
}

std::string TableColumns::unread_split_column() const {
  for (size_t column = 0; column < table_.columns.size(); ++column) {
    const std::string& name = table_.columns[column];
    const bool names_splits = is_among(name_key(name), {"split", "partition", "subset", "set"}) ||
                              (!split_word(name).empty() && name_key(name).starts_with("is"));
    const bool may_be_flag = is_among(name_key(name), {"train", "test", "val", "valid", "validation", "holdout"});
    if (!(names_splits || may_be_flag) || is_published(column) || column == group) continue;
    std::set<std::string> values;
    for (const std::vector<std::string>& row : table_.rows) values.insert(cell_value(row[column]));
    values.erase("");
    const auto is_yes_or_no = [](const std::string& value) {
      return is_among(ascii_lower(value), {"0", "1", "true", "false", "yes", "no"});
    };
    if (!names_splits && !std::ranges::all_of(values, is_yes_or_no)) continue;
    if (values.size() > 1 && std::ranges::any_of(values, &std::string::empty, split_word))
      return fmt::format("the column \"{}\" of {}, with values such as \"{:.40}\" and \"{:.40}\"", name, table_.name,
                         *values.begin(), *values.rbegin());
  }
  return {};
}

void check_named_columns(std::span<const IndexRow> rows, const std::string& label, const ListOptions& options,
                         const std::string& source) {
  const auto check = [&](const char* flag, const std::string& column, const auto& has_value) {
    const auto is_read = [&](const IndexRow& row) { return has_value(row) || !row.doubt.empty(); };
    if (!column.empty() && !rows.empty() && std::ranges::none_of(rows, is_read))
      fail(ErrorCode::kData,
           "expected values in the column \"{}\" of {}, found none; fill it, or choose another with {}", column, source,
           flag);
  };
  const bool names_label = label != "none" && !is_table_name(label);
  // Columns of numbers or lists give attributes in place of labels.
  std::set<std::string> keys = {name_key(label)};
  for (const std::string& name : split_names(label)) keys.insert(name_key(name));
  const auto is_named = [&](const auto& cell) { return keys.contains(name_key(cell.first)); };
  check("--labels", names_label ? label : "",
        [&](const IndexRow& row) { return !row.label.empty() || std::ranges::any_of(row.attribute_cells, is_named); });
  check("--group-column", options.group_column, [](const IndexRow& row) { return !row.group.empty(); });
  check("--site-column", options.site_column, [](const IndexRow& row) { return !row.site.empty(); });
}

}  // namespace agon
