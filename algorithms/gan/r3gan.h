// The networks of R3GAN (Huang et al. 2024) with their initialization, as in the authors' code, for any image size.
//
// There is one stage for each halving of the image until a side is below 8 pixels. `width`, which is 768 in the paper,
// is the number of channels of the stages below 64 pixels; each larger stage has half as many.
#pragma once

#include <nlohmann/json_fwd.hpp>

#include "engine/nn/graph/tensor.h"

namespace agon {

/// Returns the generator's layers from a flat input to `image`.
nlohmann::json r3gan_generator(const Shape& image, int64_t width);

/// Returns the discriminator's layers from `image` to `width` flat features, with the augmentation probability `p`.
nlohmann::json r3gan_features(const Shape& image, int64_t width, double p);

/// Returns the discriminator's layers from the features to the logit, for `classes` classes (0: unconditional).
nlohmann::json r3gan_head(int64_t classes, int64_t width);

}  // namespace agon
