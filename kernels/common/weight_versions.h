#pragma once

// Finds the convolutions that read the same weights, so that a GPU transposes those for cuDNN only once.

#include <type_traits>

#include "kernels/common/elementwise_chain.h"
#include "kernels/common/workspace.h"

namespace agon {

/// Follows the operations of a device in order, and numbers the weights that convolutions read. The number stays the
/// same until an operation may have changed them.
class WeightVersions {
 public:
  /// Returns the number of the weights that `op` reads, or nothing if it reads none that last. Numbers count from 0.
  std::optional<int64_t> read(const ops::Convolution& op) {
    if (op.direction == ops::Convolution::Direction::kWeightGrad || op.w_lifetime == WeightLifetime::kOperation)
      return std::nullopt;
    const Footprint weights = array(op.w, op.replicas, workspace::weight_floats(op));
    for (const Version& known : current_)
      if (known.weights.has_same_elements(weights) && known.weights.replicas == op.replicas &&
          known.columns == op.out_channels)
        return known.number;
    return current_.emplace_back(weights, op.out_channels, count_++).number;
  }

  /// Takes note of what `op` may write. An operation of an unknown type may write anything.
  template <class Op>
  void write(const Op& op) {
    if constexpr (requires { footprints(op); }) {
      for (const Footprint& written : footprints(op))
        if (written.is_written) write(written);
    } else if constexpr (!kSparesParameters<Op>) {
      current_.clear();
    }
  }
  void write(const ElementwiseChain& chain) {
    for (const auto& link : chain.links) std::visit([this](const auto& op) { write(op); }, link);
  }
  void write(const ops::Axpby& op) { write(array(op.y, op.replicas, (op.rows - 1) * op.y_step + op.count)); }
  void write(const ops::Step& op) { write(array(op.optimizer.w, op.replicas, op.count)); }
  void write(const ops::DenseStep& op) {
    write(array(op.optimizer.w, op.replicas, (op.in + (op.dbias ? 1 : 0)) * op.out));
  }
  void write(const ops::SpectralNorm& op) { write(array(op.y, op.replicas, op.rows * op.cols)); }
  /// Takes note of a copy to `to`.
  void write(const void* to, size_t bytes) {
    write(array({static_cast<const float*>(to)}, 1, static_cast<int64_t>(bytes / sizeof(float)) + 1));
  }

 private:
  template <class Op, class... Types>
  static constexpr bool kIsAnyOf = (std::is_same_v<Op, Types> || ...);
  /// Tells the operations of layers, losses and counters, which WeightLifetime::kParameter outlasts.
  template <class Op>
  static constexpr bool kSparesParameters =
      kIsAnyOf<Op, ops::Convolution, ops::BiasActivationGrad, ops::BatchNorm, ops::BatchNormGrad, ops::LayerNorm,
               ops::LayerNormGrad, ops::Dropout, ops::Pool, ops::PoolGrad, ops::Upsample, ops::UpsampleGrad,
               ops::Transpose, ops::Embedding, ops::EmbeddingGrad, ops::Projection, ops::MinibatchDiscrimination,
               ops::MinibatchDiscriminationGrad, ops::GanLoss, ops::GradientPenalty, ops::Blend, ops::SpectralGrad,
               ops::Augment, ops::Count, ops::RandomLabels, ops::LoadBatch, ops::Advance, ops::BatchedGemm,
               ops::Softmax, ops::SoftmaxGrad, ops::Resize, ops::RandomAffine, ops::Blur, ops::SqueezeExcitation,
               ops::AugmentPipe, ops::OneHot>;

  struct Version {
    Footprint weights;
    int64_t columns;
    int64_t number;
  };

  static Footprint array(const StridedPtr<const float>& data, int64_t replicas, int64_t floats) {
    return {data.data, data.stride, replicas, floats, /*is_dense=*/true, /*is_written=*/false};
  }
  void write(const Footprint& written) {
    std::erase_if(current_, [&](const Version& known) { return known.weights.overlaps(written); });
  }

  std::vector<Version> current_;
  int64_t count_ = 0;
};

}  // namespace agon
