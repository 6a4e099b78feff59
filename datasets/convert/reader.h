// The registry of formats.
#pragma once

#include <filesystem>
#include <functional>
#include <string>
#include <vector>

#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "kernels/error.h"

namespace agon {

/// Describes an input format. To add one, define a file-scope `const RegisterReader` in a new file of formats/.
struct Reader {
  std::string kind;     ///< as in `agon data convert KIND`
  std::string expects;  ///< description of a valid source, for error messages and help
  /// Returns true if a path looks like this format, judging by file names.
  std::function<bool(const SourceFiles&)> recognizes;
  /// Reads the metadata of the dataset at a path. Throws Error(kData) if it is malformed.
  std::function<RawSource(const SourceFiles&, const ReadOptions&)> read;
  int rank = 0;                 ///< formats are tried in ascending order of rank
  bool takes_patterns = false;  ///< --images selects among its images, as among the files of a folder
};

/// Registers a Reader during static initialization.
struct RegisterReader {
  explicit RegisterReader(Reader reader);
};

/// Returns all registered readers, in order of rank.
const std::vector<Reader>& readers();

/// Returns the reader of a format. Throws Error(kUsage), suggesting the closest name, if it is unknown.
const Reader& reader(const std::string& kind);

/// Returns the first reader that recognizes `files`, and that takes patterns if options.images has one. Throws
/// Error(kData), showing what is there or listing the supported formats, if none does.
const Reader& detect_format(const SourceFiles& files, const ListOptions& options = {});

/// Calls `use` and converts file system errors, such as a missing permission, to Error(kData).
template <class Use>
auto readable(const Use& use) {
  try {
    return use();
  } catch (const std::filesystem::filesystem_error& error) {
    fail(ErrorCode::kData, "cannot read {}: {}", error.path1().string(), error.code().message());
  }
}

}  // namespace agon
