// A U-Net that labels images with masks, by itself or as the last part of a generator.
#pragma once

#include <memory>
#include <optional>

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

/// Holds the two parts of a generator whose last layer, named "segmenter", appends the logits of a mask to its image.
struct SegmenterSplit {
  std::shared_ptr<const Network> image;   ///< the generator's inputs -> the image
  std::shared_ptr<const Network> logits;  ///< the generator's first input, which it ignores, and an image -> the logits

  /// Returns such a last layer, with a U-Net.
  static nlohmann::json layer(const Shape& image, int64_t classes);
  /// Returns the parts of `generator`, or nothing if it has no such layer. Throws Error(kUsage) unless the segmenter
  /// outputs a channel for each of `classes` classes other than the background.
  static std::optional<SegmenterSplit> of(const std::shared_ptr<const Network>& generator, int64_t classes);
};

}  // namespace agon
