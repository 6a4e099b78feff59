// What training must know of a generator: its network, inputs and outputs.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "datasets/schema.h"
#include "engine/nn/graph/network.h"
#include "engine/nn/graph/tensor.h"
#include "engine/nn/graph/weights.h"
#include "engine/nn/model_options.h"

namespace agon {

class BatchedModel;
struct PassOptions;

/// Describes a generator's network, its inputs and its outputs. The schema is that of its samples: `sample` includes
/// `condition_channels` but not the mask, `classes` is 0 if it is unconditional, and the attributes are its condition.
struct GeneratorSpec : Schema {
  /// Maps a latent vector, a label and a condition, each of which is optional, to a sample.
  std::shared_ptr<const Network> network = {};
  int64_t latent = 100;                    ///< latent dimension; 0: the condition is the only input
  std::vector<double> label_weights = {};  ///< [classes], relative frequency of labels in training; empty: uniform
  int64_t condition_channels = 0;          ///< number of last channels of `sample` that are given, and not generated
  bool has_teacher = false;                ///< a Teacher labels the samples, and makes their masks
  std::vector<double> class_frequencies = {};  ///< [classes], relative, in the training data; empty: equal or unknown

  /// Returns the number of last channels of the network's output that stand for the mask.
  int64_t generated_mask_channels() const { return has_teacher ? 0 : annotations.mask_channels(); }
  /// Returns whether the generator has seen training images of class `label`. It cannot draw the other classes.
  bool has_learned(int64_t label) const { return class_frequencies.empty() || class_frequencies[label] > 0; }
  /// Returns the labels for which has_learned() holds, in ascending order; {0} if the generator is unconditional.
  std::vector<int32_t> learned_labels() const;
  /// Returns `count` labels that take learned_labels() in turn.
  std::vector<int32_t> cycled_labels(int64_t count) const;
  /// Returns `count` labels, interleaved so that every prefix has about the class distribution `class_frequencies`.
  std::vector<int32_t> typical_labels(int64_t count) const;
  /// Returns the shape of the tensor that the network is conditioned on, if there is one.
  std::optional<Shape> condition() const;
  /// Returns the network's inputs: the latent vector, named "input", and "condition", each only if it takes one.
  std::vector<Network::Input> inputs() const;
  /// Runs a forward pass of `model`, which must be of this network. Ignores `latents` if the network takes none.
  Tensor forward(BatchedModel& model, const Tensor& latents, const Tensor& condition, PassOptions pass) const;
};

/// Describes a mixture of a run's generators: a sample comes from members[i] with probability weights[i].
struct GeneratorMixture {
  std::vector<int64_t> members;  ///< generator indices
  std::vector<double> weights;   ///< one per member
  int64_t holder = 0;            ///< the worker that the mixture belongs to
};

}  // namespace agon
