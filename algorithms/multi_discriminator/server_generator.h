#pragma once

#include <array>
#include <memory>
#include <optional>

#include "algorithms/core/gan.h"

namespace agon {

/// MD-GAN's generator. With algorithm.overlap, its batches are made one iteration ahead, while the workers still judge
/// the present ones: a batch is then one update old. Its gradient is computed with the weights that made it, which are
/// kept until its feedback arrives (weight stashing: Narayanan et al. 2019, PipeDream), and applied to the newest
/// weights. Two batched models take turns: the batches of one are with the workers while those of the other are made.
class ServerGenerator {
 public:
  /// Makes at most `batches` batches in an iteration.
  ServerGenerator(TrainContext& context, int64_t batches);
  static Settings::Option option();

  /// The batches of this iteration, [k, b, ...].
  Batch generate(int64_t k);
  /// With algorithm.overlap, makes the batches of the next iteration. Call it after everything that workers wait for
  /// has been sent.
  void generate_ahead();
  /// An Adam step with the gradient sum over the samples of generate() of feedback_i dx_i/dw.
  void train_step(const Tensor& feedback);

  const BatchedModel& model() const { return newest_.model(); }

 private:
  Batch generate_late();

  World& world_;
  const int64_t batches_;
  Generators newest_;
  std::array<std::unique_ptr<Generators>, 2> ahead_;  // or none
  int64_t next_ = 0;                                  // whose batches are, or will be, those of the next generate()
  std::optional<Batch> made_;                         // by it; nothing at first, after a restart, and after a loss
};

}  // namespace agon
