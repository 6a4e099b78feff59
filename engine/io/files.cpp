// Memory-mapped reads, atomic writes and file locks.
#include "engine/io/files.h"

#include <dirent.h>
#include <fcntl.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <csignal>
#include <ctime>
#include <filesystem>
#include <fstream>
#include <mutex>
#include <sstream>
#include <system_error>
#include <thread>

#include "engine/io/folder.h"
#include "engine/io/output_check.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

std::string reason(int error) {
  return std::generic_category().message(error) + (error == EFBIG ? " for `ulimit -f` or the file system" : "");
}

/// Throws the error of a write that failed with the errno `error`: DiskFull if space ran out, and otherwise
/// Error(kRun).
template <class... Args>
[[noreturn]] void fail_to_write(int error, fmt::format_string<Args...> message, Args&&... args) {
  const std::string text = fmt::format(message, std::forward<Args>(args)...);
  if (error == ENOSPC || error == EDQUOT) throw DiskFull(ErrorCode::kRun, text);
  throw Error(ErrorCode::kRun, text);
}

std::filesystem::path folder_of(const std::filesystem::path& path) {
  return path.has_parent_path() ? path.parent_path() : std::filesystem::path(".");
}

/// Explains why `path` cannot be created and what to do about it.
std::string remedy(const std::filesystem::path& path, int error) {
  std::error_code ignored;
  const std::filesystem::path folder = folder_of(path);
  if (error == ENOENT && !std::filesystem::exists(folder, ignored))
    return fmt::format("there is no folder {}; make it, or give another one", folder.string());
  if (error == EACCES || error == EPERM || error == EROFS || error == ENOTDIR)
    return reason(error) + "; give a folder that can be written";
  return reason(error);
}

void check_replaceable(const std::string& path) {
  std::error_code ignored;
  const auto found = std::filesystem::status(path, ignored);
  if (std::filesystem::exists(found) && !std::filesystem::is_regular_file(found))
    fail(ErrorCode::kRun, "cannot write {}: a {} of that name already exists; remove it, or choose another name", path,
         std::filesystem::is_directory(found) ? "folder" : "device");
}

/// Locks an open file or folder. Returns errno, or 0 on success and on file systems without locks.
int lock(int file, int how = LOCK_EX) {
  while (flock(file, how) != 0) {
    if (errno == EINTR) continue;
    const bool has_no_locks = errno == ENOSYS || errno == ENOLCK || errno == EOPNOTSUPP;
    return has_no_locks ? 0 : errno;
  }
  return 0;
}

/// Returns a string that identifies this boot of the machine and this PID namespace (container). Process IDs can be
/// compared only if it is equal.
std::string pid_namespace() {
  std::string boot;
  std::ifstream("/proc/sys/kernel/random/boot_id") >> boot;
  std::error_code ignored;
  return boot + "/" + std::filesystem::read_symlink("/proc/self/ns/pid", ignored).string();
}

/// Returns the start time of process `pid`, which distinguishes it from a later process with the same ID. Returns
/// "ended" if the process is gone or a zombie, and "hidden" if it exists but /proc does not show it.
std::string start_time(pid_t pid) {
  std::string line;
  std::string field;
  if (!std::getline(std::ifstream(fmt::format("/proc/{}/stat", pid)), line))
    return kill(pid, 0) == 0 || errno == EPERM ? "hidden" : "ended";
  // The fields after the command's name go from the state (number 3) to the start time (22); see proc_pid_stat(5).
  std::istringstream fields(line.substr(line.rfind(')') + 1));
  for (int number = 3; number <= 22 && fields >> field; ++number)
    if (field == "Z") return "ended";
  return field;
}

/// Writes all bytes at the file's position. Returns errno, or 0 on success.
int write_all(int file, const void* data, size_t bytes) {
  const auto* next = static_cast<const std::byte*>(data);
  while (bytes > 0) {
    const ssize_t written = write(file, next, bytes);
    if (written < 0 && errno == EINTR) continue;
    if (written < 0) return errno;
    next += written;
    bytes -= static_cast<size_t>(written);
  }
  return 0;
}

