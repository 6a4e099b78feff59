// Divides a site's data into records, and reads each alone.
//
// An item is an image file with its mask and its row in the table, or a row of arrays. A record is one item, or with
// the unit "group" all items of one patient. How an item is read, and to which record it belongs, follows from that
// item, the request and the site's flags. Nothing here votes, samples or takes a statistic over several items.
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
};

/// Lists what contributes nothing, by reason. Only the site is told.
using LeftOut = std::map<std::string, std::vector<std::string>>;

/// Holds a site's records.
struct Records {
  std::vector<std::vector<int64_t>> records;  ///< the items of each
  /// Returns the images of an item. Thread-safe. Throws if the item does not fit the request.
  std::function<std::vector<Sample>(int64_t item)> read;
  LeftOut left_out;
  std::string warning;  ///< for the site, if a person may be in several records

  /// Adds `item` to the record of `patient`. An item without one is left out, and called `name`.
  void add_to_patient(int64_t item, const std::string& patient, const std::string& name);

 private:
  std::map<std::string, size_t> patients_;
};

// The functions below take from the `site`'s options only where its labels, patients, masks and attributes are. They
// keep a reference to `request`. They throw MissingFlag if those options do not say where to find what it asks for, and
// Error(kData) if the source as a whole cannot be read. Neither depends on the classes or values that it lists.

/// Opens a folder or an archive with image files, or else a file of arrays, a packed file or a built-in dataset.
Records open_records(const std::string& path, const Request& request, const ReadOptions& site);
/// Opens named arrays, which messages call `source`.
Records open_records(const std::vector<NamedArray>& arrays, const std::string& source, const Request& request,
                     const ReadOptions& site);

/// Holds what a site's table or arrays say about one item.
struct ItemCells {
  std::string name;                     ///< for messages
  std::string label;                    ///< empty if there is none
  std::vector<std::string> attributes;  ///< [A]
};

/// Converts the decoded images of one item to samples. Throws Error(kData) if they do not fit `request`.
std::vector<Sample> to_samples(RawSource item, const ItemCells& cells, const Request& request);

/// Implements open_records() for image files. Returns nullopt if `path` has none.
std::optional<Records> open_image_records(const std::string& path, const Request& request, const ReadOptions& site);

}  // namespace agon
