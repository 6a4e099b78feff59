#include "datasets/convert/list/index.h"

#include <fmt/ranges.h>

#include <charconv>
#include <climits>
#include <nlohmann/json.hpp>
#include <set>

#include "datasets/class_names.h"
#include "datasets/convert/check/identifiers.h"
#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/report.h"
#include "datasets/name_list.h"
#include "datasets/parallel.h"
#include "engine/io/checksum.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns a path as a table would spell it.
std::string spelled_path(const std::string& path) { return normalized_name(trimmed(as_utf8(path))); }

/// Returns true if the first value of a column is named like an image file.
bool holds_paths(const Table& table, size_t column) {
  if (table.columns[column] == "label" && table.find({kClassesColumn})) return false;
  const auto first =
      std::ranges::find_if(table.rows, [&](const auto& row) { return !cell_value(row[column]).empty(); });
  return first != table.rows.end() && has_image_suffix((*first)[column]);
}

/// Returns the column of the masks: by its usual name, or else one of paths with a name such as "seg" or MONAI's
/// "label".
std::optional<size_t> mask_column(const Table& table) {
  if (const auto named = table.find({"mask", "mask_file_name", "mask_path", "mask_file"})) return named;
  for (size_t column = 0; column < table.columns.size(); ++column)
    if (names_masks(table.columns[column]) && holds_paths(table, column)) return column;
  return std::nullopt;
}

/// Returns the column of the conditions, if it holds paths; in other tables, a condition is a diagnosis.
std::optional<size_t> condition_column(const Table& table) {
  const auto named = table.find({"condition", "condition_file_name", "conditioning_image", "conditioning_file_name"});
  return named && holds_paths(table, *named) ? named : std::nullopt;
}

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

constexpr const char* kAttributeSuffix = "_attribute";  // appended to an attribute with a reserved name, like "split"
constexpr const char* kSharedGroup = "its group is in several splits";
constexpr std::string_view kDicomGroup = "dicom-";  // precedes ImageHeader::patient, in hexadecimal

/// Returns a hash of the row's group, or 0 if it has none. Different spellings of an ID, such as "007" and "7", get the
/// same hash: for a split, merging two patients is safer than dividing one between training and test.
uint64_t group_key(const IndexRow& row) {
  // A group that read_dicom_patients() has written already is a hash, with 16 hexadecimal digits.
  if (row.group.starts_with(kDicomGroup) && row.group.size() == kDicomGroup.size() + 16) {
    uint64_t patient = 0;
    const char* const end = std::from_chars(&row.group[kDicomGroup.size()], &row.group.back() + 1, patient, 16).ptr;
    if (*end == '\0') return patient;
  }
  const std::string key = name_key(cell_value(row.group.empty() ? row.guessed_group : row.group));
  return key.empty() ? 0 : checksum64(key.data(), key.size());
}

/// Finds the files that the cells of an index name.
class IndexPaths {
 public:
  IndexPaths(const Table& table, size_t key, const FileTree& tree, bool follows_links)
      : table_(table), tree_(tree), follows_links_(follows_links) {
    has_paths_ = std::ranges::any_of(table.rows, [&](const auto& row) { return !find_path(row[key]).empty(); });
  }

  /// Returns the file in a cell; empty if there is none. If no row has a path, a key such as "17" may name an image.
  std::string find(size_t row, size_t column, bool is_image) {
    const std::string& cell = table_.rows[row][column];
    if (!path_in_tree(cell, tree_)) fail_for_file(table_, row, cell, tree_);
    std::string path = find_path(cell);
    const bool may_be_key = is_image && !has_paths_ && !cell.empty();
    if (may_be_key) {
      const FileFinder::Found found = finder().files(cell);
      if (found.size() > 1)
        fail(ErrorCode::kData, "{} in {} may be {} or {}; write its whole path", cell, table_.place(row),
             paths_[found[0]], paths_[found[1]]);
      if (!found.empty()) path = paths_[found[0]];
    }
    if (!path.empty() && must_check_links() && leaves_folder(tree_.prefix + path, tree_.prefix))
      fail(ErrorCode::kData, "{} in {} leaves the dataset's folder by a link; if that is meant, pass --follow-links",
           cell, table_.place(row));
    return path;
  }

  /// Returns a canonical path, to detect two paths that name the same file. With --follow-links or in a listed tree,
  /// only links to folders are resolved, because distinct files with equal contents may link to one target.
  std::string identity(const std::string& path) const {
    std::error_code error;  // is set for a member of an archive
    const fs::path file = tree_.prefix + path;
    const fs::path real = must_check_links() ? fs::canonical(file, error)
                                             : fs::canonical(file.parent_path() / ".", error) / file.filename();
    return error || path.empty() ? path : real.string();
  }

 private:
  /// Returns true for a folder whose files were not listed; see unlisted_folder().
  bool is_unlisted() const { return tree_.files.empty(); }
  bool must_check_links() const { return is_unlisted() && !follows_links_; }

