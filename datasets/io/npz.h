#pragma once

#include <string>
#include <vector>

#include "datasets/io/named_array.h"

// Reads and writes the files of numpy.save and numpy.savez. https://numpy.org/neps/nep-0001-npy-format.html

namespace agon {

/// Parses the header of an .npy file and returns its array, called `name`. Throws Error(kData), naming `path`, if the
/// header is malformed.
NamedArray parse_npy(const FileBytes& file, const std::string& name, const std::string& path);

/// Lists the arrays of an .npz file, stored or compressed. Other members are listed with the type kOther. Throws
/// Error(kData), naming `path`, if the archive is malformed.
std::vector<NamedArray> parse_npz(const FileBytes& file, const std::string& path);

/// Holds an array to write.
struct NumpyArray {
  std::string name;
  std::string type;  ///< such as "<f4"
  std::vector<int64_t> shape;
  std::span<const std::byte> elements;  ///< in C order
};

/// Writes an .npy file atomically. Throws Error(kRun) on failure.
void write_npy(const std::string& path, const NumpyArray& array);
/// Writes an uncompressed .npz file atomically. Throws Error(kRun) on failure.
void write_npz(const std::string& path, const std::vector<NumpyArray>& arrays);

/// Converts UTF-8 `strings` to the elements [strings, longest] of an array of NumPy's type "<U{longest}".
std::u32string numpy_strings(const std::vector<std::string>& strings);

}  // namespace agon
