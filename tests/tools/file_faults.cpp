// An LD_PRELOAD library that injects a fault into one of a program's file operations. It counts the calls that modify
// anything below a folder. Environment variables select the call and the fault:
//   FILE_FAULTS_IN=FOLDER  absolute, without symbolic links
//   FILE_FAULTS_LOG=FILE   receives a line for each counted call: "fsync /folder/file"
//   FILE_FAULTS_AT=N       number of the call, from 1; if unset, no call fails
//   FILE_FAULTS_KIND=...   error: the call fails, once
//                          short: a write writes half of its bytes; any other call fails
//                          full:  a write writes half; from then on nothing can be written or created
//                          kill:  a write writes half; then the process is killed
//                          cut:   like kill, and data written since each file's last fsync is lost (power cut)
//                          stop:  the process stops until it receives SIGCONT
//                          slow:  no call fails, but each fsync takes five seconds
//                          unlocked: file locks and O_TMPFILE are unsupported, as on some network file systems
//                          small: the folder is a disk of FILE_FAULTS_AT bytes, without O_TMPFILE
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/types.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <climits>
#include <csignal>
#include <cstdarg>
#include <cstdlib>
#include <filesystem>
#include <functional>
#include <map>
#include <mutex>
#include <string>
#include <utility>

namespace {

/// Returns the C library's own implementation of a function.
#define NEXT(name) reinterpret_cast<decltype(&::name)>(dlsym(RTLD_NEXT, #name))

std::string variable(const char* name) {
  const char* value = std::getenv(name);
  return value ? value : "";
}

const std::string& kind() {
  static const std::string text = variable("FILE_FAULTS_KIND");
  return text;
}

const std::string& folder() {
  static const std::string path = variable("FILE_FAULTS_IN") + "/";
  return path;
}
bool is_watched(const std::string& path) { return folder().size() > 1 && (path + "/").starts_with(folder()); }

long at() {
  static const long number = std::atol(variable("FILE_FAULTS_AT").c_str());
  return number;
}

/// Returns the free bytes of the simulated small disk.
long bytes_left() {
  long left = at();
  std::error_code gone;
  for (const auto& entry : std::filesystem::recursive_directory_iterator(folder(), gone))
    if (entry.is_regular_file(gone)) left -= static_cast<long>(entry.file_size(gone));
  return left;
}

std::string path_of(int file) {
  char path[PATH_MAX];
  const ssize_t size = readlink(("/proc/self/fd/" + std::to_string(file)).c_str(), path, sizeof path);
  return std::string(path, size > 0 ? static_cast<size_t>(size) : 0);
}

std::string absolute(const char* path) {
  char folder[PATH_MAX];
  return *path == '/' || !getcwd(folder, sizeof folder) ? path : std::string(folder) + "/" + path;
}

/// Tracks a written file, and how many of its bytes would survive a power cut.
struct Written {
  int file;  // A second descriptor, which stays valid after a close or a rename.
  off_t synced;
};
std::mutex guard;
auto& written_files() {
  static auto& files = *new std::map<std::pair<dev_t, ino_t>, Written>;  // Leaked: used during exit.
  return files;
}

off_t size_of(int file) {
  struct stat status;
  return fstat(file, &status) == 0 ? status.st_size : 0;
}

void track_file(int file, bool synced) {
  static const bool needed = kind() == "cut";
  struct stat status;
  if (!needed || fstat(file, &status) != 0) return;
  const std::lock_guard lock(guard);
  const auto [found, is_new] = written_files().try_emplace({status.st_dev, status.st_ino});
  if (is_new) found->second.file = NEXT(open)(("/proc/self/fd/" + std::to_string(file)).c_str(), O_WRONLY | O_CLOEXEC);
  if (is_new || synced) found->second.synced = status.st_size;
}

enum class Hit { kNo, kFails, kHalf, kFull };

/// Counts a call and returns its fault. If the fault is a kill, calls `half` first, which does half of the work.
Hit count(const char* call, const std::string& path, const std::function<void()>& half) {
  static const std::string log = variable("FILE_FAULTS_LOG");
  static std::atomic<long> calls{0};
  if (!is_watched(path)) return Hit::kNo;
  const long now = ++calls;
  if (!log.empty()) {
    static const int file = NEXT(open)(log.c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    const std::string line = std::string(call) + " " + path + "\n";
    [[maybe_unused]] const ssize_t size = NEXT(write)(file, line.data(), line.size());
  }
  if (kind() == "slow" && call == std::string("fsync")) sleep(5);
  if (kind() == "small") return Hit::kNo;
  if (at() > 0 && now > at() && kind() == "full") return Hit::kFull;
  if (now != at()) return Hit::kNo;
  if (kind() == "error") return Hit::kFails;
  if (kind() == "short" || kind() == "full") return Hit::kHalf;
  if (kind() == "stop") return raise(SIGSTOP), Hit::kNo;
  half();
  if (kind() == "cut")
    for (const auto& [id, written] : written_files())
      if (size_of(written.file) > written.synced) (void)!NEXT(ftruncate)(written.file, written.synced);
  kill(getpid(), SIGKILL);
  pause();
  return Hit::kNo;
}

int failed(int error) {
  errno = error;
  return -1;
}

/// Intercepts a call that writes `size` bytes. `write(bytes)` performs the real call.
template <class Write>
ssize_t intercept_write(const char* call, int file, size_t size, Write write) {
  const std::string path = path_of(file);
  const auto half = [&] { return size > 1 ? write(size / 2) : 0; };
  if (path.starts_with("/")) track_file(file, false);
  if (kind() == "small" && is_watched(path) && bytes_left() < static_cast<long>(size)) return failed(ENOSPC);
  switch (count(call, path, half)) {
    case Hit::kNo:
      return write(size);
    case Hit::kFails:
      return failed(EIO);
    case Hit::kFull:
      return failed(ENOSPC);
    case Hit::kHalf:
      break;
  }
  const ssize_t done = half();
  return done > 0 ? done : failed(kind() == "full" ? ENOSPC : EIO);
}

/// Intercepts any other call that modifies files. `creates` tells whether it needs disk space.
template <class Call>
int intercept(const char* name, const std::string& path, bool creates, Call call) {
  const Hit hit = count(name, path, [] {});
  if (hit == Hit::kNo || (kind() == "full" && !creates)) return call();
  return failed(kind() == "full" ? ENOSPC : EIO);
}

}  // namespace

extern "C" {

ssize_t write(int file, const void* data, size_t size) {
  return intercept_write("write", file, size, [&](size_t some) { return NEXT(write)(file, data, some); });
}

ssize_t pwrite(int file, const void* data, size_t size, off_t offset) {
  return intercept_write("pwrite", file, size, [&](size_t some) { return NEXT(pwrite)(file, data, some, offset); });
}

int fsync(int file) {
  return intercept("fsync", path_of(file), false, [&] {
    const int result = NEXT(fsync)(file);
    track_file(file, true);
    return result;
  });
}

int ftruncate(int file, off_t size) noexcept {
  return intercept("ftruncate", path_of(file), false, [&] { return NEXT(ftruncate)(file, size); });
}

int open(const char* path, int flags, ...) {
  va_list arguments;
  va_start(arguments, flags);
  const bool is_unnamed = (flags & O_TMPFILE) == O_TMPFILE;
  const mode_t mode = (flags & O_CREAT) || is_unnamed ? va_arg(arguments, mode_t) : 0;
  va_end(arguments);
  if (is_unnamed && (kind() == "unlocked" || kind() == "small")) return failed(EOPNOTSUPP);
  const auto call = [&] { return NEXT(open)(path, flags, mode); };
  if ((flags & O_ACCMODE) == O_RDONLY) return call();
  return intercept("open", absolute(path), is_unnamed || ((flags & O_CREAT) && access(path, F_OK) != 0), call);
}

int statvfs(const char* path, struct statvfs* disk) noexcept {
  const int result = NEXT(statvfs)(path, disk);
  if (result == 0 && kind() == "small" && is_watched(absolute(path)))
    disk->f_bavail = static_cast<fsblkcnt_t>(std::max(0L, bytes_left())) / disk->f_frsize;
  return result;
}

int flock(int file, int how) noexcept { return kind() == "unlocked" ? failed(ENOLCK) : NEXT(flock)(file, how); }

int rename(const char* from, const char* to) noexcept {
  return intercept("rename", absolute(to), false, [&] { return NEXT(rename)(from, to); });
}

int linkat(int from_folder, const char* from, int to_folder, const char* to, int flags) noexcept {
  return intercept("linkat", absolute(to), true, [&] { return NEXT(linkat)(from_folder, from, to_folder, to, flags); });
}

int mkdir(const char* path, mode_t mode) noexcept {
  return intercept("mkdir", absolute(path), access(path, F_OK) != 0, [&] { return NEXT(mkdir)(path, mode); });
}

int unlink(const char* path) noexcept {
  return intercept("unlink", absolute(path), false, [&] { return NEXT(unlink)(path); });
}

int remove(const char* path) noexcept {
  return intercept("remove", absolute(path), false, [&] { return NEXT(remove)(path); });
}
}
