// Datasets in array files. Reading any but packed files is left to AGON_IMPORT.
#include <algorithm>
#include <filesystem>
#include <optional>
#include <string_view>

#include "datasets/convert/convert.h"
#include "datasets/convert/formats/folder.h"
#include "datasets/convert/import_steps.h"
#include "datasets/convert/list/array_names.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/options.h"
#include "datasets/convert/reader.h"
#include "datasets/convert/source.h"
#include "datasets/dataset.h"
#include "datasets/io/signature.h"
#include "datasets/packed.h"
#include "datasets/raw_split.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view kHdf5Magic = "\x89HDF\r\n\x1a\n";

/// Reads a packed file and its test split, for converting them again.
RawSource read_packed_splits(const std::string& path, const ReadOptions& options) {
  const Dataset train = read_packed(path);
  if (train.is_float() || options.has_window() || !options.labels.empty())
    fail(ErrorCode::kUsage, "{} is already converted; only the size and the channels of packed images can be changed",
         path);
  const std::string test = test_sibling(path);
  return {unpacked(train), fs::exists(test) ? std::optional(unpacked(read_packed(test))) : std::nullopt};
}

RawSource read_array_source(const SourceFiles& source, const ReadOptions& options) {
  const fs::path& path = source.path();
  if (path.extension() == ".safetensors") {
    check_sibling_link(test_sibling(path), path, options);
    check_not_generated(test_sibling(path), path);
  }
  if (is_packed_file(path, options)) return read_packed_splits(path, options);
  return require_import("reading the arrays in " + path.string()).read_array_files(path, options);
}

/// Returns true if `folder` has files of several arrays with names such as train.h5 and test.h5.
bool has_a_file_for_each_split(const SourceFiles& folder) {
  const auto has_file = [&](bool for_training) {
    const auto is_split = [&](const ArrayName& name) {
      return name.split != ArrayName::kNone && (name.split == ArrayName::kTrain) == for_training;
    };
    return std::ranges::any_of(array_files(folder, is_split),
                               [](const fs::path& file) { return file.extension() != ".npy"; });
  };
  return has_file(true) && has_file(false);
}

bool is_array_source(const SourceFiles& source) {
  const fs::path& path = source.path();
  if (fs::is_directory(path)) {
    const std::vector<fs::path> files = array_files(source, names_images);
    if (files.empty()) return has_a_file_for_each_split(source) && !has_images(path);
    return !(std::ranges::all_of(files, is_generated) && has_images(path));
  }
  if (has_array_suffix(path)) return true;
  return fs::is_regular_file(path) &&
         (starts_with_magic(MappedFile(path), "\x93NUMPY") || starts_with_magic(MappedFile(path), kHdf5Magic));
}

const RegisterReader kArrayFiles(
    {.kind = "arrays",
     .expects = "an .npy, .npz, HDF5 or .safetensors file, or a folder with files like x_train.npy and y_train.npy",
     .recognizes = is_array_source,
     .read = read_array_source,
     .rank = 35});

}  // namespace

bool is_packed_file(const std::string& path, const ReadOptions& options) {
  if (!path.ends_with(".safetensors")) return false;
  check_not_lfs_pointer(path);
  const SafetensorsFile file = SafetensorsFile::open(path);
  if (file.kind() == FileKind::kDataset) return true;
  // Another program's file counts if all its tensors have the names, types and shapes that agon would write.
  const auto has_packed_layout = [](const SafeTensor& tensor) {
    const std::vector<int64_t>& shape = tensor.shape;
    if (tensor.name == "labels")
      return shape.size() == 1 && (tensor.dtype == "U8" || tensor.dtype == "I32" || tensor.dtype == "I64");
    if (tensor.name != "images") return tensor.name == "centers";
    if (shape.size() != 4) return false;
    // 8-bit images must be plausible as [N, C, H, W], and floats must be 2D points [N, 2, 1, 1].
    if (tensor.dtype == "U8") return shape[1] <= 4 || shape[3] > 4 || shape[2] == shape[3];
    return tensor.dtype == "F32" && shape[1] == 2 && shape[2] == 1 && shape[3] == 1;
  };
  return options.labels.empty() && file.contains("images") && std::ranges::all_of(file.tensors(), has_packed_layout);
}

}  // namespace agon
