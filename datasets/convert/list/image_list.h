// The result of listing a folder: its image files in two splits, with numbered classes.
#pragma once

#include <cstdint>
#include <functional>
#include <set>
#include <span>
#include <string>
#include <vector>

#include "datasets/annotations.h"
#include "datasets/convert/list/index.h"
#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "datasets/finding.h"
#include "datasets/io/archive.h"
#include "datasets/pixel_info.h"

namespace agon {

/// Lists the image files of a dataset, in a folder or in an archive.
struct ImageFiles {
  struct Entry {
    std::string name;                         ///< path, for messages and for `read`
    int32_t label = -1;                       ///< index into `class_names`; -1: unlabeled
    uint64_t group = 0;                       ///< hash of the name of its group, such as a patient; 0: none
    bool group_is_stated = false;             ///< `group` comes from a table or a pattern, and is not a guess
    int32_t site = -1;                        ///< index into `site_names`; -1: none
    std::vector<float> attributes = {};       ///< one for each of `attribute_names`, or none
    std::string mask = {};                    ///< path of its mask; empty: none
    bool has_empty_mask = false;              ///< see IndexRow::has_empty_mask
    std::string condition = {};               ///< path of its condition; empty: none
    std::vector<std::string> contrasts = {};  ///< paths of the files that hold its further channels
  };
  std::string name;  ///< the source, for messages
  std::vector<Entry> train;
  std::vector<Entry> test;
  std::vector<std::string> class_names;
  std::vector<std::string> site_names;
  std::function<FileBytes(const std::string& name)> read;  ///< thread-safe; throws Error(kData)
  std::vector<SkippedFile> skipped;                        ///< files that the listing left out
  Findings findings;
  std::vector<std::string> attribute_names;
  bool groups_are_given = false;  ///< the user has stated the groups, so they override DICOM's PatientID
  PixelInfo pixel_info;           ///< what the layout says about the pixels
  int64_t volumes = 1;            ///< equal parts into which the frames of each file are divided
  int64_t volume = 0;             ///< index of the one among these parts that is read
  ClassFolders class_folders;
};

/// Returns the per-image attributes, groups and sites for `entries`, where entry i yields frames[i] images. The images
/// of an entry without a group form a group of their own. `files` supplies the names of attributes and sites.
Annotations annotations_of(const ImageFiles& files, std::span<const ImageFiles::Entry> entries,
                           const std::vector<int64_t>& frames);

/// Returns a warning if a group, such as a patient, occurs in both splits. The sets hold group keys; 0 means no group.
Findings shared_group_warnings(const std::set<uint64_t>& train, std::set<uint64_t> test);

/// Numbers the classes and sites of `index`, and divides its rows into two splits. Throws Error(kData) if no row is
/// left for training.
ImageFiles image_files_of(Index index, const ListOptions& options);

}  // namespace agon
