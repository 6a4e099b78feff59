// The records of a folder or an archive. Each file goes through the ordinary readers as a dataset of its own.
#include <algorithm>
#include <filesystem>
#include <set>

#include "algorithms/privacy/records.h"
#include "datasets/class_names.h"
#include "datasets/formats/links.h"
#include "datasets/formats/parallel.h"
#include "datasets/image/decode.h"
#include "datasets/import/arrays/arrays.h"
#include "datasets/import/masks/mask_pairs.h"
#include "datasets/standard/listing.h"
#include "engine/io/files.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns whether `test` holds, which it does not if it throws.
bool holds(const auto& test) try { return test(); } catch (const std::exception&) {
  return false;
}

bool is_held_out_word(const std::string& name) {
  return split_word(name) == ascii_lower(name) && is_held_out(ascii_lower(name));
}

/// Holds the table that the site's flags name, and finds the row of a file by its path.
class FileTable {
 public:
  /// The table must be CSV, because one object of JSON could add a column to all rows.
  explicit FileTable(Table table) : table_(std::move(table)) {
    if (table_.name.ends_with(".json") || table_.name.ends_with(".jsonl"))
      fail(ErrorCode::kData, "expected a CSV or TSV table for a summary, got {}; convert it", table_.name);
    size_t key = 0;
    for (const char* usual : {"id", "image_id", "image", "path", "file", "filename", "file_name"})  // The last wins.
      key = find(usual).value_or(key);
    has_suffixes_ = key != find("id") && key != find("image_id");
    for (const std::vector<std::string>& row : table_.rows) {
      std::string file = normalized_name(row[key]);
      std::ranges::replace(file, '\\', '/');
      const auto [known, is_new] = rows_.emplace(fs::path(file).lexically_normal(), row);
      if (!is_new && known->second != row) known->second.clear();
    }
  }

  std::optional<size_t> find(const std::string& column) const { return table_.find({column}); }
  size_t column(const std::string& wanted) const { return table_.require(wanted); }
  /// Returns the row with the whole path of `file`: from the table's folder, from `root`, or absolute. It is empty
  /// if there is none, or if two disagree.
  std::vector<std::string> row_of(const std::string& file, const std::string& root) const {
    const auto absolute = [](const fs::path& path) { return fs::absolute(path).lexically_normal(); };
    const fs::path whole = absolute(file);
    for (const fs::path& path : {whole.lexically_relative(absolute(table_.name).parent_path()),
                                 whole.lexically_relative(absolute(root)), whole}) {
      const std::string name = normalized_name(path.string());
      const auto found = rows_.find(has_suffixes_ ? name : std::string(without_image_suffix(name)));
      if (found != rows_.end()) return found->second;
    }
    return {};
  }

 private:
  const Table table_;
  bool has_suffixes_;
  std::map<std::string, std::vector<std::string>> rows_;
};

/// Lists the image files of a site.
class ImageRecords {
 public:
  ImageRecords(FileTree tree, const Request& request, const ReadOptions& site)
      : tree_(std::move(tree)), request_(request), site_(site) {
    // A FileTree hides an archive's top folder if there is only one, which one more file would change.
    if (const std::string root = fs::path(tree_.name) / ""; tree_.prefix.starts_with(root))
      top_ = tree_.prefix.substr(root.size());
    for (const SkippedFile& file : tree_.skipped) left_out_["are hidden, or links to folders"].push_back(file.name);
    for (const FileTree::File& file : tree_.files)
      if (file.error.empty() && holds([&] { return is_image_file(tree_, file); }))
        items_.push_back({.path = file.path, .cells = {tree_.prefix + file.path}});
      else if (!is_table_name(file.path))
        left_out_[file.error.empty() ? "are not images" : "cannot be read"].push_back(tree_.prefix + file.path);
  }

