#include "engine/nn/per_sample_clipping.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "engine/erase.h"

namespace agon {
namespace {

/// Samples whose gradients are summed in float. These partial sums are added in double.
constexpr int64_t kChunkRows = 16;

/// Plans consecutive arrays of floats, each aligned to 128 bytes.
struct ArrayPlanner {
  /// Returns the offset of a new array.
  int64_t add(int64_t floats) { return std::exchange(size, size + (floats + 31) / 32 * 32); }

  int64_t size = 0;
};

StridedPtr<float> advanced(const StridedPtr<float>& memory, int64_t floats) {
  return {memory.data + floats, memory.stride};
}

}  // namespace

/// Holds the gradients of up to kChunkRows samples. A layer's gradient is the outer product of x [in] and dy [out],
/// followed by dy itself if `bias` is set. Without LayerTraits::outer_product, x is empty and dy is the whole gradient.
class PerSampleClipping::Chunk {
 public:
  Chunk(BatchedModel& model, Buffer<float>& buffer) : model_(model), device_(model.device()), R_(model.replicas()) {
    ArrayPlanner planner;
    int64_t begin = 0;
    for (const Network::Node& node : model.network().nodes()) {
      Factors& f = layers_.emplace_back(Factors{.begin = begin});
      for (const Parameter& parameter : node.parameters) f.out += parameter.trained() ? parameter.size() : 0;
      begin += f.out;
      if (node.traits.outer_product) {
        f.in = node.in.size();
        f.out = node.out.size();
        f.bias = node.parameters.size() > 1;
      }
      f.x = planner.add(kChunkRows * f.in);
      f.dy = planner.add(kChunkRows * f.out);
    }
    const int64_t norms = planner.add(kChunkRows), sum = planner.add(begin);
    memory_ = model.reserve(buffer, planner.size, &BatchedModel::Memory::gradients);
    size_ = planner.size;
    norms_ = advanced(memory_, norms);
    sum_ = advanced(memory_, sum);
  }

  /// Returns the size of the largest dy, which is the scratch memory that backward() needs.
  int64_t scratch_floats() const { return std::ranges::max(layers_, {}, &Factors::out).out; }

  /// Runs a node's backward pass for one sample, and stores its gradient in `row`.
  void backward(const Network::Node& node, LayerContext& c, int64_t row, const StridedPtr<float>& scratch) const {
    const Factors& f = layers_[&node - model_.network().nodes().data()];
    if (f.in == 0 && f.out > 0) c.gradients = node.gradient_views(scratch, {f.begin, f.begin + f.out});
    node.layer->backward(c);  // a linear layer leaves the gradient of its pre-activation in c.dy
    const auto store = [&](const StridedPtr<float>& from, int64_t to, int64_t count) {
      if (count > 0) device_.run(ops::Axpby{R_, count, from, advanced(memory_, to + row * count), /*a=*/0.f});
    };
    store(c.x.block(), f.x, f.in);
    store(f.in > 0 ? c.dy.block() : scratch, f.dy, f.out);
  }

  /// Clips the first `rows` gradients to `max_norm`, and adds the first used[r] of replica r to `sums` [R, P].
  void add_clipped(int64_t rows, const std::vector<int64_t>& used, double max_norm, std::vector<double>& sums) const {
    device_.run(ops::Fill{R_, rows, norms_});
    for (const Factors& f : layers_)
      if (f.out > 0) device_.run(ops::GradientNorms{R_, rows, f.in, f.out, x(f), dy(f), f.bias, norms_});
    for (int64_t r = 0; r < R_; ++r) {
      std::vector<float> values = to_host<float>(device_, norms_.at(r), rows);  // squared norms, then divisors
      for (int64_t b = 0; b < rows; ++b) {
        const bool keep = b < used[r] && std::isfinite(values[b]);
        values[b] = keep ? static_cast<float>(std::max(1.0, std::sqrt(double{values[b]}) / max_norm)) : 1.f;
        if (!keep) erase(r, b);
      }
      device_.upload(norms_.at(r), values.data(), values.size() * sizeof(float));
      erase_values(values);
    }
    for (const Factors& f : layers_)
      if (f.out > 0) divide_and_sum(f, rows);
    const int64_t P = model_.network().parameters();
    for (int64_t r = 0; r < R_ && device_.holds_data(); ++r) {
      std::vector<float> sum = to_host<float>(device_, sum_.at(r), P);
      for (int64_t i = 0; i < P; ++i) sums[r * P + i] += sum[i];
      erase_values(sum);
    }
  }

  /// Zeroes all gradients, their norms and their sum.
  void erase_all() const { device_.run(ops::Fill{R_, size_, memory_}); }

 private:
  struct Factors {
    int64_t begin;  // index of the layer's first weight
    int64_t in = 0;
    int64_t out = 0;
    bool bias = true;
    int64_t x = 0;   // offset of [kChunkRows, in]
    int64_t dy = 0;  // offset of [kChunkRows, out]
  };

  StridedPtr<float> x(const Factors& f, int64_t row = 0) const { return advanced(memory_, f.x + row * f.in); }
  StridedPtr<float> dy(const Factors& f, int64_t row = 0) const { return advanced(memory_, f.dy + row * f.out); }

