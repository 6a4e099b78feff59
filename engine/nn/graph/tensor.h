#pragma once

#include <cstdint>
#include <string>

#include "engine/nn/graph/shape.h"
#include "kernels/device.h"
#include "kernels/error.h"

namespace agon {

namespace detail {

/// Rounds a number of floats up to 128 bytes, a GPU's cache line, so that all replicas are aligned like the first.
constexpr int64_t replica_stride(int64_t floats) { return (floats + 31) / 32 * 32; }

/// Throws Error(kUsage) unless a batch of `batch` samples has the rows [begin, begin + count).
void check_rows(int64_t begin, int64_t count, int64_t batch);

}  // namespace detail

/// Refers to fp32 samples [R, B, H, W, C] on a device, without owning them. Each replica's samples are contiguous.
struct Tensor {
  float* data = nullptr;
  int64_t replicas = 0;  ///< R
  int64_t batch = 0;     ///< B, samples per replica
  Shape shape;           ///< H, W, C
  int64_t stride = 0;    ///< floats from one replica to the next; 0 broadcasts one batch

  /// Returns the number of floats per sample.
  int64_t row_size() const { return shape.size(); }
  /// Returns the number of floats per replica.
  int64_t size_per_replica() const { return batch * shape.size(); }
  /// Returns true unless the tensor is null.
  explicit operator bool() const { return data != nullptr; }
  /// Returns the pointer and stride, as operations take them.
  StridedPtr<float> block() const { return {data, stride}; }
  /// Returns a view of samples [begin, begin + count) of each replica, like x.narrow(1, begin, count).
  Tensor rows(int64_t begin, int64_t count) const {
    if (data) detail::check_rows(begin, count, batch);
    return {data ? data + begin * shape.size() : nullptr, replicas, count, shape, stride};
  }
};

/// Refers to class labels [R, B] on a device, without owning them.
struct Labels {
  int32_t* data = nullptr;
  int64_t replicas = 0;  ///< R
  int64_t batch = 0;     ///< B, labels per replica
  int64_t stride = 0;    ///< labels from one replica to the next

  /// Returns true if there are labels.
  explicit operator bool() const { return data != nullptr; }
  /// Returns the pointer and stride, as operations take them.
  StridedPtr<int32_t> block() const { return {data, stride}; }
  /// Returns a view of labels [begin, begin + count) of each replica.
  Labels rows(int64_t begin, int64_t count) const {
    if (data) detail::check_rows(begin, count, batch);
    return {data + begin, replicas, count, stride};
  }
};

/// Owns the device memory of a contiguous Tensor.
class TensorBuffer {
 public:
  TensorBuffer() = default;
  /// Allocates zeroed memory [replicas, batch, shape].
  TensorBuffer(std::shared_ptr<Device> device, int64_t replicas, int64_t batch, Shape shape)
      : buffer_(std::move(device), replicas * batch * shape.size()),
        view_{buffer_.data(), replicas, batch, shape, batch * shape.size()} {}
  /// Returns a view of the whole buffer.
  const Tensor& view() const { return view_; }
  /// Converts to view().
  operator Tensor() const { return view_; }
  /// Downloads all values.
  std::vector<float> host() const { return buffer_.host(); }
  /// Uploads `values` to the start of the buffer.
  void set(std::span<const float> values) { buffer_.set(values); }

 private:
  Buffer<float> buffer_;
  Tensor view_;
};

/// Owns the device memory of contiguous Labels.
class LabelBuffer {
 public:
  LabelBuffer() = default;
  /// Allocates zeroed memory [replicas, batch].
  LabelBuffer(std::shared_ptr<Device> device, int64_t replicas, int64_t batch)
      : buffer_(std::move(device), replicas * batch), view_{buffer_.data(), replicas, batch, batch} {}
  /// Returns a view of the whole buffer.
  const Labels& view() const { return view_; }
  /// Converts to view().
  operator Labels() const { return view_; }
  /// Downloads all labels.
  std::vector<int32_t> host() const { return buffer_.host(); }
  /// Uploads `values` to the start of the buffer.
  void set(std::span<const int32_t> values) { buffer_.set(values); }

 private:
  Buffer<int32_t> buffer_;
  Labels view_;
};

/// Points to one block of device memory per replica, like StridedPtr, and knows how many there are. The accessors check
/// their arguments in every build, because a peer can influence which replica is asked for.
template <class T>
struct ReplicaRows : StridedPtr<T> {
  ReplicaRows() = default;
  ReplicaRows(StridedPtr<T> rows, int64_t replicas) : StridedPtr<T>(rows), replicas(replicas) {}

  /// Returns the block of a replica. Throws Error(kUsage) if there is none.
  T* at(int64_t replica) const { return slice(replica, 1).data; }
  /// Returns the blocks of replicas [first, first + count). Throws Error(kUsage) unless they all exist.
  ReplicaRows slice(int64_t first, int64_t count) const {
    if (first < 0 || count < 0 || first > replicas - count)
      fail(ErrorCode::kUsage, "replica index out of range: expected at most {} replicas from 0, got {} from {}",
           replicas, count, first);
    return {{this->data ? StridedPtr<T>::at(first) : nullptr, this->stride}, count};
  }

  int64_t replicas = 0;  ///< number of blocks
};

/// Returns the replicas of `tensor`.
inline ReplicaRows<float> replica_rows(const Tensor& tensor) { return {tensor.block(), tensor.replicas}; }

/// Returns a host copy of `x` [R, b, ...], like x.cpu().flatten(). Returns zeros in a dry run.
std::vector<float> to_host(Device& device, const Tensor& x);
/// Uploads `values` [R, b, ...] into `x`. Throws Error(kUsage) if their number differs.
void from_host(Device& device, const Tensor& x, std::span<const float> values);
/// Fills `x` with standard normal numbers, like torch.randn(out=x), and returns it. Equal keys give equal numbers.
Tensor randn(Device& device, const Tensor& x, const RandomKey& key);
/// Fills `y` with uniform labels in [0, classes), like torch.randint(classes, out=y), and returns it.
Labels randint(Device& device, const Labels& y, int64_t classes, const RandomKey& key);

}  // namespace agon