  /// Takes the files, and all that is known about them, from an index. A bad row is left out, and affects no other.
  ImageRecords(const Table& table, const Request& request, const ReadOptions& site)
      : tree_(open_root(table, site)), request_(request), site_(site), is_indexed_(true) {
    if (table.find({"file_name_2"}) || table.name.ends_with(".json") || table.name.ends_with(".jsonl"))
      fail(ErrorCode::kData,
           "expected a CSV table with one file for each image in {} for a summary; convert the data first", table.name);
    const auto column = [&](const std::string& name, bool is_needed) {
      return is_needed ? std::optional(table.require(name)) : std::nullopt;
    };
    const std::string named = site.labels.substr(site.labels.rfind(':') + 1);
    const bool has_masks = request.features.mask_channels > 0;
    const auto file = column("file_name", true), mask = column("mask", has_masks), split = table.find({"split"});
    const auto patient = column(site.group_column, !site.group_column.empty());
    const auto label =
        column(named.empty() ? "label" : named,
               !request.reading.classes.empty() && (!has_masks || !named.empty() || table.find({"label"})));
    std::vector<size_t> attributes;
    for (const auto& attribute : request.annotations.attributes) attributes.push_back(table.require(attribute.name));
    std::set<std::string> members;  // of an archive
    for (const FileTree::File& one : tree_.files) members.insert(one.path);
    const auto path_of = [&](const std::string& cell) {
      const std::string path = path_in_tree(cell, tree_).value_or("");
      const auto exists = [&] {
        return fs::is_regular_file(tree_.prefix + path) &&
               (site.follow_links || !leaves_folder(tree_.prefix + path, tree_.prefix));
      };
      return members.contains(path) || holds(exists) ? path : "";
    };
    std::map<std::pair<std::string, std::string>, size_t> seen;  // items, by file and patient
    for (size_t i = 0; i < table.rows.size(); ++i) {
      const std::vector<std::string>& row = table.rows[i];
      Item item{.path = path_of(row[*file]), .patient = patient ? name_key(row[*patient]) : ""};
      item.cells.name = item.path.empty() ? table.place(i) : tree_.prefix + item.path;
      if (label) item.cells.label = row[*label];
      for (const size_t attribute : attributes) item.cells.attributes.push_back(row[attribute]);
      if (mask && !path_of(row[*mask]).empty()) item.mask = tree_.prefix + path_of(row[*mask]);
      if (split && is_held_out(split_word(row[*split]))) item.left_out = "are in a test or validation split";
      if (item.path.empty()) {
        left_out_["name no file in the dataset's folder"].push_back(item.cells.name);
        continue;
      }
      if (const auto [first, is_new] =
              seen.emplace(std::pair(item.path, request.unit == "group" ? item.patient : ""), items_.size());
          !is_new)
        item.left_out = items_[first->second].left_out = "have two rows in the table";
      items_.push_back(std::move(item));
    }
  }

  bool empty() const { return items_.empty(); }

  /// Returns the records, which `self` reads.
  Records list(const std::shared_ptr<const ImageRecords>& self) {
    if (!is_indexed_) read_table();
    if (site_.group_column.empty())
      ParallelPass("reading the patients in " + tree_.name, std::ssize(items_)).run(std::ssize(items_), [&](int64_t i) {
        holds([&] { return !(items_[i].patient = patient_id(items_[i])).empty(); });
      });
    if (!is_indexed_) find_masks();
    check_flags_suit_files();

    Records result;
    result.left_out = left_out_;
    std::set<std::string> patients;
    for (int64_t i = 0; i < std::ssize(items_); ++i) {
      Item& item = items_[i];
      read_path(item);
      if (item.left_out)
        result.left_out[item.left_out].push_back(item.cells.name);
      else if (request_.unit == "group")
        result.add_to_patient(i, item.patient, item.cells.name);
      else if (result.records.push_back({i}); !item.patient.empty() && !patients.insert(item.patient).second)
        result.warning = "several files have the same PatientID, but epsilon protects single files; see privacy.unit";
    }
    result.read = [self](int64_t i) { return self->read(self->items_[i]); };
    return result;
  }

 private:
  struct Item {
    std::string path;  // in the tree
    ItemCells cells;
    std::string patient = {}, mask = {};
    const char* left_out = nullptr;
  };

  FileBytes contents(const Item& item) const { return tree_.read(item.path, SIZE_MAX); }
  std::vector<std::string> folders_of(const Item& item) const {
    const std::string path = is_indexed_ ? "" : top_ + item.path;
    return split_list(normalized_name(path.substr(0, path.rfind('/') + 1)), '/');
  }
  bool is_class(const std::string& name) const { return std::ranges::count(request_.reading.classes, name) > 0; }
  bool has_label_column() const {
    if (is_indexed_) return !request_.reading.classes.empty() && request_.features.mask_channels == 0;
    return site_.labels.find(':') != std::string::npos && !site_.labels.starts_with("folders");
  }

