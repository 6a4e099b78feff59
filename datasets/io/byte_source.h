// Random access to the bytes of a file, with pread(), because mapped pages would count as memory in use.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>

namespace agon {

/// Gives random access to bytes that need not be in memory.
struct ByteSource {
  uint64_t size = 0;
  std::function<void(uint64_t offset, std::span<std::byte> to)> read;  ///< thread-safe; throws Error(kData)
};

/// Opens the file at `path`. Throws Error(kData) if that fails.
ByteSource open_source(const std::string& path);

/// Reads through a duplicate of the open file `descriptor`. Messages call it `name`. Throws like open_source().
ByteSource source_of(int descriptor, const std::string& name);

}  // namespace agon
