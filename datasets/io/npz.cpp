// An .npz file is a zip archive of .npy files, which libarchive reads and writes.
#include "datasets/io/npz.h"

#include <archive.h>
#include <archive_entry.h>
#include <fmt/ranges.h>

#include <bit>
#include <charconv>
#include <cstring>
#include <exception>
#include <memory>
#include <nlohmann/json.hpp>

#include "datasets/io/archive.h"
#include "datasets/io/encoding.h"
#include "datasets/io/signature.h"
#include "datasets/sample_buffer.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr std::string_view kNpyMagic = "\x93NUMPY";
constexpr size_t kMaxNpyHeader = 1 << 16, kMaxNpyAxes = 32, kMaxNpzMembers = 10'000;
constexpr uint64_t kMaxDeflateRatio = 1032;

/// Holds an array without `load`, and the offset of its elements in the .npy file.
struct NpyHeader {
  NamedArray array;
  size_t bytes = 0;
};

/// Parses the header in a prefix of an .npy file: {'descr': '<f4', 'fortran_order': False, 'shape': (3, 4), }.
NpyHeader parse_npy_header(std::span<const std::byte> prefix, const std::string& name, const std::string& path) {
  const std::string_view file(reinterpret_cast<const char*>(prefix.data()), prefix.size());
  const auto expect = [&](bool found, const char* what) {
    if (!found) fail(ErrorCode::kData, "{} is truncated or not a file of numpy.save: expected {}", path, what);
  };
  expect(file.size() >= 12 && file.starts_with(kNpyMagic), "its magic string");
  expect(file[6] >= 1 && file[6] <= 3, "format version 1, 2 or 3");
  // The header's length follows the magic string and the version. It has 2 bytes in version 1, and 4 in later ones.
  const size_t start = file[6] == 1 ? 10 : 12;
  size_t length = 0;
  std::memcpy(&length, file.data() + 8, start - 8);
  expect(start + length <= std::min(file.size(), kMaxNpyHeader), "a complete header");
  std::string text(file.substr(start, length));
  std::erase_if(text, [](char c) { return c == ' ' || c == '\n'; });
  std::ranges::replace(text, '"', '\'');
  const auto text_after_key = [&](const std::string& key) {
    const size_t at = text.rfind("'" + key + "':");
    expect(at != text.npos, "descr, fortran_order and shape in its header");
    return std::string_view(text).substr(at + key.size() + 3);
  };

  NamedArray array{.name = name, .type = {.other = "records"}};
  if (const std::string_view type = text_after_key("descr"); type.starts_with('\''))
    array.type = ElementType::from_numpy(type.substr(1, type.find('\'', 1) - 1));
  array.fortran_order = text_after_key("fortran_order").starts_with("True");
  expect(array.fortran_order || text_after_key("fortran_order").starts_with("False"), "True or False as fortran_order");
  std::string_view rest = text_after_key("shape");
  const auto consume = [&](char c) {
    if (!rest.starts_with(c)) return false;
    rest.remove_prefix(1);
    return true;
  };
  expect(consume('('), "a tuple as its shape");
  while (!consume(')')) {
    const auto [end, error] = std::from_chars(rest.begin(), rest.end(), array.shape.emplace_back());
    expect(error == std::errc() && array.shape.size() <= kMaxNpyAxes, "integers as its shape");
    rest = {end, rest.end()};
    consume('L');  // Python 2
    consume(',');
  }
  expect(array.size() >= 0, "a possible shape");
  return {std::move(array), start + length};
}

/// Reads the members of an .npz file in order.
class NpzCursor {
 public:
  NpzCursor(const FileBytes& file, const std::string& path) : file_(file), path_(path) {
    archive_read_support_format_zip_seekable(zip_.get());
    check(archive_read_open_memory(zip_.get(), file.bytes.data(), file.bytes.size()));
  }

  /// Moves to the next member. Returns false at the end.
  bool next() {
    const int status = archive_read_next_header(zip_.get(), &entry_);
    if (status != ARCHIVE_WARN) check(status);  // a warning concerns the encoding of the name
    return status != ARCHIVE_EOF;
  }

  std::string name() const {
    const char* name = archive_entry_pathname_utf8(entry_);
    if (!name) name = archive_entry_pathname(entry_);
    return name ? name : "unnamed.npy";
  }

  /// Returns the first bytes of the member, enough for its header.
  std::vector<std::byte> read_prefix() {
    std::vector<std::byte> prefix(kMaxNpyHeader);
    const la_ssize_t bytes = archive_read_data(zip_.get(), prefix.data(), prefix.size());
    check(bytes);
    prefix.resize(bytes);
    return prefix;
  }

