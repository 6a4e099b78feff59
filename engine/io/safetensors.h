#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "engine/io/files.h"
#include "engine/io/formats.h"

namespace agon {

/// Describes one tensor of a SafetensorsFile. `data` is row-major, little-endian and valid as long as the file object.
/// It may be unaligned in files from other programs, so use values() unless the elements are bytes.
struct SafeTensor {
  std::string name;
  std::string dtype;           ///< as in the file: BOOL U8 I8 I16 U16 F16 BF16 I32 U32 F32 I64 U64 F64
  std::vector<int64_t> shape;  ///< empty for a scalar
  const std::byte* data = nullptr;
  size_t bytes = 0;

  /// Returns a copy of the elements. The caller must have checked that `dtype` matches T.
  template <class T>
  std::vector<T> values() const {
    std::vector<T> copy(bytes / sizeof(T));
    if (!copy.empty()) std::memcpy(copy.data(), data, bytes);
    return copy;
  }
  /// Returns the elements converted to float32, or an empty vector unless `dtype` is F16, BF16, F32 or F64.
  std::vector<float> floats() const;
};

/// Returns the size of one element of a safetensors dtype in bytes, or 0 for an unknown dtype.
size_t dtype_bytes(const std::string& dtype);

/// Reads a memory-mapped safetensors file. The header is treated as untrusted: lengths, shapes and offsets are
/// validated against the file and each other.
class SafetensorsFile {
 public:
  /// Opens the file at `path`. Throws Error(kData) if it is missing or malformed, and RefusedFile.
  static SafetensorsFile open(const std::string& path);
  /// Parses a file from `bytes`, which must outlive the result. `path` is used only in error messages.
  static SafetensorsFile parse(std::span<const std::byte> bytes, const std::string& path);

  /// Returns the path of the file.
  const std::string& path() const { return path_; }
  /// Returns the kind of file that the metadata states, such as a checkpoint; kForeign if agon did not write it.
  FileKind kind() const { return kind_; }
  /// Returns true for the main file of a checkpoint, and for its parts.
  bool is_checkpoint() const { return kind_ == FileKind::kCheckpoint || kind_ == FileKind::kCheckpointPart; }
  /// Returns all tensors, ordered by their offset in the file.
  const std::vector<SafeTensor>& tensors() const { return tensors_; }
  /// Returns the metadata value for `key`, or `otherwise` if there is none.
  std::string metadata(const std::string& key, const std::string& otherwise = "") const;
  /// Parses the metadata value for `key` as JSON, dropping values nested more than 64 levels deep. Throws
  /// nlohmann::json::exception if it is missing or invalid.
  nlohmann::json metadata_json(const std::string& key) const;
  /// Parses the metadata value for `key` as a JSON list of strings; empty if it is missing. Throws Error(kData) if
  /// invalid.
  std::vector<std::string> names(const std::string& key) const;

  /// Returns true if the file has a tensor called `name`.
  bool contains(const std::string& name) const { return find(name) != nullptr; }
  /// Returns the tensor called `name`, or null.
  const SafeTensor* find(const std::string& name) const;
  /// Returns the tensor called `name`. Throws Error(kData) if there is none.
  const SafeTensor& at(const std::string& name) const;
  /// Returns the tensor called `name`. Throws Error(kData) if there is none or if its dtype or shape differs.
  const SafeTensor& at(const std::string& name, const std::string& dtype, const std::vector<int64_t>& shape) const;

  /// Verifies the tensor data and the header against the checksums in the metadata. Throws Error(kData) on a mismatch.
  /// Files without checksums pass.
  void verify() const;

 private:
  std::shared_ptr<const MappedFile> mapping_;
  std::string path_;
  FileKind kind_ = FileKind::kForeign;
  std::span<const std::byte> payload_;
  std::vector<SafeTensor> tensors_;
  std::map<std::string, std::string> metadata_;
  std::string header_checksum_;  // computed only if the metadata has one to compare with
};

/// Writes a safetensors file atomically in one pass, without copying tensors. Tensors are ordered by decreasing element
/// size, then by insertion, so that all are aligned. Adds the metadata "checksum" (XXH64 of all tensor data) and
/// "header_checksum".
class SafetensorsWriter {
 public:
  /// Receives the next chunk of a streamed tensor.
  using Sink = std::function<void(const void* data, size_t bytes)>;

  /// Creates a writer. Unless `kind` is kForeign, the metadata states that kind and its format version.
  explicit SafetensorsWriter(FileKind kind = FileKind::kForeign);

  /// Adds a row-major tensor. `data` must stay valid until write(). Throws Error(kRun) for a duplicate name or an
  /// invalid dtype or shape.
  void add(const std::string& name, const std::string& dtype, const std::vector<int64_t>& shape, const void* data);
  /// Adds a tensor whose data `produce` passes to the sink, in order, during write().
  void add_streamed(const std::string& name, const std::string& dtype, const std::vector<int64_t>& shape,
                    std::function<void(const Sink&)> produce);
  /// Sets a metadata value.
  void metadata(const std::string& key, const std::string& value);
  /// Writes the file and returns the checksum of its data. Throws Error(kRun) on failure, leaving an existing file
  /// unchanged.
  uint64_t write(const std::string& path) const;
  /// Writes into an open file, which the caller commits, and returns the checksum of the data.
  uint64_t write(AtomicFile& file) const;

 private:
  struct Entry {
    std::string name, dtype;
    std::vector<int64_t> shape;
    size_t bytes;
    std::function<void(const Sink&)> produce;
  };
  std::vector<Entry> entries_;
  std::map<std::string, std::string> metadata_;
};

}  // namespace agon
