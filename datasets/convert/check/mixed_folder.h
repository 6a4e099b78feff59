#pragma once

#include <cstdint>
#include <filesystem>
#include <string>

#include "datasets/convert/source.h"

// Finds folders that hold data in two formats, where one stray file would decide which of them is read.

namespace agon {

/// Describes the data that are left out when a folder is read in one format.
struct OtherData {
  std::string message;  ///< names the formats, but no files; empty if nothing is left out
  int64_t samples = 0;  ///< number of image files, or of .npy files with one sample
};

/// Returns what is left out if `files` are read as `kind`, which is a Reader::kind or "packed". Ignores packed files,
/// which `agon data convert` may write beside their source, and the images in run folders.
OtherData find_other_data(const SourceFiles& files, const std::string& kind);

/// Throws Error(kData), showing its files, if `files` are a folder. Call it for a source that no reader recognizes.
void check_not_unreadable_folder(const SourceFiles& files);

/// Throws Error(kData) for the `other` data in `files`.
[[noreturn]] void fail_mixed_folder(const SourceFiles& files, const OtherData& other);

}  // namespace agon
