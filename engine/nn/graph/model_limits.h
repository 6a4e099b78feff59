// Bounds the memory and the time that a model's file can cost. Such a file may come from anybody, and a short layer
// list can describe a huge network.
#pragma once

#include <cstdint>

#include "engine/io/safetensors.h"
#include "engine/nn/graph/network.h"

namespace agon {

/// Throws Error(kData) if a pass over one sample needs more memory than is plausible for a network whose weights take
/// `file_bytes`: 256 MiB plus 256 times that size, up to 4 GiB. Allocates nothing.
void check_activations(const Network& network, int64_t file_bytes);

/// Checks that an untrusted `file` justifies the cost of `copies` copies of its `network`, before anything is
/// allocated. Returns the number of floats in the file. Throws Error(kData) if the network declares more weights than
/// the file holds, if one sample per copy takes implausibly much work for the file's size, or if check_activations()
/// fails.
int64_t check_untrusted(const std::shared_ptr<const Network>& network, const SafetensorsFile& file, int64_t copies = 1);

/// Checks an untrusted `network` that has been resized for the user's images. Throws Error(kData) if its activations
/// need more memory than a limit that grows in proportion to the size of its inputs.
void check_resized(const Network& network);

/// Returns `wanted`, or fewer samples if the activations of an inference pass would exceed 512 MiB; at least 1.
int64_t affordable_batch(const Network& network, int64_t wanted);

}  // namespace agon
