#pragma once

#include <string>
#include <vector>

#include "datasets/convert/reader.h"
#include "datasets/dataset.h"
#include "datasets/partition/partition.h"
#include "datasets/synthetic/synthetic.h"

// Implements the `agon data` commands, without argument parsing.

namespace agon {

/// Converts the dataset at `source`, in the format `kind` (empty: detected), to the packed file `destination`
/// (.safetensors) and its "-test" sibling. Returns the paths written. Throws Error(kData) for bad data, Error(kUsage)
/// for an unknown format, and Error(kRun) if writing fails; no partial file is left behind.
std::vector<std::string> convert(const std::string& kind, const std::string& source, const std::string& destination,
                                 const ReadOptions& options = {});

/// Writes a CSV table with a row for each image of the folder or archive `source` to `destination`, even if the layout
/// is uncertain. Returns a report with warnings and counts of the unused files. Throws like make_index().
std::string write_index(const std::string& source, const std::string& destination, const ReadOptions& options = {});

/// Writes the built-in dataset `name` as packed files, like convert(). Returns the paths written.
std::vector<std::string> synth(const std::string& name, const std::string& destination,
                               const SyntheticOptions& options = {});

/// Returns the splits and the classes with their counts, on one line.
std::string overview(const DataSource& source);

/// Returns a readable summary: sizes, checksums, classes with their counts, notes, and warnings about duplicates,
/// constant images, and images in both splits.
std::string describe(const DataSource& source);

/// Writes a PNG grid with a row of `per_class` images for each of the first 64 classes, or a scatter plot of points.
/// A condition is drawn to the left of its image.
/// Throws Error(kUsage) for invalid arguments.
void preview(const Dataset& data, const std::string& path, int64_t per_class = 16);

/// Partitions the data and writes one packed file per worker (worker-0.safetensors, ...) into `folder`. Writes nothing
/// if `folder` is "". Returns a table of each worker's class counts. Throws like partition().
std::string split(const Dataset& data, const std::string& folder, int64_t workers, const PartitionOptions& options);

/// Writes one packed file per value of options.site_column (SITE.safetensors, and SITE-test.safetensors with its
/// held-out images) into `folder`. Writes nothing if `folder` is "". Returns a table of each site's class counts.
/// Throws like convert().
std::string split_sites(const std::string& source, const std::string& folder, ReadOptions options);

}  // namespace agon
