// Turns the files that path patterns match into the rows of an index.
#pragma once

#include "datasets/standard/index.h"

namespace agon {

/// Holds the PathPattern of each role that a file can have. Only `images` is required.
struct PatternLayout {
  std::string images;
  std::string masks = {};
  std::string conditions = {};
};

/// Holds what a PatternLayout makes of a list of files.
struct MatchedFiles {
  std::vector<IndexRow> rows;
  std::vector<SkippedFile> unused;  ///< files that match, but are in no row
  Paths unmatched;
  Paths flaws;  ///< a sentence for each file whose partner is missing
};

/// Gives each of `files` the role of the pattern that it matches; of several, that which spells out more of its path.
/// An image and its partner belong together if the placeholders that both patterns have are equal. Without {id}, their
/// wildcards must be equal too. The files of an image's {channel}s become one row. A held-out split may lack a kind of
/// partner altogether. Throws Error(kData) if a match or a pair is ambiguous, and Error(kUsage) for a bad pattern.
MatchedFiles match_files(const Paths& files, const PatternLayout& layout);

}  // namespace agon
