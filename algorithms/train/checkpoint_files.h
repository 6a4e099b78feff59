#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace agon {

/// The files of a run's checkpoints: `iteration-000001000.safetensors`, and beside it the parts of other processes,
/// `iteration-000001000.part-2-of-3.safetensors`. Another number of processes has other parts, so that none takes
/// another's for its own.
std::string checkpoint_path(const std::string& folder, int64_t iteration);
std::string part_path(const std::string& checkpoint, int rank, int processes);
int64_t iteration_of(const std::string& path);

/// Checkpoints in `folder`, oldest first, without parts.
std::vector<std::string> list_checkpoints(const std::string& folder);

/// If the disk has no room for one more, the oldest checkpoint goes before the new one is written, and not after.
/// `last` is known to be good.
void make_room(const std::string& folder, const std::string& last, int64_t keep);

/// Leaves the newest `keep` checkpoints up to `newest`, with their parts; of its own parts only those of `processes`.
void clean_up(const std::string& newest, int64_t keep, int processes);

/// Where the first process's folder cannot be seen, its clean_up() leaves old parts to who wrote them: those from
/// before `keeps_from`, what a run has left that was further, and more than `keep` besides the newest: a site has its
/// own limit.
void clean_up_parts(const std::string& newest, int64_t keeps_from, int64_t keep);

}  // namespace agon
