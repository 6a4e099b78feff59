// Tensors that remember how they were computed, and their operations. See docs/reference/autograd.md.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "engine/nn/graph/shape.h"

namespace agon {

struct ValueImpl;

/// Names a dimension of a Value. Features are channels.
enum class Dim { kBatch, kHeight, kWidth, kChannels };

/// Selects the order of values on the host. It must be given for images with several channels.
enum class MemoryFormat {
  kChannelsFirst,  ///< [B, C, H, W], as in PyTorch
  kChannelsLast,   ///< [B, H, W, C], as in image files
};

/// Holds a float32 tensor [B, H, W, C] on the server, or one on each worker, like a torch.Tensor with autograd. It
/// never changes, copies share its memory, and it is valid as long as its World. Until the end of its iteration, it
/// also keeps alive what its gradient needs.
///
/// Class labels are values too. They are integers [B], which can be concatenated, sliced and sent, and which models
/// and losses take; for arithmetic, call one_hot().
///
/// Operations act on each worker's tensor alone, and broadcast dimensions of size 1. They throw Error(kUsage) if shapes
/// or places do not fit.
class Value {
 public:
  /// Creates an undefined value, any use of which throws Error(kUsage).
  Value() = default;

  /// Returns false for an undefined value.
  bool defined() const { return impl_ != nullptr; }
  /// Returns B, the number of samples.
  int64_t batch() const;
  /// Returns the shape of one sample.
  Shape shape() const;
  /// Returns the number of classes of labels, and 0 for other values.
  int64_t classes() const;
  /// Returns the elements on every rank, those of the workers one after the other. Waits for the device. Collective.
  std::vector<float> to_host(std::optional<MemoryFormat> format = {}) const;
  /// Returns the only element, or its mean over the workers, like to_host(). Collective.
  double item() const;

  /// Returns the same elements as a constant, through which no gradient flows.
  Value detach() const;
  /// Returns the part [start, start + length) of a dimension. A part of the batch is not copied.
  Value narrow(Dim dim, int64_t start, int64_t length) const;
  /// Splits the batch into `count` equal parts, without copying.
  std::vector<Value> chunk(int64_t count) const;
  /// Repeats dimensions of size 1 to reach [batch, shape].
  Value expand(int64_t batch, const Shape& shape) const;
  /// Returns the elements as [batch, shape], keeping the order that they have in PyTorch.
  Value reshape(int64_t batch, const Shape& shape) const;
  /// Returns the elements as [batch, shape] in the order of their memory, which is channels last, without copying.
  Value view(int64_t batch, const Shape& shape) const;
  /// Swaps two dimensions.
  Value transpose(Dim first, Dim second) const;

  /// Sums over `dims`, or over all dimensions if `dims` is empty. Reduced dimensions keep the size 1 (keepdim=True).
  Value sum(const std::vector<Dim>& dims = {}) const;
  /// Returns the mean over `dims`, which work as in sum().
  Value mean(const std::vector<Dim>& dims = {}) const;
  /// Returns the variance over `dims`, which work as in sum(). The divisor for n elements is n - `correction`.
  Value var(const std::vector<Dim>& dims = {}, int64_t correction = 1) const;
  /// Returns the maximum over `dims`, which work as in sum(). The elements must be finite. In a tie, the first maximum
  /// gets the gradient.
  Value max(const std::vector<Dim>& dims = {}) const;
  /// Returns the Euclidean norm over `dims`, which work as in sum(). Its gradient at 0 is 0.
  Value norm(const std::vector<Dim>& dims = {}) const;

  /// Returns |x|.
  Value abs() const;
  /// Returns e^x.
  Value exp() const;
  /// Returns the natural logarithm.
  Value log() const;
  /// Returns x^2.
  Value square() const;
  /// Returns the square root.
  Value sqrt() const;
  /// Returns x^exponent.
  Value pow(double exponent) const;
  /// Returns max(x, 0).
  Value relu() const;
  /// Returns 1 / (1 + e^-x).
  Value sigmoid() const;
  /// Returns log(1 + e^x).
  Value softplus() const;
  /// Returns the hyperbolic tangent.
  Value tanh() const;
  /// Limits finite elements to [min, max].
  Value clamp(double min, double max) const;
  /// Keeps the `k` elements of largest magnitude in each sample, the first ones in a tie, and sets the others to 0, as
  /// Compression::Kind::kTopK does. Unlike torch.topk, it keeps the shape. Throws Error(kUsage) unless a sample has at
  /// least `k` >= 1 elements.
  Value topk(int64_t k) const;
  /// Returns the logarithm of the softmax over the channels.
  Value log_softmax() const;
  /// Returns the softmax over the channels.
  Value softmax() const;
  /// Returns the index of the largest element of each vector [B, classes], as labels [B]. The first wins a tie.
  Value argmax() const;
  /// Returns the one-hot vectors [B, classes] of labels.
  Value one_hot() const;

