// Looks at the pixels of a few files for signs that they are masks or pairs.
#pragma once

#include <map>

#include "datasets/convert/list/file_tree.h"

namespace agon {

/// Classifies a file by its pixels. kBlank has a single value. kPlain is nearly flat or black and white, and may be a
/// soft mask or a drawing.
enum class Look { kUnknown, kPhoto, kPlain, kBlank, kMask };

/// Decodes up to `count` files, spread over `paths`, and returns their paths grouped by Look.
std::map<Look, Paths> sample_looks(const FileTree& tree, const Paths& paths, size_t count);

/// Returns true if most of `paths` look like photos or scans, and not like masks.
bool are_photos(const FileTree& tree, const Paths& paths);

/// Returns true if most of a sample of `paths` hold two images side by side: they have a seam in the middle, or one
/// half is gray and the other in color.
bool are_side_by_side(const FileTree& tree, const Paths& paths);
/// Works like are_side_by_side() for two images one above the other.
bool are_stacked_pairs(const FileTree& tree, const Paths& paths);

/// Returns true if a[i] and b[i] show the same thing, perhaps in different modalities: in a sample of the pairs, their
/// mutual information (Viola and Wells 1997) is far above that of a[i] and b[j].
bool show_the_same(const FileTree& tree, const Paths& a, const Paths& b);

}  // namespace agon
