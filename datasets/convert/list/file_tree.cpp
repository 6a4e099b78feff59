// One view of folders and archives.
#include "datasets/convert/list/file_tree.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <climits>
#include <cstring>
#include <map>
#include <optional>
#include <set>

#include "datasets/io/archive.h"
#include "datasets/io/zip_archive.h"
#include "engine/io/temporary_file.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr int kMaxTreeDepth = 64, kMaxLinksToFolder = 8;
constexpr const char *kHiddenReason = "hidden or system file", *kSpecialReason = "not a regular file";

/// Returns true for dotfiles and the metadata that operating systems create.
bool is_hidden_name(const std::string& name) {
  return name.starts_with('.') || name == "Thumbs.db" || name == "desktop.ini" || name == "__MACOSX" ||
         name == "lost+found" || name == "@eaDir";
}

/// Owns a file descriptor.
struct OpenFile {
  explicit OpenFile(int descriptor) : number(descriptor) {}
  OpenFile(const OpenFile&) = delete;
  ~OpenFile() {
    if (number >= 0) close(number);
  }
  const int number;
};

/// Returns the contents of `source` in a temporary file, or nothing if it is not compressed.
std::optional<ByteSource> uncompressed(const ByteSource& source, const std::string& path) {
  std::optional<TemporaryFile> copy;
  decompress_file(source, path, [&](std::span<const std::byte> block) {
    if (!copy) copy.emplace("the contents of " + path);
    copy->write(block);
  });
  if (!copy) return std::nullopt;
  return source_of(copy->descriptor(), path);
}

/// Returns the contents of a file, or at least its first `limit` bytes. Up to 128 KiB are copied with read(), which is
/// faster than mmap() for small sizes. Anything larger is memory-mapped.
FileBytes read_or_map(const std::string& path, size_t limit) {
  constexpr size_t kMaxCopiedBytes = 128 << 10;
  const OpenFile file(open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK));
  struct stat status;
  const bool is_regular_file = file.number >= 0 && fstat(file.number, &status) == 0 && S_ISREG(status.st_mode);
  if (is_regular_file) {
    const size_t size = std::min<size_t>(status.st_size, limit);
    if (size <= kMaxCopiedBytes) {
      const std::shared_ptr<std::byte[]> copy(new std::byte[size]);
      const ssize_t bytes_read = read(file.number, copy.get(), size);
      if (bytes_read == static_cast<ssize_t>(size)) return {{copy.get(), size}, copy};
    }
  }
  const auto mapped = std::make_shared<const MappedFile>(path);  // Throws a helpful error for an unreadable file.
  return {mapped->bytes(), mapped};
}

using MembersByPath = std::map<std::string, ArchiveMember>;

/// Returns the archive's visible members by normalized path, and counts the others in tree.skipped.
MembersByPath visible_members(std::vector<ArchiveMember> members, FileTree& tree) {
  MembersByPath visible;
  for (ArchiveMember& member : members) {
    if (member.name.size() > PATH_MAX || std::ranges::count(member.name, '/') > kMaxTreeDepth)
      fail(ErrorCode::kData, "expected paths of at most {} bytes and {} folders in {}", PATH_MAX, kMaxTreeDepth,
           tree.name);
    fs::path path;
    for (const fs::path& part : fs::path(member.name).relative_path())
      if (part != "." && !part.empty()) path /= part;
    if (std::count(path.begin(), path.end(), "..") > 0)
      fail(ErrorCode::kData, "{} has a member outside the archive, {}; do not extract it", tree.name, member.name);
    const bool is_folder = member.type == ArchiveMember::Type::kFolder;
    const char* reason = nullptr;
    if (path.empty() || std::any_of(path.begin(), path.end(), is_hidden_name))
      reason = kHiddenReason;
    else if (member.type == ArchiveMember::Type::kOther)
      reason = kSpecialReason;
    else if (!visible.insert_or_assign(path, std::move(member)).second)
      reason = "replaced by a later member of the archive";
    if (reason && !is_folder) tree.skipped.push_back({tree.prefix + path.string(), reason});
  }
  return visible;
}

