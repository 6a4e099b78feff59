// Divides a site's data into records, and reads each alone.
//
// An item is a line of a table, with the image and the mask that it names, or a row of arrays. A record is one image,
// or with the unit "group" all items of one patient. How an item is read, and to which record it belongs, follows from
// that item, the header, the request and the site's flags. Nothing here lists a folder or compares items, except by ID.
#pragma once

#include <functional>
#include <map>
#include <string>
#include <vector>

#include "algorithms/privacy/request.h"
#include "datasets/formats/named_array.h"

namespace agon {

/// Holds one image as a request describes it.
struct Sample {
  std::vector<float> x;           ///< [H, W, C] in [-1, 1], with the channels of its mask
  std::vector<float> attributes;  ///< [A], normalized
  int32_t label = 0;
  uint64_t patient = 0;  ///< ImageHeader::patient; only for a warning to the site
};

/// Lists what contributes nothing, by reason. Only the site is told.
using LeftOut = std::map<std::string, std::vector<std::string>>;

/// Holds a site's records.
struct Records {
  std::map<std::string, std::vector<int64_t>> items;  ///< of each record, by the bytes of its ID
  /// Returns the images of an item. Thread-safe. Throws if the item does not fit the request.
  std::function<std::vector<Sample>(int64_t item)> read;
  LeftOut left_out;
  std::vector<std::string> warnings;  ///< for the site
};

// The readers keep a reference to `request`. They throw Error only for the header of a table, or for the names, types
// and shapes of arrays, and never for an item.

/// Opens a CSV file with the columns file_name, mask, label, group, split, and the request's attributes. Of the
/// `site`'s options, uses root, follow_links and keep_burned_in_text.
Records table_records(const std::string& path, const Request& request, const ReadOptions& site);
/// Opens the arrays images, labels, masks, attributes and groups, which messages call `source`.
Records array_records(const std::vector<NamedArray>& arrays, const std::string& source, const Request& request);

/// Says which columns a table has, or which arrays there are.
struct InputSchema {
  bool has_labels, has_masks, has_groups;
};

/// Returns no records yet, but warnings. Throws Error(kUsage) if `schema` lacks what `request` needs, or if it names
/// patients and the unit is "image".
Records check_schema(const InputSchema& schema, const std::string& source, const Request& request);

/// Holds what a site's table or arrays say about one item.
struct ItemCells {
  std::string name;                  ///< for messages
  std::optional<std::string> label;  ///< empty if there is no such column; the mask then gives the class
  std::vector<double> attributes;    ///< [A]
  uint64_t patient = 0;              ///< see Sample
};

/// Converts the decoded images of one item to samples. Throws Error(kData) if they do not fit `request`.
std::vector<Sample> to_samples(RawSource item, const ItemCells& cells, const Request& request);

}  // namespace agon
