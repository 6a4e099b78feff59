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

void check_link(const fs::path& path, const fs::path& folder, const ReadOptions& options) {
  if (std::error_code ignored; !options.follow_links && leaves_folder(path, folder))
    fail(ErrorCode::kData, "{} leaves the dataset's folder by a link, to {}; if that is meant, pass --follow-links",
         path.string(), fs::canonical(path, ignored).string());
}

void check_links_below(const fs::path& folder, const ReadOptions& options) {
  if (options.follow_links) return;
  std::set<fs::path> followed;  // targets of links to folders; each is visited once, so that cycles end
  std::vector<fs::path> pending{folder};
  while (!pending.empty()) {
    std::error_code error, ignored;  // A folder that cannot be listed is reported later, by the reader.
    fs::directory_iterator entry(pending.back(), error);
    pending.pop_back();
    for (; !error && entry != fs::directory_iterator(); entry.increment(error)) {
      if (entry->path().filename().string().starts_with('.')) continue;
      const bool is_link = entry->is_symlink(ignored);
      if (is_link) check_link(*entry, folder, options);
      if (!entry->is_directory(ignored)) continue;
      if (!is_link)
        pending.push_back(*entry);
      else if (const auto [target, is_new] = followed.insert(fs::canonical(*entry, ignored)); is_new)
        pending.push_back(*target);  // The target may be a hidden folder, which the walk would otherwise skip.
    }
  }
}

void check_sibling_link(const fs::path& sibling, const fs::path& named, const ReadOptions& options) {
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
