// Array arithmetic with broadcasting, for layers and objectives. Each statement is one ops::MapReduce:
//   math.assign(y, 2.f * a * b);                           y = 2 a b, broadcast as in NumPy
//   math.add(sums, apply(Function::kExp, x));              sums += exp(x), summed over the size-1 axes of `sums`
#pragma once

#include <deque>
#include <vector>

#include "engine/nn/graph/tensor.h"

namespace agon {

class BatchedModel;

/// Refers to one strided array of at most five axes per replica, on a device, without owning it.
struct View {
  /// Creates a null view.
  View() = default;
  /// Refers to a contiguous, row-major array [R, sizes...].
  View(StridedPtr<float> data, std::vector<int64_t> sizes);
  /// Refers to a tensor as [R, B, H, W, C].
  View(const Tensor& t) : View(t.block(), {t.batch, t.shape.height, t.shape.width, t.shape.channels}) {}

  /// Returns the part [begin, begin + size) of an axis, as torch.narrow does.
  View narrow(size_t axis, int64_t begin, int64_t size) const;
  /// Returns a view whose axis i is axis order[i] of this one, as torch.permute does.
  View permute(const std::vector<int64_t>& order) const;

  StridedPtr<float> data;
  std::vector<int64_t> sizes;    ///< without the replicas
  std::vector<int64_t> strides;  ///< floats
};

/// Represents alpha f(a).
struct Factor {
  Factor(View a) : a(std::move(a)) {}
  Factor(const Tensor& a) : a(a) {}

  View a;
  Function function = Function::kIdentity;
  int derivative = 0;  ///< f is this derivative of `function`
  float alpha = 1;
};

/// Represents alpha f(a) b.
struct Product {
  Product(Factor first, View second = {}) : first(std::move(first)), second(std::move(second)) {}
  Product(View a) : first(std::move(a)) {}
  Product(const Tensor& a) : first(a) {}

  Factor first;
  View second;  ///< null: 1
};

/// Returns `function`, or its first or second derivative, of `a`.
Factor apply(Function function, const View& a, int derivative = 0);
/// Returns `factor` times a constant.
Factor operator*(float alpha, Factor factor);
/// Returns the element-wise product.
inline Product operator*(const Factor& first, const View& second) { return {first, second}; }

/// Hands out temporary device memory for a model's active replicas. Repeating a sequence of requests after release()
/// returns the same addresses and allocates nothing.
class Scratch {
 public:
  /// Binds to `model`, which must outlive this object and counts the memory.
  explicit Scratch(BatchedModel& model) : model_(&model) {}
  /// Serves `replicas` replicas that belong to no model.
  Scratch(std::shared_ptr<Device> device, int64_t replicas) : device_(std::move(device)), replicas_(replicas) {}
  /// Returns the number of replicas.
  int64_t replicas() const;

  /// Returns memory [R, floats] with unspecified contents, which is valid until release().
  StridedPtr<float> take(int64_t floats);
  /// Makes all memory available again.
  void release() { used_ = 0; }

 private:
  friend class BatchedModel;

  BatchedModel* model_ = nullptr;
  std::shared_ptr<Device> device_;  // without a model
  int64_t replicas_ = 0;            // likewise
  std::deque<Buffer<float>> buffers_;
  size_t used_ = 0;
};

/// Queues array arithmetic for all replicas at once. Does nothing without replicas.
struct Math {
  Device& device;
  int64_t replicas;  ///< R
  bool intra_op;     ///< see ModelOptions::intra_op
  Scratch& scratch;

  /// Computes y = `value`, broadcast to the shape of y, and summed over the axes on which y has size 1. Without a sum,
  /// y may be one of the operands. Throws Error(kRun) if the shapes cannot be broadcast.
  void assign(const View& y, const Product& value) const { run(y, value, false); }
  /// Computes y += `value`, in the same way.
  void add(const View& y, const Product& value) const { run(y, value, true); }
  /// Computes y = `value` or, with `accumulate`, y += `value`.
  void run(const View& y, const Product& value, bool accumulate) const;
  /// Returns a contiguous array from `scratch`.
  View temporary(const std::vector<int64_t>& sizes) const;
  /// Returns a tensor from `scratch` with the shape of `like`.
  Tensor temporary_like(const Tensor& like) const;
  /// Returns a temporary() that has been assigned `value`.
  View evaluate(const std::vector<int64_t>& sizes, const Product& value) const;
};

}  // namespace agon
