#pragma once

#include <string>
#include <vector>

#include "datasets/io/named_array.h"

namespace agon {

/// Lists the datasets of an HDF5 file, named by their paths in it. Links and datasets that refer to other files have
/// the type kOther. Throws Error(kData) if the file is malformed or this build has no HDF5 plugin.
std::vector<NamedArray> list_hdf5(const std::string& path);

/// Limits the ratio of an HDF5 dataset's size to the bytes that the file stores for it. gzip cannot compress this well.
constexpr uint64_t kMaxHdf5Compression = 2000;
/// Encodes write errors: if the plugin cannot write its result, its process exits with kHdf5WriteError + errno.
constexpr int kHdf5WriteError = 64;

/// Lists the entry points of the HDF5 plugin. Each writes its result to `out` and returns true, or writes the reason
/// and returns false.
struct Hdf5Plugin {
  const char* abi;  ///< AGON_PLUGIN_ABI; must stay the first member
  /// Writes a JSON list of {name, shape, type}, with a type string of NumPy, "strings", or {name, shape, other}.
  bool (*list)(const char* path, int out);
  /// Writes the elements of a dataset: numbers in C order, or strings that each end in a zero.
  bool (*read)(const char* path, const char* name, int out);
};

/// Names the PluginEntry that the HDF5 plugin exports.
inline constexpr const char* kHdf5PluginEntry = "agon_hdf5_plugin";

}  // namespace agon
