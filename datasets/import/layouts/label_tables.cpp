// Matches the rows of tables to image files, and takes labels, attributes, groups, sites and splits from their columns.
#include "datasets/import/layouts/label_tables.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <optional>
#include <set>
#include <span>
#include <unordered_map>
#include <unordered_set>

#include "datasets/class_names.h"
#include "datasets/import/layouts/attribute_column.h"
#include "datasets/import/layouts/table.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr size_t kMaxTablesSearched = 16;  // there may be one table per image

using ImageIndices = std::span<const int32_t>;

/// Finds images by the end of their path, with or without suffix, and by the name of a folder above them.
class ImageIndex {
 public:
  /// Describes where a table's rows point: below the folder named like it (train.csv), or else below its own.
  struct Scope {
    std::string folder;  ///< the table's, between slashes
    int32_t begin = 0;   ///< range of images
    int32_t end = INT32_MAX;
  };

  explicit ImageIndex(const std::vector<ListedImage>& images) {
    for (const ListedImage& image : images) paths_.push_back("/" + normalized_name(image.path));
    for (int32_t i = 0; i < std::ssize(paths_); ++i) {
      const std::string_view path = paths_[i];
      for (size_t at = 0;; at = path.find('/', at) + 1) {
        add(files_[path.substr(at)], i);
        add(files_[without_image_suffix(path.substr(at))], i);
        const size_t slash = path.find('/', at);
        if (slash == path.npos) break;
        if (at > 0) add(folders_[path.substr(at, slash - at)], i);
      }
    }
  }

  /// Returns the scope of the table at `path` in the tree.
  Scope scope_of(std::string path) const {
    path = normalized_name(path);
    const std::string folder = "/" + path.substr(0, path.rfind('/') + 1);
    for (const std::string& below : {folder + fs::path(path).stem().string() + "/", folder}) {
      const auto is_below = [&](const std::string& image) { return image.starts_with(below); };
      const auto begin = std::ranges::find_if(paths_, is_below), end = std::find_if_not(begin, paths_.end(), is_below);
      if (begin != end)
        return {folder, static_cast<int32_t>(begin - paths_.begin()), static_cast<int32_t>(end - paths_.begin())};
    }
    return {folder};
  }

  /// Returns the images that a cell may name; several if it is ambiguous.
  ImageIndices files(std::string name, const Scope& scope) const {
    name = normalized_name(name);
    std::ranges::replace(name, '\\', '/');
    const auto is_known = [&] { return files_.contains(std::string_view(name).substr(name.rfind('/') + 1)); };
    if (!is_known()) name.resize(without_image_suffix(name).size());  // the images may have been converted
    if (!is_known()) return {};
    const auto at = [&](const std::string& path) { return find(files_, fs::path(path).lexically_normal(), {}); };
    if (const ImageIndices exact = at(scope.folder + name); !exact.empty()) return exact;
    if (const ImageIndices below = find(files_, fs::path(name).lexically_normal(), scope); !below.empty()) return below;
    // The path may begin above the table's folder.
    for (size_t slash = name.find('/'); slash != name.npos; slash = name.find('/', slash + 1))
      if (const ImageIndices rest = at(scope.folder + name.substr(slash + 1)); !rest.empty()) return rest;
    return {};
  }
  /// Returns the images below the folders called `name`.
  ImageIndices folder(const std::string& name, const Scope& scope) const {
    return find(folders_, normalized_name(name), scope);
  }

 private:
  using ByName = std::unordered_map<std::string_view, std::vector<int32_t>>;

  static void add(std::vector<int32_t>& images, int32_t image) {
    if (images.empty() || images.back() != image) images.push_back(image);
  }
  static ImageIndices find(const ByName& all, const std::string& name, const Scope& scope) {
    const auto found = all.find(name);
    if (found == all.end()) return {};
    return {std::ranges::lower_bound(found->second, scope.begin), std::ranges::lower_bound(found->second, scope.end)};
  }

  std::vector<std::string> paths_;  // with a leading slash, which marks a whole path among the keys
  ByName files_, folders_;
};

/// Holds a table and the images that its rows name.
struct MatchedTable {
  std::string path;  ///< in the tree; empty for a table outside it
  std::string name;  ///< for messages
  Table table;
  size_t key = 0;                    ///< the column that names the images
  std::vector<ImageIndices> images;  ///< [rows], or empty if no column names images
  bool by_folder = false;            ///< `key` names folders, such as patients
  bool has_header = true;

