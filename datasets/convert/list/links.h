// Checks the links in a download: symbolic links must not pull in other files of this machine, and the pointers of Git
// LFS are not the files that they stand for.
#pragma once

#include "datasets/convert/list/file_tree.h"
#include "datasets/convert/options.h"

namespace agon {

/// Returns true if `path` exists, and lies outside `folder` once all links are resolved.
bool leaves_folder(const std::filesystem::path& path, const std::filesystem::path& folder);

/// Throws Error(kData) if `path` leaves `folder`, unless options.follow_links is set.
void check_link(const std::filesystem::path& path, const std::filesystem::path& folder, const ListOptions& options);
/// Applies check_link() to the links of a folder's `tree`.
void check_links(const FileTree& tree, const ListOptions& options);
/// Checks a file `sibling` that is read along with the file that the user `named`, such as labels.npy with images.npy.
/// It may lie in the folder of `named`, or in that of its target if `named` is a link. Throws like check_link().
void check_sibling_link(const std::filesystem::path& sibling, const std::filesystem::path& named,
                        const ListOptions& options);

/// Names Git LFS pointer files in messages.
inline constexpr const char* kLfsPointers = "Git LFS pointers";
/// Tells the user how to replace Git LFS pointers with the real files.
inline constexpr const char* kLfsAdvice = "install Git LFS, and run `git lfs pull` in the clone";
/// Returns true if `file` is a pointer of Git LFS, which a clone has in place of a file that was not downloaded.
bool is_lfs_pointer(std::span<const std::byte> file);
/// Throws Error(kData) if the file at `path` is a Git LFS pointer.
void check_not_lfs_pointer(const std::filesystem::path& path);

}  // namespace agon
