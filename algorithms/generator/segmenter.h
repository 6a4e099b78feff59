// A U-Net that labels images with masks, by itself or as the last part of a generator.
#pragma once

#include <nlohmann/json_fwd.hpp>

#include "engine/nn/graph/math.h"
#include "engine/nn/graph/network.h"

namespace agon {

/// Returns the layers of a small U-Net (Ronneberger et al. 2015) for images of the size of `image`. It outputs a logit
/// for each pixel and each of `classes` classes other than the background. The layer `norm` follows each convolution.
nlohmann::json unet_layers(const Shape& image, int64_t classes, const nlohmann::json& norm);

/// Overwrites `gradient` with that of the binary cross-entropy plus the soft Dice loss over the batch (Milletari et al.
/// 2016), as a mean over the classes, times `scale`.
///   logits, truth (0 or 1), gradient [R, B, H, W, classes]
void segmentation_loss_gradient(const Math& math, const Tensor& logits, const Tensor& truth, float scale,
                                const Tensor& gradient);

}  // namespace agon