  /// Returns the contents of the current member, and verifies its CRC. An uncompressed member is returned as a view
  /// into the file, and a compressed one as a copy. Throws Error(kData) if it has more than `limit` bytes.
  FileBytes read_all(uint64_t limit) {
    std::shared_ptr<SampleBuffer> copy;
    size_t size = 0;
    std::span<const std::byte> stored;
    const void* data = nullptr;
    size_t bytes = 0;
    la_int64_t offset = 0;
    while (true) {
      const int status = archive_read_data_block(zip_.get(), &data, &bytes, &offset);
      if (status == ARCHIVE_EOF) break;
      check(status);
      if (bytes == 0) continue;
      const std::span block(static_cast<const std::byte*>(data), bytes);
      size += bytes;
      if (size > limit)
        fail(ErrorCode::kData, "{} is corrupt: {} is longer than its header declares", path_, json_text(name()));
      const bool in_file = std::less_equal()(file_.bytes.data(), block.data()) &&
                           std::less_equal()(block.data() + bytes, file_.bytes.data() + file_.bytes.size());
      const bool continues_view = stored.empty() || stored.data() + stored.size() == block.data();
      if (in_file && !copy && continues_view) {
        stored = {block.data() - stored.size(), stored.size() + bytes};
        continue;
      }
      if (limit > std::min(std::max(kMaxUnpacked, 4 * file_.bytes.size()), kMaxDeflateRatio * file_.bytes.size()))
        fail(ErrorCode::kData,
             "{} in {} declares {} bytes, too many to decompress: it is corrupt, or must be saved without compression",
             json_text(name()), path_, limit);
      if (!copy) {
        copy = std::make_shared<SampleBuffer>(limit);
        std::ranges::copy(stored, copy->as<std::byte>());
      }
      std::memcpy(copy->data() + size - bytes, data, bytes);
    }
    return copy ? FileBytes{{copy->as<std::byte>(), size}, copy} : FileBytes{stored, file_.storage};
  }

 private:
  void check(la_ssize_t status) const {
    if (status >= 0) return;
    const char* reason = archive_error_string(zip_.get());
    fail(ErrorCode::kData, "{} is truncated, corrupt or not a file of numpy.savez: {}", path_,
         trimmed(reason ? reason : "it cannot be unzipped"));
  }

  FileBytes file_;
  std::string path_;
  std::unique_ptr<archive, decltype(&archive_read_free)> zip_{archive_read_new(), archive_read_free};
  archive_entry* entry_ = nullptr;
};

/// Returns the header of an .npy file (version 1.0), padded to a multiple of 64 bytes.
std::string npy_header(const NumpyArray& array) {
  std::string text = fmt::format("{{'descr': '{}', 'fortran_order': False, 'shape': ({}{}", array.type,
                                 fmt::join(array.shape, ", "), kNpySignature);
  constexpr size_t kPrefixBytes = 10;  // magic string, version, header length
  text.append(63 - (kPrefixBytes + text.size()) % 64, ' ');
  text += '\n';
  return std::string(kNpyMagic) +
         std::string{1, 0, static_cast<char>(text.size()), static_cast<char>(text.size() >> 8)} + text;
}

/// Returns the size of the elements of `array`, in bytes.
int64_t element_bytes(const NumpyArray& array) {
  if (!array.produce) return std::ssize(array.elements);
  return std::ranges::fold_left(array.shape, ElementType::from_numpy(array.type).bytes, std::multiplies());
}

/// Passes the bytes of the .npy file of `array` to `sink`. `path` is for messages.
void produce_npy(const NumpyArray& array, const std::string& path, const ByteSink& sink) {
  const std::string header = npy_header(array);
  sink(header.data(), header.size());
  if (!array.produce) return sink(array.elements.data(), array.elements.size());
  int64_t produced = 0;
  array.produce([&](const void* data, size_t bytes) {
    produced += static_cast<int64_t>(bytes);
    sink(data, bytes);
  });
  if (produced != element_bytes(array))
    fail(ErrorCode::kRun, "array \"{}\" of {} has the wrong size: expected {} bytes, got {}", array.name, path,
         element_bytes(array), produced);
}

}  // namespace

/// Forwards libarchive's output to a file. Exceptions cannot pass through libarchive, so the first one is stored.
struct NpzWriter::Zip {
  AtomicFile file;
  std::exception_ptr error = nullptr;
  std::unique_ptr<archive, decltype(&archive_write_free)> writer{archive_write_new(), archive_write_free};

  static la_ssize_t write(archive*, void* self, const void* data, size_t bytes) {
    auto& zip = *static_cast<Zip*>(self);
    try {
      if (!zip.error) zip.file.write(data, bytes);
    } catch (...) {
      zip.error = std::current_exception();
    }
    return static_cast<la_ssize_t>(bytes);
  }

