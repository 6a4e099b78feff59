#include "datasets/convert/formats/array_files.h"

#include <algorithm>
#include <memory>
#include <nlohmann/json.hpp>

#include "datasets/convert/decode/arrays/arrays.h"
#include "datasets/convert/decode/arrays/hdf5.h"
#include "datasets/convert/list/array_names.h"
#include "datasets/convert/list/links.h"
#include "datasets/io/npz.h"
#include "datasets/io/signature.h"
#include "datasets/packed.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Lists the tensors of a safetensors file as arrays, with the class names in its metadata as one more array. Throws
/// Error(kData) if agon wrote the file as something other than a dataset, such as a checkpoint.
std::vector<NamedArray> safetensors_arrays(const std::string& path) {
  const auto file = std::make_shared<const SafetensorsFile>(SafetensorsFile::open(path));
  file->verify();
  if (const FileKind kind = file->kind(); kind != FileKind::kForeign && kind != FileKind::kDataset)
    fail(ErrorCode::kData, "expected a dataset, but {} is an {}; `agon sample` writes samples", path,
         json_text(name(kind)));
  std::vector<NamedArray> arrays;
  for (const SafeTensor& tensor : file->tensors()) {
    const auto bytes = static_cast<int64_t>(dtype_bytes(tensor.dtype));
    const char letter = tensor.dtype == "BOOL" ? 'b' : static_cast<char>(std::tolower(tensor.dtype[0]));
    arrays.push_back({.name = tensor.name,
                      .type = tensor.dtype == "BF16" ? ElementType{ElementType::kBFloat, bytes}
                                                     : ElementType::from_numpy(letter + std::to_string(bytes)),
                      .shape = tensor.shape,
                      .load = [elements = FileBytes{{tensor.data, tensor.bytes}, file}] { return elements; }});
  }
  if (const std::vector<std::string> names = file->names("class_names"); !names.empty())
    arrays.push_back(string_array("class_names", {names.begin(), names.end()}, path));
  return arrays;
}

/// Adds the arrays of a file, named after the file: "x_train", or "train/x" if it has several.
void add_array_file(std::vector<NamedArray>& arrays, const fs::path& path) {
  std::vector<NamedArray> more = arrays_in_file(path);
  for (NamedArray& array : more) {
    array.name = path.stem().string() + (more.size() > 1 ? "/" + array.name : "");
    if (std::ranges::count(arrays, array.name, &NamedArray::name) == 0) arrays.push_back(std::move(array));
  }
}

/// Adds the arrays of the files beside `path` that belong to it by their names. For example, images.npy brings in
/// labels.npy and masks.npy, and x_train.npy brings in y_train.npy, x_test.npy and y_test.npy.
void add_sibling_files(std::vector<NamedArray>& arrays, const fs::path& path, const ReadOptions& options) {
  const ArrayName main_name(path.stem());
  // Labels are named "y" beside "x", and "labels" beside "images". Other arrays have no labels to bring in.
  std::string label_word = main_name.word;
  if (names_images(main_name)) label_word = main_name.word == "x" ? "y" : "labels";
  const auto belongs = [&](const ArrayName& name) {
    // Apart from the split and the role, the names must be equal: "cats_x" does not go with "dogs_y".
    if (name.rest != main_name.rest) return false;
    const bool has_same_role = name.word == main_name.word;
    const bool is_masks_of_images = name.role == ArrayName::kMasks && names_images(main_name);
    const bool is_annotation = name.word == label_word || is_masks_of_images;
    if (name.split == main_name.split) return is_annotation && !has_same_role;
    // A training file also brings in the test and validation splits, with their annotations.
    const bool is_held_out_split = main_name.split == ArrayName::kTrain && name.split != ArrayName::kNone;
    return is_held_out_split && (has_same_role || is_annotation);
  };
  for (const fs::path& file : array_files(path.parent_path(), belongs))
    if (file.extension() == path.extension()) {
      check_sibling_link(file, path, options);
      check_not_generated(file, path);
      add_array_file(arrays, file);
    }
}

