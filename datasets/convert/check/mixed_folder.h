#pragma once

#include <cstdint>
#include <filesystem>
#include <string>

// Finds folders that hold data in two formats, where one stray file would decide which of them is read.

namespace agon {

/// Describes the data that are left out when a folder is read in one format.
struct OtherData {
  std::string message;  ///< names the formats, but no files; empty if nothing is left out
  int64_t samples = 0;  ///< number of image files, or of .npy files with one sample
};

/// Returns what is left out if `path` is read as `kind`, which is a Reader::kind or "packed". Ignores packed files,
/// which `agon data convert` may write beside their source, and the images in run folders.
OtherData find_other_data(const std::filesystem::path& path, const std::string& kind);

/// Throws Error(kData), showing its files, if `path` is a folder. Call it for a path that no reader recognizes.
void check_not_unreadable_folder(const std::filesystem::path& path);

/// Throws Error(kData) for the `other` data in `path`.
[[noreturn]] void fail_mixed_folder(const std::filesystem::path& path, const OtherData& other);

}  // namespace agon
