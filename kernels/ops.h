#pragma once

// The operations that every device implements, one argument struct each.
//
// Conventions
//   replicas  An operation processes the R replicas of a batched model at once. Operands are StridedPtrs.
//   layout    Images are channels last, [R, B, H, W, C]. Matrices are row-major, without padding between rows.
//   optional  An operand marked "optional" may be null. Outputs are overwritten unless their comment says otherwise.
//   intra_op  Enables intra-op parallelism on the CPU. It is set for a single network, such as the server's generator,
//             and not for a batched model of many. It depends on the network's logical role and never on where the
//             network runs, so rounding is independent of placement.
//   order     A device runs operations in order, so consecutive operations need no synchronization.
//   equality  Operations are equal if all their fields are; the CUDA graph cache relies on this. Mixing matrices are
//             compared by content, other operands by address.

#include <compare>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <type_traits>
#include <vector>

#include "kernels/types.h"

#ifdef __CUDACC__
#define AGON_DEVICE_INLINE __host__ __device__ inline
#else
#define AGON_DEVICE_INLINE inline
#endif

namespace agon {

/// Points to an array in device memory that has one contiguous block for each replica of a network. The block of
/// replica r starts at data + r * stride.
template <class T>
struct StridedPtr {
  T* data = nullptr;   ///< block of replica 0
  int64_t stride = 0;  ///< elements between replicas; 0 broadcasts one block to all

  /// Returns the block of a replica.
  AGON_DEVICE_INLINE T* at(int64_t replica) const { return data + replica * stride; }
  /// Returns true unless the pointer is null.
  AGON_DEVICE_INLINE explicit operator bool() const { return data != nullptr; }
  /// Converts to a read-only pointer.
  AGON_DEVICE_INLINE operator StridedPtr<const T>() const requires(!std::is_const_v<T>) { return {data, stride}; }
  bool operator==(const StridedPtr&) const = default;
};

/// Holds the height and width of a kernel or its padding. A single number converts to a square.
struct Size2d {
  int64_t height = 0;  ///< pixels
  int64_t width = 0;   ///< pixels

  Size2d() = default;
  AGON_DEVICE_INLINE Size2d(int64_t both) : height(both), width(both) {}
  AGON_DEVICE_INLINE Size2d(int64_t height, int64_t width) : height(height), width(width) {}
  /// Returns height * width.
  AGON_DEVICE_INLINE int64_t area() const { return height * width; }
  auto operator<=>(const Size2d&) const = default;
};

/// Selects an element-wise activation function (see kernels/common/formulas.h).
enum class Activation { kNone, kRelu, kLeakyRelu, kTanh, kSigmoid, kElu, kHardswish };

/// Selects a function of ops::MapReduce. At a kink, its derivatives are those of PyTorch's autograd.
enum class Function {
  kIdentity,
  kRelu,
  kAbs,
  kExp,
  kRsqrt,
  kGelu,
  kSilu,
  kHardswish,
  kHardsigmoid,
  kLog,
  kSqrt,
  kReciprocal,
  kSigmoid,
  kSoftplus,
  kSaturate,  ///< replaces infinities with the largest finite numbers
  kTanh
};

/// Describes the backward pass of an activation f: a gradient is multiplied element-wise by f', which is computed from
/// the values in `at`.
struct ActivationGrad {
  StridedPtr<const float> at;                 ///< the activation's output, or for kHardswish its input
  Activation activation = Activation::kNone;  ///< kNone: the factor is 1
  float slope = 0.2f;                         ///< negative slope of LeakyReLU, or alpha of ELU

  /// Returns true unless the factor is 1.
  AGON_DEVICE_INLINE explicit operator bool() const { return activation != Activation::kNone; }
  bool operator==(const ActivationGrad&) const = default;
};

/// Describes the element-wise work that is fused into a GEMM or convolution with the output y:
///   y <- f(y + bias + residual) * factor
/// All arrays except the bias have the shape of y, and must not alias y.
struct Epilogue {
  StridedPtr<const float> bias;               ///< [R, output columns], optional
  Activation activation = Activation::kNone;  ///< f
  float slope = 0.2f;                         ///< negative slope of LeakyReLU, or alpha of ELU
  StridedPtr<const float> residual = {};      ///< optional
  StridedPtr<float> preactivation = {};       ///< output, optional: the argument of f
  ActivationGrad factor = {};                 ///< backpropagates y through an activation