  /// Returns the file whose path is in `cell`; empty if there is none.
  std::string find_path(const std::string& cell) {
    const std::string path = path_in_tree(cell, tree_).value_or("");
    if (is_unlisted()) {
      std::error_code ignored;
      if (fs::is_regular_file(tree_.prefix + path, ignored)) return path;
      // Only a path beyond ASCII may be spelled differently on disk, and so is worth listing the folder.
      const bool is_ascii = std::ranges::all_of(path, [](unsigned char c) { return c < 0x80; });
      if (is_ascii) return {};
    }
    const FileFinder::Found found = finder().at(path);
    return found.size() == 1 ? paths_[found[0]] : "";
  }

  /// Returns the FileFinder of the tree, which is built at the first call.
  const FileFinder& finder() {
    if (finder_) return *finder_;
    for (const auto& file : is_unlisted() ? open_file_tree(tree_.prefix + ".").files : tree_.files)
      paths_.push_back(file.path);
    return finder_.emplace(paths_, fs::path(table_.name).filename());
  }

  const Table& table_;
  const FileTree& tree_;
  const bool follows_links_;
  bool has_paths_ = false;
  std::vector<std::string> paths_;
  std::optional<FileFinder> finder_;
};

/// Maps the name of each attribute column to the name that index_text() writes. Reserved names get kAttributeSuffix.
std::map<std::string, std::string> attribute_columns(const Index& index) {
  const bool has_labels = index.has(&IndexRow::label);
  std::map<std::string, std::string> names;
  for (const IndexRow& row : index.rows)
    for (const auto& [name, cell] : row.attribute_cells) names.emplace(name, name);
  for (auto& [name, written] : names) {
    const std::string key = name_key(name);
    const bool is_reserved = is_among(key, {"mask", "condition", "group", "split", "site", "root", "doubt"}) ||
                             (key == "label" && has_labels);
    if (is_reserved) written += kAttributeSuffix;
  }
  return names;
}

/// Parses the first non-empty JSON list of names in the column `name`. Returns no names if the column is missing.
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

/// Returns the class names as a JSON list if they could not be recovered from the label column alone, and else "". This
/// happens for a class without images, and for names such as NA or 0.5 that would be read as missing or as numbers.
std::string classes_to_keep(const Index& index) {
  std::set<std::string> labels;
  const std::vector<Lack> omissions = index.omissions();
  for (size_t i = 0; i < omissions.size(); ++i)
    if (omissions[i] == Lack::kNothing && !index.rows[i].label.empty()) labels.insert(index.rows[i].label);
  const std::vector<std::string> sorted = sorted_class_names(labels);
  const std::vector<std::string>& names = index.class_names.empty() ? sorted : index.class_names;
  const auto is_plain = [](const std::string& name) {
    return cell_value(name) == name && name.find_first_of(".,;|[\r\n") == name.npos;
  };
  return labels.empty() || (names == sorted && std::ranges::all_of(names, is_plain)) ? "" : json_text(names);
}

/// Returns true if the class names of `index` are distinct and include the label of every row that is not left out.
bool lists_its_classes(const Index& index) {
  const std::set known(index.class_names.begin(), index.class_names.end());
  const std::vector<Lack> omissions = index.omissions();
  for (size_t i = 0; i < omissions.size(); ++i)
    if (const std::string& label = index.rows[i].label;
        omissions[i] == Lack::kNothing && !label.empty() && !known.contains(label))
      return false;
  return known.size() == index.class_names.size();
}

/// Returns the names of all attributes. Throws Error(kData) if there are too many.
std::vector<std::string> attribute_names_of(const Index& index) {
  std::set<std::string> names;
  for (const IndexRow& row : index.rows)
    if (row.attributes)
      for (const auto& [name, value] : *row.attributes) names.insert(name);
  if (std::ssize(names) > kMaxAttributes)
    fail(ErrorCode::kData,
         "expected at most {} attributes in {}, found {}, such as \"{}\"; choose columns with --attributes",
         kMaxAttributes, index.tree.name, names.size(), *names.begin());
  return {names.begin(), names.end()};
}

/// Returns the same text for all spellings of a split, such as "val" and "validation": its first two letters.
std::string split_initials(const std::string& split) { return split.substr(0, 2); }

/// Returns the key under which FileFinder lists a file that is named by a number, whatever its leading zeros. The line
/// break keeps such keys apart from paths.
std::string unpadded_number_key(const std::string& number) { return "\n" + name_key(number); }