/// Replaces each hard or symbolic link whose target is a file in the same archive by that file.
void resolve_links(MembersByPath& members) {
  using Type = ArchiveMember::Type;
  for (auto& [path, member] : members) {
    if (member.type != Type::kHardLink && member.type != Type::kSymlink) continue;
    const fs::path target = member.type == Type::kSymlink ? fs::path(path).parent_path() / member.target
                                                          : fs::path(member.target).relative_path();
    const auto found = members.find(target.lexically_normal());
    if (found != members.end() && found->second.type == Type::kFile) member = found->second;
  }
}

/// Returns the folder, with its "/", that holds all members; empty if there is none.
std::string top_folder(const MembersByPath& members) {
  if (members.empty()) return {};
  const std::string& last = members.rbegin()->first;
  const std::string top = last.substr(0, last.find('/') + 1);
  const auto is_inside = [&](const auto& member) { return (member.first + "/").starts_with(top); };
  return std::ranges::all_of(members, is_inside) ? top : "";
}

/// Holds the members of an archive, and a function that reads the start of one, which messages call `name`.
struct OpenArchive {
  std::vector<ArchiveMember> members;
  std::function<void(const ArchiveMember& member, std::span<std::byte> to, const std::string& name)> read;
};

OpenArchive open_zip(const std::string& path) {
  const auto zip = std::make_shared<ZipArchive>(path);
  return {zip->members(), std::bind_front(&ZipArchive::read, zip)};
}

OpenArchive open_tar(const ByteSource& file, const std::string& path) {
  const std::optional<ByteSource> copy = uncompressed(file, path);
  // The file itself is opened for each read, because a dataset may have more shards than a process has descriptors.
  const auto read = [copy, path](const ArchiveMember& member, std::span<std::byte> to, const std::string&) {
    (copy ? *copy : open_source(path)).read(member.offset, to);
  };
  return {list_tar(copy.value_or(file), path), read};
}

/// Lists the members of the zip or tar archive tree.name in `tree`, and sets tree.read to a function that extracts one.
void list_archive(FileTree& tree) {
  const ByteSource file = open_source(tree.name);
  const bool zip = is_zip(file) || (tree.name.ends_with(".zip") && !is_tar(file));
  if (zip) tree.encoding = "CP437";  // APPNOTE 6.3, appendix D
  OpenArchive archive = zip ? open_zip(tree.name) : open_tar(file, tree.name);
  const auto members = std::make_shared<MembersByPath>(visible_members(std::move(archive.members), tree));
  resolve_links(*members);
  const std::string top = top_folder(*members);
  tree.prefix += top;
  for (const auto& [full, member] : *members) {
    if (full.size() < top.size()) continue;
    const std::string path = full.substr(top.size());
    if (member.type == ArchiveMember::Type::kFolder) {
      const auto child = members->lower_bound(full + "/");
      if (child == members->end() || !child->first.starts_with(full + "/")) tree.empty_folders.push_back(path);
    } else if (member.encrypted) {
      fail(ErrorCode::kData, "{}{} is encrypted; extract the archive with its password first", tree.prefix, path);
    } else {
      const bool is_link = member.type != ArchiveMember::Type::kFile;
      tree.files.push_back({path, is_link ? "is a link, but not to a file in the archive; extract it first" : ""});
    }
  }
  tree.read = [read = archive.read, members, top, prefix = tree.prefix](const std::string& path, size_t limit) {
    const ArchiveMember& member = members->at(top + path);
    const size_t size = std::min<uint64_t>(member.size, limit);
    // Left uninitialized, so that a corrupt header with a huge size does not commit that much memory.
    const std::shared_ptr<std::byte[]> storage(new std::byte[size]);
    read(member, {storage.get(), size}, prefix + path);
    return FileBytes{{storage.get(), size}, storage};
  };
}

/// Lists a folder recursively.
class FolderWalk {
 public:
  explicit FolderWalk(FileTree& tree) : tree_(tree) {}