  /// Returns true unless the epilogue is the identity.
  explicit operator bool() const {
    return bias || activation != Activation::kNone || residual || preactivation || factor;
  }
  bool operator==(const Epilogue&) const = default;
};

/// Says how long the weights of a product keep their values. A device may reuse a rearranged copy for that long.
enum class WeightLifetime {
  kOperation,  ///< any operation may change them
  /// They are a layer's parameters, or a MapReduce or SpectralNorm has derived them from those. The other operations of
  /// layers and losses do not write them.
  kParameter,
  kConstant,  ///< only Device::upload() and Device::copy() change them, until their memory is released
};

namespace ops {

/// Computes a batched matrix product (GEMM): c = f(op(a) op(b) + bias), where op optionally transposes.
struct Gemm {
  int64_t replicas;                        ///< R
  int64_t m;                               ///< rows of c
  int64_t n;                               ///< columns of c
  int64_t k;                               ///< length of the reduction
  bool transpose_a = false;                ///< op(a) = a^T
  bool transpose_b = false;                ///< op(b) = b^T
  StridedPtr<const float> a;               ///< [R, m, k], or [R, k, m] if transpose_a
  StridedPtr<const float> b;               ///< [R, k, n], or [R, n, k] if transpose_b
  StridedPtr<float> c;                     ///< [R, m, n] output
  bool accumulate = false;                 ///< adds the previous c before the epilogue
  Precision precision = Precision::kFp32;  ///< rounding of the operands
  bool intra_op = false;                   ///< intra-op parallelism
  Epilogue epilogue = {};                  ///< bias [R, n] and activation f
  WeightLifetime b_lifetime = {};          ///< of b
  bool operator==(const Gemm&) const = default;
};

/// Computes one matrix product per sample, as torch.bmm does: c = op(a) op(b), where op optionally transposes.
struct BatchedGemm {
  int64_t replicas;                        ///< R
  int64_t batch;                           ///< B, products per replica
  int64_t m;                               ///< rows of c
  int64_t n;                               ///< columns of c
  int64_t k;                               ///< length of the reduction
  bool transpose_a = false;                ///< op(a) = a^T
  bool transpose_b = false;                ///< op(b) = b^T
  StridedPtr<const float> a;               ///< [R, B, m, k], or [R, B, k, m] if transpose_a
  StridedPtr<const float> b;               ///< [R, B, k, n], or [R, B, n, k] if transpose_b
  StridedPtr<float> c;                     ///< [R, B, m, n] output
  bool accumulate = false;                 ///< adds the previous c
  Precision precision = Precision::kFp32;  ///< rounding of the operands
  bool intra_op = false;                   ///< intra-op parallelism
  bool operator==(const BatchedGemm&) const = default;
};

/// Computes y = alpha * sum(f(a) * b) over strided arrays with five axes. A stride of 0 in a or b broadcasts that input
/// along the axis. A stride of 0 in y sums over the axis, in a fixed order. This one operation covers permutations,
/// broadcasting products, reductions and element-wise functions. If nothing is summed, y may alias a or b, with the
/// same strides.
struct MapReduce {
  static constexpr int kRank = 5;
  /// Holds one number per axis.
  struct Axes {
    int64_t of[kRank];  ///< the last axis is usually the contiguous one
    bool operator==(const Axes&) const = default;
  };
  int64_t replicas;                         ///< R
  Axes sizes;                               ///< at least 1 each
  StridedPtr<const float> a;                ///< [R, ...]
  Axes a_strides;                           ///< elements, not negative
  StridedPtr<const float> b;                ///< [R, ...], optional (default 1)
  Axes b_strides;                           ///< elements, not negative
  StridedPtr<float> y;                      ///< [R, ...] output
  Axes y_strides;                           ///< elements, not negative
  Function function = Function::kIdentity;  ///< f, or the function of which f is a derivative
  int derivative = 0;                       ///< order of that derivative: 0, 1 or 2
  float alpha = 1.f;                        ///< multiplies the result
  bool accumulate = false;                  ///< adds the previous y
  bool intra_op = false;                    ///< intra-op parallelism
  bool operator==(const MapReduce&) const = default;
};

/// Computes a 2-D convolution (cross-correlation, as torch.nn.functional.conv2d) or one of its gradients.
/// Throws Error(kRun) unless H' = (H + 2 pad - Kh) / stride + 1, and likewise for W'.
struct Convolution {
  /// Selects which of x, w and y is the output. The other two are inputs.
  enum class Direction {
    kForward,     ///< y = f(x * w + bias)
    kInputGrad,   ///< x = f(y * w^T + bias); also the forward pass of a transposed convolution
    kWeightGrad,  ///< w = sum over B, H', W' of the outer products of x and y; no epilogue
  };
  Direction direction;                     ///< pass to compute
  int64_t replicas;                        ///< R
  int64_t batch;                           ///< B
  int64_t height;                          ///< H
  int64_t width;                           ///< W
  int64_t in_channels;                     ///< Cin
  int64_t out_height;                      ///< H'
  int64_t out_width;                       ///< W'
  int64_t out_channels;                    ///< Cout
  Size2d kernel;                           ///< Kh, Kw
  int64_t stride;                          ///< pixels, along both axes
  Size2d pad;                              ///< pixels of zero padding on each side
  StridedPtr<float> x;                     ///< [R, B, H, W, Cin] image, or its gradient
  StridedPtr<float> w;                     ///< [R, Kh, Kw, Cin / groups, Cout] weights, or their gradient
  StridedPtr<float> y;                     ///< [R, B, H', W', Cout] feature map, or its gradient
  Precision precision = Precision::kFp32;  ///< rounding of the operands
  bool intra_op = false;                   ///< intra-op parallelism
  Epilogue epilogue = {};                  ///< bias [R, channels of the output] and activation f
  int64_t groups = 1;                      ///< independent groups of channels; divides Cin and Cout
  WeightLifetime w_lifetime = {};          ///< of w; not used for kWeightGrad
  bool operator==(const Convolution&) const = default;
};

/// Applies an epilogue in place, where it cannot be fused into a GEMM or convolution.
struct BiasActivation {
  int64_t replicas;       ///< R
  int64_t rows;           ///< samples, or samples * H * W
  int64_t cols;           ///< features or channels
  StridedPtr<float> y;    ///< [R, rows, cols], updated in place
  Epilogue epilogue;      ///< bias [R, cols] and activation f
  bool intra_op = false;  ///< intra-op parallelism
  bool operator==(const BiasActivation&) const = default;
};

/// Backpropagates through an epilogue: dy <- dy f'(y), and dbias = the sum of the new dy over rows, in a fixed order.
struct BiasActivationGrad {
  int64_t replicas;           ///< R
  int64_t rows;               ///< samples, or samples * H * W
  int64_t cols;               ///< features or channels
  StridedPtr<float> dy;       ///< [R, rows, cols], updated in place
  StridedPtr<const float> y;  ///< [R, rows, cols] as ActivationGrad::at; optional with Activation::kNone
  StridedPtr<float> dbias;    ///< [R, cols] output, optional
  Activation activation = Activation::kNone;  ///< f
  float slope = 0.2f;                         ///< negative slope of LeakyReLU, or alpha of ELU
  bool intra_op = false;                      ///< intra-op parallelism
  bool operator==(const BiasActivationGrad&) const = default;
};

/// Applies batch normalization (Ioffe & Szegedy 2015) to each group of rows:
///   y = f(gamma (x - mean) / sqrt(var + epsilon) + beta)
/// In training, mean and var are those of the group, and each group in turn updates the running statistics:
///   running <- (1 - momentum) running + momentum batch    (with the unbiased variance, as in PyTorch)
struct BatchNorm {
  int64_t replicas;                ///< R
  int64_t groups;                  ///< sub-batches that are normalized separately
  int64_t rows;                    ///< samples * H * W of one group
  int64_t cols;                    ///< channels
  StridedPtr<const float> x;       ///< [R, groups, rows, cols]
  StridedPtr<float> y;             ///< [R, groups, rows, cols] output; may alias x
  StridedPtr<const float> gamma;   ///< [R, cols], optional (default 1)
  StridedPtr<const float> beta;    ///< [R, cols], null exactly if gamma is (default 0)
  StridedPtr<float> running_mean;  ///< [R, cols], updated in training
  StridedPtr<float> running_var;   ///< [R, cols], updated in training
  StridedPtr<float> saved;  ///< [R, groups, 2, cols] output: mean, 1 / sqrt(var + epsilon); optional in evaluation
  float momentum = 0.1f;    ///< weight of the batch statistics in the running ones
  float epsilon = 1e-5f;    ///< added to the variance
  bool training = true;     ///< false normalizes with the running statistics
  bool intra_op = false;    ///< intra-op parallelism
  Activation activation = Activation::kNone;  ///< f
  float slope = 0.2f;                         ///< negative slope of LeakyReLU, or alpha of ELU
  bool operator==(const BatchNorm&) const = default;
};

/// Computes the gradients of BatchNorm without f, in training mode. With h the normalized input and means over a
/// group's rows:
///   dbeta = sum dy,  dgamma = sum dy h,  dx = gamma (dy - mean(dy) - h mean(dy h)) / sqrt(var + epsilon)
struct BatchNormGrad {
  int64_t replicas;               ///< R
  int64_t groups;                 ///< sub-batches that were normalized separately
  int64_t rows;                   ///< samples * H * W of one group
  int64_t cols;                   ///< channels
  StridedPtr<const float> x;      ///< [R, groups, rows, cols] input of the forward pass
  StridedPtr<const float> dy;     ///< [R, groups, rows, cols]
  StridedPtr<const float> gamma;  ///< [R, cols], optional (default 1)
  StridedPtr<const float> saved;  ///< [R, groups, 2, cols] from the forward pass
  StridedPtr<float> dx;           ///< [R, groups, rows, cols] output, optional
  StridedPtr<float> dgamma;       ///< [R, cols] output, optional
  StridedPtr<float> dbeta;        ///< [R, cols] output, null exactly if dgamma is
  bool intra_op = false;          ///< intra-op parallelism
  bool operator==(const BatchNormGrad&) const = default;
};

/// Applies layer normalization (Ba et al. 2016) to each row, or group normalization (Wu & He 2018) to each group of
/// channels of a row of pixels: y = gamma (x - mean) / sqrt(var + epsilon) + beta.
struct LayerNorm {
  int64_t replicas;               ///< R
  int64_t rows;                   ///< vectors or images that are normalized separately
  int64_t cols;                   ///< features or channels
  StridedPtr<const float> x;      ///< [R, rows, pixels, cols]
  StridedPtr<float> y;            ///< [R, rows, pixels, cols] output
  StridedPtr<const float> gamma;  ///< [R, cols]
  StridedPtr<const float> beta;   ///< [R, cols]
  StridedPtr<float> saved;        ///< [R, rows, groups, 2] output: mean, 1 / sqrt(var + epsilon)
  float epsilon = 1e-5f;          ///< added to the variance
  bool intra_op = false;          ///< intra-op parallelism
  int64_t pixels = 1;             ///< pixels per row; 1 for vectors
  int64_t groups = 1;             ///< groups of consecutive channels; divides cols
  bool operator==(const LayerNorm&) const = default;
};

/// Computes the gradients of LayerNorm. With h the normalized input, dh = gamma dy and means over a group of a row:
///   dbeta = sum dy,  dgamma = sum dy h,  dx = (dh - mean(dh) - h mean(dh h)) / sqrt(var + epsilon)
struct LayerNormGrad {
  int64_t replicas;               ///< R
  int64_t rows;                   ///< vectors or images that were normalized separately
  int64_t cols;                   ///< features or channels
  StridedPtr<const float> x;      ///< [R, rows, pixels, cols] input of the forward pass
  StridedPtr<const float> dy;     ///< [R, rows, pixels, cols]
  StridedPtr<const float> gamma;  ///< [R, cols]
  StridedPtr<const float> saved;  ///< [R, rows, groups, 2] from the forward pass
  StridedPtr<float> dx;           ///< [R, rows, pixels, cols] output, optional
  StridedPtr<float> dgamma;       ///< [R, cols] output, optional
  StridedPtr<float> dbeta;        ///< [R, cols] output, null exactly if dgamma is
  bool intra_op = false;          ///< intra-op parallelism
  int64_t pixels = 1;             ///< pixels per row; 1 for vectors
  int64_t groups = 1;             ///< groups of consecutive channels; divides cols
  bool operator==(const LayerNormGrad&) const = default;
};

/// Applies MobileNetV3's squeeze-and-excitation block (Hu et al. 2018), or computes its input gradient:
///   y = x hardsigmoid(relu(m w1 + b1) w2 + b2),  where m is the mean of x over the pixels
struct SqueezeExcitation {
  int64_t replicas;                 ///< R
  int64_t batch;                    ///< B
  int64_t pixels;                   ///< H * W
  int64_t channels;                 ///< C
  int64_t hidden;                   ///< columns of w1
  StridedPtr<const float> x;        ///< [R, B, pixels, C]
  StridedPtr<const float> w1;       ///< [R, C, hidden]
  StridedPtr<const float> b1;       ///< [R, hidden]
  StridedPtr<const float> w2;       ///< [R, hidden, C]
  StridedPtr<const float> b2;       ///< [R, C]
  StridedPtr<float> saved;          ///< [R, 2 B (C + hidden)] written by the forward pass, for the backward pass
  StridedPtr<float> result;         ///< [R, B, pixels, C] output: y, or the gradient of x if dy is given
  StridedPtr<const float> dy = {};  ///< [R, B, pixels, C], optional
  Epilogue epilogue = {};           ///< applied to `result`
  bool intra_op = false;            ///< intra-op parallelism
  bool operator==(const SqueezeExcitation&) const = default;
};

/// Applies the softmax to each row: y = exp(scale x) / sum of exp(scale x).
struct Softmax {
  int64_t replicas;           ///< R
  int64_t rows;               ///< vectors that are normalized separately
  int64_t cols;               ///< elements per vector
  StridedPtr<const float> x;  ///< [R, rows, cols]
  StridedPtr<float> y;        ///< [R, rows, cols] output; may alias x
  float scale = 1.f;          ///< inverse temperature, positive
  bool intra_op = false;      ///< intra-op parallelism
  bool operator==(const Softmax&) const = default;
};

/// Computes the input gradient of Softmax: dx = scale y (dy - <y, dy>), for each row.
struct SoftmaxGrad {
  int64_t replicas;            ///< R
  int64_t rows;                ///< vectors that were normalized separately
  int64_t cols;                ///< elements per vector
  StridedPtr<const float> y;   ///< [R, rows, cols] output of the forward pass
  StridedPtr<const float> dy;  ///< [R, rows, cols]
  StridedPtr<float> dx;        ///< [R, rows, cols] output; may alias dy
  float scale = 1.f;           ///< inverse temperature, positive
  bool intra_op = false;       ///< intra-op parallelism
  bool operator==(const SoftmaxGrad&) const = default;
};

/// Applies inverted dropout (Srivastava et al. 2014): y = x mask / (1 - rate). The mask depends only on the key, so the
/// backward pass is the same operation applied to dy.
struct Dropout {
  int64_t replicas;           ///< R
  int64_t count;              ///< elements per replica
  StridedPtr<const float> x;  ///< [R, count]
  StridedPtr<float> y;        ///< [R, count] output; may alias x
  float rate;                 ///< probability of zeroing an element, in [0, 1)
  RandomKey key;              ///< determines the mask
  bool intra_op = false;      ///< intra-op parallelism
  bool operator==(const Dropout&) const = default;
};

/// Applies 2-D max or average pooling.
struct Pool {
  /// Selects the reduction over a window. Only kPaddedAverage counts the padding, as count_include_pad does in PyTorch.
  enum class Kind { kMax, kAverage, kPaddedAverage };
  Kind kind;                  ///< reduction
  int64_t replicas;           ///< R
  int64_t batch;              ///< B
  int64_t height;             ///< H
  int64_t width;              ///< W
  int64_t channels;           ///< C
  int64_t out_height;         ///< H' = (H + 2 pad - kernel) / stride + 1
  int64_t out_width;          ///< W', likewise
  int64_t kernel;             ///< side of the window, in pixels
  int64_t stride;             ///< pixels, along both axes
  int64_t pad;                ///< pixels on each side
  StridedPtr<const float> x;  ///< [R, B, H, W, C]
  StridedPtr<float> y;        ///< [R, B, H', W', C] output
  bool intra_op = false;      ///< intra-op parallelism
  /// [R, B, H, W, C], optional, only for kMax. If given, y receives the value of `tangent` at the first maximum of each
  /// window of x. That is the Jacobian-vector product of max pooling.
  StridedPtr<const float> tangent = {};
  bool operator==(const Pool&) const = default;
};

/// Computes the input gradient of Pool. With ties, max pooling routes the gradient to the first maximum of the window.
struct PoolGrad {
  Pool::Kind kind;             ///< reduction
  int64_t replicas;            ///< R
  int64_t batch;               ///< B
  int64_t height;              ///< H
  int64_t width;               ///< W
  int64_t channels;            ///< C
  int64_t out_height;          ///< H'
  int64_t out_width;           ///< W'
  int64_t kernel;              ///< side of the window, in pixels
  int64_t stride;              ///< pixels, along both axes
  int64_t pad;                 ///< pixels on each side
  StridedPtr<const float> x;   ///< [R, B, H, W, C] input of the forward pass
  StridedPtr<const float> y;   ///< [R, B, H', W', C] output of the forward pass
  StridedPtr<const float> dy;  ///< [R, B, H', W', C]
  StridedPtr<float> dx;        ///< [R, B, H, W, C] output
  bool intra_op = false;       ///< intra-op parallelism
  bool operator==(const PoolGrad&) const = default;
};

/// Blurs images with a binomial filter, or computes the input gradient of that. Without padding and stride, it equals
/// `order` average poolings of 2 x 2 pixels with a stride of 1, times `scale`.
struct Blur {
  int64_t replicas;        ///< R
  int64_t batch;           ///< B
  int64_t height;          ///< H
  int64_t width;           ///< W
  int64_t channels;        ///< C
  int64_t order;           ///< 1, 2 or 3, for the filters [1, 1], [1, 2, 1] and [1, 3, 3, 1]
  float scale;             ///< multiplies the result
  StridedPtr<float> x;     ///< [R, B, H, W, C] image, or its gradient
  StridedPtr<float> y;     ///< [R, B, blurred(H), blurred(W), C] result, or its gradient
  bool backwards = false;  ///< computes x from y by the transposed map, instead of y from x
  bool intra_op = false;   ///< intra-op parallelism
  int64_t pad = 0;         ///< pixels of zero padding on each side; at most `order`
  int64_t stride = 1;      ///< pixels, along both axes; 1 or 2

