// FLOPs and memory traffic of each operation, computed from its shapes.
#include "kernels/runtime/counting_device.h"

#include <algorithm>
#include <cstring>

#include "kernels/common/workspace.h"

namespace agon {
namespace {

/// Returns the cost of one launch that reads or writes this many 4-byte elements.
Cost memory_cost(int64_t elements) { return {.bytes = 4.0 * static_cast<double>(elements), .launches = 1}; }

/// Returns the cost of one launch that also performs multiply-adds.
Cost gemm_cost(int64_t multiply_adds, int64_t elements) {
  Cost cost = memory_cost(elements);
  cost.flops = 2.0 * static_cast<double>(multiply_adds);
  return cost;
}

int64_t if_given(const void* operand, int64_t elements) { return operand ? elements : 0; }

/// Returns the number of elements that an epilogue reads or writes, not counting its output [rows, cols].
int64_t accesses(const Epilogue& e, int64_t rows, int64_t cols) {
  return if_given(e.bias.data, cols) + rows * cols * (bool{e.residual} + bool{e.preactivation} + bool{e.factor});
}

/// Returns the memory accesses per weight: w, m and v are each read and written.
int64_t state_accesses(const ops::Optimizer& o) { return 2 + if_given(o.m.data, 2) + if_given(o.v.data, 2); }

/// Returns the cost of reading one vector per matrix entry and writing one per non-empty row.
Cost mixing_cost(const std::shared_ptr<const ops::Mix::Rows>& matrix, int64_t count) {
  int64_t written = 0;
  for (int64_t row = 0; row < matrix->rows(); ++row) written += matrix->begin[row] < matrix->begin[row + 1] ? 1 : 0;
  return memory_cost(count * (written + std::ssize(matrix->column)));
}

}  // namespace

Cost cost(const ops::Gemm& o) {
  return gemm_cost(
      o.replicas * o.m * o.n * o.k,
      o.replicas * (o.m * o.k + o.k * o.n + (o.accumulate ? 2 : 1) * o.m * o.n + accesses(o.epilogue, o.m, o.n)));
}
Cost cost(const ops::BatchedGemm& o) {
  const int64_t products = o.replicas * o.batch;
  return gemm_cost(products * o.m * o.n * o.k, products * (o.m * o.k + o.k * o.n + (o.accumulate ? 2 : 1) * o.m * o.n));
}
Cost cost(const ops::MapReduce& o) {
  const auto elements = [&](const ops::MapReduce::Axes& strides) {
    int64_t count = o.replicas;
    for (int i = 0; i < ops::MapReduce::kRank; ++i) count *= strides.of[i] == 0 ? 1 : o.sizes.of[i];
    return count;
  };
  return memory_cost(elements(o.a_strides) + if_given(o.b.data, elements(o.b_strides)) +
                     (o.accumulate ? 2 : 1) * elements(o.y_strides));
}
Cost cost(const ops::Convolution& o) {
  const int64_t weights = o.kernel.area() * o.in_channels / o.groups * o.out_channels,
                out_pixels = o.batch * o.out_height * o.out_width;
  const bool forward = o.direction == ops::Convolution::Direction::kForward;
  const int64_t epilogue_accesses = forward ? accesses(o.epilogue, out_pixels, o.out_channels)
                                            : accesses(o.epilogue, o.batch * o.height * o.width, o.in_channels);
  return gemm_cost(o.replicas * out_pixels * weights,
                   o.replicas * (o.batch * o.height * o.width * o.in_channels + weights + epilogue_accesses +
                                 out_pixels * o.out_channels));
}
Cost cost(const ops::BiasActivation& o) {
  return memory_cost(o.replicas * (2 * o.rows * o.cols + accesses(o.epilogue, o.rows, o.cols)));
}
Cost cost(const ops::BiasActivationGrad& o) {
  return memory_cost(o.replicas * (3 * o.rows + if_given(o.dbias.data, 1)) * o.cols);
}
Cost cost(const ops::BatchNorm& o) { return memory_cost(o.replicas * o.groups * (2 * o.rows + 6) * o.cols); }
Cost cost(const ops::BatchNormGrad& o) {
  return memory_cost(o.replicas * o.groups * ((2 + if_given(o.dx.data, 1)) * o.rows + 5) * o.cols);
}
Cost cost(const ops::LayerNorm& o) { return memory_cost(o.replicas * (2 * o.rows * o.pixels + 2) * o.cols); }
Cost cost(const ops::LayerNormGrad& o) {
  return memory_cost(o.replicas * ((2 + if_given(o.dx.data, 1)) * o.rows * o.pixels + 3) * o.cols);
}
Cost cost(const ops::SqueezeExcitation& o) {
  const int64_t weights = 2 * o.channels * o.hidden, rows = o.batch * o.pixels;
  return gemm_cost(o.replicas * o.batch * weights, o.replicas * (weights + (o.dy ? 3 : 2) * rows * o.channels +
                                                                 accesses(o.epilogue, rows, o.channels)));
}
Cost cost(const ops::Blur& o) {
  return memory_cost(o.replicas * o.batch * o.channels *
                     (o.height * o.width + o.blurred(o.height) * o.blurred(o.width)));
}
Cost cost(const ops::Softmax& o) { return memory_cost(2 * o.replicas * o.rows * o.cols); }
Cost cost(const ops::SoftmaxGrad& o) { return memory_cost(3 * o.replicas * o.rows * o.cols); }
Cost cost(const ops::Dropout& o) { return memory_cost(2 * o.replicas * o.count); }
Cost cost(const ops::Pool& o) {
  const int64_t inputs = (1 + if_given(o.tangent.data, 1)) * o.height * o.width;
  return memory_cost(o.replicas * o.batch * o.channels * (inputs + o.out_height * o.out_width));
}
Cost cost(const ops::PoolGrad& o) {
  return memory_cost(2 * o.replicas * o.batch * o.channels * (o.height * o.width + o.out_height * o.out_width));
}
Cost cost(const ops::Upsample& o) {
  return memory_cost(o.replicas * o.batch * o.height * o.width * o.channels * (1 + o.factor * o.factor));
}
Cost cost(const ops::UpsampleGrad& o) {
  return memory_cost(o.replicas * o.batch * o.height * o.width * o.channels * (1 + o.factor * o.factor));
}
Cost cost(const ops::Resize& o) {
  return memory_cost(o.replicas * o.batch * o.channels * (o.height * o.width + o.out_height * o.out_width));
}
Cost cost(const ops::Transpose& o) { return memory_cost(2 * o.replicas * o.batch * o.rows * o.cols); }
Cost cost(const ops::Embedding& o) {
  return memory_cost(o.replicas * o.batch * (1 + (2 + if_given(o.x.data, 1) + if_given(o.shift.data, 1)) * o.cols));
}
Cost cost(const ops::EmbeddingGrad& o) {
  const int64_t samples = o.batch * (1 + (1 + if_given(o.x.data, 1) + if_given(o.dx.data, 2)) * o.cols);
  const int64_t tables = if_given(o.dtable.data, 1) + if_given(o.dshift.data, 1);
  return memory_cost(o.replicas * (samples + tables * o.classes * o.cols));
}
Cost cost(const ops::Projection& o) { return memory_cost(o.replicas * o.batch * (o.backwards ? 3 + o.classes : 4)); }
Cost cost(const ops::MinibatchDiscrimination& o) {
  return memory_cost(o.replicas * o.groups * o.batch * (2 * o.features + o.kernels * (1 + o.dims)));
}
Cost cost(const ops::MinibatchDiscriminationGrad& o) {
  return memory_cost(o.replicas * o.groups * o.batch *
                     ((1 + if_given(o.dx.data, 1)) * o.features + 2 * o.kernels * (1 + o.dims)));
}
Cost cost(const ops::GanLoss& o) { return memory_cost(o.replicas * o.batch * (2 * (1 + o.classes) + 1)); }
Cost cost(const ops::GradientPenalty& o) { return memory_cost(3 * o.replicas * o.batch * o.cols); }
Cost cost(const ops::Blend& o) { return memory_cost(3 * o.replicas * o.batch * o.cols); }
Cost cost(const ops::SpectralNorm& o) {
  const int64_t weights = o.replicas * o.rows * o.cols;
  return gemm_cost((1 + o.updates) * weights, 2 * weights);
}
Cost cost(const ops::SpectralGrad& o) { return memory_cost(4 * o.replicas * o.rows * o.cols); }
Cost cost(const ops::RandomAffine& o) {
  return memory_cost(2 * o.replicas * o.batch * o.height * o.width * o.channels);
}
Cost cost(const ops::Augment& o) { return memory_cost(3 * o.replicas * o.batch * o.height * o.width * o.channels); }
Cost cost(const ops::AugmentPipe& o) { return memory_cost(2 * o.replicas * o.batch * o.height * o.width * o.channels); }
Cost cost(const ops::Step& o) { return memory_cost((1 + state_accesses(o.optimizer)) * o.replicas * o.count); }
Cost cost(const ops::DenseStep& o) {
  const int64_t bias = if_given(o.dbias.data, o.out), weights = o.in * o.out + bias;
  return gemm_cost(o.replicas * o.rows * o.in * o.out,
                   o.replicas * (o.rows * (o.in + o.out) + bias + state_accesses(o.optimizer) * weights));
}
Cost cost(const ops::Count& o) { return memory_cost(2 * o.replicas); }
Cost cost(const ops::Fill& o) { return memory_cost(o.replicas * o.count); }
Cost cost(const ops::RandomFill& o) { return memory_cost(o.replicas * o.count); }
Cost cost(const ops::RandomLabels& o) { return memory_cost(o.replicas * o.count); }
Cost cost(const ops::LoadBatch& o) {
  const int64_t values = o.replicas * o.batch * o.channels * o.height * o.width;
  Cost cost = memory_cost(values + o.replicas * o.batch * (1 + if_given(o.y.data, 2)));
  cost.bytes += static_cast<double>(values) * (o.points ? 4 : 1);
  return cost;
}
Cost cost(const ops::Mix& o) { return mixing_cost(o.matrix, o.count); }
Cost cost(const ops::Select& o) { return mixing_cost(o.matrix, o.count); }
Cost cost(const ops::RobustMix& o) { return mixing_cost(o.matrix, o.count); }
Cost cost(const ops::Compress& o) { return memory_cost(2 * o.replicas * o.rows * o.cols); }
Cost cost(const ops::Decompress& o) { return memory_cost(2 * o.rows * o.cols); }
Cost cost(const ops::Axpby& o) { return memory_cost((o.a == 0.f ? 2 : 3) * o.replicas * o.rows * o.count); }
Cost cost(const ops::OneHot& o) { return memory_cost(o.replicas * o.batch * (o.classes + 1)); }
Cost cost(const ops::Custom&) { return memory_cost(0); }
Cost cost(const ops::Advance&) { return memory_cost(2); }

std::shared_ptr<Device> meta_device() { return std::make_shared<CountingDevice>(); }

void* CountingDevice::allocate(size_t bytes) {
  constexpr size_t kAlignment = 64;
  void* const memory = reinterpret_cast<void*>(next_);
  next_ += (bytes + kAlignment - 1) / kAlignment * kAlignment;
  sizes_[memory] = static_cast<int64_t>(bytes);
  allocated_ += static_cast<int64_t>(bytes);
  return memory;
}

void CountingDevice::release(void* memory) noexcept {
  if (const auto block = sizes_.extract(memory)) allocated_ -= block.mapped();
}

void CountingDevice::count(const ops::Convolution& operation) {
  total_ += cost(operation);
  if (operation.direction != ops::Convolution::Direction::kWeightGrad)
    convolution_weights_[operation.w.data] = workspace::transposed_bytes(operation);
  workspace_ = std::max({workspace_, workspace::im2col_bytes(operation), workspace::grouped_bytes(operation)});
}

int64_t CountingDevice::workspace_bytes() const { return workspace::kBlasBytes + workspace_; }

int64_t CountingDevice::cudnn_bytes() const {
  if (convolution_weights_.empty() || properties_.deterministic) return 0;
  int64_t weights = 0;
  for (const auto& [address, bytes] : convolution_weights_) weights += bytes;
  return workspace::cudnn_bytes(properties_.memory) +
         std::min(weights, workspace::max_transposed_bytes(properties_.memory));
}

void CountingDevice::download(void* to_host, const void*, size_t bytes) { std::memset(to_host, 0, bytes); }

void CountingDevice::copy(void*, const void*, size_t bytes) {
  total_ += {.bytes = 2.0 * static_cast<double>(bytes), .launches = 1};
}

}  // namespace agon
