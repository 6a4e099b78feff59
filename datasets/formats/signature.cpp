#include "datasets/formats/signature.h"

#include <zlib.h>

#include <algorithm>
#include <filesystem>

#include "datasets/formats/archive.h"
#include "datasets/image/encode.h"
#include "engine/io/safetensors.h"
#include "kernels/error.h"

namespace agon {
namespace {

bool contains_text(std::span<const std::byte> bytes, std::string_view text) {
  return std::string_view(reinterpret_cast<const char*>(bytes.data()), bytes.size()).find(text) != text.npos;
}

/// Decompresses up to kSignatureBytes from the start of gzip data, as far as they are valid.
std::vector<std::byte> gunzip_start(std::span<const std::byte> start) {
  std::vector<std::byte> plain(kSignatureBytes);
  z_stream stream{.next_in = reinterpret_cast<Bytef*>(const_cast<std::byte*>(start.data())),
                  .avail_in = static_cast<uInt>(start.size()),
                  .next_out = reinterpret_cast<Bytef*>(plain.data()),
                  .avail_out = kSignatureBytes};
  if (inflateInit2(&stream, 16 + MAX_WBITS) == Z_OK) inflate(&stream, Z_SYNC_FLUSH);
  plain.resize(stream.total_out);
  inflateEnd(&stream);
  return plain;
}

}  // namespace

bool has_signature(std::span<const std::byte> file, std::string_view signature) {
  const size_t size = std::min(file.size(), kSignatureBytes);
  if (is_gzip(file)) return contains_text(gunzip_start(file.first(size)), signature);
  return contains_text(file.first(size), signature) || contains_text(file.last(size), signature);
}

bool describes_samples(std::span<const std::byte> text) { return contains_text(text, kGeneratedSignature); }

bool is_generated(const std::string& path) try {
  if (std::error_code ignored; std::filesystem::is_directory(path, ignored))
    return describes_samples(MappedFile(path + "/dataset.json").bytes());
  if (path.ends_with(".safetensors")) return SafetensorsFile::open(path).metadata("split") == "generated";
  const bool is_numpy = path.ends_with(".npy") || path.ends_with(".npz");
  return has_signature(MappedFile(path).bytes(), is_numpy ? kNpySignature : kGeneratedSignature);
} catch (const Error&) {
  return false;
}

}  // namespace agon
