// Shows what a folder holds, as a few path patterns, so that its owner can say what they mean.
#pragma once

#include <string>

#include "datasets/convert/list/file_tree.h"

namespace agon {

/// Returns a line for each kind of file in `tree`, with a PathPattern that matches it, the number of files, and what
/// they are. Further lines say how to name their roles, and what to do about files that agon cannot read.
std::string inventory_text(const FileTree& tree);

}  // namespace agon
