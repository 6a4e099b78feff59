#include "datasets/io/zip_archive.h"

#include <zip.h>

#include <algorithm>
#include <filesystem>
#include <utility>

#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Returns how many handles may be open at once. Each holds the whole directory, at about 300 bytes for a member.
std::ptrdiff_t max_handles(zip* archive) {
  constexpr int64_t kMaxEntriesInMemory = 1 << 20;
  return std::max<int64_t>(2, kMaxEntriesInMemory / (1 + zip_get_num_entries(archive, 0)));
}

/// Replaces the backslashes by which some Windows programs separate folders. In Shift JIS, Big5 and GBK, the same byte
/// may be the second one of a character, so a name that is not UTF-8 keeps them in an archive that shows no such use.
void replace_backslashes(std::vector<ArchiveMember>& members) {
  const auto has_separator = [](const ArchiveMember& member) {
    const auto separates = [](unsigned char before, char byte) { return before < 0x80 && byte == '\\'; };
    return std::ranges::adjacent_find(member.name, separates) != member.name.end();
  };
  const auto has_slash = [](const ArchiveMember& member) { return member.name.contains('/'); };
  const bool is_their_separator =
      std::ranges::any_of(members, has_separator) && std::ranges::none_of(members, has_slash);
  for (ArchiveMember& member : members)
    if (is_their_separator || is_utf8(member.name)) std::ranges::replace(member.name, '\\', '/');
}

}  // namespace

ZipArchive::ZipArchive(std::string path)
    : path_(std::move(path)), idle_{open()}, available_(max_handles(idle_.front().get())) {}

ZipArchive::Handle ZipArchive::open() const {
  int code = 0;
  if (zip* const archive = zip_open(path_.c_str(), ZIP_RDONLY, &code)) return {archive, zip_discard};
  if (code == ZIP_ER_MULTIDISK)
    fail(ErrorCode::kData, "{} is one part of a split zip archive; extract the archive first", path_);
  zip_error_t error;
  zip_error_init_with_code(&error, code);
  const std::string reason = zip_error_strerror(&error);
  zip_error_fini(&error);
  if (code == ZIP_ER_OPEN || code == ZIP_ER_READ) fail(ErrorCode::kData, "cannot read {}: {}", path_, reason);
  fail(ErrorCode::kData, "{} is truncated or corrupt ({}); download it again", path_, reason);
}

ZipArchive::Handle ZipArchive::borrow() {
  available_.acquire();
  const std::shared_ptr<void> turn(nullptr, [this](void*) { available_.release(); });
  Handle handle;
  if (const std::scoped_lock lock(mutex_); !idle_.empty()) {
    handle = std::move(idle_.back());
    idle_.pop_back();
  }
  if (!handle) handle = open();
  return {handle.get(), [this, handle, turn](zip*) {
            const std::scoped_lock lock(mutex_);
            idle_.push_back(handle);
          }};
}

std::vector<ArchiveMember> ZipArchive::members() {
  const Handle archive = borrow();
  const uint64_t file_size = std::filesystem::file_size(path_);
  uint64_t total_bytes = 0;
  std::vector<ArchiveMember> members;
  for (int64_t i = 0; i < zip_get_num_entries(archive.get(), 0); ++i) {
    zip_stat_t status;
    if (zip_stat_index(archive.get(), i, ZIP_FL_ENC_RAW, &status) != 0)
      fail(ErrorCode::kData, "{} is corrupt ({}); download it again", path_, zip_strerror(archive.get()));
    ArchiveMember member{.name = status.name,
                         .offset = status.index,
                         .size = status.size,
                         .encrypted = status.encryption_method != ZIP_EM_NONE};
    check_not_a_bomb(member.size, std::min<uint64_t>(status.comp_size, file_size), path_ + "/" + member.name);
    total_bytes += member.size;
    check_not_a_bomb(total_bytes, file_size, path_);  // The sum is checked too, because members may overlap.
    members.push_back(std::move(member));
  }
  replace_backslashes(members);
  for (ArchiveMember& member : members)
    if (member.name.ends_with('/')) member.type = ArchiveMember::Type::kFolder;
  return members;
}

void ZipArchive::read(const ArchiveMember& member, std::span<std::byte> to, const std::string& name) {
  const Handle archive = borrow();
  const std::unique_ptr<zip_file_t, decltype(&zip_fclose)> file(zip_fopen_index(archive.get(), member.offset, 0),
                                                                zip_fclose);
  if (!file)
    fail(ErrorCode::kData, "cannot read {} ({}); extract the archive first", name, zip_strerror(archive.get()));
  const bool is_read = zip_fread(file.get(), to.data(), to.size()) == std::ssize(to);
  std::byte beyond;  // libzip verifies the CRC when it reaches the end.
  if (!is_read || (to.size() == member.size && zip_fread(file.get(), &beyond, 1) != 0)) {
    const bool has_reason = zip_error_code_zip(zip_file_get_error(file.get())) != ZIP_ER_OK;
    fail(ErrorCode::kData, "{} is corrupt: {}", name,
         has_reason ? zip_file_strerror(file.get()) : "its size differs from that in the archive's directory");
  }
}

}  // namespace agon
