#include "datasets/convert/formats/array_source.h"

#include <algorithm>
#include <array>
#include <map>
#include <utility>

#include "datasets/convert/formats/folder.h"
#include "datasets/convert/import_steps.h"
#include "datasets/convert/list/links.h"
#include "datasets/io/signature.h"
#include "datasets/packed.h"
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

RawSource read_array_source(const fs::path& path, const ReadOptions& options) {
  if (path.extension() == ".safetensors") {
    check_sibling_link(test_sibling(path), path, options);
    check_not_generated(test_sibling(path), path);
  }
  if (is_packed_file(path, options)) return read_packed_splits(path, options);
  return require_import("reading the arrays in " + path.string()).read_array_files(path, options);
}

bool is_array_source(const fs::path& path) {
  if (fs::is_directory(path)) {
    const std::vector<fs::path> files = array_files(path, names_images);
    return !files.empty() && !(std::ranges::all_of(files, is_generated) && has_images(path));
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

/// Splits `name` into lowercase words, at punctuation and at the capitals of camelCase.
std::vector<std::string> lowercase_name_parts(const std::string& name) {
  std::vector<std::string> words(1);
  for (size_t i = 0; i < name.size(); ++i) {
    const auto c = static_cast<unsigned char>(name[i]);
    const bool is_camel_hump = i > 0 && std::isupper(c) && std::islower(static_cast<unsigned char>(name[i - 1]));
    if (!std::isalnum(c) || is_camel_hump) words.emplace_back();
    if (std::isalnum(c)) words.back() += static_cast<char>(std::tolower(c));
  }
  return words;
}

}  // namespace

ArrayName::ArrayName(const std::string& name) {
  static const std::map<std::string, Split> kSplits = {
      {"train", kTrain},      {"training", kTrain},       {"test", kTest}, {"testing", kTest}, {"val", kValidation},
      {"valid", kValidation}, {"validation", kValidation}};
  static const std::map<std::string, Role> kRoles = {{"x", kSamples},
                                                     {"image", kSamples},
                                                     {"images", kSamples},
                                                     {"imgs", kSamples},
                                                     {"data", kSamples},
                                                     {"samples", kSamples},
                                                     {"y", kLabels},
                                                     {"label", kLabels},
                                                     {"labels", kLabels},
                                                     {"target", kLabels},
                                                     {"targets", kLabels},
                                                     {"mask", kMasks},
                                                     {"masks", kMasks},
                                                     {"seg", kMasks},
                                                     {"segmentation", kMasks},
                                                     {"segmentations", kMasks},
                                                     {"attributes", kAttributes},
                                                     {"group", kGroups},
                                                     {"groups", kGroups},
                                                     {"patient", kGroups},
                                                     {"patients", kGroups},
                                                     {"subject", kGroups},
                                                     {"subjects", kGroups}};
  if (name == "arr_0" || name == "arr_1") {  // numpy.savez(file, samples, labels)
    role = name == "arr_0" ? kSamples : kLabels;
    word = name;
    return;
  }
  if (name == "class_names" || name == "label_names" || name == "classes") {
    role = kClassNames;
    return;
  }
  if (name == "attribute_names") {
    role = kAttributeNames;
    return;
  }
  for (const std::string& token : lowercase_name_parts(name)) {
    if (kSplits.contains(token)) {
      split = kSplits.at(token);
    } else if (kRoles.contains(token)) {  // the last one counts, as in "data/labels"
      rest += std::exchange(word, token);
      role = kRoles.at(token);
    } else {
      rest += token;
    }
  }
}

bool has_array_suffix(const fs::path& path) {
  return std::ranges::count(std::array{".npy", ".npz", ".h5", ".hdf5", ".safetensors"}, path.extension()) > 0;
}

bool starts_with_magic(const MappedFile& file, std::string_view magic) {
  return std::string_view(reinterpret_cast<const char*>(file.bytes().data()), file.bytes().size()).starts_with(magic);
}

std::vector<fs::path> array_files(const fs::path& folder, const std::function<bool(const ArrayName&)>& keep) {
  std::vector<fs::path> files;
  std::error_code ignored;
  for (const auto& entry : fs::directory_iterator(folder.empty() ? "." : folder, ignored))
    if (has_array_suffix(entry.path()) && entry.path().extension() != ".safetensors" &&
        !entry.path().filename().string().starts_with('.') && keep(ArrayName(entry.path().stem())))
      files.push_back(entry.path());
  std::ranges::sort(files);
  return files;
}

}  // namespace agon
