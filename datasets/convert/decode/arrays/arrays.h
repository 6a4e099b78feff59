#pragma once

#include <string>
#include <vector>

#include "datasets/convert/decode/arrays/sample_reader.h"
#include "datasets/convert/formats/array_source.h"
#include "datasets/convert/reader.h"

namespace agon {

/// Lists the arrays of one .npy, .npz, HDF5 or safetensors file. Class names in the metadata of a safetensors file
/// become an array of strings, "class_names". Throws Error(kData) if the file is malformed.
std::vector<NamedArray> arrays_in_file(const std::filesystem::path& path);

/// Creates a dataset from the arrays of the source `path`, choosing samples, labels, annotations and splits by their
/// names. Integer arrays become images, and float arrays float samples. Every assumption, and every array that is not
/// used, is listed in the notes. `options.labels` is empty, "none", or the name of an array with an optional ":COLUMN".
/// Throws Error(kData) if the arrays are no dataset.
RawSource read_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ReadOptions& options);

/// Applies read_arrays() to the arrays of a file and of those that belong to it, or of a folder.
RawSource read_array_files(const std::filesystem::path& path, const ReadOptions& options);

}  // namespace agon
