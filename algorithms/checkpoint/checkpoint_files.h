// Names, lists and removes the files of checkpoints. checkpoint.h describes their contents.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace agon {

/// Returns the folder for the checkpoints of the run folder `run`.
inline std::string checkpoint_folder(const std::string& run) { return run + "/checkpoints"; }

/// Returns the path of a checkpoint's main file: `FOLDER/iteration-000001000.safetensors`.
std::string checkpoint_path(const std::string& folder, int64_t iteration);

/// Returns the path of a rank's part of `checkpoint`: `iteration-000001000.part-2-of-3.safetensors`. The name includes
/// the number of processes, so that runs of different sizes cannot confuse their parts.
std::string part_path(const std::string& checkpoint, int rank, int processes);

/// Returns the iteration in the name of a main file or a part.
int64_t iteration_of(const std::string& path);

/// Returns the paths of the main files in `folder`, oldest first.
std::vector<std::string> list_checkpoints(const std::string& folder);

/// Removes the oldest checkpoint early if the disk has no space for the next one, which would replace it anyway. Does
/// nothing unless `previous`, which is known to be intact, is the newest checkpoint and remains.
void free_disk_space(const std::string& folder, const std::string& previous, int64_t keep);

/// Removes everything except the last `keep` checkpoints up to `newest` and their parts. Also removes partial files,
/// and parts of `newest` that were written by another number of `processes`.
void prune_checkpoints(const std::string& newest, int64_t keep, int processes);

/// Removes a rank's old parts from a folder that it does not share with rank 0: those before iteration `keep_from`,
/// those after the part `newest`, and all but `keep` before it, so that a site controls its own disk usage.
void prune_parts(const std::string& newest, int64_t keep_from, int64_t keep);

/// Names the file in a run folder that holds the generator with the best score.
constexpr const char* kBestGeneratorFile = "generator-best.safetensors";
/// Names the empty file that marks a run folder whose training has ended with Diverged.
constexpr const char* kDivergedFile = ".diverged";

/// Returns the file of a run's best generator if the run has since collapsed or diverged, and "" otherwise.
std::string fallback_generator(const std::string& path);

/// Returns the generator file of the run folder `path`, or `path` itself if it is a file. Prefers fallback_generator().
/// Throws Error(kData) if there is no such file.
std::string generator_file(const std::string& path);

}  // namespace agon
