// Bounds the memory and the time that a model's file can cost. Such a file may come from anybody, and a short layer
// list can describe a huge network.
#pragma once

#include <cstdint>

#include "engine/io/safetensors.h"
#include "engine/nn/graph/network.h"

namespace agon {

/// Throws Error(kData) if a pass over one sample needs more memory than is plausible for a network whose weights take
/// `file_bytes`: 256 MiB and 256 times that size, and at most 4 GiB. Allocates nothing.
void check_activations(const Network& network, int64_t file_bytes);

/// Checks `copies` of a `network` that `file` describes, before anything is allocated for them, and returns the number
/// of floats in the file. Throws Error(kData) if they have more weights than that, if one sample of each takes more
/// work than is plausible for the file's size, and like check_activations().
int64_t check_untrusted(const std::shared_ptr<const Network>& network, const SafetensorsFile& file, int64_t copies = 1);

/// Checks a file's `network` at the size of the user's images, which may need more memory than the file's size allows,
/// but only in proportion to them. Throws Error(kData).
void check_resized(const Network& network);

/// Returns `wanted`, or fewer samples if the activations of an inference pass would exceed 512 MiB; at least 1.
int64_t affordable_batch(const Network& network, int64_t wanted);

}  // namespace agon
