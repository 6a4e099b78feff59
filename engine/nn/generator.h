#pragma once

#include <iterator>
#include <memory>
#include <string>
#include <vector>

#include "engine/nn/batched_model.h"

namespace agon {

/// What a generator needs besides its weights: its architecture, its input and its output.
struct GeneratorSpec {
  std::shared_ptr<const Network> network;  ///< input: the latent vector; takes labels if conditional
  std::string layers;                      ///< the layer list as JSON, to rebuild the network from a file
  int64_t latent = 100;
  int64_t classes = 0;  ///< 0: unconditional
  std::vector<std::string> class_names;
  Shape sample;  ///< shape of a generated sample
};

/// A generator's numbers, on the host.
struct GeneratorWeights {
  std::vector<float> weights, state;
};

/// A mixture of generators: a sample comes from members[i] with probability weights[i].
struct GeneratorMixture {
  std::vector<int64_t> members;
  std::vector<double> weights;
  int64_t holder = 0;  ///< number of the worker that the mixture belongs to
};

/// A generator of a mixture, and the probability that a sample comes from it.
struct GeneratorShare {
  GeneratorWeights generator;
  double share = 1;
};

/// A generator, or a mixture of several, that makes samples but is not trained: one replica, no gradients.
class Generator {
 public:
  /// set() gives it weights.
  Generator(std::shared_ptr<Device> device, GeneratorSpec spec);
  /// Opens generator.safetensors. Throws Error(kData) when it is not one, or does not fit its own description.
  static Generator open(std::shared_ptr<Device> device, const std::string& path);
  /// Writes weights under PyTorch's names and in PyTorch's layout (nn.Sequential of the same layers), atomically. A
  /// mixture's generators are called "members.0.", "members.1.", ... and their shares are in the metadata as "mixture".
  void save(const std::string& path) const;

  /// Writes the same function in ONNX's format, atomically: `noise` [n, latent] and, if conditional, `label` [n]
  /// (int64) to `image` [n, C, H, W] in [-1, 1]. Throws Error(kUsage) for a layer that ONNX does not have.
  void save_onnx(const std::string& path) const;

  const GeneratorSpec& spec() const { return spec_; }
  void set(const GeneratorWeights& weights);
  /// Replaces the weights by a mixture of at least one generator. No share is negative, and at least one is positive.
  void set(std::vector<GeneratorShare> mixture);
  int64_t members() const { return std::ssize(mixture_); }  ///< generators in the mixture; 1 if it is a single one

  /// `labels` [count] (ignored if unconditional) and noise keyed by (seed, stream, iteration) -> samples
  /// [1, count, H, W, C], images in [-1, 1]; on the device, valid until the next call. Sample i depends on i alone:
  /// `first` is the number of the first one, so that chunks join to the same samples.
  Tensor sample(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream, uint64_t iteration,
                int64_t first = 0);
  /// The same samples as images, U8 [count, H, W, C] on the host.
  std::vector<uint8_t> images(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream,
                              uint64_t iteration);

  /// The same weights; batch normalization has the statistics of their own samples instead of those that it kept in
  /// training ("standing statistics", Brock et al. 2019). These lag behind, and the mean of several models' is not that
  /// of their average, which may make black images with it. Singular vectors of spectral normalization are computed
  /// from these weights, too. Does not change this generator.
  GeneratorWeights with_own_statistics(GeneratorWeights weights);

  Device& device() const { return *device_; }

 private:
  void load(const GeneratorWeights& weights);
  /// Noise and labels for the next pass.
  void draw(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream, uint64_t iteration, int64_t first);
  Tensor forward(float calibration_momentum = 0);

  std::shared_ptr<Device> device_;
  GeneratorSpec spec_;
  std::unique_ptr<BatchedModel> model_;
  std::vector<GeneratorShare> mixture_;
  TensorBuffer noise_, mixed_;
  LabelBuffer labels_;
  Buffer<uint32_t> numbers_;
  Buffer<uint64_t> iteration_;
};

/// The weights in generator.safetensors, for one that goes on learning from there. Throws Error(kData) if they are
/// those of another network or of a mixture, or if the same classes have another order there.
GeneratorWeights read_generator(const std::string& path, const GeneratorSpec& spec);

/// XXH64 of the weights, as 16 hex digits.
std::string weights_hash(const GeneratorWeights& weights);

}  // namespace agon
