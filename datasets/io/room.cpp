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

/// Returns how many decimals tell `a` from `b`: at least one, and at most six.
int decimals_for(double a, double b) {
  int decimals = 1;
  while (decimals < 6 && fmt::format("{:.{}f}", a, decimals) == fmt::format("{:.{}f}", b, decimals)) ++decimals;
  return decimals;
}

/// Fills the two fields of `text` with the bytes that are `needed` and `available`, in a `unit` such as 1e6.
std::string shortage_text(std::string_view text, double needed, double available, double unit) {
  const int decimals = decimals_for(needed / unit, available / unit);
  const auto number = [&](double bytes) { return fmt::format("{:.{}f}", bytes / unit, decimals); };
  return fmt::format(fmt::runtime(text), number(needed), number(available));
}

}  // namespace

void check_disk_room(const std::string& path, const DiskNeed& need) {
  const double file_bytes = need.bytes / static_cast<double>(need.files);
  if (const double limit = process_limit(RLIMIT_FSIZE); file_bytes > limit)
    fail(ErrorCode::kRun, "cannot write {}: {} need {}; {}, or raise that limit", path, need.contents,
         shortage_text("a file of {} MB, but `ulimit -f` allows only {} MB", file_bytes, limit, 1e6), need.advice);
  struct statvfs disk {};
  if (statvfs(existing_part(path).c_str(), &disk) != 0) return;  // The writer reports it.
  const auto refuse = [&](const std::string& shortage) {
    throw DiskFull(ErrorCode::kRun, fmt::format("cannot write {}: {} need {}; {}, or choose another disk", path,
                                                need.contents, shortage, need.advice));
  };
  // A file system that does not know its totals reports 0.
  const double free_bytes = static_cast<double>(disk.f_bavail) * static_cast<double>(disk.f_frsize);
  if (disk.f_blocks > 0 && need.bytes > free_bytes)
    refuse(shortage_text("{} MB, but its disk has only {} MB free", need.bytes, free_bytes, 1e6));
  if (disk.f_files > 0 && std::cmp_greater(need.files, disk.f_favail))
    refuse(fmt::format("{} files, but its disk has only {} free inodes", need.files, disk.f_favail));
}

void check_memory_room(double bytes, const std::string& contents, const std::string& advice) {
  const auto limit = static_cast<double>(available_memory());
  if (bytes > limit)
    fail(ErrorCode::kUsage, "{} need {}; {}", contents,
         shortage_text("{} GB of memory, but this process may use only {} GB", bytes, limit, 1e9), advice);
}

}  // namespace agon