/// Returns true if `path` still refers to the open file, which may have been renamed while waiting for the lock.
bool still_names(const std::string& path, int file) {
  struct stat by_path, by_descriptor;
  return lstat(path.c_str(), &by_path) == 0 && fstat(file, &by_descriptor) == 0 &&
         by_path.st_dev == by_descriptor.st_dev && by_path.st_ino == by_descriptor.st_ino;
}

/// Names the sub-folder that holds the files of a committed AtomicFileGroup until they have been moved into place.
constexpr const char* kCompleteGroup = "/.agon-replacing";

/// Returns true if `folder` has a kCompleteGroup sub-folder that belongs to this user. The owner matters because
/// anybody could create one in a shared folder.
bool has_complete_group(const std::string& folder) {
  struct stat about;
  return lstat((folder + kCompleteGroup).c_str(), &about) == 0 && S_ISDIR(about.st_mode) && about.st_uid == geteuid();
}

/// Names the sub-folder of a group's staging folder in which the callers of AtomicFileGroup::path() write.
constexpr const char* kCallersFiles = "/.agon-drafts/";

/// Calls `visit` with the path and the relative name of each regular file below `folder`, and returns their number. It
/// keeps no list, because a group may have millions of files.
int64_t for_each_file(const std::string& folder,
                      const std::function<void(const std::string& path, const std::string& name)>& visit) {
  int64_t count = 0;
  for (const auto& entry : std::filesystem::recursive_directory_iterator(folder)) {
    if (entry.is_symlink() || !entry.is_regular_file()) continue;
    visit(entry.path().native(), entry.path().native().substr(folder.size() + 1));
    ++count;
  }
  return count;
}

/// Moves the files of a committed AtomicFileGroup, if there is one, into `folder`, which the caller has locked.
void move_complete_group(const std::string& folder) try {
  if (!has_complete_group(folder)) return;
  const std::string group = folder + kCompleteGroup;
  // agon never writes settings this way. In a downloaded folder, they could replace settings that the user has
  // reviewed.
  for_each_file(group, [&](const std::string& path, const std::string& name) {
    if (name.ends_with(".toml")) throw RefusedFile(fmt::format("{} was not written by agon; remove {}", path, group));
  });
  const auto move = [&](const std::string& path, const std::string& name) {
    const std::string target = Folder(folder) / name;
    if (name.contains('/')) std::filesystem::create_directories(folder_of(target));
    std::filesystem::rename(path, target);
  };
  while (for_each_file(group, move) > 0) continue;  // Some file systems skip entries of a folder that changes.
  std::filesystem::remove_all(group);
} catch (const std::filesystem::filesystem_error& error) {
  fail_to_write(error.code().value(), "cannot move the new files in {}{} into place: {}", folder, kCompleteGroup,
                error.code().message());
}

/// Flushes a file or folder to disk. Returns errno, or 0 on success and if the file system cannot sync it.
int sync_path(const std::string& path) {
  const int file = open(path.c_str(), O_RDONLY | O_CLOEXEC);
  if (file < 0) return errno;
  const int error = fsync(file) == 0 || errno == EINVAL ? 0 : errno;
  close(file);
  return error;
}

/// Flushes `folder` and the about `files` files below it to disk. Returns errno, or 0 on success. Unlike syncfs(), it
/// does not wait for the files of other programs. Many threads wait at once, so that one flush of the disk serves many
/// files.
int sync_tree(const std::string& folder, size_t files) {
  constexpr size_t kMaxThreads = 64;
  constexpr size_t kFilesPerThread = 16;  // at least
  std::error_code error;
  std::filesystem::recursive_directory_iterator entries(folder, error);
  std::mutex mutex;  // guards `error` and `entries`
  const auto sync_next = [&] {
    std::unique_lock lock(mutex);
    if (error || entries == end(entries)) return false;
    const std::string path = entries->path().native();
    entries.increment(error);
    lock.unlock();
    const int failure = sync_path(path);
    lock.lock();
    if (failure != 0) error.assign(failure, std::generic_category());
    return true;
  };
  const auto sync_rest = [&] {
    while (sync_next()) continue;
  };
  std::vector<std::jthread> helpers;
  try {
    while (helpers.size() < std::min(kMaxThreads, files / kFilesPerThread)) helpers.emplace_back(sync_rest);
  } catch (const std::system_error&) {  // Continue with the threads that have started.
  }
  sync_rest();
  helpers.clear();  // joins
  return error ? error.value() : sync_path(folder);
}

