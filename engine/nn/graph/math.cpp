#include "engine/nn/graph/math.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <numeric>

#include "engine/nn/graph/batched_model.h"

namespace agon {

View::View(StridedPtr<float> data, std::vector<int64_t> sizes)
    : data(data), sizes(std::move(sizes)), strides(this->sizes.size()) {
  std::exclusive_scan(this->sizes.rbegin(), this->sizes.rend(), strides.rbegin(), int64_t{1}, std::multiplies());
}

View View::narrow(size_t axis, int64_t begin, int64_t size) const {
  if (begin < 0 || size < 1 || begin + size > sizes.at(axis))
    fail(ErrorCode::kRun, "cannot take {} elements from index {} of axis {} of an array [{}]", size, begin, axis,
         fmt::join(sizes, ", "));
  View part = *this;
  if (data) part.data.data += begin * strides[axis];
  part.sizes[axis] = size;
  return part;
}

View View::permute(const std::vector<int64_t>& order) const {
  View permuted = *this;
  for (size_t axis = 0; axis < sizes.size(); ++axis) {
    permuted.sizes[axis] = sizes.at(order.at(axis));
    permuted.strides[axis] = strides[order[axis]];
  }
  return permuted;
}

Factor apply(Function function, const View& a, int derivative) {
  Factor factor(a);
  factor.function = function;
  factor.derivative = derivative;
  return factor;
}

Factor operator*(float alpha, Factor factor) {
  factor.alpha *= alpha;
  return factor;
}

StridedPtr<float> Scratch::take(int64_t floats) {
  if (used_ == buffers_.size()) buffers_.emplace_back();
  Buffer<float>& buffer = buffers_[used_++];
  if (model_) return model_->reserve(buffer, floats, &BatchedModel::Memory::activations);
  if (const int64_t size = replicas_ * detail::replica_stride(floats); buffer.size() < size)
    buffer = Buffer<float>(device_, size);
  return {buffer.data(), buffer ? buffer.size() / replicas_ : 0};
}

int64_t Scratch::replicas() const { return model_ ? model_->replicas() : replicas_; }

void Math::run(const View& y, const Product& value, bool accumulate) const {
  if (replicas == 0) return;
  const View& a = value.first.a;
  const View& b = value.second;
  ops::MapReduce op{.replicas = replicas,
                    .sizes = {{1, 1, 1, 1, 1}},
                    .a = a.data,
                    .b = b.data,
                    .y = y.data,
                    .function = value.first.function,
                    .derivative = value.first.derivative,
                    .alpha = value.first.alpha,
                    .accumulate = accumulate,
                    .intra_op = intra_op};
  // Aligns the axes of `view` with the last axes of the operation, as NumPy does. An axis of size 1 keeps the stride 0,
  // which broadcasts an operand or sums into y.
  const auto align = [&](const View& view, ops::MapReduce::Axes& strides) {
    const int64_t first = ops::MapReduce::kRank - std::ssize(view.sizes);
    for (size_t i = 0; i < view.sizes.size(); ++i) {
      if (view.sizes[i] == 1) continue;
      if (first < 0 || (op.sizes.of[first + i] != 1 && op.sizes.of[first + i] != view.sizes[i]))
        fail(ErrorCode::kRun, "cannot broadcast [{}] = [{}] * [{}]; expected at most five axes, of equal size or 1",
             fmt::join(y.sizes, ", "), fmt::join(a.sizes, ", "), fmt::join(b.sizes, ", "));
      op.sizes.of[first + i] = view.sizes[i];
      strides.of[first + i] = view.strides[i];
    }
  };
  align(a, op.a_strides);
  align(b, op.b_strides);
  align(y, op.y_strides);
  device.run(op);
}

View Math::temporary(const std::vector<int64_t>& sizes) const {
  return {scratch.take(std::reduce(sizes.begin(), sizes.end(), int64_t{1}, std::multiplies())), sizes};
}

Tensor Math::temporary_like(const Tensor& like) const {
  const StridedPtr<float> memory = scratch.take(like.size_per_replica());
  return {memory.data, replicas, like.batch, like.shape, memory.stride};
}

View Math::evaluate(const std::vector<int64_t>& sizes, const Product& value) const {
  const View result = temporary(sizes);
  assign(result, value);
  return result;
}

}  // namespace agon