  void check(la_ssize_t status) const {
    if (error) std::rethrow_exception(error);
    if (status < 0) fail(ErrorCode::kRun, "cannot write {}: libarchive failed with status {}", file.path(), status);
  }
};

NamedArray parse_npy(const FileBytes& file, const std::string& name, const std::string& path) {
  NpyHeader header = parse_npy_header(file.bytes, name, path);
  header.array.load = [elements = FileBytes{file.bytes.subspan(header.bytes), file.storage}] { return elements; };
  return header.array;
}

std::vector<NamedArray> parse_npz(const FileBytes& file, const std::string& path) {
  std::vector<NamedArray> arrays;
  for (NpzCursor zip(file, path); zip.next();) {
    if (arrays.size() == kMaxNpzMembers)
      fail(ErrorCode::kData, "expected at most {} arrays in {}, found more; join the samples with numpy.stack()",
           kMaxNpzMembers, path);
    const std::string name = zip.name();
    if (!name.ends_with(".npy")) {
      arrays.push_back({.name = name, .type = {.other = "no array"}});
      continue;
    }
    NpyHeader header = parse_npy_header(zip.read_prefix(), name.substr(0, name.size() - 4), path + ":" + name);
    header.array.load = [file, path, member = arrays.size(), start = header.bytes,
                         bytes = header.array.size() * header.array.type.bytes] {
      // libarchive reads members only in order, so open the archive again and skip to this one.
      NpzCursor cursor(file, path);
      for (size_t i = 0; i <= member; ++i) cursor.next();
      const FileBytes contents = cursor.read_all(start + bytes);
      return FileBytes{contents.bytes.subspan(std::min(start, contents.bytes.size())), contents.storage};
    };
    arrays.push_back(std::move(header.array));
  }
  return arrays;
}

NpzWriter::NpzWriter(const std::string& path) : zip_(new Zip{AtomicFile(path)}) {
  archive* writer = zip_->writer.get();
  zip_->check(archive_write_set_format_zip(writer));
  zip_->check(archive_write_zip_set_compression_store(writer));
  zip_->check(archive_write_set_bytes_per_block(writer, 0));
  zip_->check(archive_write_open(writer, zip_.get(), nullptr, Zip::write, nullptr));
}

NpzWriter::~NpzWriter() = default;

void NpzWriter::add(const NumpyArray& array) {
  // The entry has no timestamp, so the same samples give the same file.
  const std::unique_ptr<archive_entry, decltype(&archive_entry_free)> entry(archive_entry_new(), archive_entry_free);
  archive_entry_set_pathname(entry.get(), (array.name + ".npy").c_str());
  archive_entry_set_mode(entry.get(), AE_IFREG | 0644);
  archive_entry_set_size(entry.get(), std::ssize(npy_header(array)) + element_bytes(array));
  zip_->check(archive_write_header(zip_->writer.get(), entry.get()));
  produce_npy(array, zip_->file.path(), [&](const void* data, size_t bytes) {
    for (std::span rest(static_cast<const std::byte*>(data), bytes); !rest.empty();) {  // one call takes at most 2 GiB
      const la_ssize_t written = archive_write_data(zip_->writer.get(), rest.data(), rest.size());
      zip_->check(written > 0 ? written : ARCHIVE_FATAL);
      rest = rest.subspan(written);
    }
  });
}

void NpzWriter::commit() {
  zip_->check(archive_write_close(zip_->writer.get()));
  zip_->file.commit();
}

void write_npy(const std::string& path, const NumpyArray& array) {
  write_atomically(path, [&](AtomicFile& file) {
    produce_npy(array, path, [&](const void* data, size_t bytes) { file.write(data, bytes); });
  });
}

void write_npz(const std::string& path, const std::vector<NumpyArray>& arrays) {
  NpzWriter writer(path);
  for (const NumpyArray& array : arrays) writer.add(array);
  writer.commit();
}

std::u32string numpy_strings(const std::vector<std::string>& strings) {
  std::vector<std::u32string> decoded;
  size_t longest = 1;
  for (const std::string& text : strings) {
    const std::string bytes = convert_text(utf8_text(text), "UTF-8", "UTF-32LE").text;
    std::u32string& codes = decoded.emplace_back(bytes.size() / sizeof(char32_t), 0);
    std::memcpy(codes.data(), bytes.data(), bytes.size());
    longest = std::max(longest, codes.size());
  }
  std::u32string elements;
  for (const std::u32string& codes : decoded) elements += codes + std::u32string(longest - codes.size(), 0);
  return elements;
}

}  // namespace agon
