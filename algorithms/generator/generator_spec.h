// What training must know of a generator: its network, inputs and outputs.
#pragma once

#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <vector>

#include "datasets/annotations.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {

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

/// Describes a generator's network, its inputs and its outputs.
struct GeneratorSpec {
  std::shared_ptr<const Network>
      network;           ///< maps a latent vector, a label and a condition, as far as it has them, to a sample
  std::string layers;    ///< layer list as JSON, saved so that the network can be rebuilt
  int64_t latent = 100;  ///< latent dimension; 0: the condition is the only input
  int64_t classes = 0;   ///< 0: unconditional
  std::vector<std::string> class_names;  ///< indexed by label
  Shape sample;                          ///< of one sample, with `condition_channels` but without its mask
  std::vector<double> label_weights;     ///< [classes], relative frequency of labels in training; empty: uniform
  int64_t condition_channels = 0;        ///< number of last channels of `sample` that are given, and not generated
  AnnotationInfo annotations = {};       ///< masks follow the image's channels, and attributes are the condition
  bool given_masks = false;              ///< the masks are the condition, and not generated
  std::optional<SegmenterSplit> segmenter = {};  ///< the parts of `network`, if a segmenter labels its images

  /// Returns the part of `network` whose output the discriminators judge: all of it, unless it ends in a segmenter.
  const std::shared_ptr<const Network>& adversarial_part() const { return segmenter ? segmenter->image : network; }
  /// Returns the number of last channels of the network's output that stand for the mask.
  int64_t generated_mask_channels() const { return given_masks ? 0 : annotations.mask_channels(); }
  /// Returns the number of channels of a condition that is a part of the training data's images or masks.
  int64_t given_channels() const { return given_masks ? annotations.mask_channels() : condition_channels; }
  /// Returns the shape of the tensor that the network is conditioned on, if there is one.
  std::optional<Shape> condition() const;
  /// Returns the network's inputs: "input", the latent vector, and "condition", as far as it has them.
  std::vector<Network::Input> inputs() const;
  /// Runs a forward pass of a `model` of the network, with those of `latents` and `condition` that it takes.
  Tensor forward(BatchedModel& model, const Tensor& latents, const Tensor& condition, BatchedModel::Pass pass) const;
};

/// Describes a mixture of a run's generators: a sample comes from members[i] with probability weights[i].
struct GeneratorMixture {
  std::vector<int64_t> members;  ///< generator indices
  std::vector<double> weights;   ///< one per member
  int64_t holder = 0;            ///< the worker that the mixture belongs to
};

}  // namespace agon
