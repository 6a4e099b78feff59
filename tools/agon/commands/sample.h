// The parts of `agon sample` that the Python module and `agon audit` share.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "engine/nn/generator.h"

namespace agon::cli {

/// Writes `samples` with their `provenance` as `agon sample` does, to a .safetensors or .npz file or, unless they are
/// floats, to a folder whose `path` ends in "/". Throws Error(kRun) on failure.
void write_samples(const std::string& path, const Dataset& samples, const std::string& provenance);

/// Throws Error(kUsage) unless `count` samples may be generated at once.
void check_sample_count(int64_t count);

/// Returns the labels [count] that `choice` selects: one class by name, or by index if no class is named by a number;
/// all classes in turn for "" and "cycle"; or those of a dataset, drawn with `seed`. Returns zeros for an unconditional
/// generator. Throws Error(kUsage) for other choices.
std::vector<int32_t> labels_of(const std::string& choice, int64_t count, uint64_t seed, const GeneratorSpec& spec);

/// Returns a name for each class of a generator, which is its number if it has none.
std::vector<std::string> names_of_classes(const GeneratorSpec& spec);

/// Returns true if a generator was trained on float samples or points, not on 8-bit images.
bool generates_floats(const GeneratorSpec& spec);

/// Converts images [count, H, W, C] to [count, C, H, W], the layout of packed datasets.
std::vector<uint8_t> channels_first(const std::vector<uint8_t>& images, const Shape& shape);

}  // namespace agon::cli
