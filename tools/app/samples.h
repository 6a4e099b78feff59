// Loads the generated samples that `agon eval` and `agon audit` compare with real data.
#pragma once

#include <optional>
#include <string>

#include "datasets/dataset.h"
#include "datasets/formats/reader.h"

namespace agon::app {

/// Returns true if `source` is a run folder, a checkpoint or a generator file.
bool holds_generator(const std::string& source);

/// Loads `source` as a set of samples with the channels of `real`, or returns nullopt if it is a run, a checkpoint or a
/// generator. Images in a folder are resized to the size of the real ones, with the `resize` and `skip_bad` of `like`.
/// Images of more than 8 bits get their window. Floats are scaled like the real ones, or become pixels if those are
/// images. Throws Error(kData) if `source` is missing or malformed.
/// `left_out` receives the number of samples in a test split inside `source`, which is not loaded.
std::optional<Dataset> load_samples(const std::string& source, const Dataset& real, const ReadOptions& like,
                                    int64_t* left_out = nullptr);

}  // namespace agon::app
