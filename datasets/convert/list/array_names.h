// Recognizes arrays and their files by their names.
#pragma once

#include <filesystem>
#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "engine/io/files.h"

#include "datasets/convert/source.h"

namespace agon {

/// Describes what an array's name, such as "x_train" or "test_labels", says about its contents.
struct ArrayName {
  enum Split { kNone, kTrain, kTest, kValidation };
  enum Role { kUnknown, kSamples, kLabels, kClassNames, kMasks, kAttributes, kAttributeNames, kGroups };
  Split split = kNone;
  Role role = kUnknown;
  std::string word;  ///< the word of the name that determines `role`, such as "labels"
  std::string rest;  ///< the words that name neither the split nor the role, concatenated

  explicit ArrayName(const std::string& name);
};

/// Returns true for names such as "x" and "train_images".
inline bool names_images(const ArrayName& name) { return name.word == "x" || name.word.starts_with("im"); }

/// Returns true if `path` is named like an .npy, .npz, HDF5 or safetensors file.
bool has_array_suffix(const std::filesystem::path& path);

/// Returns true if `file` begins with the bytes `magic`.
bool starts_with_magic(const MappedFile& file, std::string_view magic);

/// Returns the sorted NumPy and HDF5 files of a folder for whose names `keep` is true.
std::vector<std::filesystem::path> array_files(const SourceFiles& folder,
                                               const std::function<bool(const ArrayName&)>& keep);

}  // namespace agon
