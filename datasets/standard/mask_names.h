// Recognizes images and their masks by the words in their paths.
#pragma once

#include <set>
#include <string>
#include <string_view>

#include "datasets/standard/listing.h"
#include "engine/text.h"

namespace agon {

constexpr std::string_view kWordSeparators = "_-. ";

/// Returns true for the words that mark masks in a path.
inline bool is_mask_word(std::string_view word) {
  static const std::set<std::string> kWords = {
      "mask", "masks", "label", "labels",       "labelstr",      "labelsts",    "annotation",   "annotations",
      "gt",   "seg",   "segs",  "segmentation", "segmentations", "groundtruth", "ground_truth", "segmentationclass"};
  return kWords.contains(ascii_lower(word));
}

/// Returns true for the words that mark images or masks in a path.
inline bool is_role_word(std::string_view word) {
  static const std::set<std::string> kWords = {"image", "images", "img",    "imgs",    "imagestr",  "imagests",
                                               "scans", "data",   "volume", "volumes", "jpegimages"};
  return is_mask_word(word) || kWords.contains(ascii_lower(word));
}

/// Holds a name without its role.
struct RoleName {
  std::string_view rest;
  bool is_mask = false;

  explicit RoleName(std::string_view name) : rest(name) {
    const size_t first = name.find_first_of(kWordSeparators), last = name.find_last_of(kWordSeparators);
    const auto drop = [&](std::string_view word, std::string_view others) {
      if (!is_role_word(word)) return false;
      rest = others;
      is_mask = is_mask_word(word);
      return true;
    };
    if (drop(name, name.substr(0, 0)) || first == name.npos) return;
    if (!drop(name.substr(last + 1), name.substr(0, last))) drop(name.substr(0, first), name.substr(first + 1));
  }
};

/// Describes a file by what its image and its mask have in common.
struct PairKey {
  std::string folder;  ///< ends in "/"
  std::string stem;
  bool in_mask_folder = false;
  bool in_image_folder = false;
  bool is_mask = false;
  bool is_ignored = false;  ///< the file matches neither pattern of --masks

  /// Returns the key of a file that is recognized by the words in its path.
  static PairKey by_words(std::string_view path) {
    PairKey key;
    for (size_t slash; (slash = path.find('/')) != path.npos; path.remove_prefix(slash + 1)) {
      const RoleName name(path.substr(0, slash));
      if (name.rest.size() < slash) (name.is_mask ? key.in_mask_folder : key.in_image_folder) = true;
      if (!name.rest.empty()) key.folder += std::string(name.rest) + "/";
    }
    const RoleName name(without_image_suffix(path));
    key.stem = name.rest;
    key.is_mask = key.in_mask_folder || name.is_mask;
    return key;
  }
};

/// Returns the name of a folder or a file without a first or last word that marks images or masks: "train" for
/// "train_images", and "" for "imagesTr". The result is a part of `name`.
inline std::string_view without_role(std::string_view name) { return RoleName(name).rest; }

}  // namespace agon