/// Checks that the file `name` of a group may be written into `folder`, and creates its sub-folder in `staging`.
void prepare_group_file(const std::string& folder, const std::string& staging, const std::string& name) {
  check_replaceable(Folder(folder) / name);
  const std::string inner = name.substr(0, name.rfind('/') + 1);
  if (inner.empty()) return;
  if (access((folder + "/" + inner).c_str(), W_OK) != 0 && errno != ENOENT)  // The move would fail after the commit.
    fail_to_write(errno, "cannot write into {}/{}: {}", folder, inner, remedy(folder + "/" + name, errno));
  make_folder(staging + "/" + inner);
}

/// Returns the hidden path beside the canonical `folder` by way of which replace_by_subfolder() moves its files.
std::string detour_of(const std::filesystem::path& folder) {
  return folder_of(folder) / ("." + folder.filename().string() + ".agon-group.partial");
}

/// Replaces `folder` by its sub-folder `staging`, in one step. Returns false, and changes nothing, if `folder` holds
/// anything else or cannot be replaced.
bool replace_by_subfolder(const std::string& folder, const std::string& staging) {
  std::error_code error;
  const std::filesystem::path target = std::filesystem::canonical(folder, error);
  const std::string beside = detour_of(target);
  if (error || renameat2(AT_FDCWD, staging.c_str(), AT_FDCWD, beside.c_str(), RENAME_NOREPLACE) != 0) return false;
  if (rename(beside.c_str(), target.c_str()) == 0) {
    sync_path(folder_of(target));
    return true;
  }
  if (rename(beside.c_str(), staging.c_str()) != 0)
    fail_to_write(errno, "cannot write into {}: {}; the new files are in {}", folder, reason(errno), beside);
  return false;
}

}  // namespace

MappedFile::MappedFile(const std::string& path) : path_(path) {
  const int file = open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK);  // O_NONBLOCK: opening a pipe would block
  if (file < 0) fail(ErrorCode::kData, "cannot read {}: {}", path, reason(errno));
  struct stat status;
  const int error = fstat(file, &status) == 0 ? 0 : errno;
  const bool regular = error == 0 && S_ISREG(status.st_mode);
  void* mapped = nullptr;
  int map_error = 0;
  if (regular && status.st_size > 0) {
    mapped = mmap(nullptr, static_cast<size_t>(status.st_size), PROT_READ, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) map_error = errno;
  }
  close(file);
  if (error != 0) fail(ErrorCode::kData, "cannot read {}: {}", path, reason(error));
  if (!regular)
    fail(ErrorCode::kData, "expected a file, found {} at {}", S_ISDIR(status.st_mode) ? "a folder" : "a device", path);
  if (map_error != 0) fail(ErrorCode::kData, "cannot map {} into memory: {}", path, reason(map_error));
  data_ = static_cast<const std::byte*>(mapped);
  size_ = static_cast<size_t>(status.st_size);
}

MappedFile::~MappedFile() {
  if (data_ != nullptr) munmap(const_cast<std::byte*>(data_), size_);
}

