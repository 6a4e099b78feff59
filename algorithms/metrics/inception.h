#pragma once

#include <string>

namespace agon {

/// Converts pytorch-fid's Inception-v3 `weights`, which define the FID, into a feature extractor file. Both paths must
/// end in .safetensors. Throws Error(kData) naming the first tensor that is missing or has the wrong shape.
void convert_inception(const std::string& weights, const std::string& destination);

}  // namespace agon