  /// Returns the side of y for a `side` of x.
  int64_t blurred(int64_t side) const { return (side + 2 * pad - order - 1) / stride + 1; }
  bool operator==(const Blur&) const = default;
};

/// Upsamples images by nearest-neighbor interpolation: y[i, j] = x[i / f, j / f].
struct Upsample {
  int64_t replicas;           ///< R
  int64_t batch;              ///< B
  int64_t height;             ///< H
  int64_t width;              ///< W
  int64_t channels;           ///< C
  int64_t factor;             ///< f
  StridedPtr<const float> x;  ///< [R, B, H, W, C]
  StridedPtr<float> y;        ///< [R, B, H f, W f, C] output
  bool intra_op = false;      ///< intra-op parallelism
  bool operator==(const Upsample&) const = default;
};

/// Computes the input gradient of Upsample: dx is the sum of dy over each f x f block.
struct UpsampleGrad {
  int64_t replicas;            ///< R
  int64_t batch;               ///< B
  int64_t height;              ///< H
  int64_t width;               ///< W
  int64_t channels;            ///< C
  int64_t factor;              ///< f
  StridedPtr<const float> dy;  ///< [R, B, H f, W f, C]
  StridedPtr<float> dx;        ///< [R, B, H, W, C] output
  bool intra_op = false;       ///< intra-op parallelism
  bool operator==(const UpsampleGrad&) const = default;
};

/// Resizes images as torch.nn.functional.interpolate(x, size, mode, align_corners=False) does, or computes the input
/// gradient of that.
struct Resize {
  /// Selects the filter. kArea is adaptive average pooling.
  enum class Mode { kNearest, kArea, kBilinear, kBicubic };
  Mode mode;               ///< filter
  bool antialias;          ///< as in PyTorch and Pillow; only with kBilinear and kBicubic
  int64_t replicas;        ///< R
  int64_t batch;           ///< B
  int64_t height;          ///< H
  int64_t width;           ///< W
  int64_t channels;        ///< C
  int64_t out_height;      ///< H'
  int64_t out_width;       ///< W'
  StridedPtr<float> x;     ///< [R, B, H, W, C] image, or its gradient
  StridedPtr<float> y;     ///< [R, B, H', W', C] result, or its gradient
  bool backwards = false;  ///< computes x from y by the transposed map, instead of y from x
  bool intra_op = false;   ///< intra-op parallelism
  bool operator==(const Resize&) const = default;
};

/// Transposes the last two axes: y[r, b, j, i] = x[r, b, i, j]. Converts between channels-last images and PyTorch's
/// channels-first order of flattened features.
struct Transpose {
  int64_t replicas;           ///< R
  int64_t batch;              ///< B
  int64_t rows;               ///< rows of x
  int64_t cols;               ///< columns of x
  StridedPtr<const float> x;  ///< [R, B, rows, cols]
  StridedPtr<float> y;        ///< [R, B, cols, rows] output
  bool intra_op = false;      ///< intra-op parallelism
  bool operator==(const Transpose&) const = default;
};

/// Conditions on a class label by multiplying with its embedding: y[b] = table[label] x[b] + shift[label],
/// element-wise. A label outside 0 .. classes - 1 raises Error(kData), at the latest on the next synchronization.
struct Embedding {
  int64_t replicas;                    ///< R
  int64_t batch;                       ///< B = samples * pixels
  int64_t cols;                        ///< features or channels
  int64_t classes;                     ///< rows of the table
  StridedPtr<const int32_t> labels;    ///< [R, B / pixels]
  StridedPtr<const float> table;       ///< [R, classes, cols]
  StridedPtr<const float> x;           ///< [R, B, cols]
  StridedPtr<float> y;                 ///< [R, B, cols] output
  bool intra_op = false;               ///< intra-op parallelism
  int64_t pixels = 1;                  ///< consecutive rows that share a label
  StridedPtr<const float> shift = {};  ///< [R, classes, cols], optional
  bool operator==(const Embedding&) const = default;
};

/// Computes the gradients of Embedding, with sums over the rows that have the label, in order:
///   dtable[label] = sum dy x,  dshift[label] = sum dy,  dx = dy table[label]
struct EmbeddingGrad {
  int64_t replicas;                  ///< R
  int64_t batch;                     ///< B = samples * pixels
  int64_t cols;                      ///< features or channels
  int64_t classes;                   ///< rows of the table
  StridedPtr<const int32_t> labels;  ///< [R, B / pixels]
  StridedPtr<const float> table;     ///< [R, classes, cols]
  StridedPtr<const float> x;         ///< [R, B, cols] input of the forward pass
  StridedPtr<const float> dy;        ///< [R, B, cols]
  StridedPtr<float> dtable;          ///< [R, classes, cols] output, optional
  StridedPtr<float> dx;              ///< [R, B, cols] output, optional
  bool intra_op = false;             ///< intra-op parallelism
  int64_t pixels = 1;                ///< consecutive rows that share a label
  StridedPtr<float> dshift = {};     ///< [R, classes, cols] output, optional; requires dtable
  bool operator==(const EmbeddingGrad&) const = default;
};

/// Computes the logit of a projection discriminator (Miyato & Koyama 2018): y[b] = x[b, 0] + x[b, 1 + label].
/// The backward pass overwrites x with the gradient: y[b] in these two columns and 0 in the others.
struct Projection {
  int64_t replicas;                  ///< R
  int64_t batch;                     ///< B
  int64_t classes;                   ///< number of classes
  StridedPtr<const int32_t> labels;  ///< [R, B]
  StridedPtr<float> x;               ///< [R, B, 1 + classes] unconditional logit, then one logit per class
  StridedPtr<float> y;               ///< [R, B]
  bool backwards = false;            ///< computes x from y instead of y from x
  bool operator==(const Projection&) const = default;
};

/// Computes the pairwise part of minibatch discrimination (Salimans et al. 2016, section 3.2):
///   y = concat(x, o),  o_ik = sum over j != i in the same group of exp(-|m_ik - m_jk|_1)
struct MinibatchDiscrimination {
  int64_t replicas;           ///< R
  int64_t groups;             ///< G, sub-batches that do not interact
  int64_t batch;              ///< B, samples per group
  int64_t features;           ///< input features
  int64_t kernels;            ///< appended features
  int64_t dims;               ///< length of each m_ik
  StridedPtr<const float> x;  ///< [R, G, B, features]
  StridedPtr<const float> m;  ///< [R, G, B, kernels, dims], the projection x T
  StridedPtr<float> y;        ///< [R, G, B, features + kernels] output
  bool intra_op = false;      ///< intra-op parallelism
  bool operator==(const MinibatchDiscrimination&) const = default;
};

/// Computes the gradients of MinibatchDiscrimination. With do the last `kernels` columns of dy:
///   dm_ikd = -sum over j of (do_ik + do_jk) exp(-|m_ik - m_jk|_1) sign(m_ikd - m_jkd)
struct MinibatchDiscriminationGrad {
  int64_t replicas;            ///< R
  int64_t groups;              ///< G, sub-batches that do not interact
  int64_t batch;               ///< B, samples per group
  int64_t features;            ///< input features
  int64_t kernels;             ///< appended features
  int64_t dims;                ///< length of each m_ik
  StridedPtr<const float> m;   ///< [R, G, B, kernels, dims]
  StridedPtr<const float> y;   ///< [R, G, B, features + kernels] output of the forward pass
  StridedPtr<const float> dy;  ///< [R, G, B, features + kernels]
  StridedPtr<float> dm;        ///< [R, G, B, kernels, dims] output
  StridedPtr<float> dx;        ///< [R, G, B, features] output, optional: the first columns of dy
  bool intra_op = false;       ///< intra-op parallelism
  bool operator==(const MinibatchDiscriminationGrad&) const = default;
};

/// Selects a term of the GAN objective.
enum class GanRole {
  kReal,       ///< discriminator's loss on real data
  kFake,       ///< discriminator's loss on generated data
  kGenerator,  ///< generator's loss
};

/// Computes a GAN loss and its gradient. Column 0 of the logits is the real/fake logit. The other columns are the
/// auxiliary classifier of an ACGAN (Odena et al. 2017), which adds softmax cross-entropy.
/// With `paired_logits` the loss is relativistic (Jolicoeur-Martineau 2018): l is the difference between the two logits
/// of a real/fake pair, and each of the two samples contributes half of the discriminator's loss.
/// A label outside 0 .. classes - 1 raises Error(kData), at the latest on the next synchronization.
struct GanLoss {
  GanLossKind kind;                            ///< adversarial loss
  GanRole role;                                ///< term of the objective
  int64_t replicas;                            ///< R
  int64_t batch;                               ///< B
  int64_t classes;                             ///< 0 without an auxiliary classifier
  StridedPtr<const float> logits;              ///< [R, B, 1 + classes]
  StridedPtr<const int32_t> labels;            ///< [R, B]; optional if classes is 0
  StridedPtr<float> dlogits;                   ///< [R, B, 1 + classes] output: scale times the per-sample gradient
  StridedPtr<float> loss;                      ///< [R], optional: the mean loss over B is added to it
  float scale = 1.f;                           ///< 1 / B gives the gradient of the mean
  StridedPtr<const float> paired_logits = {};  ///< [R, B, 1 + classes], optional
  bool accumulate = true;                      ///< false overwrites `loss`
  bool operator==(const GanLoss&) const = default;
};

/// Computes a gradient penalty and its derivative: weight / 2 * mean over B of (|g_b| - target)^2.
/// Target 1 gives WGAN-GP (Gulrajani et al. 2017), and target 0 gives R1 and R2 (Mescheder et al. 2018).
struct GradientPenalty {
  int64_t replicas;           ///< R
  int64_t batch;              ///< B
  int64_t cols;               ///< elements per sample
  StridedPtr<const float> g;  ///< [R, B, cols] the discriminator's input gradient at each sample
  StridedPtr<float> dg;       ///< [R, B, cols] output: derivative of the penalty with respect to g
  StridedPtr<float> value;    ///< [R], optional: the penalty is added to it
  float weight;               ///< coefficient of the penalty
  float target = 0.f;         ///< norm at which the penalty vanishes
  bool operator==(const GradientPenalty&) const = default;
};

/// Interpolates between two batches, as WGAN-GP does: y[b] <- u_b x[b] + (1 - u_b) y[b], with u_b uniform in [0, 1).
struct Blend {
  int64_t replicas;           ///< R
  int64_t batch;              ///< B
  int64_t cols;               ///< elements per sample
  StridedPtr<const float> x;  ///< [R, B, cols]
  StridedPtr<float> y;        ///< [R, B, cols], updated in place
  RandomKey key;              ///< determines u
  bool operator==(const Blend&) const = default;
};

/// Encodes labels as one-hot vectors, or finds the first largest element of each vector. A label out of range gives
/// zeros.
struct OneHot {
  int64_t replicas;            ///< R
  int64_t batch;               ///< B
  int64_t classes;             ///< number of classes
  StridedPtr<int32_t> labels;  ///< [R, B]
  StridedPtr<float> x;         ///< [R, B, classes]
  bool argmax = false;         ///< computes the labels from x instead of x from the labels