AtomicFile::AtomicFile(const std::string& path) : path_(path) {
  check_replaceable(path);
  std::error_code ignored;
  if (std::filesystem::is_symlink(path, ignored))  // replace the link's target, which may not exist yet
    path_ = std::filesystem::weakly_canonical(folder_of(path) / std::filesystem::read_symlink(path)).string();
  // The temporary name is fixed, so the leftover of a killed process is reused instead of accumulating.
  const std::filesystem::path target(path_);
  temporary_ = folder_of(target) / ("." + target.filename().string() + ".partial");
  // Prefer a file without a name (O_TMPFILE), which vanishes if the process is killed.
  if (access("/proc/self/fd", X_OK) == 0)  // lock_path() needs it
    file_ = open(folder_of(target).c_str(), O_TMPFILE | O_RDWR | O_CLOEXEC, 0666);
  // Otherwise open and lock the named temporary file. Repeat if another writer has renamed or removed it meanwhile.
  is_named_ = file_ < 0;
  while (is_named_ && !still_names(temporary_, file_)) {
    if (file_ >= 0) close(file_);
    file_ = open(temporary_.c_str(), O_RDWR | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0666);
    if (const int error = errno; file_ < 0) fail_to_write(error, "cannot write {}: {}", path, remedy(target, error));
    if (const int error = lock(file_)) abort(error);
  }
  struct stat before {};  // preserve the permissions of the file being replaced
  if (stat(path_.c_str(), &before) == 0) (void)!fchmod(file_, (before.st_mode & 0777) | S_IWUSR);
  if (ftruncate(file_, 0) != 0) abort(errno);
}

AtomicFile::~AtomicFile() { discard(); }

void AtomicFile::discard() noexcept {
  if (file_ < 0) return;
  if (is_named_) unlink(temporary_.c_str());
  close(file_);
  file_ = -1;
}

void AtomicFile::abort(int error) {
  discard();
  fail_to_write(error, "cannot write {}: {}; nothing was changed", path_, reason(error));
}

void AtomicFile::write(const void* data, size_t bytes) {
  if (const int error = write_all(file_, data, bytes)) abort(error);
  // Let the disk begin with each finished part of a large file, so that commit() has little left to wait for.
  constexpr off_t kPartBytes = 4 << 20;
  const off_t end = lseek(file_, 0, SEEK_CUR);
  const off_t first = (end - static_cast<off_t>(bytes)) / kPartBytes * kPartBytes;
  if (const off_t last = end / kPartBytes * kPartBytes; last > first)
    sync_file_range(file_, first, last - first, SYNC_FILE_RANGE_WRITE);
}

void AtomicFile::rewrite(uint64_t offset, const void* data, size_t bytes) {
  const auto* next = static_cast<const std::byte*>(data);
  while (bytes > 0) {
    const ssize_t written = pwrite(file_, next, bytes, static_cast<off_t>(offset));
    if (written < 0 && errno == EINTR) continue;
    if (written < 0) abort(errno);
    next += written;
    offset += static_cast<uint64_t>(written);
    bytes -= static_cast<size_t>(written);
  }
}

void AtomicFile::sync() {
  if (fsync(file_) != 0) abort(errno);
}

void AtomicFile::lock_path() {
  if (is_named_) return;
  if (const int error = lock(file_)) abort(error);
  // Give the file its temporary name. linkat() cannot replace a file, so if the name is taken, wait for that file's
  // lock and try again. If the file still has the name then, a killed writer has left it behind, and it is removed.
  const std::string descriptor_path = fmt::format("/proc/self/fd/{}", file_);
  while (linkat(AT_FDCWD, descriptor_path.c_str(), AT_FDCWD, temporary_.c_str(), AT_SYMLINK_FOLLOW) != 0) {
    if (errno != EEXIST) abort(errno);
    const int other = open(temporary_.c_str(), O_RDWR | O_NOFOLLOW | O_CLOEXEC);
    int error = other < 0 ? errno : lock(other);
    if (error == 0 && still_names(temporary_, other) && unlink(temporary_.c_str()) != 0) error = errno;
    if (other >= 0) close(other);
    if (error != 0 && error != ENOENT) abort(error);
  }
  is_named_ = true;
}

void AtomicFile::commit_as(const std::string& path) {
  sync();
  lock_path();
  OutputCheck::repeat(path_);
  if (rename(temporary_.c_str(), path.c_str()) != 0) abort(errno);
  close(file_);
  file_ = -1;
  // The rename is durable only after the folder is synced. Ignore file systems that cannot sync folders.
  const int folder = open(folder_of(path).c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC);
  if (folder >= 0) {
    fsync(folder);
    close(folder);
  }
}

