// Datasets in array files: NumPy, HDF5 and safetensors, alone or with one array in each of several files.
#pragma once

#include <filesystem>
#include <vector>

#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "datasets/io/named_array.h"

namespace agon {

/// Lists the arrays of one .npy, .npz, HDF5 or safetensors file. Class names in the metadata of a safetensors file
/// become an array of strings, "class_names". Throws Error(kData) if the file is malformed.
std::vector<NamedArray> arrays_in_file(const std::filesystem::path& path);

/// Applies read_arrays() to the arrays of a file and of those that belong to it, or of a folder.
RawSource read_array_files(const std::filesystem::path& path, const ReadOptions& options);

}  // namespace agon
