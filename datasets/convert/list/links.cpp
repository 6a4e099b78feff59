#include "datasets/convert/list/links.h"

#include <set>

#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {

namespace fs = std::filesystem;

bool leaves_folder(const fs::path& path, const fs::path& folder) {
  std::error_code error;
  const std::string target = fs::canonical(path, error) / "";
  if (error) return fs::exists(path, error);  // Its real path may be too long to tell.
  return !target.starts_with((fs::canonical(folder / ".") / "").string());
}

void check_link(const fs::path& path, const fs::path& folder, const ListOptions& options) {
  if (std::error_code ignored; !options.follow_links && leaves_folder(path, folder))
    fail(ErrorCode::kData, "{} leaves the dataset's folder by a link, to {}; if that is meant, pass --follow-links",
         path.string(), fs::canonical(path, ignored).string());
}

void check_links(const FileTree& tree, const ListOptions& options) {
  for (const std::string& link : tree.links) check_link(tree.prefix + link, tree.name, options);
}

void check_sibling_link(const fs::path& sibling, const fs::path& named, const ListOptions& options) {
  if (leaves_folder(sibling, fs::canonical(named).parent_path())) check_link(sibling, named.parent_path(), options);
}

bool is_lfs_pointer(std::span<const std::byte> file) {
  return std::string_view(reinterpret_cast<const char*>(file.data()), file.size())
      .starts_with("version https://git-lfs");
}

void check_not_lfs_pointer(const std::filesystem::path& path) {
  constexpr uintmax_t kMaxPointerBytes = 1024;
  std::error_code no_file;
  if (std::filesystem::file_size(path, no_file) > kMaxPointerBytes || no_file) return;
  if (const std::string text = read_text(path); is_lfs_pointer(std::as_bytes(std::span(text))))
    fail(ErrorCode::kData, "{} is a Git LFS pointer, and not the file itself; {}", path.string(), kLfsAdvice);
}

}  // namespace agon
