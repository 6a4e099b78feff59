// The losses that fit a generator to the class means of features.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "algorithms/privacy/request.h"
#include "datasets/annotations.h"

namespace agon {

/// Holds what the server knows about the mean of some features.
struct FeatureMeans {
  std::vector<double> means;   ///< [rows, F], for each class, or in one row for all
  std::vector<double> counts;  ///< [rows], the noisy numbers of samples, positive
  std::vector<double> errors;  ///< [rows], the standard deviation of the noise in each mean
};

/// Fits samples to the means of their features, on the host.
class SummaryLoss {
 public:
  virtual ~SummaryLoss() = default;

  /// Returns the FLOPs of Embedding::embed().
  virtual double embed_flops() const = 0;
  /// Returns the FLOPs of add_gradient(), per sample.
  virtual double loss_flops() const = 0;

  /// Denoises the `statistics` of a SummaryLayout, by name, and makes them the target of add_gradient().
  virtual void set_target(const std::map<std::string, FeatureMeans>& statistics) = 0;
  /// Returns, for each class, the means and deviations of the normalized attributes in the target, if it has any.
  virtual std::vector<AnnotationInfo::Component> attributes() const { return {}; }

  /// Holds a generated batch on the host.
  struct Generated {
    std::vector<float> latents;     ///< [B, latent]
    std::vector<float> samples;     ///< [B, H, W, C]
    std::vector<int32_t> labels;    ///< [B]; all 0 without classes
    std::vector<float> attributes;  ///< [B, A], normalized
  };
  /// Adds each sample's gradient, not divided by B, to `gradient` [B, H, W, C], and returns the mean loss.
  virtual float add_gradient(const Generated& batch, std::span<float> gradient) = 0;
};

/// Returns the loss for Fourier features: an unbiased estimate of the squared maximum mean discrepancy (MMD) if each
/// class in a batch occurs at least twice.
std::unique_ptr<SummaryLoss> mmd_loss(const FeatureSpec& spec);

/// Returns the loss for quadratic features. Their means give a Gaussian for each class, and the loss is the squared
/// distance from the sample of that Gaussian that the latent vector selects. `latents` is the size of that vector.
std::unique_ptr<SummaryLoss> gaussian_loss(const FeatureSpec& spec, int64_t latents, bool ends_in_tanh);

/// Returns the image [H, W, C] that the sum of the vectors u [1 + K + A] of a class stands for, without denoising.
std::vector<float> mean_image(const FeatureSpec& spec, std::span<const float> sum);

}  // namespace agon
