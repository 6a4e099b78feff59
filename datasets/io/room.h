// Checks before a command's work that its result fits on the disk and into memory, within the limits of its job.
#pragma once

#include <cstdint>
#include <string>

namespace agon {

/// Describes what is to be written, for check_disk_room().
struct DiskNeed {
  std::string contents;  ///< a plural for messages, such as "100 images of 3 x 64 x 64"
  std::string advice;    ///< how to need less, such as "lower --size"
  double bytes = 0;      ///< of all files together; a lower bound if they are compressed
  int64_t files = 1;
};

/// Throws DiskFull if the disk of the file or folder `path`, which need not exist, has too few free bytes or inodes.
/// Throws Error(kRun) if the files exceed this process's limit on their size (`ulimit -f`).
void check_disk_room(const std::string& path, const DiskNeed& need);

/// Throws Error(kUsage) if `bytes` exceed the machine's memory, or the limit of this process's cgroup, `ulimit -v` or
/// `ulimit -d`. `contents` and `advice` are as in DiskNeed.
void check_memory_room(double bytes, const std::string& contents, const std::string& advice);

}  // namespace agon
