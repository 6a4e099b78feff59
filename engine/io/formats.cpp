#include "engine/io/formats.h"

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "engine/io/files.h"
#include "engine/text.h"

namespace agon {
namespace {

struct KnownFormat {
  FileKind kind;
  std::string_view name;
  int64_t oldest;   ///< the oldest format version that this build reads
  int64_t current;  ///< the format version that this build writes
};

// Raise `current` if an earlier build would misread a new file, or lose a part of it by writing it again. Files in
// tests/compatibility must keep loading.
constexpr KnownFormat kKnownFormats[] = {
    {FileKind::kDataset, "agon dataset", 1, 1},
    {FileKind::kGenerator, "agon generator", 1, 1},
    {FileKind::kModel, "agon model", 1, 1},
    {FileKind::kTeacher, "agon teacher", 2, 2},
    {FileKind::kExtractor, "agon feature extractor", 1, 1},
    {FileKind::kCheckpoint, "agon checkpoint", 2, 2},
    {FileKind::kCheckpointPart, "agon checkpoint part", 2, 2},
    {FileKind::kConfig, "agon config", 1, 1},  // see algorithms/settings/upgrade_config.cpp
    {FileKind::kRunSummary, "agon run summary", 1, 1},
    {FileKind::kStatus, "agon status", 1, 1},
    {FileKind::kVerdict, "agon verdict", 1, 1},
    {FileKind::kModelConfig, "agon model config", 1, 1},
    {FileKind::kAuditLog, "agon audit log", 1, 1},
};

const KnownFormat& known_format(FileKind kind) {
  const auto found = std::ranges::find(kKnownFormats, kind, &KnownFormat::kind);
  if (found == std::end(kKnownFormats)) fail(ErrorCode::kRun, "internal error: a foreign file has no format");
  return *found;
}

}  // namespace

std::string build_name() { return fmt::format("agon {} ({})", AGON_VERSION, agon_commit()); }

std::string name(FileKind kind) { return std::string(known_format(kind).name); }

nlohmann::json with_format(FileKind kind, nlohmann::json contents) {
  contents.update({{"kind", name(kind)},
                   {"format_version", known_format(kind).current},
                   {"agon_version", AGON_VERSION},
                   {"agon_commit", agon_commit()}});
  return contents;
}

FileFormat read_format(const nlohmann::json& header, const std::string& path) {
  // Returns the start of a header field as a string, or `otherwise` if the field is missing.
  const auto text = [&](const char* key, const std::string& otherwise) -> std::string {
    const auto found = header.find(key);
    if (found == header.end()) return otherwise;
    return (found->is_string() ? found->get<std::string>() : json_text(*found)).substr(0, 60);
  };
  const std::string kind = text("kind", "");
  const std::string version = text("format_version", "1");
  if (!kind.starts_with("agon ")) return {};

  FileFormat format;
  if (header.contains("agon_version"))
    format.writer = fmt::format("agon {} ({})", text("agon_version", "unknown"), text("agon_commit", "unknown"));
  const auto known = std::ranges::find(kKnownFormats, kind, &KnownFormat::name);
  if (known == std::end(kKnownFormats))
    fail(ErrorCode::kData,
         "{} is an \"{}\" from {}, which {} does not know; upgrade agon, or restore the file if it is corrupt", path,
         kind, format.writer, build_name());
  const double number = parse_double(version);
  if (number != std::floor(number))
    fail(ErrorCode::kData, "{} is corrupt: expected an integer as its format_version, found \"{}\"", path, version);
  const bool is_newer = number > known->current;
  if (is_newer || number < known->oldest)
    throw RefusedFile(fmt::format("{} is an {} of format version {}, from {}, but {} reads at {} version {}; {}", path,
                                  known->name, version, format.writer, build_name(), is_newer ? "most" : "least",
                                  is_newer ? known->current : known->oldest,
                                  is_newer ? "upgrade agon" : "use the build that wrote it"));
  format.kind = known->kind;
  format.version = static_cast<int64_t>(number);
  return format;
}

nlohmann::json read_json_file(const std::string& path) {
  if (std::error_code ignored; !std::filesystem::is_regular_file(path, ignored)) return nullptr;
  const std::string text = read_text(path);
  nlohmann::json contents;
  try {
    contents = parse_untrusted_json(text);
  } catch (const Error&) {
    return nlohmann::json::value_t::discarded;
  }
  read_format(contents, path);
  return contents;
}

}  // namespace agon