  std::string patient_id(const Item& item) const {
    if (image_format(tree_.read(item.path, kFormatPrefix).bytes) != "DICOM") return "";
    const uint64_t patient = read_image_header(contents(item).bytes, item.cells.name).patient;
    return patient == 0 ? "" : std::to_string(patient);
  }

  /// Opens the table that --labels or --attributes names, or else the only one at the top of the folder.
  FileTable open_table() const {
    const std::string& flag = has_label_column() ? site_.labels : site_.attributes;
    const std::string name = flag.find(':') == flag.npos ? "" : flag.substr(0, flag.rfind(':'));
    if (fs::is_regular_file(name)) return FileTable(parse_table(read_text(name), name));
    std::vector<std::string> found;
    for (const FileTree::File& file : tree_.files)
      if (const std::string whole = top_ + file.path;
          name.empty() ? is_table_name(whole) && whole.find('/') == std::string::npos : whole == name)
        found.push_back(file.path);
    if (found.size() != 1)
      throw MissingFlag(
          fmt::format("expected one table {} in {}, found {}; pass its whole path as --labels FILE:COLUMN",
                      name.empty() ? "of patients or attributes" : name, tree_.name, found.size()));
    return FileTable(agon::read_table(tree_, found[0]));
  }

  void read_table() {
    if (site_.group_column == "folder")
      fail(ErrorCode::kUsage,
           "--group-column is folder, but a summary takes no patient from a path; write a table with the columns "
           "file_name and patient, and pass --group-column patient");
    if (!has_label_column() && site_.group_column.empty() && request_.annotations.attributes.empty()) return;
    const FileTable table = open_table();
    const std::optional<size_t> split = table.find("split");
    std::optional<size_t> label, patient;
    if (has_label_column()) label = table.column(site_.labels.substr(site_.labels.rfind(':') + 1));
    if (!site_.group_column.empty()) patient = table.column(site_.group_column);
    std::vector<size_t> attributes;
    for (const auto& attribute : request_.annotations.attributes) attributes.push_back(table.column(attribute.name));
    for (Item& item : items_) {
      const std::vector<std::string> row = table.row_of(item.cells.name, tree_.name);
      if (row.empty()) {
        item.left_out = "have no row in the table, or two that disagree";
        continue;
      }
      if (split && is_held_out_word(row[*split])) item.left_out = "are in a test or validation split";
      if (label) item.cells.label = row[*label];
      if (patient) item.patient = name_key(row[*patient]);
      for (const size_t column : attributes) item.cells.attributes.push_back(row[column]);
    }
  }

  /// Sets the masks aside. A mask belongs to the image that its path names, unless it is another patient's.
  void find_masks() {
    const auto role_of = [&](const Item& item) { return PairKey(top_ + item.path, site_.masks); };
    const bool has_masks = request_.features.mask_channels > 0;
    std::multimap<std::pair<std::string, std::string>, std::string> masks;  // by key and patient
    std::erase_if(items_, [&](Item& item) {
      const PairKey role = role_of(item);
      if (role.is_ignored) item.left_out = "match neither pattern of --masks";
      if (role.is_mask && has_masks)
        masks.emplace(std::pair(role.folder + role.stem, item.patient), tree_.prefix + item.path);
      // A class may be called "mask" too, as in a dataset of faces.
      if (role.is_mask && std::ranges::none_of(folders_of(item), [&](const auto& name) {
            return is_class(name) && RoleName(name).rest != name;
          }))
        item.left_out = "are masks, which are not asked for (data.mask_classes)";
      return role.is_mask && has_masks;
    });
    for (Item& item : items_)
      for (const std::string& patient : {std::string(), item.patient})
        if (const std::pair key(role_of(item).folder + role_of(item).stem, patient); masks.count(key) == 1)
          item.mask = masks.find(key)->second;
  }

