#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <vector>

namespace agon {

/// Describes the uint8 array of an IDX file, the format of MNIST. `values` points into the parsed bytes.
struct IdxArray {
  std::vector<int64_t> shape;
  const uint8_t* values = nullptr;
};

/// Parses an uncompressed IDX file with `dimensions` dimensions. Throws Error(kData), naming `path`, if the magic
/// number, shape or length is invalid.
IdxArray parse_idx(std::span<const std::byte> bytes, size_t dimensions, const std::string& path);

}  // namespace agon