  std::string file_name() const { return ascii_lower(fs::path(name).filename().string()); }
  /// Returns true for the tables of StyleGAN and Hugging Face.
  bool is_standard() const { return file_name() == "dataset.json" || file_name().starts_with("metadata."); }
  std::string column_list() const {
    constexpr size_t kShown = 50;
    return format_list({table.columns.begin(), table.columns.begin() + std::min(table.columns.size(), kShown)});
  }
  /// Returns the first of `names` that is a column, ignoring case.
  std::optional<size_t> find(const std::vector<std::string>& names) const {
    for (const std::string& wanted : names) {
      auto found = std::ranges::find(table.columns, wanted);
      if (found == table.columns.end()) found = std::ranges::find(table.columns, name_key(wanted), name_key);
      if (found != table.columns.end()) return found - table.columns.begin();
    }
    return std::nullopt;
  }
  /// Returns the column called `wanted`, or nullopt if that is empty. Throws Error(kData) if there is none.
  std::optional<size_t> require(const std::string& wanted) const {
    if (wanted.empty()) return std::nullopt;
    if (const auto column = find({wanted})) return column;
    fail(ErrorCode::kData, "there is no column \"{}\" in {}; did you mean \"{}\"? It has {}", wanted, name,
         nearest(wanted, table.columns), column_list());
  }
  /// Returns the column of the labels, if it is obvious.
  std::optional<size_t> obvious_label() const {
    const auto named = find({"label", "labels", "class", "class_name", "category", "target", "diagnosis", "dx"});
    if (named && named != key) return named;
    if (table.columns.size() == 2 && (!has_header || file_name().find("label") != std::string::npos)) return 1 - key;
    return std::nullopt;
  }
};

/// Finds the column that names the most images or folders, other than the column `label`.
void match_rows(const ImageIndex& index, const std::string& label, MatchedTable& matched) {
  Table& table = matched.table;
  const ImageIndex::Scope scope = index.scope_of(matched.path);
  const auto find = [&](const std::string& cell, bool by_folder) {
    return by_folder ? index.folder(cell, scope) : index.files(cell, scope);
  };
  const std::optional<size_t> label_column = label.empty() ? std::nullopt : matched.find({label});
  size_t best = 0;
  for (const bool by_folder : {false, true}) {
    for (size_t column = 0; column < table.columns.size(); ++column) {
      if (column == label_column) continue;
      std::vector<ImageIndices> images;
      std::unordered_set<int32_t> distinct;
      for (const std::vector<std::string>& row : table.rows)
        if (!images.emplace_back(find(row[column], by_folder)).empty()) distinct.insert(images.back().front());
      if (distinct.empty()) continue;
      // Files may be numbered like the rows or the patients, so the column's name breaks ties.
      const auto mentions = [name = ascii_lower(table.columns[column])](const char* word) {
        return name.find(word) != name.npos;
      };
      const bool names_files = std::ranges::any_of(std::array{"file", "image", "img", "path"}, mentions);
      const size_t score = 8 * distinct.size() + 4 * names_files + 2 * mentions("id") + !by_folder;
      if (score <= best) continue;
      best = score;
      matched.key = column;
      matched.images = std::move(images);
      matched.by_folder = by_folder;
    }
  }
  if (best == 0) return;
  const ImageIndices first = find(table.columns[matched.key], matched.by_folder);
  if (first.empty()) return;
  matched.has_header = false;  // the first line is a row
  matched.images.insert(matched.images.begin(), first);
  table.rows.insert(table.rows.begin(), table.columns);
  for (size_t column = 0; column < table.columns.size(); ++column) table.columns[column] = std::to_string(column + 1);
}

/// Returns `cell` as a site's name, which must be a visible file name. Escapes like a URL.
std::string site_name(const std::string& cell) {
  std::string name;
  for (const unsigned char c : utf8_text(cell))
    name += c < ' ' || c == '/' || (c == '.' && name.empty()) ? fmt::format("%{:02X}", c) : std::string(1, c);
  return name;
}

/// Holds the parts of ReadOptions::labels, and the other columns that the user named.
struct TableRequest {
  std::string file, label, group, site;
  bool wants_labels = true;
  bool wants_attributes = true;
  std::vector<std::string> attributes = {};

