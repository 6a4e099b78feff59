#pragma once

#include <map>
#include <span>
#include <string>
#include <vector>

#include "algorithms/generator/generator.h"
#include "algorithms/generator/supervised.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Labels images with a network that the workers have trained on their real data. Inference only.
class Teacher {
 public:
  /// The softmax temperature of the soft labels (Hinton et al. 2015). With 4, a classifier that is trained on samples
  /// alone is slightly more accurate, but one that also gets real images with hard labels is much less accurate.
  static constexpr float kTemperature = 2;

  /// Creates a teacher with the `weights` of `network`, by default task.network(). Throws Error(kRun) if a weight is
  /// NaN or infinite.
  Teacher(std::shared_ptr<Device> device, const SupervisedTask& task, GeneratorWeights weights,
          std::shared_ptr<const Network> network = {});
  /// Loads a file of save(). Throws Error(kData) if it is of another kind, corrupt or implausibly large.
  static Teacher open(std::shared_ptr<Device> device, const std::string& path);

  /// Atomically writes a safetensors file with the names and layouts of PyTorch's state_dict. It
  /// will load only beside a generator of the same `provenance`; see SamplingSpec.
  void save(const std::string& path, const std::string& provenance) const;
  /// Atomically writes an ONNX model with `metadata`.
  ///   input    `image` [n, C, H, W] in [-1, 1]
  ///   outputs  `soft_labels` [n, classes] if the task has classes, and the logits `mask` [n, M, H, W] if it has masks
  void save_onnx(const std::string& path, const std::map<std::string, std::string>& metadata = {}) const;

  /// Returns what the teacher predicts: classes, masks or both.
  const SupervisedTask& task() const { return task_; }
  /// Returns the weights.
  const GeneratorWeights& weights() const { return weights_; }

  /// Holds the outputs for n images.
  struct Logits {
    std::vector<float> classes;  ///< [n, K]
    std::vector<float> masks;    ///< [n, H, W, M]
  };
  /// Returns the logits for `images` [n, H, W, C] in [-1, 1]. An image's logits do not depend on the other images.
  Logits logits(std::span<const float> images);

 private:
  SupervisedTask task_;
  GeneratorWeights weights_;
  BatchedModel model_;
};

/// Returns the probabilities [K] for the `logits` [K] of a teacher, at Teacher::kTemperature.
std::vector<float> soft_labels_of(std::span<const float> logits);

/// Returns the mask [pixels] for `logits` [pixels, channels], whose last channels stand for `mask_values` after the
/// first. A pixel has the class with the largest logit, or the background if none is above 0.
std::vector<uint8_t> mask_of(std::span<const float> logits, int64_t channels, const std::vector<uint8_t>& mask_values);

}  // namespace agon
