#include "engine/checkpoint/checkpoint_files.h"

#include <fmt/format.h>
#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <set>

#include "engine/io/folder.h"
#include "kernels/error.h"

namespace fs = std::filesystem;

namespace agon {
namespace {

bool is_part(const std::string& path) { return fs::path(path).filename().string().find(".part-") != std::string::npos; }
bool is_part(const std::string& path, int processes) {
  return path.ends_with(fmt::format("-of-{}.safetensors", processes));
}

/// Returns the prefix that a main file shares with its parts: "iteration-000001000".
std::string checkpoint_stem(const std::string& path) {
  const std::string name = fs::path(path).filename().string();
  return name.substr(0, name.find('.'));
}

std::vector<std::string> list_checkpoint_files(const std::string& folder) {
  std::vector<std::string> paths = Folder(folder).list(".safetensors");  // by iteration: the numbers have a fixed width
  std::erase_if(paths, [](const std::string& path) { return !checkpoint_stem(path).starts_with("iteration-"); });
  return paths;
}

/// Removes the files ending in `suffix` that a killed writer has left behind.
void remove_partial_files(const std::string& folder, const std::string& suffix) {
  std::error_code ignored;
  for (const std::string& file : Folder(folder).list(suffix)) fs::remove(file, ignored);
}

}  // namespace

std::string checkpoint_folder(const std::string& run) { return Folder(run) / "checkpoints"; }

std::string checkpoint_path(const std::string& folder, int64_t iteration) {
  return Folder(folder) / fmt::format("iteration-{:09}.safetensors", iteration);
}

std::string part_path(const std::string& checkpoint, int rank, int processes) {
  return Folder::holding(checkpoint) /
         fmt::format("{}.part-{}-of-{}.safetensors", checkpoint_stem(checkpoint), rank, processes);
}

int64_t iteration_of(const std::string& path) {
  return std::strtoll(fs::path(path).filename().string().c_str() + std::strlen("iteration-"), nullptr, 10);
}

std::vector<std::string> list_checkpoints(const std::string& folder) {
  std::vector<std::string> paths = list_checkpoint_files(folder);
  std::erase_if(paths, [](const std::string& path) { return is_part(path); });
  return paths;
}

void free_disk_space(const std::string& folder, const std::string& previous, int64_t keep) {
  const std::vector<std::string> all = list_checkpoints(folder), files = list_checkpoint_files(folder);
  if (std::ssize(all) < std::max<int64_t>(keep, 2) || all.back() != previous) return;
  std::error_code ignored;
  uintmax_t needed = 0;
  for (const std::string& file : files)
    if (checkpoint_stem(file) == checkpoint_stem(previous)) needed += fs::file_size(file, ignored);
  if (fs::space(folder, ignored).available >= needed) return;
  for (const std::string& file : files)
    if (checkpoint_stem(file) == checkpoint_stem(all.front())) fs::remove(file, ignored);
}

void prune_checkpoints(const std::string& newest, int64_t keep, int processes) {
  const std::string folder = fs::path(newest).parent_path().string();
  const std::vector<std::string> all = list_checkpoints(folder);
  const auto last = std::find(all.begin(), all.end(), newest) - all.begin();
  if (last == std::ssize(all)) return;  // Another program has removed it.
  std::set<std::string> kept;
  for (std::ptrdiff_t i = std::max<std::ptrdiff_t>(0, last - keep + 1); i <= last; ++i)
    kept.insert(checkpoint_stem(all[i]));
  std::error_code ignored;  // A leftover old checkpoint is harmless.
  for (const std::string& file : list_checkpoint_files(folder))
    if (!kept.count(checkpoint_stem(file)) ||
        (checkpoint_stem(file) == checkpoint_stem(newest) && is_part(file) && !is_part(file, processes)))
      fs::remove(file, ignored);
  remove_partial_files(folder, ".partial");
}

void prune_parts(const std::string& newest, int64_t keep_from, int64_t keep) {
  const fs::path file(newest);
  const std::string folder = file.parent_path().string(), name = file.filename().string();
  std::error_code ignored;
  std::vector<std::string> own = list_checkpoint_files(folder);
  std::erase_if(own, [&](const std::string& path) {
    return !path.ends_with(name.substr(name.find('.'))) || fs::exists(checkpoint_path(folder, iteration_of(path)));
  });
  const int64_t last = std::ranges::find(own, file.string()) - own.begin();
  for (int64_t i = 0; i < std::ssize(own); ++i)
    if (iteration_of(own[i]) < keep_from || i > last || i < last - keep) fs::remove(own[i], ignored);
  remove_partial_files(folder, name.substr(name.find('.')) + ".partial");
}

}  // namespace agon