  /// @cond INTERNAL
  /// Wraps an implementation.
  explicit Value(std::shared_ptr<ValueImpl> impl) : impl_(std::move(impl)) {}
  /// Returns the implementation.
  ValueImpl& impl() const;
  /// @endcond

 private:
  std::shared_ptr<ValueImpl> impl_;
};

/// Holds a batch of real or generated samples. Fields that the data do not have are undefined values.
struct Samples {
  Value images = {};      ///< [b, H, W, C] in [-1, 1]
  Value labels = {};      ///< [b], integers
  Value masks = {};       ///< [b, H, W, classes but the background]: 1 inside, -1 outside, about 0 if ignored
  Value attributes = {};  ///< [b, A]: 0 or 1, or numbers in their own units
  Value conditions = {};  ///< [b, ...]: the images paired with these, or the input "condition" of a run's networks
  std::vector<Value> features = {};  ///< [b, ...] each, of a discriminator's frozen backbone
};

/// Lists the dimensions of one sample: x.norm(kPerSample) is PyTorch's x.flatten(1).norm(dim=1).
inline const std::vector<Dim> kPerSample{Dim::kHeight, Dim::kWidth, Dim::kChannels};

/// Returns a + alpha b, like torch.add.
Value add(const Value& a, const Value& b, double alpha);
/// Adds element-wise.
Value operator+(const Value& a, const Value& b);
Value operator+(const Value& a, double b);
inline Value operator+(double a, const Value& b) { return b + a; }
/// Multiplies element-wise.
Value operator*(const Value& a, const Value& b);
Value operator*(const Value& a, double b);
inline Value operator*(double a, const Value& b) { return b * a; }
/// Subtracts or negates element-wise.
Value operator-(const Value& a, const Value& b);
Value operator-(double a, const Value& b);
inline Value operator-(const Value& a, double b) { return a + -b; }
inline Value operator-(const Value& a) { return a * -1; }
/// Divides element-wise.
Value operator/(const Value& a, const Value& b);
Value operator/(double a, const Value& b);
inline Value operator/(const Value& a, double b) { return a * (1 / b); }
/// Compares finite elements, and returns a constant that is 1 where `a` is greater, and 0 elsewhere.
Value operator>(const Value& a, double b);
inline Value operator>(const Value& a, const Value& b) { return a - b > 0; }
/// Compares like operator>.
inline Value operator<(const Value& a, double b) { return -a > -b; }
inline Value operator<(const Value& a, const Value& b) { return b > a; }
/// Compares like operator>.
inline Value operator>=(const Value& a, double b) { return 1 - (a < b); }
inline Value operator>=(const Value& a, const Value& b) { return 1 - (a < b); }
/// Compares like operator>.
inline Value operator<=(const Value& a, double b) { return 1 - (a > b); }
inline Value operator<=(const Value& a, const Value& b) { return 1 - (a > b); }
/// Returns `a` where `condition` is not 0, and `b` elsewhere, like torch.where. Both must be finite, even where they
/// are not chosen.
Value where(const Value& condition, const Value& a, const Value& b);

/// Multiplies the K channels of each pixel of `a` [B, H, W, K] by a matrix, and returns [B, H, W, M]. `b` is either one
/// matrix, as K vectors of M features, or one for each sample, [B, 1, K, M], as in torch.bmm.
Value matmul(const Value& a, const Value& b);
/// Concatenates `values` along `dim`. Their other dimensions must be equal.
Value cat(const std::vector<Value>& values, Dim dim);
/// Concatenates two batches field by field. A field that either of them lacks is undefined in the result.
Samples cat(const Samples& first, const Samples& second);
/// Returns a constant filled with `value`, with the shape and the place (server or workers) of `like`.
Value full_like(const Value& like, double value);
/// Returns new standard normal numbers with the shape and the place of `like`.
Value randn_like(const Value& like);
/// Returns new uniform numbers in [0, 1) with the shape and the place of `like`.
Value rand_like(const Value& like);

/// Turns off the recording of gradients in this thread while it exists, like torch.no_grad(). New values are then
/// constants, and the layers of a model reuse each other's memory. It does not select evaluation mode.
class NoGradGuard {
 public:
  NoGradGuard();
  ~NoGradGuard();
  NoGradGuard(const NoGradGuard&) = delete;
  NoGradGuard& operator=(const NoGradGuard&) = delete;

 private:
  const bool was_enabled_;
};

/// Returns the gradient of the sum of `output` with respect to `input`, like torch.autograd.grad(create_graph=True). A
/// loss may use it if the networks in between are NetworkOptions::twice_differentiable. Throws Error(kUsage) unless
/// `output` was computed from `input` in this iteration. Collective if that computation includes a collective.
Value grad(const Value& output, const Value& input);
/// Returns `x`, whose gradient g becomes hook(g) on its way back, like torch.Tensor.register_hook. Throws Error(kUsage)
/// in the backward pass if the hook changes the shape or the place.
Value with_gradient_hook(const Value& x, std::function<Value(const Value& gradient)> hook);

}  // namespace agon
