#pragma once

#include <vector>

#include "algorithms/core/context.h"
#include "engine/nn/graph/frozen_backbone.h"

namespace agon {

/// Computes the features of the discriminators' frozen backbone (GanConfig::split) for X^(r) and X^(d), so that several
/// passes can share them. Those of the real samples are computed only once if they fit in GanConfig::feature_cache.
class FrozenFeatures {
 public:
  /// Binds to the discriminators' `model`. With `takes_turns`, one worker is charged for the caches of all.
  FrozenFeatures(TrainContext& context, BatchedModel& model, bool takes_turns);

  /// Returns whether GanConfig::backbone_start has come.
  bool has_started() const;
  /// Returns the backbone, for passes over other batches.
  FrozenBackbone& backbone() { return backbone_; }
  /// Fills rows() for `input` [N, 2 b, ...] in step `l`, whose real half was sampled with the key `samples`. The
  /// backbone's latest pass is then that of the generated half.
  void load(const Math& math, const Tensor& input, const RandomKey& samples, int64_t l);
  /// Returns rows [begin, begin + count) of the features of X^(r) and X^(d).
  std::vector<Tensor> rows(int64_t begin, int64_t count) const;

 private:
  /// Computes the features of all real samples, at the first call.
  void fill_cache();

  TrainContext& context_;
  BatchedModel& model_;
  const bool takes_turns_;
  FrozenBackbone backbone_;
  std::vector<BatchBuffer> features_;  // [N, 2 b] each; none on the server
  bool has_cache_ = false;
};

}  // namespace agon