  bool operator==(const OneHot&) const = default;
};

/// Applies spectral normalization (Miyato et al. 2018): y = w / sigma, with sigma = v^T w u. A sigma of 0 copies w.
/// If `updates`, a power iteration comes first: u <- w^T v / |w^T v|, then v <- w u / |w u|.
struct SpectralNorm {
  int64_t replicas;             ///< R
  int64_t rows;                 ///< rows of w
  int64_t cols;                 ///< columns of w
  StridedPtr<const float> w;    ///< [R, rows, cols]
  StridedPtr<float> u;          ///< [R, cols] estimate of the singular vector
  StridedPtr<float> v;          ///< [R, rows] estimate of the singular vector
  StridedPtr<float> y;          ///< [R, rows, cols] output
  StridedPtr<float> sigma;      ///< [R] output: estimate of the largest singular value
  StridedPtr<float> workspace;  ///< [R, max(rows, cols)]
  bool updates;                 ///< false leaves u and v unchanged
  bool intra_op = false;        ///< intra-op parallelism
  bool operator==(const SpectralNorm&) const = default;
};

/// Backpropagates through spectral normalization y = w / sigma, sigma = v^T w u (Miyato et al. 2018):
///   g <- (g - <g, y> v u^T) / sigma
struct SpectralGrad {
  int64_t replicas;               ///< R
  int64_t rows;                   ///< rows of w
  int64_t cols;                   ///< columns of w
  StridedPtr<float> g;            ///< [R, rows, cols] gradient with respect to y on entry, to w on exit
  StridedPtr<const float> y;      ///< [R, rows, cols] normalized weights
  StridedPtr<const float> u;      ///< [R, cols] singular vector
  StridedPtr<const float> v;      ///< [R, rows] singular vector
  StridedPtr<const float> sigma;  ///< [R] largest singular value
  bool operator==(const SpectralGrad&) const = default;
};

/// Applies differentiable augmentation (DiffAugment, Zhao et al. 2020): color jitter, translation and cutout. For a
/// given key, each sample undergoes an affine map x -> A x + a.
struct Augment {
  /// Selects the part of the map to apply.
  enum class Direction {
    kForward,   ///< y = A x + a
    kLinear,    ///< y = A x, the Jacobian-vector product
    kBackward,  ///< y = A^T x, the input gradient
  };
  Direction direction;        ///< pass to compute
  int64_t replicas;           ///< R
  int64_t batch;              ///< B
  int64_t height;             ///< H
  int64_t width;              ///< W
  int64_t channels;           ///< C
  float color;                ///< strength of brightness, saturation and contrast jitter; 1 is the paper's range
  float translation;          ///< maximum shift, as a fraction of the image side
  float cutout;               ///< side of the zeroed rectangle, as a fraction of the image side
  StridedPtr<const float> x;  ///< [R, B, H, W, C]
  StridedPtr<float> y;        ///< [R, B, H, W, C] output
  RandomKey key;              ///< determines A and a
  bool operator==(const Augment&) const = default;
};

/// Applies the augmentation pipeline of ADA (Karras et al. 2020): pixel blitting, geometric and color transformations,
/// and cutout. The defaults are R3GAN's. It interpolates bicubically, where the authors filter a larger image. For a
/// given key, each sample undergoes an affine map x -> A x + a.
struct AugmentPipe {
  Augment::Direction direction;          ///< pass to compute
  int64_t replicas;                      ///< R
  int64_t batch;                         ///< B
  int64_t height;                        ///< H
  int64_t width;                         ///< W
  int64_t channels;                      ///< C; hue rotation needs 3
  float p;                               ///< probability of each transformation
  StridedPtr<const float> x;             ///< [R, B, H, W, C]
  StridedPtr<float> y;                   ///< [R, B, H, W, C] output; must not alias x
  RandomKey key;                         ///< determines A and a
  float color = 0.5f;                    ///< multiplies p for the color transformations
  float cutout = 1.f;                    ///< multiplies p for cutout
  StridedPtr<const float> factors = {};  ///< [R, B], optional: multiplies p for each sample
  bool operator==(const AugmentPipe&) const = default;
};

/// Applies a random affine map to each image, like torchvision's RandomAffine with the nearest pixel and a replicated
/// border, and a random tone curve to each of its channels. Equal keys give an image and its mask the same map.
struct RandomAffine {
  int64_t replicas;           ///< R
  int64_t batch;              ///< B
  int64_t height;             ///< H
  int64_t width;              ///< W
  int64_t channels;           ///< C
  bool flip;                  ///< mirrors half of the images from left to right
  float rotation;             ///< maximum angle in radians, at most 0.5
  float zoom;                 ///< maximum relative change of the scale
  float translation;          ///< maximum shift, as a fraction of the image side
  float curve;                ///< maximum |g| in x + g max(0, 1 - x^2), which resembles a gamma correction of [-1, 1]
  StridedPtr<const float> x;  ///< [R, B, H, W, C]
  StridedPtr<float> y;        ///< [R, B, H, W, C] output; must not alias x
  RandomKey key;              ///< determines the maps and the curves
  bool operator==(const RandomAffine&) const = default;
};

/// Describes an optimizer's update rule and state, for Step and DenseStep. With g = scale * gradient:
///   kAdam     m <- beta1 m + (1 - beta1) g;  v <- beta2 v + (1 - beta2) g^2;
///             w <- w - lr m / (1 - beta1^t) / (sqrt(v / (1 - beta2^t)) + epsilon)    (Kingma & Ba 2014)
///   kSgd      m <- beta1 m + g;  w <- w - lr m    (as torch.optim.SGD)
///   kRmsProp  v <- beta2 v + (1 - beta2) g^2;  w <- w - lr g / (sqrt(v) + epsilon)
struct Optimizer {
  /// Selects the update rule.
  enum class Kind { kAdam, kSgd, kRmsProp };
  Kind kind = Kind::kAdam;                ///< update rule
  StridedPtr<float> w;                    ///< [R, count] weights, updated in place
  StridedPtr<float> m;                    ///< [R, count] first moment; null for RMSprop and for SGD without momentum
  StridedPtr<float> v;                    ///< [R, count] second moment; null for SGD
  StridedPtr<const float> learning_rate;  ///< [R] lr
  StridedPtr<const int32_t> steps;        ///< [R] t, the number of this step, starting at 1 (see Count)
  float beta1 = 0.9f;                     ///< decay of m, or SGD's momentum
  float beta2 = 0.999f;                   ///< decay of v
  float epsilon = 1e-8f;                  ///< added to the denominator
  float scale = 1.f;                      ///< multiplies the gradient
  float clip = 0.f;                       ///< if positive, clamps w to [-clip, clip] afterwards (WGAN weight clipping)

