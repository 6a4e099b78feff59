// Implements the `agon data` commands that take a loaded dataset, without argument parsing.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "datasets/dataset.h"
#include "datasets/finding.h"
#include "datasets/partition/partition.h"
#include "datasets/raw_split.h"

namespace agon {

/// Returns the splits and the classes with their counts, on one line.
std::string overview(const DataSource& source);
std::string overview(const RawSplit& train, const std::optional<RawSplit>& test);

/// Returns a readable summary: sizes, checksums, classes with their counts, notes, and warnings about duplicates,
/// constant images, and images in both splits.
std::string describe(const DataSource& source);

constexpr int64_t kMaxPreviewClasses = 64;

/// Writes a PNG grid with a row of `per_class` images for each of the first kMaxPreviewClasses classes, or a scatter
/// plot of points. A condition is drawn to the left of its image. Throws Error(kUsage) for invalid arguments.
void preview(const Dataset& data, const std::string& path, int64_t per_class = 16);
/// Works like the overload above, and decodes only the samples that it shows.
void preview(const RawSplit& split, const std::string& path, int64_t per_class = 16);

/// Partitions the data and writes one packed file per worker (worker-0.safetensors, ...) into `folder`. Writes nothing
/// if `folder` is "". Returns a table of each worker's class counts. Throws like partition().
std::string split(const Dataset& data, const std::string& folder, int64_t workers, const PartitionOptions& options);

/// Returns a line for each finding, which begins with its severity.
std::string finding_lines(const Findings& findings);

/// Formats a cell of a table of class counts, for the column of the class `name`.
std::string count_cell(int64_t count, const std::string& name);

}  // namespace agon