  /// Zeroes one gradient. A factor of zero would not do: 0 * inf is NaN.
  void erase(int64_t replica, int64_t row) const {
    for (const Factors& f : layers_) {
      if (f.in > 0) device_.run(ops::Fill{1, f.in, {x(f, row).at(replica), 0}});
      if (f.out > 0) device_.run(ops::Fill{1, f.out, {dy(f, row).at(replica), 0}});
    }
  }

  void divide_and_sum(const Factors& f, int64_t rows) const {
    for (int64_t b = 0; b < rows; ++b) device_.run(ops::Divide{R_, f.out, dy(f, b), advanced(norms_, b), dy(f, b)});
    if (f.in > 0)
      device_.run(ops::Gemm{.replicas = R_,
                            .m = f.in,
                            .n = f.out,
                            .k = rows,
                            .transpose_a = true,
                            .a = x(f),
                            .b = dy(f),
                            .c = advanced(sum_, f.begin),
                            .intra_op = model_.intra_op()});
    if (f.bias)
      device_.run(ops::BiasActivationGrad{.replicas = R_,
                                          .rows = rows,
                                          .cols = f.out,
                                          .dy = dy(f),
                                          .y = dy(f),
                                          .dbias = advanced(sum_, f.begin + f.in * f.out),
                                          .intra_op = model_.intra_op()});
  }

  const BatchedModel& model_;
  Device& device_;
  const int64_t R_;
  std::vector<Factors> layers_;  // one per node
  StridedPtr<float> memory_;     // [R, size_]
  int64_t size_;
  StridedPtr<float> norms_;  // [R, kChunkRows]
  StridedPtr<float> sum_;    // [R, P]
};

double PerSampleClipping::rounding_margin(int64_t max_count) {
  // With u = 2^-24, the norm of a clipped gradient is off by less than 256 u, for kMaxLayers terms. In any
  // order, a float sum of k products is off by about k u times the sum of their magnitudes (Higham 2002, section 3.1),
  // so each sample adds k u to the error of each of the two sums. One more u covers the higher orders, the additions
  // in double, and underflow.
  return 0x1p-24 * static_cast<double>(2 * kMaxLayers + 2 * max_count * (kChunkRows + 1));
}

void PerSampleClipping::check(const Network& network) {
  if (std::ranges::count_if(network.nodes(), [](const auto& node) { return node.weights().size() > 0; }) > kMaxLayers)
    fail(ErrorCode::kUsage, "DP-SGD supports at most {} layers with weights, but the {} has more", kMaxLayers,
         network.name());
  if (network.inputs() > 1) fail(ErrorCode::kUsage, "DP-SGD supports one input, but the {} has more", network.name());
}

std::vector<double> PerSampleClipping::clipped_sum(const Samples& samples, const Loss& loss, double max_norm) {
  const int64_t R = model_.replicas();
  if (R == 0) return {};
  Device& device = model_.device();
  const Network& network = model_.network();
  check(network);
  const Chunk chunk(model_, chunk_);
  const PassLayout layout(network, 1, 1, true);
  ArrayPlanner planner;
  const int64_t input = planner.add(network.input().size()), state = planner.add(network.state()),
                activations = planner.add(layout.activations), gradients = planner.add(layout.gradients),
                gradient = planner.add(chunk.scratch_floats());
  const StridedPtr<float> workspace = model_.reserve(workspace_, planner.size, &BatchedModel::Memory::activations);
  if (!labels_) labels_ = Buffer<int32_t>(model_.shared_device(), model_.capacity());
  const Tensor x{workspace.data + input, R, 1, network.input(), workspace.stride};
  const Labels labels{labels_.data(), R, 1, 1};
  Executor executor{.network = network,
                    .layout = layout,
                    .common = {.device = device,
                               .replicas = R,
                               .batch = 1,
                               .intra_op = model_.intra_op(),
                               .scratch = scratch_,
                               .labels = labels.block()},
                    .inputs = {x},
                    .weights = model_.weights(),
                    .state = advanced(workspace, state),
                    .frozen = model_.frozen(),
                    .activations = advanced(workspace, activations),
                    .gradients = advanced(workspace, gradients)};

  std::vector<double> sums(device.holds_data() ? R * network.parameters() : 0);
  const int64_t count = std::ranges::max(samples.counts);
  for (int64_t first = 0; first < count; first += kChunkRows) {
    const int64_t rows = std::min(kChunkRows, count - first);
    for (int64_t row = 0; row < rows; ++row) {
      device.run(ops::Fill{R, planner.size, workspace});  // no layer can read what the previous sample left
      if (network.state() > 0) device.run(ops::Axpby{R, network.state(), model_.state(), executor.state, /*a=*/0.f});
      executor.common.key = samples.load(first + row, x, labels);
      executor.forward();
      loss(executor, labels);
      executor.backward(executor.output_gradient(), Grads::kParams, [&](const Network::Node& node, LayerContext& c) {
        chunk.backward(node, c, row, advanced(workspace, gradient));
      });
      scratch_.erase();
    }
    std::vector<int64_t> used = samples.counts;
    for (int64_t& n : used) n -= first;
    chunk.add_clipped(rows, used, max_norm / (1 + rounding_margin(samples.max_count)), sums);
  }
  chunk.erase_all();
  device.run(ops::Fill{R, planner.size, workspace});
  labels_.set(std::vector<int32_t>(labels_.size()));
  return sums;
}

}  // namespace agon
