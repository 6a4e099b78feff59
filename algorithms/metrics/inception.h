#pragma once

#include <string>

namespace agon {

/// Makes a feature extractor of Inception-v3 with the weights that Frechet inception distance is defined by:
/// pytorch-fid's, saved as safetensors under the names they have there. Error(kData) names the first tensor that is
/// missing or does not fit.
void convert_inception(const std::string& weights, const std::string& destination);

}  // namespace agon
