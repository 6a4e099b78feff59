// Turns the files that path patterns match into the rows of an index.
#pragma once

#include "datasets/convert/list/index.h"

namespace agon {

/// Holds the PathPattern of each role that a file can have. Only `images` is required.
struct PatternLayout {
  std::string images;
  std::string masks = {};
  std::string conditions = {};
};

/// Holds the result of matching a list of files against a PatternLayout.
struct MatchedFiles {
  std::vector<IndexRow> rows;
  std::vector<SkippedFile> unused;  ///< files that match, but are in no row
  Paths unmatched;
  Paths flaws;  ///< a sentence for each file whose partner is missing
};

/// Sorts `files` into images, masks and conditions by the patterns of `layout`, and returns a row for each image. If
/// several patterns match a file, the one with the most literal characters wins.
///
/// An image is paired with the mask or condition whose shared placeholders have the same values. Without {id}, their
/// wildcards must be equal too. The files of an image's {channel}s become one row. A held-out split may lack masks or
/// conditions altogether. Throws Error(kData) if a match or a pair is ambiguous, and Error(kUsage) for a bad pattern.
MatchedFiles match_files(const Paths& files, const PatternLayout& layout);

}  // namespace agon
