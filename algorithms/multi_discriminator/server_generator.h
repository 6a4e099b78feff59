#pragma once

#include <algorithm>
#include <vector>

#include "algorithms/gan/gan.h"

namespace agon {

/// Holds MD-GAN's generator, and sends its batches to the workers.
///
/// With gan.condition_channels, each worker first sends the conditions of its next real batch, and gets a batch of its
/// own for them (AsynDGAN: Chang et al. 2020).
class ServerGenerator {
 public:
  /// Allocates for at most `batches` batches per iteration. With `sample_labels`, the batches differ in their classes
  /// and therefore share their batch norm statistics. Throws Error(kUsage) if the generator has a condition that the
  /// workers cannot send.
  ServerGenerator(TrainContext& context, int64_t batches, const Compression& compression,
                  const LabelSampler& sample_labels = {});

  /// Returns k, the number of batches in this iteration: at most one per discriminator.
  int64_t batches() const { return std::min(batches_, std::ssize(world_.membership().owners())); }
  /// Returns this iteration's batches [k, b, ...] on the server.
  Batch generate();
  /// Sends the batches `X` as World::scatter() does. If they were made for the workers' classes or conditions, it
  /// ignores the shifts: it sends worker n only batch n mod k, and copies that to all targets. Collective.
  void scatter(const Batch& X, const std::vector<ScatterTarget>& targets);
  /// Backpropagates `feedback`, the loss gradient with respect to the output of generate(), and takes an optimizer
  /// step.
  void train_step(const Tensor& feedback) { G_.model().optimizer().backward_and_step(feedback); }

  /// Returns the underlying model.
  const BatchedModel& model() const { return G_.model(); }

 private:
  bool has_conditions() const { return context_.gan().generator.condition().has_value(); }
  /// Gives batch n mod k the conditions of worker n, counted from 1.
  void gather_conditions();

  TrainContext& context_;
  World& world_;
  const int64_t batches_;
  const Compression compression_;
  const bool is_class_aware_;
  Generators G_;
  BatchBuffer real_;       // [local workers, b], which the conditions come from
  TensorBuffer gathered_;  // [k, b]
};

}  // namespace agon
