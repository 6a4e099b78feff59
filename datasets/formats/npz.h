#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace agon {

/// Writes one uint8 array called `name` atomically, in the format of numpy.savez. Throws Error(kRun) on failure.
void write_npz(const std::string& path, const std::string& name, const std::vector<uint8_t>& values,
               const std::vector<int64_t>& shape);

}  // namespace agon