FileLock::FileLock(const std::string& path, IfTaken if_taken)
    : file_(open(path.c_str(), O_RDWR | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0666)) {
  error_ = file_ < 0 ? errno : lock(file_, if_taken == IfTaken::kWait ? LOCK_EX : LOCK_EX | LOCK_NB);
}

FileLock::~FileLock() {
  if (file_ >= 0) close(file_);
}

bool is_locked(const std::string& path) {
  const int file = open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK);  // A FIFO would wait for a writer.
  if (file < 0) return false;
  const int error = flock(file, LOCK_SH | LOCK_NB) == 0 ? 0 : errno;
  char text[256] = "";
  struct stat about {};
  const bool has_text = pread(file, text, sizeof(text) - 1, 0) > 0 && fstat(file, &about) == 0;
  close(file);
  if (error == 0) return false;

  // The lock is taken, or locks do not work here. Ask the holder's heartbeat, if there is one, whether it is alive.
  std::string holder_namespace;
  pid_t holder_pid = 0;
  std::string holder_start;
  const bool has_heartbeat = has_text && (std::istringstream(text) >> holder_namespace >> holder_pid >> holder_start);
  if (!has_heartbeat) return error == EWOULDBLOCK;
  constexpr int kMaxHeartbeatAge = 120;  // seconds
  if (holder_namespace != pid_namespace()) return std::time(nullptr) - about.st_mtime < kMaxHeartbeatAge;
  const std::string actual_start = start_time(holder_pid);
  return actual_start == holder_start || actual_start == "hidden";
}

void FileLock::heartbeat() const {
  const std::string line =
      fmt::format("{:127}\n", fmt::format("{} {} {}", pid_namespace(), getpid(), start_time(getpid())));
  [[maybe_unused]] const ssize_t written = pwrite(file_, line.data(), line.size(), 0);  // The lock works without it.
}

bool FileLock::is_at(const std::string& path) const { return still_names(path, file_); }

LineFile::LineFile(const std::string& path) : path_(path), file_(open(path.c_str(), O_WRONLY | O_APPEND | O_CLOEXEC)) {
  if (file_ < 0) fail_to_write(errno, "cannot write {}: {}", path, reason(errno));
}

LineFile::~LineFile() { close(file_); }

void LineFile::append(std::string line) {
  line += '\n';
  const off_t before = lseek(file_, 0, SEEK_END);
  const int error = write_all(file_, line.data(), line.size());
  if (error == 0) return;
  const bool removed = ftruncate(file_, before) == 0;
  fail_to_write(error, "cannot write {}{}: {}", path_, removed ? "" : ", its last line is broken", reason(error));
}

void LineFile::sync() {
  if (fsync(file_) != 0) fail_to_write(errno, "cannot write {}: {}", path_, reason(errno));
}

