#pragma once

#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "algorithms/generator/generator.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Holds the inputs with which a generator comes closest to an image.
struct Projection {
  Latents latents;  ///< of one sample
  int32_t label = 0;
  double psnr = 0;  ///< PSNR between the generated sample and the image, in dB; at most 100
};

/// Finds the latent vector of an image by gradient descent, as the projector of StyleGAN2 does (Karras et al. 2020,
/// section 5). It starts from the nearest of many random samples, which also select the class and the attributes, and
/// keeps fewer of them as it goes on (successive halving). Deterministic.
class Projector {
 public:
  /// Draws the random samples, with their classes in turn from `labels`. `generator` must outlive this object.
  /// `features` maps a sample to feature maps whose distance is added to that of the pixels; it may be null.
  /// Throws Error(kUsage) for a mixture, and for a generator without a latent vector or with an image as its condition.
  Projector(std::shared_ptr<Device> device, Generator& generator, const std::vector<int32_t>& labels,
            std::shared_ptr<const Network> features, uint64_t seed);

  /// Projects `target` [H, W, C] in [-1, 1], with `steps` steps of Adam for the best start and fewer for the others.
  Projection project(std::span<const float> target, int64_t steps);

 private:
  struct Candidate;

  /// Returns `count` of the random samples: the nearest of each class first, and then the nearest of the others.
  std::vector<Candidate> nearest(std::span<const float> target, int64_t count) const;
  /// Optimizes `candidates`, with the distance of the features if `perceptual`. Sorts them by their lowest loss.
  void descend(std::vector<Candidate>& candidates, std::span<const float> target, int64_t steps, bool perceptual);
  /// Adds the distance of each of `images` [B, H, W, C] from the target's features to `losses` [B], and returns its
  /// gradient [B, H, W, C].
  std::vector<float> feature_gradient(const std::vector<float>& images, std::vector<double>& losses);

  std::shared_ptr<Device> device_;
  const SamplingSpec& spec_;
  BatchedModel model_;
  std::optional<BatchedModel> features_;
  std::vector<std::vector<float>> target_features_;  // one for each output of `features_`
  std::vector<int32_t> labels_;                      // [starts]
  Latents starts_;
  std::vector<float> samples_;  // [starts, H, W, C]
};

}  // namespace agon
