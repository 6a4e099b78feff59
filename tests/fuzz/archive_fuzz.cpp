// libFuzzer target: any bytes as a zip or tar archive of images, whose members are listed, labeled and read.
#include <sys/mman.h>
#include <unistd.h>

#include <cstddef>
#include <cstdint>
#include <cstdlib>

#include "datasets/convert/formats/folder.h"
#include "datasets/convert/list/file_tree.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  static const int file = memfd_create("archive", 0);
  if (ftruncate(file, 0) != 0 || pwrite(file, data, size, 0) != static_cast<ssize_t>(size)) std::abort();
  agon::raise_log_level(agon::LogLevel::kOff);
  try {
    const std::string path = fmt::format("/proc/self/fd/{}", file);
    const agon::FileTree tree = agon::open_file_tree(path);
    for (const agon::FileTree::File& member : tree.files) {
      try {
        if (member.error.empty()) tree.read(member.path, 1 << 20);
      } catch (const agon::Error&) {
      }
    }
    agon::list_image_files(path, {});
  } catch (const agon::Error&) {
  }
  return 0;
}