/// Returns the folder in which the cells of `table` may name files by the end of their `paths`: the folder that is
/// named like the table, or else the table's own folder, or else "" for the whole tree, whichever first has files.
std::string search_scope_of(const std::string& table, const std::vector<std::string>& paths) {
  const std::string named_like_table = table.substr(0, table.rfind('.')) + "/";
  const std::string own_folder = table.substr(0, table.rfind('/') + 1);
  for (const std::string& folder : {named_like_table, own_folder})
    if (std::ranges::any_of(paths, [&](const std::string& path) { return path.starts_with(folder); })) return folder;
  return "";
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

const char* lack_text(Lack lack) {
  return std::array{"",
                    "without a split",
                    "without a mask",
                    "without a condition",
                    "without a label",
                    "with a missing attribute",
                    "without a site",
                    "without a row"}[static_cast<int>(lack)];
}

std::vector<std::string*> IndexRow::files() {
  std::vector<std::string*> paths{&file, &mask, &condition};
  for (std::string& path : contrasts) paths.push_back(&path);
  std::erase_if(paths, [](const std::string* path) { return path->empty(); });
  return paths;
}

Paths Index::files() const {
  Paths paths;
  for (const IndexRow& row : rows) paths.push_back(row.file);
  return paths;
}

std::vector<Lack> Index::omissions() const {
  std::vector<Lack> lacks(rows.size(), Lack::kNothing);
  // Leaves out the rows that lack a value which other rows have. Unless the value `is_essential`, it is required only
  // if training rows have it, and the held-out split may lack it altogether.
  const auto require = [&](Lack lack, bool is_essential, const auto& has_value) {
    bool in_training = false;
    bool in_held_out = false;
    for (size_t i = 0; i < rows.size(); ++i) {
      if (lacks[i] != Lack::kNothing || !has_value(rows[i])) continue;
      if (is_held_out(rows[i].split))
        in_held_out = true;
      else
        in_training = true;
    }
    for (size_t i = 0; i < rows.size(); ++i) {
      if (lacks[i] != Lack::kNothing || has_value(rows[i])) continue;
      const bool in_own_split = is_held_out(rows[i].split) ? in_held_out : in_training;
      const bool is_required = is_essential ? in_training || in_held_out : in_training && in_own_split;
      if (is_required) lacks[i] = lack;
    }
  };
  require(Lack::kSplit, /*is_essential=*/false, [](const IndexRow& row) { return !row.split.empty(); });
  require(Lack::kMask, /*is_essential=*/true, [](const IndexRow& row) { return !row.mask.empty(); });
  require(Lack::kCondition, /*is_essential=*/true, [](const IndexRow& row) { return !row.condition.empty(); });
  require(Lack::kLabel, /*is_essential=*/false, [](const IndexRow& row) { return !row.label.empty(); });
  require(Lack::kAttribute, /*is_essential=*/false, [](const IndexRow& row) { return row.attributes.has_value(); });
  require(Lack::kSite, /*is_essential=*/false, [](const IndexRow& row) { return !row.site.empty(); });
  return lacks;
}

std::string Index::layout_name() const {
  std::set<Layout::Kind> kinds = layouts;
  if (has(&IndexRow::mask)) kinds.insert(Layout::kMasks);
  if (has(&IndexRow::condition)) kinds.insert(Layout::kConditions);
  if (kinds.empty()) kinds.insert(Layout::kFlat);
  const std::vector<Lack> lacks = omissions();
  for (size_t i = 0; i < rows.size(); ++i)
    if (lacks[i] == Lack::kNothing && is_held_out(rows[i].split)) kinds.insert(Layout::kSplits);
  std::vector<std::string> names;
  for (const Layout::Kind kind : kinds) names.push_back(kLayoutNames[kind]);
  return fmt::format("{}", fmt::join(names, " + "));
}

FileFinder::FileFinder(const std::vector<std::string>& paths, const std::string& table)
    : folder_("/" + spelled_path(table.substr(0, table.rfind('/') + 1))) {
  const std::string table_folder = table.substr(0, table.rfind('/') + 1);
  const std::string scope = search_scope_of(table, paths);
  for (int32_t i = 0; i < std::ssize(paths); ++i) {
    if (!scope.empty() && !paths[i].starts_with(table_folder)) continue;
    const auto add_to = [i](Found& found) {
      if (found.empty() || found.back() != i) found.push_back(i);
    };
    const auto register_as = [&](const std::string& name) {
      const std::string stem(without_image_suffix(name));
      add_to(files_[name]);
      add_to(files_[stem]);
      if (is_numeric_class(stem)) add_to(files_[unpadded_number_key(stem)]);
    };
    const std::string path = "/" + spelled_path(paths[i]);
    register_as(path);
    if (!paths[i].starts_with(scope)) continue;
    // Inside the scope, "/a/b/7.png" is also found as "a/b/7.png", "b/7.png" and "7.png", and in the folders a and b.
    for (size_t slash = 0; slash != path.npos; slash = path.find('/', slash + 1)) {
      const std::string rest = path.substr(slash + 1);
      register_as(rest);
      const size_t folder_end = rest.find('/');
      if (folder_end != rest.npos) add_to(folders_[name_key(rest.substr(0, folder_end))]);
    }
  }
}

FileFinder::Found FileFinder::at(const std::string& path) const {
  const auto found = files_.find(fs::path(folder_ + normalized_name(path)).lexically_normal());
  return found == files_.end() ? Found() : found->second;
}

FileFinder::Found FileFinder::files(std::string cell) const {
  if (cell.empty() || cell.size() > PATH_MAX) return {};
  std::ranges::replace(cell, '\\', '/');
  cell = fs::path(normalized_name(cell)).lexically_normal();
  if (!files_.contains(cell.substr(cell.rfind('/') + 1)))  // The images may have been converted.
    cell.resize(without_image_suffix(cell).size());
  if (Found exact = at(cell); !exact.empty()) return exact;
  for (const std::string& name : {cell, unpadded_number_key(cell)})  // A spreadsheet makes 7 or 7.0 of 007.
    if (const auto found = files_.find(name); found != files_.end()) return found->second;
  for (size_t slash = cell.find('/'); slash != cell.npos; slash = cell.find('/', slash + 1))
    if (Found rest = at(cell.substr(slash + 1)); !rest.empty()) return rest;  // It begins above the table's folder.
  return {};
}

FileFinder::Found FileFinder::folder(const std::string& cell) const {
  const auto found = folders_.find(name_key(cell));
  return found == folders_.end() ? Found() : found->second;
}

TableColumns::TableColumns(Table& table, const std::vector<size_t>& files, const std::string& label_name,
                           const ReadOptions& options, bool is_index)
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

void TableColumns::choose_group(const ReadOptions& options, bool is_index) {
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

void TableColumns::choose_label_and_attributes(Table& table, const std::string& label_name, const ReadOptions& options,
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

void TableColumns::check_published_columns(size_t original_columns, const ReadOptions& options) const {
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

void TableColumns::note_choices(size_t original_columns, const ReadOptions& options, bool is_index) {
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
  if (key && options.group_column.empty() && table_.columns[*key] != "group")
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

std::string site_name(const std::string& text) {
  std::string name;
  for (const unsigned char c : text)
    name += c < ' ' || c == '/' || (c == '.' && name.empty()) ? fmt::format("%{:02X}", c) : std::string(1, c);
  return name;
}

bool is_index_file(const fs::path& path) { return is_table_name(path.string()) && !fs::is_directory(path); }

Table read_table(const FileTree& tree, const std::string& path, bool keeps_ragged) {
  const FileBytes file = tree.read(path, SIZE_MAX);
  return parse_table({reinterpret_cast<const char*>(file.bytes.data()), file.bytes.size()}, tree.prefix + path,
                     keeps_ragged);
}

size_t file_column(const Table& table) {
  if (const auto named = table.find({"file_name", "filename", "file", "file_path", "filepath", "path", "image_path"}))
    return *named;
  for (size_t column = 0; column < table.columns.size(); ++column)
    if (has_image_suffix(table.columns[column]))
      fail(ErrorCode::kData,
           "expected a header in row 1 of {}, found {:.300}; add a row with file_name above the images", table.name,
           table.columns[column]);
  for (size_t column = 0; column < table.columns.size(); ++column)
    if (holds_paths(table, column) && !names_masks(table.columns[column])) return column;
  const std::optional<size_t> key = table.find({"image", "image_id", "id"});
  return key ? *key : table.require("file_name");
}

FileTree open_root(const Table& table, const ReadOptions& options) {
  const fs::path folder = fs::path(table.name).parent_path();
  fs::path root = options.root.empty() ? folder : fs::path(options.root);
  if (const std::optional<size_t> column = table.find({"root"});
      column && !table.rows.empty() && options.root.empty()) {
    for (size_t i = 0; i < table.rows.size(); ++i)
      if (table.rows[i][*column] != table.rows[0][*column])
        fail(ErrorCode::kData, "expected the root {} in {} as in the first row, found \"{}\"; an index has one root",
             table.rows[0][*column], table.place(i), table.rows[i][*column]);
    root /= table.rows[0][*column];
    if (leaves_folder(root, folder))
      fail(ErrorCode::kData, "the column root of {} leaves the table's folder; if its images are there, pass --root {}",
           table.name, shell_quote(fs::weakly_canonical(root)));
  }
  if (!root.empty() && !fs::is_directory(root) && !is_zip_or_tar(root))
    fail(ErrorCode::kData, "expected the images of {} in {}, which is no folder or archive; pass their place as --root",
         table.name, root.string());
  FileTree tree = is_zip_or_tar(root) ? open_file_tree(root) : unlisted_folder(root);
  tree.name = table.name;
  if (tree.files.empty())  // parse_index() checks the files that cells name, but not a dataset.json beside them.
    tree.read = [read = tree.read, root, options](const std::string& path, size_t limit) {
      if (is_table_name(path)) check_link(root / path, root, options);
      return read(path, limit);
    };
  return tree;
}

std::optional<std::string> path_in_tree(std::string cell, const FileTree& tree) {
  // A backslash separates folders on Windows, but here it may be part of a name.
  if (std::error_code ignored; cell.find('\\') != cell.npos && !fs::is_regular_file(tree.prefix + cell, ignored))
    std::ranges::replace(cell, '\\', '/');
  fs::path path = fs::path(cell).lexically_normal();
  if (path.is_absolute()) path = path.lexically_relative(fs::absolute(tree.prefix + ".").lexically_normal());
  if (cell.find(":/") == 1 || (!path.empty() && *path.begin() == "..")) return std::nullopt;
  return path;
}

void fail_for_file(const Table& table, size_t row, const std::string& cell, const FileTree& tree) {
  const std::string folder = tree.prefix.empty() ? "./" : tree.prefix;
  if (!path_in_tree(cell, tree))
    fail(ErrorCode::kData,
         "{:.300} in {} leaves the dataset's folder {}; write a path inside it, or pass the folder at which the paths "
         "begin as --root",
         cell, table.place(row), folder);
  fail(ErrorCode::kData,
       "there is no file \"{:.300}\" in {}, which {} names; correct or remove the row, or pass --skip-bad", cell,
       folder, table.place(row));
}

namespace {

/// Warns if --labels or --attributes name another table than the index, which is then not read.
void warn_about_other_tables(const Table& table, const ReadOptions& options) {
  for (const std::string& flag : {options.labels, options.attributes})
    if (const fs::path file = flag.substr(0, column_colon(flag));
        is_table_name(file.string()) && file.filename() != fs::path(table.name).filename())
      log_warning("warning: {} is not read, because {} is a table itself; copy the column into it", file.string(),
                  table.name);
}

/// Holds the columns of an index that name files, or that only describe the index itself.
struct ReservedColumns {
  std::vector<size_t> images;  ///< the image, and then its further contrasts
  std::optional<size_t> mask;
  std::optional<size_t> condition;
  std::optional<size_t> doubt;
  std::vector<size_t> all;  ///< the image first
};

/// Finds the reserved columns of an index. Throws Error(kData) if it has no column of images, or no rows.
ReservedColumns find_reserved_columns(const Table& table) {
  std::vector<size_t> images{file_column(table)};
  if (table.rows.empty())
    fail(ErrorCode::kData, "expected a row for each image in {}, found only a header", table.name);
  while (const auto contrast = table.find({fmt::format("file_name_{}", images.size() + 1)}))
    images.push_back(*contrast);
  ReservedColumns reserved{.images = images,
                           .mask = mask_column(table),
                           .condition = condition_column(table),
                           .doubt = table.find({"doubt"}),
                           .all = images};
  for (const std::optional<size_t> column : {reserved.mask, reserved.condition, reserved.doubt, table.find({"root"}),
                                             table.find({kClassesColumn}), table.find({kAttributesColumn})})
    if (column) reserved.all.push_back(*column);
  return reserved;
}

/// Resolves the files of the rows of an index, and checks that none is named twice.
class RowFileResolver {
 public:
  /// Keeps references to all arguments.
  RowFileResolver(const Table& table, const ReservedColumns& columns, const ReadOptions& options, Index& index)
      : table_(table),
        columns_(columns),
        options_(options),
        index_(index),
        paths_(table, columns.images[0], index.tree, options.follow_links) {}

  /// Sets the files of `row` from row `i` of the table. Returns false if one is missing and the row is skipped.
  bool resolve(size_t i, IndexRow& row) {
    const auto is_filled = [&](std::optional<size_t> column) {
      return column && !cell_value(table_.rows[i][*column]).empty();
    };
    bool is_complete = true;
    const auto file_in = [&](size_t column) {
      const std::string& cell = table_.rows[i][column];
      const std::string path = paths_.find(i, column, /*is_image=*/column == columns_.images[0]);
      if (path.empty()) {
        if (!options_.skip_bad) fail_for_file(table_, i, cell, index_.tree);
        if (is_complete) index_.skip(cell, "does not exist");
        is_complete = false;
      }
      check_named_once(path, i, column);
      return path;
    };
    row.file = file_in(columns_.images[0]);
    for (size_t c = 1; c < columns_.images.size(); ++c) row.contrasts.push_back(file_in(columns_.images[c]));
    if (options_.masks != "none" && is_filled(columns_.mask)) row.mask = file_in(*columns_.mask);
    if (is_filled(columns_.condition)) row.condition = file_in(*columns_.condition);
    return is_complete;
  }

 private:
  /// Throws Error(kData) if an earlier cell names the same file. Images may share a mask, but no image is a mask.
  void check_named_once(const std::string& path, size_t i, size_t column) {
    const auto [first, is_new] = first_rows_.emplace(paths_.identity(path), i);
    if (is_new || path.empty()) return;
    const size_t first_row = first->second;
    const bool is_shared_mask = column == columns_.mask && first_row != i &&
                                first->first == paths_.identity(paths_.find(first_row, column, /*is_image=*/false));
    if (!is_shared_mask)
      fail(ErrorCode::kData, "{} is named twice, in row {} and in {}; keep one", path, table_.numbers[first_row],
           table_.place(i));
  }

  const Table& table_;
  const ReservedColumns& columns_;
  const ReadOptions& options_;
  Index& index_;
  IndexPaths paths_;
  std::unordered_map<std::string, size_t> first_rows_;  // by file
};

/// Checks that all rows of a group, such as a patient, are in the same split.
class GroupSplitChecker {
 public:
  /// Keeps a reference to `table`.
  explicit GroupSplitChecker(const Table& table) : table_(table) {}

  /// Throws Error(kData) if `row`, which is row `i` of the table, is in another split than the first row of its group.
  void check(size_t i, const IndexRow& row) {
    if (row.group.empty() || row.split.empty()) return;
    const FirstRow& first = first_rows_.try_emplace(group_key(row), FirstRow{i, row.split}).first->second;
    if (split_initials(first.split) != split_initials(row.split))
      fail(ErrorCode::kData, "the group \"{}\" is in the split {} in row {}, but in {} in {}; move it to one split",
           row.group, first.split, table_.numbers[first.index], row.split, table_.place(i));
  }

 private:
  struct FirstRow {
    size_t index;
    std::string split;
  };
  const Table& table_;
  std::map<uint64_t, FirstRow> first_rows_;  // by group_key()
};

}  // namespace

Index parse_index(Table table, FileTree tree, const ReadOptions& options) {
  warn_about_other_tables(table, options);
  const ReservedColumns reserved = find_reserved_columns(table);
  const bool may_list_classes = table.find({"label"}) && table.class_names.empty() && options.labels.empty();
  if (may_list_classes) table.class_names = listed_names(table, kClassesColumn);
  const std::string label_column = columns_after_file(options.labels);
  const TableColumns columns(table, reserved.all, label_column, options, /*is_index=*/true);
  Index index{.tree = std::move(tree),
              .class_names = table.class_names,
              .findings = columns.findings,
              .layouts = {Layout::kTable},
              .groups_are_given = true};
  RowFileResolver files(table, reserved, options, index);
  GroupSplitChecker groups(table);
  for (size_t i = 0; i < table.rows.size(); ++i) {
    const std::vector<std::string>& cells = table.rows[i];
    IndexRow row = columns.read(i);
    const bool is_complete = files.resolve(i, row);
    const bool has_unknown_split = columns.split && row.split.empty() && !cell_value(cells[*columns.split]).empty();
    if (has_unknown_split)
      fail(ErrorCode::kData, "expected the split train, val or test in {}, found \"{:.100}\"", table.place(i),
           cells[*columns.split]);
    // A patient in two splits is an error, unless mark_doubtful_rows() has marked the row; that gives only a warning.
    const bool may_span_splits = reserved.doubt && cells[*reserved.doubt] == kSharedGroup;
    if (!may_span_splits) groups.check(i, row);
    if (is_complete) index.rows.push_back(std::move(row));
  }
  if (may_list_classes && !lists_its_classes(index)) index.class_names.clear();  // Somebody has changed the labels.
  return index;
}

void read_dicom_patients(Index& index) {
  const FileTree& tree = index.tree;
  std::vector<uint64_t> patients(index.rows.size());
  ParallelPass("reading the patients in " + tree.name, std::ssize(patients)).run(std::ssize(patients), [&](int64_t i) {
    const IndexRow& row = index.rows[i];
    try {
      if ((row.group.empty() || !index.groups_are_given) &&
          image_format(tree.read(row.file, kFormatPrefix).bytes) == "DICOM")
        patients[i] = read_image_header(tree.read(row.file, SIZE_MAX).bytes, row.file).patient;
    } catch (const Error& error) {  // Reading the images reports a bad file.
      if (error.code() != ErrorCode::kData) throw;
    }
  });
  const std::set distinct(patients.begin(), patients.end());
  const size_t known_patients = distinct.size() - distinct.count(0);  // 0 stands for a file without a PatientID.
  if (known_patients == 1)
    return index.findings.push_back({Finding::kLayout,
                                     "The files have only one PatientID, which may be a placeholder; to keep patients "
                                     "together, name them in a column group"});
  for (size_t i = 0; i < patients.size(); ++i) {
    if (patients[i] == 0) continue;
    index.rows[i].group = fmt::format("{}{:016x}", kDicomGroup, patients[i]);
    index.rows[i].guessed_group.clear();
  }
}

void mark_doubtful_rows(Index& index) {
  std::map<uint64_t, std::set<std::string>> splits;  // by group
  for (const IndexRow& row : index.rows)
    if (!row.group.empty() && !row.split.empty()) splits[group_key(row)].insert(split_initials(row.split));
  const std::vector<Lack> omissions = index.omissions();
  for (size_t i = 0; i < index.rows.size(); ++i) {
    IndexRow& row = index.rows[i];
    if (splits[group_key(row)].size() > 1)
      row.doubt = kSharedGroup;
    else if (row.doubt.empty())
      row.doubt = lack_text(omissions[i]);
  }
}

std::string index_text(const Index& index, const std::string& folder, const std::string& root) {
  std::vector<std::string> lines(index.rows.size() + 1);
  // Appends a column with the cells cell_of(row), unless all of them are empty.
  const auto add_column = [&](const std::string& name, const auto& cell_of) {
    const auto append = [](std::string& line, const std::string& cell) {
      line += (line.empty() ? "" : ",") + csv_cell(cell);
    };
    if (std::ranges::all_of(index.rows, [&](const IndexRow& row) { return cell_of(row).empty(); })) return;
    append(lines[0], name);
    for (size_t i = 0; i < index.rows.size(); ++i) append(lines[i + 1], cell_of(index.rows[i]));
  };
  const auto path = [&](const std::string& file) {
    if (file.empty()) return file;
    const char* const guard = (folder + file).starts_with(' ') ? "./" : "";  // Reading trims leading spaces.
    return guard + folder + file;
  };
  add_column("file_name", [&](const IndexRow& row) { return path(row.file); });
  size_t contrasts = 0;
  for (const IndexRow& row : index.rows) contrasts = std::max(contrasts, row.contrasts.size());
  for (size_t c = 0; c < contrasts; ++c)
    add_column(fmt::format("file_name_{}", c + 2),
               [&](const IndexRow& row) { return c < row.contrasts.size() ? path(row.contrasts[c]) : ""; });
  add_column("mask", [&](const IndexRow& row) { return path(row.mask); });
  add_column("condition", [&](const IndexRow& row) { return path(row.condition); });
  for (const auto& [name, member] : {std::pair{"label", &IndexRow::label},
                                     {"group", &IndexRow::group},
                                     {"guessed_group", &IndexRow::guessed_group},
                                     {"split", &IndexRow::split},
                                     {"site", &IndexRow::site}})
    add_column(name, std::mem_fn(member));
  const std::map<std::string, std::string> attributes = attribute_columns(index);
  for (const auto& attribute : attributes) {
    const std::string& name = attribute.first;
    const std::string& written_name = attribute.second;
    add_column(written_name, [&](const IndexRow& row) {
      return row.attribute_cells.contains(name) ? row.attribute_cells.at(name) : "NA";
    });
  }
  add_column("doubt", std::mem_fn(&IndexRow::doubt));

  // The last columns describe the whole index, and repeat one value in each row.
  add_column("root", [&](const IndexRow&) { return root; });
  nlohmann::json attribute_names;
  for (const auto& [name, written_name] : attributes) attribute_names.push_back(name);
  const std::string attribute_list = attribute_names.empty() ? "" : json_text(attribute_names);
  add_column(kAttributesColumn, [&](const IndexRow&) { return attribute_list; });
  const std::string class_list = classes_to_keep(index);
  const bool is_too_long_to_repeat = class_list.size() >= 100;
  add_column(kClassesColumn, [&](const IndexRow& row) {
    const bool is_first_row = &row == index.rows.data();
    return is_first_row || !is_too_long_to_repeat ? class_list : "";
  });
  return fmt::format("{}\n", fmt::join(lines, "\n"));
}

namespace {

/// Throws Error(kData) if more than 5% of the rows of `index` would be left out for a blank attribute.
void check_few_blank_attributes(const Index& index, const std::vector<Lack>& omissions) {
  if (const size_t blank = std::ranges::count(omissions, Lack::kAttribute); blank > 1 && 20 * blank > omissions.size())
    fail(ErrorCode::kData,
         "expected attributes for the images of {}, but {} of {} have a blank cell, such as {}; fill the cells (with 0 "
         "if a blank means no), choose other columns with --attributes, or pass --skip-bad to leave these images out",
         index.tree.name, blank, omissions.size(),
         index.rows[std::ranges::find(omissions, Lack::kAttribute) - omissions.begin()].file);
}

/// Holds the distinct names in the rows of an index.
struct NamesInRows {
  std::set<std::string> training_labels;
  std::set<std::string> test_labels;
  std::set<std::string> sites;
};

/// Collects the labels and sites of the rows that are not left out.
NamesInRows names_in_kept_rows(const Index& index, const std::vector<Lack>& omissions) {
  NamesInRows names;
  for (size_t i = 0; i < index.rows.size(); ++i) {
    const IndexRow& row = index.rows[i];
    if (omissions[i] != Lack::kNothing) continue;
    if (!row.label.empty()) (is_held_out(row.split) ? names.test_labels : names.training_labels).insert(row.label);
    if (!row.site.empty()) names.sites.insert(row.site);
  }
  return names;
}

/// Returns the classes of both splits in their order; none if the training split has no labels.
std::vector<std::string> ordered_index_classes(const Index& index, const NamesInRows& names) {
  if (names.training_labels.empty()) return {};
  if (!index.class_names.empty()) return index.class_names;
  std::set<std::string> labels = names.training_labels;
  labels.insert(names.test_labels.begin(), names.test_labels.end());
  return sorted_class_names(labels);
}

/// Converts `row` to an entry of `files`, with `prefix` before each path. `numbers` maps class names to labels.
ImageFiles::Entry entry_of_row(IndexRow row, const std::string& prefix, const ImageFiles& files,
                               const std::map<std::string, int32_t>& numbers) {
  ImageFiles::Entry entry{};
  entry.name = prefix + row.file;
  if (!row.mask.empty()) entry.mask = prefix + row.mask;
  if (!row.condition.empty()) entry.condition = prefix + row.condition;
  for (const std::string& path : row.contrasts) entry.contrasts.push_back(prefix + path);
  if (row.attributes)
    for (const std::string& name : files.attribute_names) entry.attributes.push_back((*row.attributes)[name]);
  if (numbers.contains(row.label)) entry.label = numbers.at(row.label);
  entry.group = group_key(row);
  entry.group_is_stated = !row.group.empty();
  if (!row.site.empty()) entry.site = std::ranges::lower_bound(files.site_names, row.site) - files.site_names.begin();
  return entry;
}

/// Adds findings about sites that look alike, images without a group, and labels that only one split has.
void note_uneven_rows(ImageFiles& files, const NamesInRows& names, int64_t ungrouped, const ReadOptions& options) {
  for (const std::string& pair : look_alikes(files.site_names))
    files.findings.push_back(
        {Finding::kDoubtfulLabels,
         fmt::format("{} in column {} are two sites; spell them alike if they are one", pair, options.site_column)});
  if (ungrouped > 0)
    files.findings.push_back({Finding::kLayout, fmt::format("{} images have no {}; each is a group of its own",
                                                            ungrouped, options.group_column)});
  if (!files.test.empty() && names.training_labels.empty() != names.test_labels.empty())
    files.findings.push_back(
        {Finding::kLayout, names.test_labels.empty()
                               ? "The test split has no labels"
                               : "The test split's labels are not used, as the training split has none"});
}

/// Moves tree.read into files.read, which takes paths that include tree.prefix. Reading a file for which the listing
/// has recorded an error, such as a broken link, throws that error.
void hand_over_reader(FileTree& tree, ImageFiles& files) {
  std::map<std::string, std::string> errors;
  for (const FileTree::File& file : tree.files)
    if (!file.error.empty()) errors[tree.prefix + file.path] = file.error;
  files.read = [read = std::move(tree.read), skip = tree.prefix.size(), errors](const std::string& name) {
    if (errors.contains(name)) fail(ErrorCode::kData, "{} {}", name, errors.at(name));
    return read(name.substr(skip), SIZE_MAX);
  };
}

}  // namespace

ImageFiles image_files_of(Index index, const ReadOptions& options) {
  FileTree& tree = index.tree;
  // Report the warnings first, because they may explain an error that is thrown below.
  ReadingReport::add(tree.name, warnings_among(index.findings));
  // A table with only held-out rows, such as one passed to --unseen, is read as a dataset without splits.
  if (std::ranges::all_of(index.rows, is_held_out, &IndexRow::split))
    for (IndexRow& row : index.rows) row.split.clear();
  index.findings.insert(index.findings.begin(), {Finding::kLayoutName, "Layout: " + index.layout_name()});
  const std::vector<Lack> omissions = index.omissions();
  if (!options.skip_bad) check_few_blank_attributes(index, omissions);
  for (size_t i = 0; i < index.rows.size(); ++i) {
    if (omissions[i] == Lack::kNothing) continue;
    index.skip(index.rows[i].file, lack_text(omissions[i]), omissions[i]);
  }

  const NamesInRows names = names_in_kept_rows(index, omissions);
  ImageFiles files{.name = tree.name,
                   .site_names = {names.sites.begin(), names.sites.end()},
                   .skipped = std::move(tree.skipped),
                   .attribute_names = attribute_names_of(index),
                   .groups_are_given = index.groups_are_given,
                   .class_pattern = index.class_pattern};
  files.class_names = ordered_index_classes(index, names);
  std::map<std::string, int32_t> numbers;
  for (const std::string& name : files.class_names) numbers.emplace(name, &name - files.class_names.data());
  int64_t ungrouped = 0;
  for (size_t i = 0; i < index.rows.size(); ++i) {
    if (omissions[i] != Lack::kNothing) continue;
    auto& entries = is_held_out(index.rows[i].split) ? files.test : files.train;
    entries.push_back(entry_of_row(std::move(index.rows[i]), tree.prefix, files, numbers));
    ungrouped += entries.back().group == 0 && !options.group_column.empty();
  }
  if (files.train.empty())
    fail(ErrorCode::kData, "none of the images in {} is left for training{}", tree.name,
         files.skipped.empty() ? "" : "; the last one is " + files.skipped.back().reason);
  // Unreadable files get a placeholder entry, so that decoding reports them together with the other bad files.
  for (const std::string& path : index.unreadable) {
    files.train.push_back(files.train.front());
    files.train.back().name = tree.prefix + path;
  }

  files.findings = std::move(index.findings);
  note_uneven_rows(files, names, ungrouped, options);
  hand_over_reader(tree, files);
  return files;
}

}  // namespace agon
