#include "engine/io/temporary_file.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>
#include <system_error>

#include "kernels/error.h"
#include "kernels/runtime/home_folder.h"

namespace agon {
namespace {

std::string temporary_folder() {
  if (const char* variable = std::getenv("TMPDIR"); variable && *variable) return expand_home(variable);
  return access("/var/tmp", W_OK) == 0 ? "/var/tmp" : "/tmp";  // /tmp is often in memory
}

}  // namespace

TemporaryFile::TemporaryFile(std::string contents)
    : contents_(std::move(contents)),
      folder_(temporary_folder()),
      file_(open(folder_.c_str(), O_TMPFILE | O_EXCL | O_RDWR | O_CLOEXEC, 0600)) {  // O_EXCL: it can never get a name
  if (file_ >= 0) return;
  // Some file systems, such as NFS, lack O_TMPFILE. There, create a named file and unlink it at once.
  std::string name = folder_ + "/agon-XXXXXX";
  file_ = mkostemp(name.data(), O_CLOEXEC);
  if (file_ >= 0 && unlink(name.c_str()) == 0) return;
  const int error = errno;
  if (file_ >= 0) close(file_);
  fail_to_store(error);
}

TemporaryFile::~TemporaryFile() { close(file_); }

uint64_t TemporaryFile::room() {
  const std::string folder = temporary_folder();
  struct statvfs disk;
  return access(folder.c_str(), W_OK) == 0 && statvfs(folder.c_str(), &disk) == 0 ? disk.f_bavail * disk.f_frsize : 0;
}

void TemporaryFile::write(std::span<const std::byte> bytes) {
  while (!bytes.empty())
    if (const ssize_t count = ::write(file_, bytes.data(), bytes.size()); count >= 0)
      bytes = bytes.subspan(count);
    else if (errno != EINTR)
      fail_to_store(errno);
}

std::shared_ptr<uint8_t> TemporaryFile::map(size_t size) {
  // Reserve the disk blocks now, or a full disk would end the process with SIGBUS later. Check the free space first,
  // because a failing posix_fallocate() can fill the disk.
  if (size > room()) fail_to_store(ENOSPC, size);
  int error = EINTR;
  while (error == EINTR) error = posix_fallocate(file_, 0, static_cast<off_t>(size));
  if (error != 0) fail_to_store(error, size);
  void* const memory = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_SHARED, file_, 0);
  if (memory == MAP_FAILED) fail_to_store(errno, size);
  return {static_cast<uint8_t*>(memory), [size](uint8_t* bytes) { munmap(bytes, size); }};
}

void TemporaryFile::fail_to_store(int error, uint64_t size) const {
  fail(ErrorCode::kRun, "cannot keep {}{} in a temporary file in {}: {}; set TMPDIR to a writable folder with room",
       contents_, size > 0 ? fmt::format(" ({} MB)", (size + 999'999) / 1'000'000) : "", folder_,
       std::generic_category().message(error));
}

}  // namespace agon
