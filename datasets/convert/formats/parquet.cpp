// Recognizes Parquet files, and says how to convert them.
#include <filesystem>
#include <nlohmann/json.hpp>

#include "datasets/convert/list/array_names.h"
#include "datasets/convert/options.h"
#include "datasets/convert/reader.h"
#include "datasets/convert/source.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns a Parquet file, preferably of the training split, at `path` or up to two levels below it; empty if none.
fs::path find_parquet(const fs::path& path) {
  if (!fs::is_directory(path)) return path.extension() == ".parquet" ? path : fs::path();
  fs::path found;
  std::error_code ignored;
  for (fs::recursive_directory_iterator at(path, ignored), end; at != end; at.increment(ignored)) {
    if (at.depth() == 1) at.disable_recursion_pending();
    if (at->path().extension() == ".parquet" &&
        (found.empty() || ArrayName(at->path().stem()).split == ArrayName::kTrain))
      found = at->path();
  }
  return found;
}

RawSource refuse_parquet(const SourceFiles& source, const ReadOptions&) {
  const fs::path& path = source.path();
  fail(ErrorCode::kData,
       "{} is in the Parquet format, which agon does not read. Convert it with these lines of Python, using its own "
       "column names and a list of all its files, and pass data.npz instead:\n"
       "  import io, numpy, PIL.Image, pyarrow.parquet\n"
       "  table = pyarrow.parquet.read_table([{}]).to_pydict()\n"
       "  numpy.savez(\"data.npz\", images=[numpy.asarray(PIL.Image.open(io.BytesIO(x[\"bytes\"]))) for x in "
       "table[\"image\"]], labels=table[\"label\"])",
       path.string(), json_text(find_parquet(path).string()));
}

const RegisterReader kParquet({.kind = "parquet",
                               .expects = "a Parquet file, for which only the conversion in Python is shown",
                               .recognizes =
                                   [](const SourceFiles& source) { return !find_parquet(source.path()).empty(); },
                               .read = refuse_parquet,
                               .rank = 60});

}  // namespace

}  // namespace agon
