#include "datasets/io/byte_source.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstring>
#include <memory>

#include "kernels/error.h"

namespace agon {
namespace {

/// Takes ownership of `descriptor`, which is negative if the file `name` could not be opened.
ByteSource owning_source(int descriptor, const std::string& name) {
  struct stat status;
  if (descriptor < 0 || fstat(descriptor, &status) != 0)
    fail(ErrorCode::kData, "cannot read {}: {}", name, std::strerror(errno));
  const std::shared_ptr<void> closer(nullptr, [descriptor](void*) { close(descriptor); });
  return {static_cast<uint64_t>(status.st_size), [descriptor, closer, name](uint64_t offset, std::span<std::byte> to) {
            while (!to.empty()) {
              const ssize_t count = pread(descriptor, to.data(), to.size(), static_cast<off_t>(offset));
              if (count < 0 && errno == EINTR) continue;
              if (count <= 0)
                fail(ErrorCode::kData, "cannot read {}: {}", name, count ? std::strerror(errno) : "it has shrunk");
              offset += count;
              to = to.subspan(count);
            }
          }};
}

}  // namespace

ByteSource open_source(const std::string& path) {
  return owning_source(open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK), path);
}

ByteSource source_of(int descriptor, const std::string& name) {
  return owning_source(fcntl(descriptor, F_DUPFD_CLOEXEC, 0), name);
}

}  // namespace agon
