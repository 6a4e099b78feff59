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
/// Returns whether `path` is a part that a run with this number of `processes` has written.
bool is_part_for(const std::string& path, int processes) {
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

std::vector<std::string> list_parts(const std::string& folder) {
  std::vector<std::string> paths = list_checkpoint_files(folder);
  std::erase_if(paths, [](const std::string& path) { return !is_part(path); });
  return paths;
}

void free_disk_space(const std::string& folder, const std::string& previous, int64_t keep) {
  const std::vector<std::string> checkpoints = list_checkpoints(folder);
  const std::vector<std::string> files = list_checkpoint_files(folder);
  const bool can_spare_oldest = std::ssize(checkpoints) >= std::max<int64_t>(keep, 2) && checkpoints.back() == previous;
  if (!can_spare_oldest) return;
  // Assume that the next checkpoint is as large as the previous one.
  std::error_code ignored;
  uintmax_t needed = 0;
  for (const std::string& file : files) {
    if (checkpoint_stem(file) != checkpoint_stem(previous)) continue;
    std::error_code error;
    const uintmax_t size = fs::file_size(file, error);
    if (!error) needed += size;
  }
  if (fs::space(folder, ignored).available >= needed) return;
  for (const std::string& file : files)
    if (checkpoint_stem(file) == checkpoint_stem(checkpoints.front())) fs::remove(file, ignored);
}

void prune_checkpoints(const std::string& newest, int64_t keep, int processes) {
  const std::string folder = fs::path(newest).parent_path().string();
  const std::vector<std::string> checkpoints = list_checkpoints(folder);
  const auto newest_index = std::ranges::find(checkpoints, newest) - checkpoints.begin();
  if (newest_index == std::ssize(checkpoints)) return;  // Another program has removed it.
  std::set<std::string> kept;
  for (std::ptrdiff_t i = std::max<std::ptrdiff_t>(0, newest_index - keep + 1); i <= newest_index; ++i)
    kept.insert(checkpoint_stem(checkpoints[i]));
  std::error_code ignored;  // A leftover old checkpoint is harmless.
  for (const std::string& file : list_checkpoint_files(folder)) {
    // A run with another number of processes may have left parts for the same iteration.
    const bool is_stale_part =
        checkpoint_stem(file) == checkpoint_stem(newest) && is_part(file) && !is_part_for(file, processes);
    if (!kept.contains(checkpoint_stem(file)) || is_stale_part) fs::remove(file, ignored);
  }
  remove_partial_files(folder, ".partial");
}

void prune_parts(const std::string& newest, int64_t keep_from, int64_t keep) {
  const fs::path file(newest);
  const std::string folder = file.parent_path().string();
  const std::string name = file.filename().string();
  const std::string suffix = name.substr(name.find('.'));  // such as ".part-2-of-3.safetensors"
  // List this rank's parts, oldest first. Those beside a main file are left to prune_checkpoints() on rank 0.
  std::vector<std::string> parts = list_checkpoint_files(folder);
  std::erase_if(parts, [&](const std::string& path) {
    return !path.ends_with(suffix) || fs::exists(checkpoint_path(folder, iteration_of(path)));
  });
  const int64_t newest_index = std::ranges::find(parts, file.string()) - parts.begin();
  std::error_code ignored;
  for (int64_t i = 0; i < std::ssize(parts); ++i) {
    const bool is_too_old = iteration_of(parts[i]) < keep_from || i < newest_index - keep;
    const bool is_abandoned = i > newest_index;  // The run has resumed from an earlier iteration.
    if (is_too_old || is_abandoned) fs::remove(parts[i], ignored);
  }
  remove_partial_files(folder, suffix + ".partial");
}

}  // namespace agon
