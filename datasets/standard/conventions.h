// The layouts that are read without flags, each as path patterns.
#pragma once

#include "datasets/standard/index.h"
#include "datasets/standard/pattern_layout.h"

namespace agon {

/// Holds a convention, and what it makes of a folder's images.
struct Convention {
  PatternLayout layout;
  MatchedFiles files;
};

/// Returns the first convention that explains all `images` of `tree`, but for a few beside its folders, such as the
/// figures of a README. With `labels_are_stated`, the folders need not explain the classes. Returns nullopt if none
/// does.
std::optional<Convention> find_convention(const FileTree& tree, const Paths& images, const ReadOptions& options,
                                          bool labels_are_stated);

/// Returns true if a sample of `images` has a file in `format`, such as "DICOM".
bool has_format(const FileTree& tree, const Paths& images, std::string_view format);

}  // namespace agon