  /// Returns a copy whose w, m and v start at weight number `begin`.
  Optimizer from(int64_t begin) const {
    Optimizer rest = *this;
    for (StridedPtr<float>* array : {&rest.w, &rest.m, &rest.v})
      if (*array) array->data += begin;
    return rest;
  }
  bool operator==(const Optimizer&) const = default;
};

/// Performs one optimizer step with gradients that are in memory.
struct Step {
  int64_t replicas;           ///< R
  int64_t count;              ///< weights per replica
  StridedPtr<const float> g;  ///< [R, count] gradients
  Optimizer optimizer;        ///< update rule, weights and state
  bool intra_op = false;      ///< intra-op parallelism
  bool operator==(const Step&) const = default;
};

/// Fuses a dense layer's weight gradient x^T dy with the optimizer step, so that the gradient is never materialized.
/// With fewer than 256 rows, the result is bitwise identical to Gemm followed by Step.
struct DenseStep {
  int64_t replicas;                        ///< R
  int64_t rows;                            ///< samples
  int64_t in;                              ///< input features
  int64_t out;                             ///< output features
  StridedPtr<const float> x;               ///< [R, rows, in]
  StridedPtr<const float> dy;              ///< [R, rows, out]
  StridedPtr<const float> dbias;           ///< [R, out], optional: gradient of the biases, which are then updated too
  Optimizer optimizer;                     ///< its w is [R, in, out], followed by the `out` biases
  Precision precision = Precision::kFp32;  ///< rounding of the operands; fp16 means fp32
  bool intra_op = false;                   ///< intra-op parallelism
  bool operator==(const DenseStep&) const = default;
};

/// Increments the optimizer's step counts. Runs once before each step, which may consist of several operations.
struct Count {
  int64_t replicas;       ///< R
  StridedPtr<int32_t> n;  ///< [R], updated in place
  bool operator==(const Count&) const = default;
};

/// Fills memory with a constant.
struct Fill {
  int64_t replicas;     ///< R
  int64_t count;        ///< elements per replica
  StridedPtr<float> y;  ///< [R, count] output
  float value = 0.f;    ///< the constant
  bool operator==(const Fill&) const = default;
};

/// Samples from the normal distribution N(0, stddev^2).
struct RandomFill {
  int64_t replicas;     ///< R
  int64_t count;        ///< elements per replica
  StridedPtr<float> y;  ///< [R, count] output
  float stddev = 1.f;   ///< standard deviation
  RandomKey key;        ///< determines the samples
  bool operator==(const RandomFill&) const = default;
};

/// Samples labels uniformly from 0 .. classes - 1.
struct RandomLabels {
  int64_t replicas;       ///< R
  int64_t count;          ///< labels per replica
  int64_t classes;        ///< number of classes
  StridedPtr<int32_t> y;  ///< [R, count] output
  RandomKey key;          ///< determines the labels
  bool operator==(const RandomLabels&) const = default;
};

/// Loads a batch of real samples for each replica from a dataset of N samples that is resident on the device.
/// The shard of worker n is indices[begin[n] .. begin[n + 1]), of size m. Sample i of the batch has the position
/// (iteration * draws + draw) * B + i and belongs to epoch position / m. Each epoch is shuffled by a permutation keyed
/// by (seed, stream, worker, epoch), so it visits every sample once.
/// An empty shard raises Error(kData), at the latest on the next synchronization.
struct LoadBatch {
  int64_t replicas;                  ///< R
  int64_t batch;                     ///< B
  int64_t channels;                  ///< C
  int64_t height;                    ///< H
  int64_t width;                     ///< W
  const uint8_t* images = nullptr;   ///< [N, C, H, W], converted as image * scale + shift
  const float* points = nullptr;     ///< [N, C, H, W], copied unchanged; replaces `images`
  const int32_t* labels = nullptr;   ///< [N], optional (default 0)
  const int32_t* indices = nullptr;  ///< sample indices of all shards, concatenated
  const int64_t* begin = nullptr;    ///< [workers + 1] offsets into `indices`
  float scale = 1.f;                 ///< multiplies 8-bit pixels
  float shift = 0.f;                 ///< added after scaling
  uint32_t draws = 1;                ///< batches per iteration
  RandomKey key;                     ///< determines the workers and the shuffles
  StridedPtr<float> x;               ///< [R, B, H, W, C] output
  StridedPtr<int32_t> y;             ///< [R, B] output labels, optional
  bool operator==(const LoadBatch&) const = default;
};

/// Holds a sparse matrix in CSR format, on the host.
struct SparseRows {
  std::vector<int64_t> begin;   ///< [rows + 1] offsets into `column` and `weight`
  std::vector<int64_t> column;  ///< [entries]
  std::vector<float> weight;    ///< [entries]

