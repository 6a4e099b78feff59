#pragma once

#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/formats/reader.h"
#include "datasets/partition/partition.h"
#include "datasets/synthetic/synthetic.h"

// What `agon data ...` does, apart from the command line.

namespace agon {

/// Packs the dataset at `source`, of format `kind`, into `destination` (a .safetensors path), and its test split, if
/// it has one, into the "-test" sibling. Returns the files written. Error(kData) for bad data, (kUsage) for an unknown
/// kind, (kRun) when it cannot write; nothing half-written stays.
std::vector<std::string> convert(const std::string& kind, const std::string& source, const std::string& destination,
                                 const ReadOptions& options = {});

/// Writes a built-in dataset as convert() does. Returns the files written.
std::vector<std::string> synth(const std::string& name, const std::string& destination,
                               const SyntheticOptions& options = {});

/// For people: size, classes, how many items each has, checksum.
std::string describe(const DataSource& source);

/// Writes a PNG: a contact sheet with a row of `per_class` images for each class (of at most 64), or the points over
/// their modes.
void preview(const Dataset& data, const std::string& path, int64_t per_class = 16);

/// Deals the data to workers and writes one packed file for each, worker-0.safetensors and so on, into `folder`; none
/// for an empty `folder`. Returns how many items of each class each worker holds, as text.
std::string split(const Dataset& data, const std::string& folder, int64_t workers, const PartitionOptions& options);

}  // namespace agon