  bool has_columns() const { return !(label + group + site).empty() || !attributes.empty(); }
  bool is_explicit() const { return !file.empty() || has_columns(); }
};

/// Returns the files of the tree that `file` names, as a path of the file system or as the end of a path in the tree.
std::vector<std::string> tables_named(const std::string& file, const FileTree& tree, const Listing& listing) {
  std::error_code ignored;
  const bool exists = fs::is_regular_file(file, ignored);
  std::vector<std::string> paths;
  for (const std::string& path : listing.other_files)
    if (exists ? fs::equivalent(file, tree.prefix + path, ignored) : ("/" + path).ends_with("/" + file))
      paths.push_back(path);
  if (exists && paths.empty()) return {""};
  return paths;
}

TableRequest table_request(const ReadOptions& options, const FileTree& tree, const Listing& listing) {
  TableRequest request{.group = options.group_column, .site = options.site_column};
  request.wants_attributes = options.attributes != "none";
  if (const size_t colon = options.attributes.rfind(':'); request.wants_attributes) {
    request.attributes = split_list(options.attributes.substr(colon + 1));
    if (colon != std::string::npos) request.file = options.attributes.substr(0, colon);
    if (!request.file.empty() && tables_named(request.file, tree, listing).empty())
      fail(ErrorCode::kData, "--attributes is {}, but there is no file {} in the current folder or in {}",
           options.attributes, request.file, tree.name);
  }
  const std::string& text = options.labels;
  request.wants_labels = text != "none" && text != "folders" && !text.starts_with("folders:");
  if (!request.wants_labels || text.empty()) return request;
  for (size_t colon = text.size(); colon != 0 && colon != text.npos; colon = text.rfind(':', colon - 1))
    if (!tables_named(text.substr(0, colon), tree, listing).empty()) {
      request.file = text.substr(0, colon);
      request.label = text.substr(std::min(colon + 1, text.size()));
      return request;
    }
  if (const std::string file = text.substr(0, text.rfind(':')); is_table_name(file) || file.ends_with(".json"))
    fail(ErrorCode::kData, "--labels is {}, but there is no file {} in the current folder or in {}", text, file,
         tree.name);
  request.label = text.substr(text.starts_with(':'));
  return request;
}

/// Collects the values that the rows of tables give to each image.
class RowValues {
 public:
  RowValues(const FileTree& tree, const TableRequest& request, bool skip_bad, const Listing& listing)
      : tree_(tree), request_(request), skip_bad_(skip_bad), listing_(listing), rows_(listing.images.size()) {}

  /// Adds the rows of a table. Throws Error(kData) if a column is missing, or a row is ambiguous or contradictory.
  void add(const MatchedTable& matched) {
    std::optional<size_t> label = matched.require(request_.label);
    const auto group = matched.require(request_.group), site = matched.require(request_.site);
    if (!label && request_.wants_labels && matched.obvious_label() != group && matched.obvious_label() != site)
      label = matched.obvious_label();
    std::vector<AttributeColumn> attributes;
    std::vector<std::string> attribute_columns;
    bool labels_are_attributes = false;
    const auto add_attributes = [&](size_t column) {
      labels_are_attributes |= label.value_or(SIZE_MAX) == column;
      if (!request_.wants_attributes) return;
      attributes.emplace_back(matched.table, column);
      attribute_columns.push_back(matched.table.columns[column]);
    };
    for (const std::string& name : request_.attributes)
      if (const std::optional<size_t> column = matched.require(name)) add_attributes(*column);
    if (const size_t column = label.value_or(0); label && !labels_are_attributes && matched.table.class_names.empty() &&
                                                 AttributeColumn(matched.table, column).is_no_class())
      add_attributes(column);
    const bool has_label = label && !labels_are_attributes;
    const size_t label_column = label.value_or(0);
    replaces_labels_ |= labels_are_attributes;
    has_attributes_ |= !attributes.empty();
    const auto split = matched.find({"split"});
    const std::string table_split = split_word(fs::path(matched.name).stem().string());
    const std::string file = fs::path(matched.name).filename();
    int64_t unmatched = 0;
    for (size_t i = 0; i < matched.images.size(); ++i) {
      const std::vector<std::string>& cells = matched.table.rows[i];
      const auto value = [&](std::optional<size_t> column) { return column ? cell_value(cells[*column]) : ""; };
      Row row{has_label ? cell_value(cells[label_column]) : "", name_key(value(group)), value(site),
              split ? split_word(cells[*split]) : table_split};
      if (has_label && !matched.table.class_names.empty())
        row.label = normalized_name(cells[label_column]);  // even "NA"
      row.has_attributes = std::ranges::all_of(
          attributes, [&](const AttributeColumn& column) { return column.read(cells, row.attributes); });
      check_row(matched, i);
      for (const int32_t image : matched.images[i]) set(image, row, matched.name);
      if (matched.images[i].empty() && unmatched++ == 0)
        warnings_.push_back(
            fmt::format("{} lists {}, which is not an image in {}", matched.name, cells[matched.key], tree_.name));
    }
    if (unmatched > 0)
      notes_.push_back(
          fmt::format("{} of the {} rows of {} have no image file", unmatched, matched.images.size(), file));
    if (!attributes.empty())
      notes_.push_back(fmt::format("The attributes are from {} of {}", format_list(attribute_columns), file));
    if (has_label)
      label_notes_.push_back(
          fmt::format("The labels are from column {} of {}", matched.table.columns[label_column], file));
    if (!matched.table.class_names.empty()) class_names_ = matched.table.class_names;
    for (std::string& name : class_names_) name = normalized_name(name);
    if (const auto patient =
            matched.find({"patient_id", "patientid", "patient id", "patient", "subject_id", "lesion_id"});
        patient && patient != matched.key && !group)
      warnings_.push_back(fmt::format("pass --group-column \"{}\" to keep each on one side of the held-out split",
                                      matched.table.columns[*patient]));
  }

