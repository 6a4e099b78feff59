#pragma once

#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "datasets/standard/file_tree.h"

// The steps from a FileTree to ImageFiles: folders here, and masks and tables in datasets/import.

namespace agon {

/// Holds what is known about one image file. Empty text means unknown.
struct ListedImage {
  std::string path;   ///< in the FileTree
  std::string split;  ///< see split_word()
  std::string label;
  std::string group;
  std::string site;
  const char* skipped = nullptr;                 ///< why the image is left out
  std::string mask = {};                         ///< path of its mask
  std::vector<std::string> contrasts = {};       ///< paths of its further channels
  std::map<std::string, float> attributes = {};  ///< by name; those that are missing are 0
  bool has_attributes = false;
};

/// Holds the images of a FileTree while their splits and labels are determined.
struct Listing {
  std::vector<ListedImage> images;       ///< in the order of the tree
  std::vector<std::string> other_files;  ///< files that are neither images nor tables in use
  std::vector<std::string> class_names;  ///< in order; empty for unlabeled data
  std::vector<std::string> notes;        ///< recorded in outputs, so they never name a patient's file or folder
  std::vector<std::string> attribute_names = {};
  size_t root = 0;            ///< length of the folders that all images' paths begin with, if these mean nothing
  PixelInfo pixel_info = {};  ///< what the layout says about the pixels
};

/// Lists the images of `tree` with their splits, labels, groups and sites. Throws Error(kData) if there are no images,
/// or if the layout or a table is contradictory. With a `suffix`, lists the files that have it instead of images.
ImageFiles list_image_files(FileTree tree, const ReadOptions& options, std::string_view suffix = {});

/// Returns true if `file` has the suffix or the content of an image.
bool is_image_file(const FileTree& tree, const FileTree::File& file);

/// Returns true if a file has the signature of a sample or a plot of agon, or is the dataset.json of samples.
bool is_generated_file(const FileTree& tree, const std::string& path);
/// Returns `path` without its suffix if that is an image's, such as ".JPG" or ".nii.gz".
std::string_view without_image_suffix(std::string_view path);
/// Returns true if `path` has the suffix of a CSV, TSV or JSON Lines file, or is a dataset.json.
bool is_table_name(std::string_view path);

/// Returns the word in `name` that stands for a split, such as "train" in "Train_images"; empty if there is none.
std::string split_word(std::string_view name);
/// Returns true if `word` stands for a training split.
bool is_train_word(std::string_view word);
/// Returns true if an image is in a test or validation split.
inline bool is_held_out(const ListedImage& image) { return !image.split.empty() && !is_train_word(image.split); }

}  // namespace agon
