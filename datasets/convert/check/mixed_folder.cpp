#include "datasets/convert/check/mixed_folder.h"

#include <algorithm>
#include <set>

#include "datasets/convert/list/array_names.h"
#include "datasets/convert/list/file_kinds.h"
#include "datasets/convert/list/inventory.h"
#include "datasets/convert/reader.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Counts the image files and the .npy files in a folder that reading it in the format `kind` may leave out.
/// Generated samples do not count. Returns {images, arrays}.
std::pair<int64_t, int64_t> count_sample_files(const SourceFiles& files, const std::string& kind) {
  const FileTree& tree = files.tree();
  const bool is_celeba_image_folder =
      fs::absolute(files.path() / "").lexically_normal().parent_path().filename() == "img_align_celeba";
  int64_t images = 0, arrays = 0;
  for (const FileTree::File& file : tree.files) try {
      // The format "folder" reads all images, so it is not worth opening each to look for a signature.
      const bool may_be_left_out = kind != "folder" || file.path.ends_with(".npy");
      if (may_be_left_out && is_generated_file(tree, file.path)) continue;
      const bool is_read_as_celeba =
          kind == "celeba" && (is_celeba_image_folder || file.path.starts_with("img_align_celeba/"));
      if (is_read_as_celeba) continue;
      if (file.path.ends_with(".npy")) {
        // The format "arrays" reads the files at the top whose names have a role, such as x_train.npy.
        const bool is_read = kind == "arrays" && file.path.find('/') == std::string::npos &&
                             ArrayName(fs::path(file.path).stem()).role != ArrayName::kUnknown;
        if (!is_read) ++arrays;
      } else if (is_image_file(tree, file)) {
        ++images;
      }
    } catch (const Error&) {  // an unreadable file is no data
    }
  return {images, arrays};
}

/// Returns true if data in the format `other` count as a second dataset in a folder that is read in the format `kind`.
bool is_rival_format(const std::string& other, const std::string& kind) {
  // count_sample_files() covers the first three. Shards may be tables or archives of the data, and MNIST is found as
  // IDX.
  const std::set<std::string> never_rivals = {"folder", "npy-folder", "celeba", "parquet", "webdataset", "mnist"};
  const bool is_same_data = other == kind || (kind == "mnist" && other == "idx");
  return !is_same_data && !never_rivals.contains(other);
}

}  // namespace

OtherData find_other_data(const SourceFiles& files, const std::string& kind) {
  if (std::error_code ignored; kind.empty() || !fs::is_directory(files.path(), ignored)) return {};
  const auto [images, arrays] = count_sample_files(files, kind);
  OtherData other;
  std::vector<std::string> found;
  if (kind != "folder" && images > 0) {
    found.push_back(fmt::format("{} image file{}", images, images == 1 ? "" : "s"));
    other.samples = images;
  }
  // Some .npy files are no sign of a second dataset: images may have arrays such as masks, and a dataset of arrays may
  // have companions such as mean.npy and std.npy.
  int64_t tolerated_arrays = 1;
  if (kind == "folder") tolerated_arrays = 2 * images;
  if (kind == "arrays") tolerated_arrays = 4;
  if (kind != "npy-folder" && arrays > tolerated_arrays) {
    found.push_back(fmt::format("{} .npy files", arrays));
    other.samples += arrays;
  }
  for (const Reader& format : readers())
    if (is_rival_format(format.kind, kind) && format.recognizes(files))
      found.push_back("data in the format " + format.kind);
  if (!found.empty())
    other.message = fmt::format("reading it in the format {} leaves out {}", kind, format_list(found));
  return other;
}

void check_not_unreadable_folder(const SourceFiles& files) {
  if (!fs::is_directory(files.path())) return;
  fail(ErrorCode::kData,
       "cannot detect the data format of {}, which has no images; agon data convert --help lists the formats. {}",
       files.path().string(), inventory_text(files.tree()));
}

void fail_mixed_folder(const SourceFiles& files, const OtherData& other) {
  fail(ErrorCode::kData,
       "expected data in one format in {}, but {}; move what does not belong out of the folder, or pass the file or "
       "sub-folder that you mean{}",
       files.path().string(), other.message, other.samples > 1 ? ". " + inventory_text(files.tree()) : "");
}

}  // namespace agon
