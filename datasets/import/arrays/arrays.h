#pragma once

#include <string>
#include <vector>

#include "datasets/formats/reader.h"
#include "datasets/import/arrays/sample_reader.h"
#include "datasets/standard/array_source.h"

namespace agon {

/// Says which arrays hold the training split. Those that it does not have are null.
struct ChosenArrays {
  std::vector<const NamedArray*> all;  ///< that were considered
  const NamedArray* samples = nullptr;
  const NamedArray* labels = nullptr;
  std::optional<int64_t> column;  ///< of `labels`, if the options name one
  const NamedArray* class_names = nullptr;
  const NamedArray* masks = nullptr;
  const NamedArray* groups = nullptr;
  std::vector<const NamedArray*> attributes;
  SampleAxes axes;  ///< of `samples`
};

/// Chooses among `arrays` by their names, types and shapes, without reading a value. Throws Error(kData), naming
/// `path`, if that is ambiguous.
ChosenArrays choose_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ReadOptions& options);

/// Returns the values that a type of one byte can hold.
Window byte_range(const ElementType& type);

/// Lists the arrays of a file and of those that belong to it, or of a folder. If `options.labels` names a file, adds
/// its arrays, and makes it the name of one. Throws Error(kData) if a file is malformed.
std::vector<NamedArray> list_array_files(const std::filesystem::path& path, ReadOptions& options);

/// Creates a dataset from the arrays of the source `path`, choosing samples, labels, annotations and splits by their
/// names. Integer arrays become images, and float arrays float samples. Every assumption, and every array that is not
/// used, is listed in the notes. `options.labels` is empty, "none", or the name of an array with an optional ":COLUMN".
/// Throws Error(kData) if the arrays are no dataset.
RawSource read_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ReadOptions& options);

/// Applies read_arrays() to list_array_files().
RawSource read_array_files(const std::filesystem::path& path, const ReadOptions& options);

}  // namespace agon
