// Names, lists and removes the files of checkpoints. checkpoint.h describes their contents. All paths
// come from a Folder, so the functions throw RefusedFile for a link that leads out of it.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace agon {

/// Returns the folder for the checkpoints of the run folder `run`.
std::string checkpoint_folder(const std::string& run);

/// Returns the path of a checkpoint's main file: `FOLDER/iteration-000001000.safetensors`.
std::string checkpoint_path(const std::string& folder, int64_t iteration);

/// Returns the path of a rank's part of `checkpoint`: `iteration-000001000.part-2-of-3.safetensors`. The name includes
/// the number of processes, so that runs of different sizes cannot confuse their parts.
std::string part_path(const std::string& checkpoint, int rank, int processes);

/// Returns the iteration in the name of a main file or a part.
int64_t iteration_of(const std::string& path);

/// Returns the paths of the main files in `folder`, oldest first.
std::vector<std::string> list_checkpoints(const std::string& folder);

/// Returns the paths of the parts in `folder`, oldest first.
std::vector<std::string> list_parts(const std::string& folder);

/// Removes the oldest checkpoint if the disk has no space for the next one, and writing that would remove the oldest
/// anyway. Does nothing unless `previous`, which is known to be intact, is the newest checkpoint and would remain.
void free_disk_space(const std::string& folder, const std::string& previous, int64_t keep);

/// Removes everything except the last `keep` checkpoints up to `newest` and their parts. Also removes partial files,
/// and parts of `newest` that were written by another number of `processes`.
void prune_checkpoints(const std::string& newest, int64_t keep, int processes);

/// Removes a rank's old parts from a folder that it does not share with rank 0. Keeps the part `newest` and at most
/// `keep` earlier ones, none of them before iteration `keep_from`. With `keep`, a site limits its own disk usage.
void prune_parts(const std::string& newest, int64_t keep_from, int64_t keep);

}  // namespace agon