  bool has_labels() const { return !label_notes_.empty(); }
  /// Returns true if a column was read as attributes, or was meant to give the labels but is no class.
  bool has_attributes() const { return has_attributes_ || replaces_labels_; }
  /// Returns the fraction of the training images that have a row.
  double coverage() const {
    double all = 0, covered = 0;
    for (size_t i = 0; i < rows_.size(); ++i)
      if (!listing_.images[i].skipped && !is_held_out(listing_.images[i])) all += 1, covered += rows_[i].has_value();
    return covered / all;
  }
  /// Returns true if the labels divide the images into the same classes as their folders do.
  bool repeats_folders() const {
    std::map<std::string, std::string> labels, folders;
    for (size_t i = 0; i < rows_.size(); ++i) {
      if (!rows_[i] || rows_[i]->label.empty() || listing_.images[i].skipped) continue;
      const std::string &folder = listing_.images[i].label, &label = rows_[i]->label;
      if (folder.empty() || labels.emplace(folder, label).first->second != label ||
          folders.emplace(label, folder).first->second != folder)
        return false;
    }
    return labels.size() > 1;
  }

  /// Writes the values into `listing`, with or without the labels.
  void apply(bool with_labels, Listing& listing) const {
    const bool with_splits = gives_splits();
    std::set<std::string> classes, sites, attributes;
    int64_t ungrouped = 0;
    bool test_has_sites = with_splits;
    for (size_t i = 0; i < rows_.size(); ++i)
      test_has_sites |= is_held_out(listing.images[i]) && rows_[i] && !rows_[i]->site.empty();
    for (size_t i = 0; i < rows_.size(); ++i) {
      ListedImage& image = listing.images[i];
      if (image.skipped) continue;
      const Row row = rows_[i].value_or(Row());
      if (with_labels) classes.insert(image.label = row.label);
      if (with_splits) image.split = row.split;
      if (!request_.group.empty()) ungrouped += (image.group = row.group).empty();
      sites.insert(image.site = site_name(row.site));
      image.has_attributes = has_attributes_ && row.has_attributes;
      if (image.has_attributes) image.attributes = row.attributes;
      for (const auto& [name, value] : image.attributes) attributes.insert(name);
      const bool trains = !is_held_out(image);
      if (conflicts_.contains(i))
        image.skipped = "with conflicting rows in the table";
      else if (!rows_[i] && trains && (with_labels || with_splits || has_attributes_ || !request_.site.empty()))
        image.skipped = "without a row in the table";
      else if (has_attributes_ && !row.has_attributes && trains)
        image.skipped = "with a missing attribute";
      else if (row.site.empty() && !request_.site.empty() && (trains || test_has_sites))
        image.skipped = "without a site";
      else if (with_splits && row.split.empty())
        image.skipped = "without a split";
    }
    if (std::ssize(attributes) > kMaxAttributes)
      fail(ErrorCode::kData, "expected at most {} attributes in {}, found {}, such as \"{}\"; choose other columns",
           kMaxAttributes, tree_.name, attributes.size(), *attributes.begin());
    listing.attribute_names = {attributes.begin(), attributes.end()};
    for (const std::string& warning : warnings_) log_warning("{}", warning);
    for (const std::string& pair : look_alikes({sites.begin(), sites.end()}))
      log_warning("{} in column {} are two sites; spell them alike if they are one", pair, request_.site);
    std::vector<std::string> notes = notes_;
    if (with_labels) {
      classes.erase("");
      listing.class_names = class_names_.empty() ? sorted_class_names(classes) : class_names_;
      notes.insert(notes.begin(), label_notes_.begin(), label_notes_.end());
      if (classes.empty()) notes.push_back("The images have no labels, because that column is empty");
    }
    if (with_splits) notes.push_back("The splits are from the table");
    if (ungrouped > 0)
      notes.push_back(fmt::format("{} images have no {}; each is a group of its own", ungrouped, request_.group));
    notes.erase(std::unique(notes.begin(), notes.end()), notes.end());
    listing.notes.insert(listing.notes.end(), notes.begin(), notes.end());
  }

