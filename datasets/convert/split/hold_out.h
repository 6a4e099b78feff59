// Divides a source into a training and a test split, and into sites.
#pragma once

#include <functional>
#include <map>
#include <string>

#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "datasets/dataset.h"
#include "datasets/raw_split.h"

namespace agon {

/// Decodes the splits of a source into memory or into files, and returns them.
using StoreSplits = std::function<DataSource(const RawSource&)>;

/// Splits off about a tenth of the images as a test split, if there is none and options.holds_out() is true. A hash of
/// each image's group or pixels (RawSplit::keys) decides, so adding images does not move the others. The exception is
/// near duplicates, which are kept in one split; see keep_near_duplicates_together(). A dataset is not split if it has
/// fewer than 20 images, or if no training image would remain. Warns if the split is poor or the splits overlap.
///
/// The search for near duplicates reads all pixels. Pass `store` to decode them only once. Its last call receives the
/// final splits, but findings may be added afterwards.
RawSource hold_out(RawSource source, const SplitOptions& options = {}, const StoreSplits& store = {});

/// Divides the images by Annotations::sites, and returns the part of each site by its name. Omits sites without images.
std::map<std::string, RawSplit> split_by_site(const RawSplit& all);

/// Applies hold_out() to `raw`, whatever options.hold_out says, and returns it in memory.
DataSource in_memory_with_test(RawSource& raw, SplitOptions options);

}  // namespace agon
