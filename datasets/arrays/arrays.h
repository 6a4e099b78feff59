#pragma once

#include <string>
#include <vector>

#include "datasets/arrays/sample_reader.h"
#include "datasets/formats/reader.h"

namespace agon {

/// Describes what an array's name, such as "x_train" or "test_labels", says about its contents.
struct ArrayName {
  enum Split { kNone, kTrain, kTest, kValidation };
  enum Role { kUnknown, kSamples, kLabels, kClassNames, kMasks, kAttributes, kAttributeNames, kGroups };
  Split split = kNone;
  Role role = kUnknown;
  std::string word;  ///< the word that gave the role
  std::string rest;  ///< all other words

  explicit ArrayName(const std::string& name);
};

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

/// Returns true if `path` is named like an .npy, .npz, HDF5 or safetensors file.
bool has_array_suffix(const std::filesystem::path& path);

/// Lists the arrays of a file and of those that belong to it, or of a folder. If `options.labels` names a file, adds
/// its arrays, and makes it the name of one. Throws Error(kData) if a file is malformed.
std::vector<NamedArray> list_array_files(const std::filesystem::path& path, ReadOptions& options);

/// Creates a dataset from the arrays of the source `path`, choosing samples, labels, annotations and splits by their
/// names. Integer arrays become images, and float arrays float samples. Every assumption, and every array that is not
/// used, is listed in the notes. `options.labels` is empty, "none", or the name of an array with an optional ":COLUMN".
/// Throws Error(kData) if the arrays are no dataset.
RawSource read_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ReadOptions& options);

}  // namespace agon
