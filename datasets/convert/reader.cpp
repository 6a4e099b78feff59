#include "datasets/convert/reader.h"

#include <fmt/ranges.h>

#include <algorithm>

#include "datasets/convert/check/mixed_folder.h"
#include "datasets/convert/import_steps.h"
#include "datasets/convert/list/links.h"
#include "engine/text.h"

namespace agon {
namespace {

std::vector<Reader>& reader_registry() {
  static std::vector<Reader> readers;
  return readers;
}

/// Returns a sentence to append to a list of formats, on those that this build lacks; empty if it has them all.
const char* missing_formats() {
  return import_steps() ? "" : ". Arrays, and images other than PNG and JPEG, need a build with -DAGON_IMPORT=ON";
}

}  // namespace

RegisterReader::RegisterReader(Reader reader) {
  auto& list = reader_registry();
  const auto has_lower_rank = [](const Reader& a, const Reader& b) { return a.rank < b.rank; };
  const auto place = std::upper_bound(list.begin(), list.end(), reader, has_lower_rank);
  list.insert(place, std::move(reader));
}

const std::vector<Reader>& readers() { return reader_registry(); }

const Reader& reader(const std::string& kind) {
  std::vector<std::string> kinds;
  for (const Reader& candidate : readers()) {
    if (candidate.kind == kind) return candidate;
    kinds.push_back(candidate.kind);
  }
  fail(ErrorCode::kUsage, "unknown data format \"{}\"; did you mean \"{}\"? Available: {}{}", kind,
       nearest(kind, kinds), format_list(kinds), missing_formats());
}

const Reader& detect_format(const SourceFiles& files, const ListOptions& options) {
  const std::filesystem::path& path = files.path();
  check_not_lfs_pointer(path);
  if (!options.images.empty()) {
    for (const Reader& candidate : readers())
      if (candidate.takes_patterns && readable([&] { return candidate.recognizes(files); })) return candidate;
    return reader(options.images.ends_with(".npy") ? "npy-folder" : "folder");
  }
  // Open the folder once, so that a missing permission is reported as such, and not as an unknown format.
  if (std::filesystem::is_directory(path)) readable([&] { return std::filesystem::directory_iterator(path); });
  std::vector<std::string> kinds;
  for (const Reader& candidate : readers()) {
    if (readable([&] { return candidate.recognizes(files); })) {
      const OtherData other = readable([&] { return find_other_data(files, candidate.kind); });
      if (other.samples > 1) fail_mixed_folder(files, other);  // one image may be a preview; read_raw() warns of it
      return candidate;
    }
    kinds.push_back(candidate.expects);
  }
  check_not_unreadable_folder(files);
  fail(ErrorCode::kData, "cannot detect the data format of {}; expected a packed .safetensors file; {}{}",
       path.string(), fmt::join(kinds, "; "), missing_formats());
}

}  // namespace agon
