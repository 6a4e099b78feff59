// The names of the ways in which the files of a dataset can be arranged.
#pragma once

namespace agon {

/// Names one way in which the files of a dataset are arranged.
struct Layout {
  /// Indexes kLayoutNames.
  enum Kind { kPatterns, kFlat, kClassFolders, kMasks, kConditions, kTable, kShards, kDicom, kSplits, kStandard };
};

inline constexpr const char* kLayoutNames[] = {"path patterns",
                                               "flat",
                                               "class folders",
                                               "images with masks",
                                               "images with conditions",
                                               "images with a table",
                                               "shards",
                                               "DICOM export",
                                               "splits",
                                               "standard dataset"};

}  // namespace agon