 private:
  struct Row {
    std::string label, group, site, split;
    AttributeColumn::Values attributes = {};
    bool has_attributes = false;

    bool operator==(const Row&) const = default;
    std::string text() const { return trimmed(fmt::format("{} {} {} {}", label, group, site, split)); }
  };

  void check_row(const MatchedTable& matched, size_t i) const {
    const ImageIndices images = matched.images[i];
    const std::string& key = matched.table.rows[i][matched.key];
    if (images.size() > 1 && !matched.by_folder)
      fail(ErrorCode::kData, "{} in {} may be {} or {}; list the paths of the images", key, matched.name,
           listing_.images[images[0]].path, listing_.images[images[1]].path);
  }

  void set(size_t image, const Row& row, const std::string& table) {
    if (!rows_[image]) rows_[image] = row;
    if (*rows_[image] == row) return;
    if (!skip_bad_ || !request_.is_explicit())
      fail(ErrorCode::kData,
           "{}{} has conflicting rows in {}, \"{}\" and \"{}\"; keep one, or name the table with --labels and pass "
           "--skip-bad to leave out such images",
           tree_.prefix, listing_.images[image].path, table, rows_[image]->text(), row.text());
    conflicts_.insert(image);
  }

  /// Returns true if the rows have a training split and another one, and the folders have none.
  bool gives_splits() const {
    bool train = false, other = false;
    for (size_t i = 0; i < rows_.size(); ++i) {
      if (!listing_.images[i].split.empty()) return false;
      if (rows_[i] && !rows_[i]->split.empty()) (is_train_word(rows_[i]->split) ? train : other) = true;
    }
    return train && other;
  }

  const FileTree& tree_;
  const TableRequest& request_;
  const bool skip_bad_;
  const Listing& listing_;
  std::vector<std::optional<Row>> rows_;  // [images]
  std::set<size_t> conflicts_;
  bool has_attributes_ = false, replaces_labels_ = false;
  std::vector<std::string> class_names_, notes_, label_notes_;
  std::vector<std::string> warnings_;  // may name patients, so they are not recorded
};

/// Returns the paths of the tables that may describe the images, the shallowest first.
std::vector<std::string> candidate_tables(const Listing& listing) {
  std::vector<std::string> paths = listing.other_files;
  std::erase_if(paths, [](const std::string& path) {  // Kaggle's sample_submission.csv has made-up labels
    return !is_table_name(path) || ascii_lower(path).find("submission") != path.npos;
  });
  std::ranges::stable_sort(paths, {}, [](const std::string& path) { return std::ranges::count(path, '/'); });
  const auto is_metadata = [](const std::string& path) { return fs::path(path).stem() == "metadata"; };
  const size_t standard = std::stable_partition(paths.begin(), paths.end(), is_metadata) - paths.begin();
  paths.resize(std::min(paths.size(), standard + kMaxTablesSearched));
  return paths;
}

void log_not_read(const MatchedTable& table, const std::string& reason) {
  log_warning("{} was not read: {}. To take labels from it, pass --labels {}:COLUMN{}", table.name, reason, table.path,
              table.table.columns.empty() ? "" : "; its columns are " + table.column_list());
}

