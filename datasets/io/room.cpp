#include "datasets/io/room.h"

#include <sys/resource.h>
#include <sys/statvfs.h>

#include <filesystem>

#include "engine/io/files.h"
#include "kernels/available_cores.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Returns `path` if it exists, and else its nearest ancestor that does.
std::filesystem::path existing_part(const std::string& path) {
  std::error_code ignored;
  std::filesystem::path part = std::filesystem::absolute(path, ignored);
  while (part.has_relative_path() && !std::filesystem::exists(part, ignored)) part = part.parent_path();
  return part;
}

}  // namespace

void check_disk_room(const std::string& path, const DiskNeed& need) {
  const double file_bytes = need.bytes / static_cast<double>(need.files);
  if (const double limit = process_limit(RLIMIT_FSIZE); file_bytes > limit)
    fail(ErrorCode::kRun,
         "cannot write {}: {} need a file of {:.1f} MB, but `ulimit -f` allows only {:.1f} MB; {}, or raise that limit",
         path, need.contents, file_bytes / 1e6, limit / 1e6, need.advice);
  struct statvfs disk {};
  if (statvfs(existing_part(path).c_str(), &disk) != 0) return;  // The writer reports it.
  const auto refuse = [&](const std::string& shortage) {
    throw DiskFull(ErrorCode::kRun, fmt::format("cannot write {}: {} need {}; {}, or choose another disk", path,
                                                need.contents, shortage, need.advice));
  };
  // A file system that does not know its totals reports 0.
  const double free_bytes = static_cast<double>(disk.f_bavail) * static_cast<double>(disk.f_frsize);
  if (disk.f_blocks > 0 && need.bytes > free_bytes)
    refuse(fmt::format("{:.1f} MB, but its disk has only {:.1f} MB free", need.bytes / 1e6, free_bytes / 1e6));
  if (disk.f_files > 0 && std::cmp_greater(need.files, disk.f_favail))
    refuse(fmt::format("{} files, but its disk has only {} free inodes", need.files, disk.f_favail));
}

void check_memory_room(double bytes, const std::string& contents, const std::string& advice) {
  const auto limit = static_cast<double>(available_memory());
  if (bytes > limit)
    fail(ErrorCode::kUsage, "{} need {:.1f} GB of memory, but this process may use only {:.1f} GB; {}", contents,
         bytes / 1e9, limit / 1e9, advice);
}

}  // namespace agon