  /// Throws MissingFlag if not a single file has something that the site must point to. Without this, a forgotten flag
  /// would spend the budget on nothing.
  void check_flags_suit_files() const {
    const auto require = [&](const char* what, const std::function<bool(const Item&)>& has_it) {
      if (std::ranges::none_of(items_, [&](const Item& item) { return holds([&] { return has_it(item); }); }))
        throw MissingFlag(fmt::format("no image file in {} has {}", tree_.name, what));
    };
    const bool has_masks = request_.features.mask_channels > 0;
    if (has_label_column())
      require("a row with its whole path and a label", [](const Item& item) { return !item.cells.label.empty(); });
    else if (!request_.reading.classes.empty() && !has_masks && site_.labels.empty())
      require("a folder that may be a class; see --labels", [&](const Item& item) {
        return std::ranges::any_of(folders_of(item), [](const std::string& folder) {
          return !RoleName(folder).rest.empty() && split_word(folder).empty();
        });
      });
    if (request_.unit == "group")
      require("a patient, by DICOM's PatientID or by a column of a table that --group-column names",
              [](const Item& item) { return !item.patient.empty(); });
    if (has_masks) require("a mask; see --masks", [](const Item& item) { return !item.mask.empty(); });
    if (!request_.reading.window)
      require("8 bits or a window of its own, and can be decoded; see data.window", [&](const Item& item) {
        bool needs_window = false;
        decode_frames(contents(item).bytes, item.cells.name, {},
                      [&](Frame& frame) { needs_window |= !frame.values.empty() && !frame.window; });
        return !needs_window;
      });
  }

  /// Takes the split and the class of an item from its own folders: the outermost that is a listed class.
  void read_path(Item& item) const {
    std::vector<std::string> folders = folders_of(item);
    if (site_.labels.starts_with("folders:-")) std::ranges::reverse(folders);
    for (const std::string& folder : folders)
      if (!is_class(folder) && is_held_out_word(folder))
        item.left_out = "are in a test or validation split";
      else if (is_class(folder) && !has_label_column() && item.cells.label.empty())
        item.cells.label = folder;
    if (is_generated_file(tree_, item.path)) item.left_out = "were generated by agon";
  }

  std::vector<Sample> read(const Item& item) const {
    constexpr int64_t kMaxValues = 1 << 26;
    const ReadOptions& options = request_.reading;
    const std::string& name = item.cells.name;
    const int64_t frames = read_image_header(contents(item).bytes, name, {.slice_axis = options.slice_axis}).frames;
    if (options.depth == 0 && frames * request_.features.sample.size() > kMaxValues)
      fail(ErrorCode::kData, "the {} frames of {} are too many at this data.size", frames, name);
    const ImageFiles alone{
        .name = name, .train = {{.name = name, .mask = item.mask}}, .read = [&](const std::string& file) {
          return tree_.read(file.substr(tree_.prefix.size()), SIZE_MAX);
        }};
    return to_samples(
        request_.features.mask_channels > 0 ? read_mask_pairs(alone, options) : read_image_files(alone, options),
        item.cells, request_);
  }

  const FileTree tree_;
  const Request& request_;
  const ReadOptions site_;
  const bool is_indexed_ = false;
  std::string top_;
  std::vector<Item> items_;
  LeftOut left_out_;
};

}  // namespace

std::optional<Records> open_image_records(const std::string& path, const Request& request, const ReadOptions& site) {
  if (!fs::exists(path) || (has_array_suffix(path) && !fs::is_directory(path))) return std::nullopt;
  const auto files = is_index_file(path)
                         ? std::make_shared<ImageRecords>(parse_table(read_text(path), path), request, site)
                         : std::make_shared<ImageRecords>(open_file_tree(path, /*follows_links=*/false), request, site);
  if (files->empty())  // Otherwise, one image would decide whether the other files are read.
    fail(ErrorCode::kData,
         "expected image files in {}, found none; name the file of an array, or convert other formats first with agon "
         "data convert",
         path);
  if (!site.paired.empty()) fail(ErrorCode::kUsage, "a summary cannot have conditions; remove --paired");
  if (site.masks == "last-channel")
    fail(ErrorCode::kUsage, "--masks is last-channel, but a summary of image files needs masks in files of their own");
  return files->list(files);
}

}  // namespace agon