/// Returns why a table that the user did not name is not used; empty if it is.
std::string reason_to_ignore(const MatchedTable& table, const TableRequest& request) {
  if (table.images.empty()) return "no column names the image files";
  std::vector<std::string> columns = request.attributes;
  columns.insert(columns.begin(), {request.label, request.group, request.site});
  for (const std::string& column : columns)
    if (!column.empty() && !table.find({column})) return fmt::format("it has no column \"{}\"", column);
  if (request.is_explicit()) return {};
  if (table.by_folder) return "it names folders, not image files";
  return table.obvious_label() ? "" : "no column is obviously the label";
}

}  // namespace

bool read_label_tables(const FileTree& tree, const ReadOptions& options, Listing& listing) {
  const TableRequest request = table_request(options, tree, listing);
  const bool named = !request.file.empty();
  const std::vector<std::string> paths = named ? tables_named(request.file, tree, listing) : candidate_tables(listing);
  if (!request.is_explicit() && (paths.empty() || !request.wants_labels)) return false;

  const ImageIndex index(listing.images);
  std::vector<MatchedTable> tables;
  bool declared_unlabeled = false;
  for (const std::string& path : paths) {
    MatchedTable matched{.path = path, .name = path.empty() ? request.file : tree.prefix + path};
    try {
      const FileBytes file = path.empty() ? FileBytes() : tree.read(path, SIZE_MAX);
      const std::string_view text(reinterpret_cast<const char*>(file.bytes.data()), file.bytes.size());
      matched.table = parse_table(path.empty() ? read_text(request.file) : text, matched.name);
    } catch (const Error& error) {
      if (named) throw;
      if (matched.is_standard() && request.wants_labels)
        fail(ErrorCode::kData, "{}; fix it, or pass --labels folders or --labels none", error.what());
      log_not_read(matched, error.what());
      continue;
    }
    if (matched.file_name() == "dataset.json" && !matched.table.columns.empty() && matched.table.rows.empty()) {
      declared_unlabeled = request.wants_labels;
      std::erase(listing.other_files, path);
      continue;
    }
    match_rows(index, request.label, matched);
    if (named && matched.images.empty())
      fail(ErrorCode::kData, "expected a column in {} that names the images, such as {}; found none among {}",
           matched.name, listing.images.front().path, matched.column_list());
    if (const std::string reason = named ? "" : reason_to_ignore(matched, request); reason.empty())
      tables.push_back(std::move(matched));
    else
      log_not_read(matched, reason);
  }
  const bool standard = std::ranges::any_of(tables, &MatchedTable::is_standard);
  std::erase_if(tables, [&](const MatchedTable& table) {
    if (!standard || table.is_standard()) return false;
    log_not_read(table, "dataset.json and metadata files take precedence");
    return true;
  });
  if (tables.empty() && request.has_columns())
    fail(ErrorCode::kData,
         "expected a CSV or JSONL file in {} that names the images and has the columns that were "
         "given, found none; name the file with --labels FILE:COLUMN",
         tree.name);

  RowValues values(tree, request, options.skip_bad, listing);
  std::string doubt;
  try {
    for (const MatchedTable& table : tables) values.add(table);
    if (!request.is_explicit() && !standard && values.coverage() < 0.5) doubt = "it lists less than half of the images";
  } catch (const Error& error) {
    if (request.is_explicit() || standard) throw;
    doubt = error.what();
  }
  if (!doubt.empty())
    for (const MatchedTable& table : tables) log_not_read(table, doubt);
  if (!doubt.empty() || tables.empty()) {
    if (declared_unlabeled)
      for (ListedImage& image : listing.images) image.label.clear();
    return declared_unlabeled;
  }
  if (named && !values.has_labels() && !values.has_attributes() && (request.group + request.site).empty())
    fail(ErrorCode::kUsage, "expected --labels {}:COLUMN, with one of the columns {}", request.file,
         tables.front().column_list());
  // Class folders that a table only repeats keep their names and order.
  const bool is_json = tables.front().file_name() == "dataset.json";
  const bool with_labels =
      values.has_labels() && (named || !request.label.empty() || is_json || !values.repeats_folders());
  values.apply(with_labels, listing);
  for (const MatchedTable& table : tables) std::erase(listing.other_files, table.path);
  return with_labels;
}

}  // namespace agon
