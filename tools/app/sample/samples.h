// Loads the generated samples that `agon eval` and `agon audit` compare with real data.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/formats/reader.h"

namespace agon::app {

/// Returns true if `source` is a run folder, a model folder, a checkpoint or a generator file.
bool holds_generator(const std::string& source);

/// Loads `source` as a set of samples with the channels of `real`, or returns nullopt if it is a run, a checkpoint or a
/// generator. Images in a folder are resized to the size of the real ones, with the `resize` and `skip_bad` of `like`.
/// Images of more than 8 bits get their window. Floats are scaled like the real ones, or become pixels if those are
/// images. Throws Error(kData) if `source` is missing or malformed.
/// `doubts` receives a sentence, without names or paths, for each part of `source` that is not loaded or may be
/// misread.
std::optional<Dataset> load_samples(const std::string& source, const Dataset& real, const ReadOptions& like,
                                    std::vector<std::string>* doubts = nullptr);

}  // namespace agon::app