AtomicFileGroup::AtomicFileGroup(const std::string& folder)
    : folder_(folder), hidden_(folder + "/.agon-group.partial") {
  std::error_code ignored;
  is_new_folder_ = !std::filesystem::exists(folder, ignored);
  make_folder(folder);
  finish_replacing(folder);
  int error = 0;
  do {  // The group that has held the lock may have replaced the folder.
    if (lock_ >= 0) close(lock_);
    lock_ = open(folder.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    error = lock_ < 0 ? errno : lock(lock_);
  } while (error == 0 && !still_names(folder + "/", lock_));
  std::error_code failure(error, std::generic_category());
  if (!failure) std::filesystem::remove_all(hidden_, failure);  // leftover of a killed process
  if (!failure) std::filesystem::remove_all(detour_of(std::filesystem::canonical(folder, ignored)), ignored);
  if (!failure) try {
      move_complete_group(folder_);  // Finish the commit of a process that was killed while this one waited.
      OutputCheck::repeat(folder_);
      std::filesystem::create_directory(hidden_, failure);
    } catch (...) {
      close(lock_);
      throw;
    }
  if (!failure) return;
  if (lock_ >= 0) close(lock_);
  fail_to_write(failure.value(), "cannot write into {}: {}", folder, remedy(hidden_, failure.value()));
}

AtomicFileGroup::~AtomicFileGroup() {
  std::error_code ignored;
  std::filesystem::remove_all(hidden_, ignored);
  close(lock_);
}

std::string AtomicFileGroup::path(const std::string& name) {
  prepare_group_file(folder_, hidden_, name);
  const std::string draft = hidden_ + kCallersFiles + name;
  make_folder(folder_of(draft));
  names_.insert(std::filesystem::path(name).lexically_normal());
  return draft;
}

void AtomicFileGroup::write(const std::string& name, std::string_view contents) {
  prepare_group_file(folder_, hidden_, name);
  const int file = open((hidden_ + "/" + name).c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0666);
  int error = file < 0 ? errno : write_all(file, contents.data(), contents.size());
  if (file >= 0 && close(file) != 0 && error == 0) error = errno;
  if (error != 0) fail_to_write(error, "cannot write {}/{}: {}; nothing was changed", folder_, name, reason(error));
  ++written_;
}

void AtomicFileGroup::commit() {
  const auto check = [&](int error) {
    if (error != 0) fail_to_write(error, "cannot write into {}: {}; nothing was changed", folder_, reason(error));
  };
  // Take the files that path() has named, and remove the others beside them, such as a writer's temporary files.
  for (const std::string& name : names_)
    check(rename((hidden_ + kCallersFiles + name).c_str(), (hidden_ + "/" + name).c_str()) == 0 ? 0 : errno);
  std::error_code error;
  std::filesystem::remove_all(hidden_ + kCallersFiles, error);
  check(error ? error.value() : sync_tree(hidden_, names_.size() + written_));
  // Programs that take no lock may have written into the folder meanwhile.
  OutputCheck::repeat(folder_);
  const int64_t files = for_each_file(hidden_, [&](const std::string&, const std::string& name) {
    const std::string target = folder_ + "/" + name;
    if (names_.contains(name) || access(target.c_str(), F_OK) == 0) OutputCheck::repeat(target);
  });
  constexpr int64_t kManyFiles = 256;  // Moving fewer takes no noticeable time.
  if (is_new_folder_ && files >= kManyFiles && replace_by_subfolder(folder_, hidden_)) {
    hidden_.clear();  // That path now belongs to whoever locks the new folder.
    return;
  }
  // This rename is the commit point: if the process is killed after it, finish_replacing() moves the files.
  check(rename(hidden_.c_str(), (folder_ + kCompleteGroup).c_str()) == 0 ? 0 : errno);
  fsync(lock_);
  move_complete_group(folder_);
  fsync(lock_);
}

void finish_replacing(const std::string& path) {
  std::error_code ignored;
  const std::string folder = std::filesystem::is_directory(path, ignored) ? path : folder_of(path).string();
  if (!has_complete_group(folder)) return;
  const std::unique_ptr<DIR, int (*)(DIR*)> opened(opendir(folder.c_str()), closedir);
  if (opened) lock(dirfd(opened.get()));  // Wait in case the group's writer is still running.
  if (has_complete_group(folder)) log_warning("finishing an interrupted write into {}", folder);
  move_complete_group(folder);
}

void write_atomically(const std::string& path, const std::function<void(AtomicFile&)>& write_contents) {
  AtomicFile file(path);
  write_contents(file);
  file.commit();
}

void write_atomically(const std::string& path, std::span<const std::byte> bytes) {
  write_atomically(path, [&](AtomicFile& file) { file.write(bytes.data(), bytes.size()); });
}

void write_atomically(const std::string& path, std::string_view text) {
  write_atomically(path, std::as_bytes(std::span(text)));
}

std::string read_text(const std::string& path) {
  const MappedFile file(path);
  return std::string(reinterpret_cast<const char*>(file.bytes().data()), file.bytes().size());
}

void make_folder(const std::string& path) {
  // Whoever removes such a folder with `rm -r ~` loses their home folder.
  if (path == "~" || path.starts_with("~/"))
    fail(ErrorCode::kUsage, "{} begins with a tilde, which would become a folder named ~; give the full path", path);
  std::error_code error;
  std::filesystem::create_directories(path, error);
  if (error) fail_to_write(error.value(), "cannot create the folder {}: {}", path, remedy(path, error.value()));
}

}  // namespace agon