/// If options.labels is FILE or FILE:NAME with an array file, adds that file's arrays to `arrays`. Returns
/// options.labels, rewritten to name one of those arrays instead of the file.
std::string add_labels_file(std::vector<NamedArray>& arrays, const fs::path& source, const ReadOptions& options) {
  const std::string& labels = options.labels;
  const size_t colon = std::min(labels.find(':'), labels.size());
  fs::path file = labels.substr(0, colon);
  if (!has_array_suffix(file)) return labels;
  if (const fs::path beside = (fs::is_directory(source) ? source : source.parent_path()) / file;
      !fs::exists(file) && fs::exists(beside))
    file = beside;
  const std::string stem = file.stem();
  std::erase_if(arrays, [&](const NamedArray& array) { return array.name == stem; });
  add_array_file(arrays, file);
  add_sibling_files(arrays, file, options);
  // add_array_file() names the only array of a file STEM, and each of several STEM/NAME.
  const bool has_one_array = std::ranges::count(arrays, stem, &NamedArray::name) > 0;
  if (has_one_array) return stem + labels.substr(colon);  // What follows the colon is then a column.
  const bool names_array = colon < labels.size();
  return names_array ? stem + "/" + labels.substr(colon + 1) : labels;
}

/// Lists the arrays of the files in `folder`. Leaves out generated samples that lie beside real ones.
std::vector<NamedArray> arrays_in_folder(const fs::path& folder, const ReadOptions& options) {
  const std::vector<fs::path> all = array_files(folder, [](const ArrayName&) { return true; });
  std::vector<std::string> files(all.begin(), all.end());
  const bool keeps_generated =
      options.reads_generated_samples || std::ranges::all_of(array_files(folder, names_images), is_generated);
  if (!keeps_generated) erase_generated(files);
  std::vector<NamedArray> arrays;
  for (const std::string& file : files) add_array_file(arrays, file);
  return arrays;
}

/// Lists the arrays of the file `path` and of the files that belong to it.
std::vector<NamedArray> arrays_with_siblings(const fs::path& path, const ReadOptions& options) {
  std::vector<NamedArray> arrays = arrays_in_file(path);
  if (path.extension() == ".safetensors" && fs::exists(test_sibling(path))) {
    for (NamedArray& array : arrays_in_file(test_sibling(path))) {
      array.name = "test/" + array.name;
      arrays.push_back(std::move(array));
    }
  } else if (arrays.size() == 1) {  // Its labels and its test split may be in other files.
    add_sibling_files(arrays, path, options);
    // The siblings are named after their files, and are matched with this array by name.
    const bool has_siblings = arrays.size() > 1;
    if (has_siblings) arrays[0].name = path.stem();
  }
  return arrays;
}

/// Lists the arrays in the folder `path`, or those of the file `path` and of the files that belong to it. If
/// options.labels names a file, adds its arrays too, and rewrites options.labels to name the array.
std::vector<NamedArray> list_array_files(const fs::path& path, ReadOptions& options) {
  std::vector<NamedArray> arrays =
      fs::is_directory(path) ? arrays_in_folder(path, options) : arrays_with_siblings(path, options);
  options.labels = add_labels_file(arrays, path, options);
  return arrays;
}

}  // namespace

std::vector<NamedArray> arrays_in_file(const fs::path& path) {
  const auto file = std::make_shared<const MappedFile>(path);
  if (starts_with_magic(*file, "\x93NUMPY")) return {parse_npy({file->bytes(), file}, path.stem(), path)};
  if (path.extension() == ".safetensors") return safetensors_arrays(path);
  if (starts_with_magic(*file, "PK") || path.extension() == ".npz") return parse_npz({file->bytes(), file}, path);
  if (path.extension() != ".npy") return list_hdf5(path);
  fail(ErrorCode::kData, "{} is truncated or not a file of numpy.save: expected its magic string", path.string());
}

RawSource read_array_files(const fs::path& path, const ReadOptions& given) {
  ReadOptions options = given;
  const std::vector<NamedArray> arrays = list_array_files(path, options);
  return read_arrays(arrays, path, options);
}

}  // namespace agon
