// Loads the generated samples that `agon eval` and `agon audit` compare with real data.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "datasets/convert/convert.h"
#include "datasets/dataset.h"

namespace agon::app {

/// Returns true if `source` is a run folder, a model folder, a checkpoint or a generator file.
bool holds_generator(const std::string& source);

/// Loads `source` as a set of samples in the format of `real`, or returns nullopt if it is a run, a checkpoint or a
/// generator.
/// Image files are resized to the size of the real images, with the `resize` and `skip_bad` options of `like`. Images
/// of more than 8 bits use the real images' intensity window. Floats are scaled like real floats, or converted to
/// pixels if `real` holds 8-bit images.
/// If `doubts` is not null, it receives a sentence, without names or paths, for each part of `source` that was skipped.
/// Throws Error(kData) if `source` is missing or malformed, or if the range of its values is ambiguous.
std::optional<Dataset> load_samples(const std::string& source, const Dataset& real, const ReadOptions& like,
                                    std::vector<std::string>* doubts = nullptr);

}  // namespace agon::app
