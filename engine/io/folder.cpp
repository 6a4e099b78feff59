#include "engine/io/folder.h"

#include <algorithm>
#include <cerrno>
#include <filesystem>

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr const char* kLockFile = ".lock";

/// Returns true if the target of `link` exists and is inside `folder`. If `folder` is a snapshot in the huggingface_hub
/// cache (models--NAME/snapshots/REVISION), the target may also be in models--NAME/blobs.
bool stays_within(const fs::path& link, const fs::path& folder) {
  std::error_code error;
  std::error_code ignored;
  const fs::path target = fs::canonical(link, error);
  const fs::path root = fs::canonical(folder / ".", ignored);
  if (error || root.empty()) return false;
  const bool target_starts_with_root = std::ranges::mismatch(root, target).in1 == root.end();
  if (target_starts_with_root) return true;
  const fs::path model = root.parent_path().parent_path();
  const bool is_snapshot =
      root.parent_path().filename() == "snapshots" && model.filename().string().starts_with("models--");
  return is_snapshot && target.parent_path() == model / "blobs";
}

}  // namespace

Folder Folder::holding(const std::string& file) { return Folder(fs::path(file).parent_path()); }

std::string Folder::operator/(const std::string& name) const {
  if (lock_ && !lock_->is_at(fs::path(path_) / kLockFile))
    fail(ErrorCode::kRun, "{} was moved or removed during the run; if it was moved, resume the run in its new place",
         path_);
  // Check every component of `name`, because any of them could lead out of the folder.
  fs::path entry = path_;
  for (const fs::path& part : fs::path(name)) {
    if (part == ".." || part.is_absolute())
      throw RefusedFile(fmt::format("expected the name of an entry of {}, got {}; the folder is damaged", path_, name));
    entry /= part;
    std::error_code ignored;  // Whoever opens the entry reports why it cannot.
    if (fs::is_symlink(entry, ignored) && !stays_within(entry, path_))
      throw RefusedFile(fmt::format(
          "{} is a link to {}, which is not in that folder. agon follows no such link, because the folder may be "
          "somebody else's; remove the link, or put a copy of its target in its place",
          entry.string(), fs::read_symlink(entry, ignored).string()));
    if (fs::is_other(entry, ignored))
      throw RefusedFile(
          fmt::format("expected a file or a folder, found a pipe or a device at {}; remove it", entry.string()));
  }
  return entry;
}

bool Folder::has(const std::string& name) const {
  std::error_code ignored;
  return fs::exists(*this / name, ignored);
}

std::vector<std::string> Folder::list(std::string_view suffix) const {
  std::vector<std::string> paths;
  std::error_code missing;
  for (const fs::directory_entry& entry : fs::directory_iterator(fs::path(path_) / ".", missing))
    if (const std::string name = entry.path().filename(); name.ends_with(suffix)) paths.push_back(*this / name);
  std::ranges::sort(paths);
  return paths;
}

void Folder::remove(const std::string& name) const {
  const std::string file = *this / name;
  if (std::error_code error; !fs::remove(file, error) && error)
    fail(ErrorCode::kRun, "cannot remove {}: {}", file, error.message());
}

void Folder::lock(std::string_view advice) {
  if (lock_) return;
  const std::string file = *this / kLockFile;
  try {
    make_folder(path_);
  } catch (const Error& error) {
    fail(ErrorCode::kUsage, "{}; {}", error.what(), advice);
  }
  const auto lock = std::make_shared<const FileLock>(file, FileLock::IfTaken::kFail);
  if (lock->error() == EWOULDBLOCK)
    fail(ErrorCode::kUsage, "another agon process is training in {}; {}", path_, advice);
  if (lock->error() != 0)
    fail(ErrorCode::kUsage, "cannot write to {}: {}; {}", path_, std::generic_category().message(lock->error()),
         advice);
  lock_ = lock;
}

bool Folder::is_locked() const { return agon::is_locked(*this / kLockFile); }

}  // namespace agon
