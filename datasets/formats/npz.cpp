// Writes NumPy's .npz format, a zip archive of .npy files, with libarchive.
#include "datasets/formats/npz.h"

#include <archive.h>
#include <archive_entry.h>
#include <fmt/ranges.h>

#include <exception>
#include <memory>

#include "engine/io/files.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Returns the header of an .npy file (version 1.0) of uint8 values, padded to a multiple of 64 bytes.
std::string npy_header(const std::vector<int64_t>& shape) {
  std::string text =
      fmt::format("{{'descr': '|u1', 'fortran_order': False, 'shape': ({},), }}", fmt::join(shape, ", "));
  constexpr size_t kPrefixBytes = 10;  // magic string, version, header length
  text.append(63 - (kPrefixBytes + text.size()) % 64, ' ');
  text += '\n';
  return "\x93NUMPY" + std::string{1, 0, static_cast<char>(text.size()), static_cast<char>(text.size() >> 8)} + text;
}

/// Forwards libarchive's output to a file. Exceptions cannot pass through libarchive, so the first one is stored.
struct ZipOutput {
  AtomicFile file;
  std::exception_ptr error = nullptr;

  static la_ssize_t write(archive*, void* self, const void* data, size_t bytes) {
    auto& output = *static_cast<ZipOutput*>(self);
    try {
      if (!output.error) output.file.write(data, bytes);
    } catch (...) {
      output.error = std::current_exception();
    }
    return static_cast<la_ssize_t>(bytes);
  }
};

}  // namespace

void write_npz(const std::string& path, const std::string& name, const std::vector<uint8_t>& values,
               const std::vector<int64_t>& shape) {
  const std::string header = npy_header(shape);
  ZipOutput output{AtomicFile(path)};
  const std::unique_ptr<archive, decltype(&archive_write_free)> zip(archive_write_new(), archive_write_free);
  const std::unique_ptr<archive_entry, decltype(&archive_entry_free)> entry(archive_entry_new(), archive_entry_free);
  const auto check = [&](la_ssize_t status) {
    if (output.error) std::rethrow_exception(output.error);
    if (status < 0) fail(ErrorCode::kRun, "cannot write {}: libarchive failed with status {}", path, status);
  };
  // The entry has no timestamp, so the same samples give the same file.
  archive_entry_set_pathname(entry.get(), (name + ".npy").c_str());
  archive_entry_set_mode(entry.get(), AE_IFREG | 0644);
  archive_entry_set_size(entry.get(), std::ssize(header) + std::ssize(values));
  check(archive_write_set_format_zip(zip.get()));
  check(archive_write_zip_set_compression_store(zip.get()));
  check(archive_write_set_bytes_per_block(zip.get(), 0));
  check(archive_write_open(zip.get(), &output, nullptr, ZipOutput::write, nullptr));
  check(archive_write_header(zip.get(), entry.get()));
  check(archive_write_data(zip.get(), header.data(), header.size()));
  for (size_t done = 0; done < values.size();) {  // one call takes at most 2 GiB
    const la_ssize_t written = archive_write_data(zip.get(), values.data() + done, values.size() - done);
    check(written > 0 ? written : ARCHIVE_FATAL);
    done += static_cast<size_t>(written);
  }
  check(archive_write_close(zip.get()));
  output.file.commit();
}

}  // namespace agon