  /// Returns the number of rows.
  int64_t rows() const { return static_cast<int64_t>(begin.size()) - 1; }
  bool operator==(const SparseRows&) const = default;
};

/// Applies a sparse mixing matrix M: out[i] = sum over j of M[i][j] in[j], with terms added in the order listed.
/// A swap is a permutation matrix, FedAvg has equal rows, and gossip is sparse. An empty row leaves out[i] unchanged.
struct Mix {
  int64_t count;               ///< elements per vector
  StridedPtr<const float> in;  ///< [columns of M, count]
  StridedPtr<float> out;       ///< [rows of M, count] output; may alias `in`

  using Rows = SparseRows;
  std::shared_ptr<const Rows> matrix;  ///< M

  bool operator==(const Mix& other) const {
    return count == other.count && in == other.in && out == other.out &&
           (matrix == other.matrix || *matrix == *other.matrix);
  }
};

/// Copies vectors of integers, such as labels, between replicas: out[i] = in[j], where j is the only column in row i of
/// the matrix. It is the integer version of Mix.
struct Select {
  int64_t count;                            ///< elements per vector
  StridedPtr<const int32_t> in;             ///< [columns of M, count]
  StridedPtr<int32_t> out;                  ///< [rows of M, count] output; may alias `in`
  std::shared_ptr<const Mix::Rows> matrix;  ///< M; each row is empty or has one entry of weight 1

