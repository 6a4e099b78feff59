#include "datasets/convert/list/file_finder.h"

#include <algorithm>
#include <climits>
#include <filesystem>

#include "datasets/class_names.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/io/encoding.h"
#include "engine/text.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns a path as a table would spell it.
std::string spelled_path(const std::string& path, const std::string& encoding) {
  return normalized_name(trimmed(decoded_name(path, encoding)));
}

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

}  // namespace

FileFinder::FileFinder(const std::vector<std::string>& paths, const std::string& table, const std::string& encoding)
    : folder_("/" + spelled_path(table.substr(0, table.rfind('/') + 1), encoding)) {
  const std::string table_folder = table.substr(0, table.rfind('/') + 1);
  const std::string scope = search_scope_of(table, paths);
  const bool has_foreign_names = !encoding.empty() && !std::ranges::all_of(paths, is_utf8);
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
    const auto register_path = [&](const std::string& path) {
      register_as(path);
      if (!paths[i].starts_with(scope)) return;
      // Inside the scope, "/a/b/7.png" is also found as "a/b/7.png", "b/7.png" and "7.png", and in the folders a and b.
      for (size_t slash = 0; slash != path.npos; slash = path.find('/', slash + 1)) {
        const std::string rest = path.substr(slash + 1);
        register_as(rest);
        const size_t folder_end = rest.find('/');
        if (folder_end != rest.npos) add_to(folders_[name_key(rest.substr(0, folder_end))]);
      }
    };
    register_path("/" + spelled_path(paths[i], encoding));
    // A short name in another encoding may be valid UTF-8 by chance.
    if (has_foreign_names && is_utf8(paths[i]))
      register_path("/" + spelled_path(convert_text(paths[i], encoding, "UTF-8").text, encoding));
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

}  // namespace agon
