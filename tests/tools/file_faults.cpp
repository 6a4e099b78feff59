// A library for LD_PRELOAD that makes one of a program's calls on files fail, for tests of what the program does then.
// Counted are calls that change something below a folder. The environment says which one is hit, and how:
//   FILE_FAULTS_IN=FOLDER  absolute, without symbolic links
//   FILE_FAULTS_LOG=FILE   gets a line for each call that was counted: "fsync /folder/file"
//   FILE_FAULTS_AT=N       the first call is 1; without it none fails
//   FILE_FAULTS_KIND=...   error: it fails, once
//                          short: if it writes, it writes half; otherwise as error
//                          full:  if it writes, it writes half; from then on nothing can be written or created
//                          kill:  if it writes, it writes half; the process is killed
//                          cut:   as kill, and what was written since a file's last fsync is lost, as in a power cut
//                          stop:  the process stops, until it gets SIGCONT
//                          slow:  none fails, but files get to the disk, in fsync, only after five seconds
//                          unlocked: none fails, but files cannot be locked, as on some network file systems
//                          small: the folder is a disk of FILE_FAULTS_AT bytes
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

/// The C library's function of that name.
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

/// What is left of a small disk.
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

/// Files that have been written, and how much of each would survive a power cut.
struct Written {
  int file;  // opened once more, so that it is found whatever its name has become
  off_t synced;
};
std::mutex guard;
auto& written_files() {
  static auto& files = *new std::map<std::pair<dev_t, ino_t>, Written>;  // used until the very end
  return files;
}

off_t size_of(int file) {
  struct stat status;
  return fstat(file, &status) == 0 ? status.st_size : 0;
}

void remember(int file, bool synced) {
  static const bool needed = kind() == "cut";
  struct stat status;
  if (!needed || fstat(file, &status) != 0) return;
  const std::lock_guard lock(guard);
  const auto [found, is_new] = written_files().try_emplace({status.st_dev, status.st_ino});
  if (is_new) found->second.file = NEXT(open)(("/proc/self/fd/" + std::to_string(file)).c_str(), O_WRONLY | O_CLOEXEC);
  if (is_new || synced) found->second.synced = status.st_size;
}

enum class Hit { kNo, kFails, kHalf, kFull };

/// Counts a call. Kills the process if that is what happens at this one, after `half` of it is done.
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

/// A call that writes `size` bytes by `write(bytes)`.
template <class Write>
ssize_t writing(const char* call, int file, size_t size, Write write) {
  const std::string path = path_of(file);
  const auto half = [&] { return size > 1 ? write(size / 2) : 0; };
  if (path.starts_with("/")) remember(file, false);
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

/// Any other call. `creates`: it needs space.
template <class Call>
int changing(const char* name, const std::string& path, bool creates, Call call) {
  const Hit hit = count(name, path, [] {});
  if (hit == Hit::kNo || (kind() == "full" && !creates)) return call();
  return failed(kind() == "full" ? ENOSPC : EIO);
}

}  // namespace

extern "C" {

ssize_t write(int file, const void* data, size_t size) {
  return writing("write", file, size, [&](size_t some) { return NEXT(write)(file, data, some); });
}

ssize_t pwrite(int file, const void* data, size_t size, off_t offset) {
  return writing("pwrite", file, size, [&](size_t some) { return NEXT(pwrite)(file, data, some, offset); });
}

int fsync(int file) {
  return changing("fsync", path_of(file), false, [&] {
    const int result = NEXT(fsync)(file);
    remember(file, true);
    return result;
  });
}

int ftruncate(int file, off_t size) noexcept {
  return changing("ftruncate", path_of(file), false, [&] { return NEXT(ftruncate)(file, size); });
}

int open(const char* path, int flags, ...) {
  va_list arguments;
  va_start(arguments, flags);
  const mode_t mode = flags & O_CREAT ? va_arg(arguments, mode_t) : 0;
  va_end(arguments);
  const auto call = [&] { return NEXT(open)(path, flags, mode); };
  if ((flags & O_ACCMODE) == O_RDONLY) return call();
  return changing("open", absolute(path), (flags & O_CREAT) && access(path, F_OK) != 0, call);
}

int statvfs(const char* path, struct statvfs* disk) noexcept {
  const int result = NEXT(statvfs)(path, disk);
  if (result == 0 && kind() == "small" && is_watched(absolute(path)))
    disk->f_bavail = static_cast<fsblkcnt_t>(std::max(0L, bytes_left())) / disk->f_frsize;
  return result;
}

int flock(int file, int how) noexcept { return kind() == "unlocked" ? failed(ENOLCK) : NEXT(flock)(file, how); }

int rename(const char* from, const char* to) noexcept {
  return changing("rename", absolute(to), false, [&] { return NEXT(rename)(from, to); });
}

int mkdir(const char* path, mode_t mode) noexcept {
  return changing("mkdir", absolute(path), access(path, F_OK) != 0, [&] { return NEXT(mkdir)(path, mode); });
}

int unlink(const char* path) noexcept {
  return changing("unlink", absolute(path), false, [&] { return NEXT(unlink)(path); });
}

int remove(const char* path) noexcept {
  return changing("remove", absolute(path), false, [&] { return NEXT(remove)(path); });
}
}
