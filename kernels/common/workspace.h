#pragma once

// The temporary memory of a GPU's algorithms, for the CUDA backend and for estimates without a GPU.

#include <algorithm>

#include "kernels/ops.h"

namespace agon::workspace {

inline constexpr int64_t kBlasBytes = int64_t{32} << 20;  ///< cuBLAS's workspace, as NVIDIA recommends for Hopper
inline constexpr int64_t kMaxBytes = int64_t{256} << 20;  ///< the limit for copies of operands

/// Returns the most bytes that cuDNN's workspace may take on a GPU with `gpu_memory` bytes. The limit is generous,
/// because cuDNN's deterministic tensor-core algorithms copy their operands.
inline int64_t cudnn_bytes(int64_t gpu_memory) { return gpu_memory / 12; }

/// Returns the most bytes of weights that stay transposed for cuDNN until their next use.
inline int64_t max_transposed_bytes(int64_t gpu_memory) { return gpu_memory / 24; }

/// Returns the bytes that must stay free on a GPU that holds a dataset, for CUDA graphs and the libraries' code: 1 GiB,
/// but no more than the dataset's size, because evicting a small dataset would free little.
inline int64_t headroom(int64_t dataset_bytes) { return std::min(dataset_bytes, int64_t{1} << 30); }

/// Returns true for an ungrouped 1 x 1 convolution without stride or padding, which is a plain GEMM.
inline bool is_pointwise(const ops::Convolution& op) {
  return op.kernel.area() == 1 && op.stride == 1 && op.pad.height == 0 && op.pad.width == 0 && op.groups == 1;
}

/// Returns the number of weights of one replica.
inline int64_t weight_floats(const ops::Convolution& op) {
  return op.kernel.area() * op.in_channels / op.groups * op.out_channels;
}

/// Returns true if several replicas read the same weights, as those of a frozen layer do.
inline bool shares_weights(const ops::Convolution& op) {
  return op.replicas > 1 && op.w.stride == 0 && op.direction != ops::Convolution::Direction::kWeightGrad;
}

/// Returns the floats between the replicas of the weights in cuDNN's layout, which are aligned to 256 bytes.
inline int64_t transposed_stride(const ops::Convolution& op) { return (weight_floats(op) + 63) / 64 * 64; }

/// Returns the bytes of the weights of all replicas in cuDNN's layout.
inline int64_t transposed_bytes(const ops::Convolution& op) {
  return 4 * (shares_weights(op) ? 1 : op.replicas) * transposed_stride(op);
}

/// Returns the bytes of im2col's patches [R, B H' W', Kh Kw Cin]. Returns 0 if the convolution is pointwise and needs
/// no patches, or if im2col cannot be used because of groups or kMaxBytes.
inline int64_t im2col_bytes(const ops::Convolution& op) {
  const int64_t bytes = 4 * op.replicas * op.batch * op.out_height * op.out_width * op.kernel.area() * op.in_channels;
  return op.groups == 1 && !is_pointwise(op) && bytes <= kMaxBytes ? bytes : 0;
}

/// Returns the bytes of the copies of x and y that are needed to run all replicas in one call of cuDNN. Returns 0
/// if there is only one replica, or if the copies would exceed kMaxBytes.
inline int64_t grouped_bytes(const ops::Convolution& op) {
  const int64_t bytes = 4 * op.replicas * op.batch *
                        (op.height * op.width * op.in_channels + op.out_height * op.out_width * op.out_channels);
  return op.replicas > 1 && bytes <= kMaxBytes ? bytes : 0;
}

}  // namespace agon::workspace
