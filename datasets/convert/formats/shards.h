// What WebDataset and Parquet have in common: a dataset consists of shards, which hold samples with named fields.
#pragma once

#include <functional>
#include <map>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "datasets/convert/list/file_tree.h"
#include "datasets/convert/options.h"
#include "datasets/convert/source.h"

namespace agon {

/// Holds the samples of one shard.
struct Shard {
  /// A line for each sample, with a JSON object of its fields. An image field holds the image's path in the shard,
  /// which ends in ".FIELD", apart from the suffix of its format.
  std::string samples;
  std::set<std::string> image_fields;
  std::map<std::string, std::vector<std::string>> class_names;  ///< for the fields whose values are numbers of classes
  std::string label_field;        ///< the field that the format reserves for labels; empty if it has none
  decltype(FileTree::read) read;  ///< reads an image by its path in the shard
};

/// Returns the files of the folder `source` for which `is_shard` holds. Returns none if the folder also has more than a
/// few images, since those are then the dataset.
Paths find_shards(const SourceFiles& source, const std::function<bool(const std::string& path)>& is_shard);

/// Reads the `shards` of the folder `source` as one tree, in which each shard is a folder. If `source` is a file, it is
/// the only shard. `open` gets the path of a shard's file, on several threads. Throws Error(kData) if the shards seem
/// to be of several datasets, or if it is unclear which fields are the images and the labels.
RawSource read_shards(const SourceFiles& source, const Paths& shards,
                      const std::function<Shard(const std::string& file)>& open, const ReadOptions& options);

}  // namespace agon
