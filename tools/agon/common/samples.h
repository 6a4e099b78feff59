// Loads the generated samples that `agon eval` and `agon audit` compare with real data.
#pragma once

#include <optional>
#include <string>

#include "datasets/dataset.h"
#include "datasets/formats/reader.h"

namespace agon::cli {

/// Loads `source` as a set of samples with the channels of `real`, or returns nullopt if it is a run, a checkpoint or a
/// generator. Images in a folder are resized to the size of the real ones, with the `resize` and `skip_bad` of `like`.
/// Throws Error(kUsage) for another kind of file, and Error(kData) if it is missing or malformed.
std::optional<Dataset> load_samples(const std::string& source, const Dataset& real, const ReadOptions& like);

}  // namespace agon::cli
