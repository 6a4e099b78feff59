#include "datasets/convert/list/array_names.h"

#include <algorithm>
#include <array>
#include <map>
#include <utility>

namespace agon {
namespace {

namespace fs = std::filesystem;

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

std::vector<fs::path> array_files(const SourceFiles& folder, const std::function<bool(const ArrayName&)>& keep) {
  std::vector<fs::path> files;
  for (const auto& entry : folder.entries())
    if (has_array_suffix(entry.path()) && entry.path().extension() != ".safetensors" &&
        !entry.path().filename().string().starts_with('.') && keep(ArrayName(entry.path().stem())))
      files.push_back(entry.path());
  std::ranges::sort(files);
  return files;
}

}  // namespace agon
