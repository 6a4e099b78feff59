#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace agon {

/// Writes one array of bytes as numpy.savez does, atomically. Throws Error(kUsage) above 4 GB, which the format's plain
/// form cannot hold.
void write_npz(const std::string& path, const std::string& name, const std::vector<uint8_t>& values,
               const std::vector<int64_t>& shape);

}  // namespace agon
