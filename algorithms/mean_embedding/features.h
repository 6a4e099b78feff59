// Feature maps whose class means summarize a dataset, and the losses that fit a generator to these means.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "engine/nn/tensor.h"

namespace agon {

/// Maps samples to feature vectors of unit L2 norm, on the host. A map depends only on public settings.
class FeatureMap {
 public:
  virtual ~FeatureMap() = default;

  /// Returns F, the number of features.
  virtual int64_t size() const = 0;
  /// Returns true if the features of two samples never have a negative inner product.
  virtual bool has_nonnegative_kernel() const { return false; }
  /// Returns the FLOPs of embed().
  virtual double embed_flops() const = 0;
  /// Returns the FLOPs of loss(), per sample.
  virtual double loss_flops() const = 0;

  /// Computes the features of one sample.
  ///   x [H, W, C] -> features [F]
  virtual void embed(std::span<const float> x, std::span<double> features) = 0;

  /// Sets the target of loss().
  ///   means [classes, F];  noise [classes], the standard deviation of the error of each mean
  virtual void set_target(const std::vector<double>& means, const std::vector<double>& noise) = 0;
  /// Holds a generated batch on the host.
  struct Generated {
    std::vector<float> latents;   ///< [B, latent]
    std::vector<float> samples;   ///< [B, H, W, C]
    std::vector<int32_t> labels;  ///< [B]; all 0 without classes
  };
  /// Returns the mean loss of `batch`, and writes each sample's `gradient` [B, H, W, C], not divided by B.
  virtual float loss(const Generated& batch, std::span<float> gradient) = 0;
};

/// Returns random Fourier features of a Gaussian kernel (Rahimi & Recht 2007), 2 for each of `frequencies`. The loss is
/// an unbiased estimate of the squared maximum mean discrepancy (MMD) if each class in a batch occurs at least twice.
std::unique_ptr<FeatureMap> fourier_features(const Shape& sample, int64_t frequencies, uint64_t seed);

/// Returns the products of all pairs of 1 and the k = `coefficients` lowest DCT coefficients, (k + 1) (k + 2) / 2
/// features. Their means give a mean and a covariance. The loss regresses G(z) on the sample that the Gaussian
/// distribution with these moments gives for the same z.
///   ends_in_tanh  whether the generator's last layer is tanh; the loss is then the cross-entropy of its logits
std::unique_ptr<FeatureMap> quadratic_features(const Shape& sample, int64_t coefficients, bool ends_in_tanh);

}  // namespace agon
