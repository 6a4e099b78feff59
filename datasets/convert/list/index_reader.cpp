#include "datasets/convert/list/index_reader.h"

#include <algorithm>
#include <map>
#include <set>
#include <unordered_map>

#include "datasets/class_names.h"
#include "datasets/convert/list/attribute_column.h"
#include "datasets/convert/list/file_finder.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/list/table_columns.h"
#include "datasets/name_list.h"
#include "engine/text.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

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

/// Finds the files that the cells of an index name.
class IndexPaths {
 public:
  IndexPaths(const Table& table, size_t key, const FileTree& tree, const ListOptions& options)
      : table_(table),
        tree_(tree),
        follows_links_(options.follow_links),
        encoding_(tree.path_encoding(options.encoding)) {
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
      // Only a path beyond ASCII, or a percent-encoded one, may be spelled differently on disk.
      const bool is_ascii = std::ranges::all_of(path, [](unsigned char c) { return c < 0x80; });
      if (is_ascii && !path.contains('%')) return {};
    }
    const FileFinder::Found found = finder().at(path);
    return found.size() == 1 ? paths_[found[0]] : "";
  }

  /// Returns the FileFinder of the tree, which is built at the first call.
  const FileFinder& finder() {
    if (finder_) return *finder_;
    for (const auto& file : is_unlisted() ? open_file_tree(tree_.prefix + ".").files : tree_.files)
      paths_.push_back(file.path);
    return finder_.emplace(paths_, fs::path(table_.name).filename(), encoding_);
  }

  const Table& table_;
  const FileTree& tree_;
  const bool follows_links_;
  const std::string encoding_;
  bool has_paths_ = false;
  std::vector<std::string> paths_;
  std::optional<FileFinder> finder_;
};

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

/// Throws Error(kUsage) if --labels or --attributes name another table than the index.
void check_no_other_table(const Table& table, const ListOptions& options) {
  for (const std::string& flag : {options.labels, options.attributes})
    if (const fs::path file = flag.substr(0, column_colon(flag));
        is_table_name(file.string()) && file.filename() != fs::path(table.name).filename())
      fail(ErrorCode::kUsage, "{} cannot be read, because {} is a table itself; copy the column into it", file.string(),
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
  RowFileResolver(const Table& table, const ReservedColumns& columns, const ListOptions& options, Index& index)
      : table_(table),
        columns_(columns),
        options_(options),
        index_(index),
        paths_(table, columns.images[0], index.tree, options) {}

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
  const ListOptions& options_;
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
      fail(ErrorCode::kData,
           "the group \"{}\" is in the split {} in row {}, but in {} in {}; move it to one split, or pass --accept "
           "splits",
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

bool is_index_file(const fs::path& path) { return is_table_name(path.string()) && !fs::is_directory(path); }

Table read_table(const FileTree& tree, const std::string& path, const std::string& encoding, bool keeps_ragged) {
  const FileBytes file = tree.read(path, SIZE_MAX);
  return parse_table({reinterpret_cast<const char*>(file.bytes.data()), file.bytes.size()}, tree.prefix + path,
                     encoding, keeps_ragged);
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
  constexpr int64_t kMinPixels = 64;
  if (!key && !table.rows.empty() && std::ranges::count_if(table.rows[0], is_numeric_class) >= kMinPixels)
    fail(ErrorCode::kData,
         "expected a column of image files in {}, found {} columns, mostly of numbers. If these are pixels, reshape "
         "them "
         "to [N, H, W] and save them with numpy.savez()",
         table.name, table.columns.size());
  return key ? *key : table.require("file_name");
}

FileTree open_root(const Table& table, const ListOptions& options) {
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

Index parse_index(Table table, FileTree tree, const ListOptions& options) {
  check_no_other_table(table, options);
  const ReservedColumns reserved = find_reserved_columns(table);
  const bool may_list_classes = table.find({"label"}) && table.class_names.empty() && options.labels.empty();
  if (may_list_classes) table.class_names = listed_names(table, kClassesColumn);
  const std::string label_column = columns_after_file(options.labels);
  const TableColumns columns(table, reserved.all, label_column, options, /*is_index=*/true);
  Index index{.tree = std::move(tree),
              .class_names = table.class_names,
              .findings = columns.findings,
              .layouts = {Layout::kTable},
              .unread_split_column = columns.unread_split_column(),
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
    // mark_doubtful_rows() marks a patient in two splits, whom stop_for_doubts() then reports as for the folder.
    const bool is_marked = reserved.doubt && cells[*reserved.doubt] == kSharedGroup;
    if (!is_marked && !options.accepted.splits) groups.check(i, row);
    if (is_complete) index.rows.push_back(std::move(row));
  }
  if (may_list_classes && !lists_its_classes(index)) index.class_names.clear();  // Somebody has changed the labels.
  return index;
}

}  // namespace agon
