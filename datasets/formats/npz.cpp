// NumPy's .npz: a zip archive, here with one stored array.
#include "datasets/formats/npz.h"

#include <fmt/ranges.h>
#include <zlib.h>

#include "engine/io/files.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Numbers in little-endian order, each with its width in bytes.
std::string little_endian(std::initializer_list<std::pair<uint64_t, int>> numbers) {
  std::string text;
  for (auto [number, width] : numbers)
    for (; width > 0; --width, number >>= 8) text += static_cast<char>(number);
  return text;
}

/// What an .npy file begins with; it ends at a multiple of 64 bytes.
std::string array_header(const std::vector<int64_t>& shape) {
  std::string text =
      fmt::format("{{'descr': '|u1', 'fortran_order': False, 'shape': ({},), }}", fmt::join(shape, ", "));
  constexpr size_t kMagic = 10;
  text.append(63 - (kMagic + text.size()) % 64, ' ');
  text += '\n';
  return "\x93NUMPY" + std::string("\x01\x00", 2) + little_endian({{text.size(), 2}}) + text;
}

}  // namespace

void write_npz(const std::string& path, const std::string& name, const std::vector<uint8_t>& values,
               const std::vector<int64_t>& shape) {
  const std::string header = array_header(shape), file = name + ".npy";
  const uint64_t size = header.size() + values.size();
  if (size >> 32 != 0)
    fail(ErrorCode::kUsage,
         "{} would have {:.1f} GB, and .npz files end at 4; write fewer samples, or a folder of pictures", path,
         static_cast<double>(size) / 1e9);
  uLong checksum = crc32_z(0, reinterpret_cast<const Bytef*>(header.data()), header.size());
  checksum = crc32_z(checksum, values.data(), values.size());
  constexpr uint64_t kVersion = 20, kDate = 0x21;  // 1 January 1980: the same samples make the same file
  const std::string about = little_endian({{kVersion, 2},
                                           {0, 2},
                                           {0, 2},
                                           {0, 2},
                                           {kDate, 2},
                                           {checksum, 4},
                                           {size, 4},
                                           {size, 4},
                                           {file.size(), 2},
                                           {0, 2}});
  const std::string local = little_endian({{0x04034b50, 4}}) + about + file;
  const std::string listed = little_endian({{0x02014b50, 4}, {kVersion, 2}}) + about +
                             little_endian({{0, 2}, {0, 2}, {0, 2}, {0, 4}, {0, 4}}) + file;
  const std::string end = little_endian(
      {{0x06054b50, 4}, {0, 2}, {0, 2}, {1, 2}, {1, 2}, {listed.size(), 4}, {local.size() + size, 4}, {0, 2}});
  write_atomically(path, [&](AtomicFile& out) {
    out.write(local.data(), local.size()), out.write(header.data(), header.size());
    out.write(values.data(), values.size());
    out.write(listed.data(), listed.size()), out.write(end.data(), end.size());
  });
}

}  // namespace agon
