// Feature maps whose class means summarize a dataset, and the losses that fit a generator to these means.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "engine/io/annotations.h"
#include "engine/io/model_hub.h"
#include "engine/nn/tensor.h"

namespace agon {

/// Describes the features of a summary. It is public, and equal in all summaries of one generator.
struct FeatureSpec {
  Shape sample;               ///< with the channels of its mask
  int64_t mask_channels = 0;  ///< the last ones of `sample`
  int64_t attributes = 0;     ///< A
  std::string kind = "none";  ///< "quadratic", "fourier", or "none" for no features of the pixels
  int64_t frequencies = 0;    ///< DCT coefficients, or Fourier frequencies
  uint64_t seed = 0;          ///< of the Fourier frequencies; else 0
  std::string backbone = {};  ///< SHA-256 of the weights of the frozen network; empty without one
  int64_t backbone_features = 0;

  bool operator==(const FeatureSpec&) const = default;
};

/// Holds what the server knows about the mean of some features.
struct FeatureMeans {
  std::vector<double> means;   ///< [rows, F], for each class, or in one row for all
  std::vector<double> counts;  ///< [rows], the noisy numbers of samples, positive
  std::vector<double> errors;  ///< [rows], the standard deviation of the noise in each mean
};

/// Maps samples to feature vectors on the host, and fits samples to their means. A map depends only on public settings.
class FeatureMap {
 public:
  virtual ~FeatureMap() = default;

  /// Returns the number of features, in all blocks.
  virtual int64_t size() const = 0;
  /// Returns the FLOPs of embed().
  virtual double embed_flops() const = 0;
  /// Returns the FLOPs of add_gradient(), per sample.
  virtual double loss_flops() const = 0;

  /// Computes the features of one sample, in blocks of unit L2 norm; see SummaryLayout.
  ///   x [H, W, C]   attributes [A], normalized   features [size()]
  virtual void embed(std::span<const float> x, std::span<const float> attributes, std::span<double> features) = 0;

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

/// Returns random Fourier features of a Gaussian kernel (Rahimi & Recht 2007), 2 for each frequency. The loss is an
/// unbiased estimate of the squared maximum mean discrepancy (MMD) if each class in a batch occurs at least twice.
std::unique_ptr<FeatureMap> fourier_features(const FeatureSpec& spec);

/// Returns the unit vector u along a constant, the lowest DCT coefficients and the attributes, and then the lower
/// triangle of u u^T. Their means give a Gaussian for each class, and the loss is the squared distance from the sample
/// of that Gaussian that the latent vector selects. `latents` is the size of that vector.
std::unique_ptr<FeatureMap> quadratic_features(const FeatureSpec& spec, int64_t latents, bool ends_in_tanh);

/// Returns the image [H, W, C] that the sum of the vectors u [1 + K + A] of a class stands for, without denoising.
std::vector<float> mean_image(const FeatureSpec& spec, std::span<const float> sum);

/// Returns the pooled activations of stages 1 to 4 of a frozen `model`, and then their squares (DP-MEPF; Harder et al.
/// 2023). The loss is the squared MMD. Uses only the shapes in `spec`. Throws Error(kUsage) unless the samples are
/// gray or RGB images.
std::unique_ptr<FeatureMap> backbone_features(const FeatureSpec& spec, const ModelFiles& model,
                                              std::shared_ptr<Device> device);

}  // namespace agon