  bool operator==(const Select& other) const {
    return count == other.count && in == other.in && out == other.out &&
           (matrix == other.matrix || *matrix == *other.matrix);
  }
};

/// Performs Byzantine-robust aggregation. Row i of the matrix lists n input vectors; out[i] is their robust average,
/// times the sum of the row's weights. NaN counts as the largest value. An empty row leaves out[i] unchanged.
struct RobustMix {
  /// Selects the aggregation rule.
  enum class Rule {
    /// Coordinate-wise median (Yin et al. 2018); the mean of the middle two for even n.
    kMedian,
    /// Coordinate-wise mean without the min(f, (n - 1) / 2) smallest and largest values (Yin et al. 2018).
    kTrimmedMean,
    /// The vector with the smallest sum of squared distances to its max(1, n - f - 2) nearest neighbors; the first one
    /// on ties (Blanchard et al. 2017).
    kKrum,
  };
  Rule rule;                                ///< aggregation rule
  int64_t count;                            ///< elements per vector
  StridedPtr<const float> in;               ///< [columns of M, count]
  StridedPtr<float> out;                    ///< [rows of M, count] output
  std::shared_ptr<const Mix::Rows> matrix;  ///< M
  int64_t tolerate = 0;                     ///< f, the number of Byzantine inputs to tolerate

