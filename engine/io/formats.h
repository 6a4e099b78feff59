// The kinds of files that agon keeps, and the versions of their formats (docs/reference/compatibility.md).
#pragma once

#include <nlohmann/json_fwd.hpp>
#include <string>

#include "kernels/error.h"

namespace agon {

/// Returns this build's commit, followed by "-dirty" if files differed from it, or "unknown".
const char* agon_commit();
/// Returns this build's name, as in "agon 0.1.0 (3f2a9c1e07b4)".
std::string build_name();

/// Names a kind of file.
enum class FileKind {
  kForeign,  ///< the file does not state a kind of agon's
  kDataset,
  kGenerator,
  kModel,
  kTeacher,
  kExtractor,
  kCheckpoint,
  kCheckpointPart,
  kConfig,
  kRunSummary,
  kStatus,
  kVerdict,
  kModelConfig,
  kAuditLog,
};

/// Returns the name that a file of this `kind` states in its header, such as "agon generator".
std::string name(FileKind kind);

/// Holds the kind, format version and writer that a file states in its header.
struct FileFormat {
  FileKind kind = FileKind::kForeign;
  int64_t version = 0;                      ///< format version; 0 if the file states no kind
  std::string writer = "an unknown build";  ///< build_name() of the program that wrote the file
};

/// Reports a file that is too new or too old for this build, or a path that leads out of a Folder. Such a file is not
/// damaged, so callers must not skip or replace it.
class RefusedFile : public Error {
 public:
  explicit RefusedFile(const std::string& message) : Error(ErrorCode::kData, message) {}
};

/// Returns the JSON object `contents` with "kind", "format_version", "agon_version" and "agon_commit". Null counts as
/// an empty object.
nlohmann::json with_format(FileKind kind, nlohmann::json contents);

/// Returns the format stated in `header`, which is the top level of a JSON or TOML file, or the metadata of a
/// safetensors file. Throws RefusedFile, naming `path`, if this build cannot read that format.
FileFormat read_format(const nlohmann::json& header, const std::string& path);

/// Reads a JSON file of agon. Returns null if it is missing, and a value that is_discarded() if it is invalid. Throws
/// like read_format().
nlohmann::json read_json_file(const std::string& path);

}  // namespace agon