  /// Adds the contents of `folder`, which is empty or ends in "/".
  void add(const std::string& folder) {
    std::error_code error;
    bool empty = true;
    for (fs::directory_iterator entry(tree_.prefix + folder, error), end; !error && entry != end;
         entry.increment(error)) {
      const std::string name = entry->path().filename();
      if (is_hidden_name(name)) {
        tree_.skipped.push_back({entry->path(), kHiddenReason});
      } else {
        empty = false;
        add_entry(*entry, folder + name);
      }
    }
    if (folder.empty()) {
      if (error) fail(ErrorCode::kData, "cannot read {}: {}", tree_.name, error.message());
      return;
    }
    const std::string path = folder.substr(0, folder.size() - 1);
    if (error)
      tree_.files.push_back({path, "is a folder that cannot be read: " + error.message()});
    else if (empty)
      tree_.empty_folders.push_back(path);
  }

 private:
  /// Records a file, descends into a folder, or records why `entry` cannot be used.
  void add_entry(const fs::directory_entry& entry, const std::string& path) {
    std::error_code error, ignored;
    const bool is_link = entry.is_symlink(ignored);
    if (is_link) tree_.links.push_back(path);
    if (entry.is_regular_file(error))
      tree_.files.push_back({path});
    else if (error)
      tree_.files.push_back(
          {path, is_link ? "is a broken link; fix or remove it" : "is unreadable: " + error.message()});
    else if (!entry.is_directory(ignored))
      tree_.skipped.push_back({entry.path(), kSpecialReason});
    else if (is_link)
      follow(entry.path(), path);
    else
      add(path + "/");
  }

  /// Descends into the folder that `link` points to, unless that would be a cycle or one of too many visits.
  void follow(const fs::path& link, const std::string& path) {
    const std::string target = fs::canonical(link) / "";
    links_.push_back(fs::canonical(link.parent_path()) / "");
    if (std::ranges::any_of(links_, [&](const std::string& folder) { return folder.starts_with(target); }))
      tree_.skipped.push_back({link, "link to a folder above it"});
    else if (++visits_[target] > kMaxLinksToFolder)  // links can multiply the paths exponentially
      tree_.skipped.push_back({link, "one of many links to the same folder"});
    else
      add(path + "/");
    links_.pop_back();
  }

  FileTree& tree_;
  std::vector<std::string> links_;  // the real folders of the links that lead to the current folder
  std::map<std::string, int> visits_;
};

}  // namespace

std::string FileTree::first_bytes(const std::string& path, size_t limit) const {
  const FileBytes file = read(path, limit);
  return {reinterpret_cast<const char*>(file.bytes.data()), std::min(file.bytes.size(), limit)};
}

bool is_zip_or_tar(const fs::path& path) {
  if (!fs::is_regular_file(path)) return false;
  if (std::set<fs::path>{".zip", ".tar", ".tgz"}.contains(path.extension()) || path.stem().extension() == ".tar")
    return true;
  const ByteSource source = open_source(path);
  return is_zip(source) || is_tar(source);
}

FileTree unlisted_folder(const fs::path& folder) {
  const std::string prefix = folder / "";
  return {.name = folder, .prefix = prefix, .read = [prefix](const std::string& name, size_t limit) {
            return read_or_map(prefix + name, limit);
          }};
}

FileTree open_file_tree(const fs::path& path) {
  const bool is_archive = is_zip_or_tar(path), is_folder = fs::is_directory(path);
  FileTree tree = unlisted_folder(is_archive || is_folder ? path : path.parent_path());
  tree.name = path;
  if (is_archive)
    list_archive(tree);
  else if (is_folder)
    FolderWalk(tree).add("");
  else
    tree.files.push_back({path.filename()});
  sort_files(tree);
  return tree;
}

void sort_files(FileTree& tree) {
  // The slash sorts before every other character, which orders the paths component by component.
  const auto rank = [](unsigned char c) { return c == '/' ? -1 : c; };
  std::ranges::sort(tree.files, [&](const FileTree::File& a, const FileTree::File& b) {
    return std::ranges::lexicographical_compare(a.path, b.path, {}, rank, rank);
  });
}

}  // namespace agon