  bool operator==(const RobustMix& other) const {
    return rule == other.rule && count == other.count && in == other.in && out == other.out &&
           tolerate == other.tolerate && (matrix == other.matrix || *matrix == *other.matrix);
  }
};

/// Applies lossy compression in place, row by row: x <- decode(encode(x)).
struct Compress {
  /// Selects the compression scheme.
  enum class Codec {
    /// Rounds to the nearest bfloat16.
    kBf16,
    /// Uses stochastic rounding to bfloat16, which is unbiased, so small updates survive on average. Representable
    /// values are unchanged. All replicas use the same random numbers.
    kBf16Stochastic,
    /// Quantizes symmetrically to multiples of max |row| / 127.
    kInt8,
    /// Keeps the `keep` values of largest magnitude, the first ones on ties, and zeroes the rest.
    kTopK,
  };
  Codec codec;          ///< compression scheme
  int64_t replicas;     ///< R
  int64_t rows;         ///< vectors that are compressed separately
  int64_t cols;         ///< elements per vector
  StridedPtr<float> x;  ///< [R, rows, cols], updated in place
  int64_t keep = 0;     ///< k of kTopK
  RandomKey key = {};   ///< determines the rounding of kBf16Stochastic
  /// [R, rows, row bytes] output, optional, of any alignment. If given, it receives encode(x), and x is left unchanged.
  /// kBf16Stochastic does not support it. A packed row holds:
  ///   kBf16  `cols` bfloat16 values
  ///   kInt8  a float scale, then `cols` int8 values
  ///   kTopK  `keep` pairs of an int32 index and a float
  std::byte* packed = nullptr;
  bool operator==(const Compress&) const = default;
};

/// Decodes the rows that Compress has packed. Any bytes are safe to decode.
struct Decompress {
  Compress::Codec codec;    ///< compression scheme
  int64_t rows;             ///< number of vectors
  int64_t cols;             ///< elements per vector
  const std::byte* packed;  ///< [rows, row bytes]
  float* x;                 ///< [rows, cols] output
  int64_t keep = 0;         ///< k of kTopK
  bool operator==(const Decompress&) const = default;
};

/// Computes y <- a y + b x element-wise, optionally over strided rows. With a = 0, y is not read.
struct Axpby {
  int64_t replicas;           ///< R
  int64_t count;              ///< elements per row
  StridedPtr<const float> x;  ///< [R, rows, count]
  StridedPtr<float> y;        ///< [R, rows, count], updated in place
  float a = 1.f;              ///< multiplies y
  float b = 1.f;              ///< multiplies x
  bool intra_op = false;      ///< intra-op parallelism
  int64_t rows = 1;           ///< rows per replica
  int64_t x_step = 0;         ///< elements between rows of x
  int64_t y_step = 0;         ///< elements between rows of y
  bool operator==(const Axpby&) const = default;
};

/// Increments a counter on the device, such as RandomKey::iteration.
struct Advance {
  uint64_t* counter;  ///< [1], updated in place
  bool operator==(const Advance&) const = default;
};

/// Runs a user's own kernel; see LayerContext::launch().
struct Custom {
  int64_t replicas;                                                 ///< R
  std::shared_ptr<const void> kernel;                               ///< its arguments
  void (*cpu)(const void* kernel, int64_t replica);                 ///< computes one replica
  int (*cuda)(const void* kernel, int64_t replicas, void* stream);  ///< optional; returns a cudaError_t
  bool (*equal)(const void* kernel, const void* other);             ///< compares the arguments

  bool operator==(const Custom& other) const {
    return replicas == other.replicas && cpu == other.cpu && cuda == other.cuda &&
           equal(kernel.get(), other.kernel.get());
  }
};

}  // namespace ops

/// Expands X(Name) for every operation. Devices use it to declare and define one `run` overload each.
// clang-format off
#define AGON_OPERATIONS(X) \
  X(Gemm) X(Convolution) X(BiasActivation) X(BiasActivationGrad) X(BatchNorm) X(BatchNormGrad) \
  X(LayerNorm) X(LayerNormGrad) X(Dropout) X(Pool) X(PoolGrad) X(Upsample) X(UpsampleGrad) \
  X(Transpose) X(Embedding) X(EmbeddingGrad) X(Projection) X(MinibatchDiscrimination) \
  X(MinibatchDiscriminationGrad) X(GanLoss) X(GradientPenalty) X(Blend) \
  X(SpectralNorm) X(SpectralGrad) X(Augment) X(Step) X(DenseStep) X(Count) X(Fill) \
  X(RandomFill) X(RandomLabels) X(LoadBatch) X(Mix) X(Select) X(RobustMix) X(Compress) X(Decompress) \
  X(Axpby) X(Advance) X(BatchedGemm) X(MapReduce) X(Softmax) X(SoftmaxGrad) X(Resize) X(RandomAffine) \
  X(Blur) X(SqueezeExcitation) X(AugmentPipe) X(OneHot) X(Custom)
// clang-format on

}  // namespace agon
