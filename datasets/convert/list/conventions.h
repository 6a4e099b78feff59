// The layouts that are read without flags, each as path patterns.
#pragma once

#include "datasets/convert/list/pattern_layout.h"
#include "datasets/convert/options.h"

namespace agon {

/// Holds a standard folder layout that fits a dataset, and the result of matching the dataset's files against it.
struct Convention {
  PatternLayout layout;
  MatchedFiles files;
};

/// Returns the first standard layout, such as "{split}/{class}/*", that matches the `images` of `tree`, or nullopt if
/// there is none. A few images outside the dataset's folders, such as the figures of a README, are ignored. Set
/// `labels_are_stated` if the labels do not come from folder names; folders may then be nested to any depth.
std::optional<Convention> find_convention(const FileTree& tree, const Paths& images, const ListOptions& options,
                                          bool labels_are_stated);

/// Returns true if the first, the middle or the last of `images` is in `format`, such as "DICOM".
bool has_format(const FileTree& tree, const Paths& images, std::string_view format);

}  // namespace agon
