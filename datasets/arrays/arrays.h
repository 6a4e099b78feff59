#pragma once

#include <string>
#include <vector>

#include "datasets/arrays/named_array.h"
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

/// Creates a dataset from the arrays of the source `path`, choosing samples, labels, annotations and splits by their
/// names. Integer arrays become images, and float arrays float samples. Every assumption, and every array that is not
/// used, is listed in the notes. `options.labels` is empty, "none", or the name of an array with an optional ":COLUMN".
/// Throws Error(kData) if the arrays are no dataset.
RawSource read_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ReadOptions& options);

}  // namespace agon
