#include "engine/nn/per_sample_clipping.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

#include "engine/erase.h"

namespace agon {
namespace {

/// Plans consecutive arrays of floats, each aligned to 128 bytes.
struct ArrayPlanner {
  /// Returns the offset of a new array.
  int64_t add(int64_t floats) { return std::exchange(size, size + (floats + 31) / 32 * 32); }

  int64_t size = 0;
};

StridedPtr<float> advanced(const StridedPtr<float>& memory, int64_t floats) {
  return {memory.data + floats, memory.stride};
}

/// Locates a sample's gradient of one layer: the outer product of x [in] and dy [out], followed by dy itself if `bias`
/// is set. Without LayerTraits::outer_product, x is empty and dy is the whole gradient.
struct Factors {
  int64_t begin;  // index of the layer's first weight
  int64_t in = 0;
  int64_t out = 0;
  bool bias = true;
  int64_t x = 0;  // offsets
  int64_t dy = 0;
};

/// Returns the factors of each node.
std::vector<Factors> plan_factors(const Network& network, ArrayPlanner& planner) {
  std::vector<Factors> layers;
  for (int64_t begin = 0; const Network::Node& node : network.nodes()) {
    Factors& f = layers.emplace_back(Factors{.begin = begin});
    for (const Parameter& parameter : node.parameters) f.out += parameter.trained() ? parameter.size() : 0;
    begin += f.out;
    if (node.traits.outer_product) {
      f.in = node.in.size();
      f.out = node.out.size();
      f.bias = node.parameters.size() > 1;
    }
    f.x = planner.add(f.in);
    f.dy = planner.add(f.out);
  }
  return layers;
}

/// Returns how many samples [R] are computed. On a GPU, a few sizes must serve all batches, because each is a graph.
std::vector<int64_t> padded_counts(const PerSampleClipping::Samples& samples, bool is_gpu) {
  if (!is_gpu) return samples.counts;
  const auto step = static_cast<int64_t>(std::bit_ceil(static_cast<uint64_t>(samples.max_count)) + 15) / 16;
  return std::vector(samples.counts.size(),
                     std::min(samples.max_count, (std::ranges::max(samples.counts) + step - 1) / step * step));
}

/// Replaces `buffer` if it has fewer than `count` elements.
template <class T>
void ensure_size(Buffer<T>& buffer, const BatchedModel& model, int64_t count) {
  if (buffer.size() < count) buffer = Buffer<T>(model.shared_device(), count);
}

}  // namespace

double PerSampleClipping::rounding_margin(int64_t max_count) {
  // With u = 2^-24, the norm of a clipped gradient is off by less than 256 u, for kMaxLayers terms. In any order, a sum
  // of n products in double is off by less than (n + 4) 2^-53 times the sum of their magnitudes (Higham 2002, section
  // 3.1), and there are two sums.
  const auto n = static_cast<double>(max_count);
  return 0x1p-24 * 2 * kMaxLayers + 0x1p-52 * n * (n + 4);
}

void PerSampleClipping::check(const Network& network) {
  if (std::ranges::count_if(network.nodes(), [](const auto& node) { return node.weights().size() > 0; }) > kMaxLayers)
    fail(ErrorCode::kUsage, "DP-SGD supports at most {} layers with weights, but the {} has more", kMaxLayers,
         network.name());
  if (network.inputs() > 1) fail(ErrorCode::kUsage, "DP-SGD supports one input, but the {} has more", network.name());
}

StridedPtr<double> PerSampleClipping::clipped_sum(const Samples& samples, const Loss& loss, double max_norm) {
  const int64_t R = model_.replicas();
  if (R == 0) return {};
  Device& device = model_.device();
  const Network& network = model_.network();
  check(network);
  const PassLayout layout(network, 1, 1, true);
  const int64_t P = network.parameters(), D = network.input().size();
  ArrayPlanner planner;
  const int64_t input = planner.add(D), state = planner.add(network.state()),
                activations = planner.add(layout.activations), gradients = planner.add(layout.gradients);
  const std::vector<Factors> layers = plan_factors(network, planner);

  constexpr int64_t kCpuChunk = 32, kMaxFloats = int64_t{1} << 26;  // A CPU's samples should stay in its cache.
  const bool is_gpu = device.properties().is_gpu();
  const int64_t chunk = std::clamp<int64_t>(kMaxFloats / planner.size, 1, is_gpu ? samples.max_count : kCpuChunk);
  if (chunk > chunk_) scratch_ = Scratch(model_, chunk_ = chunk);
  const StridedPtr<float> workspace =
      model_.reserve(workspace_, chunk_, planner.size, &BatchedModel::Memory::gradients);
  ensure_size(inputs_, model_, chunk_ * D);
  ensure_size(labels_, model_, chunk_);
  ensure_size(sq_norms_, model_, R * samples.max_count);
  ensure_size(sums_, model_, R * P);

  // An infinite norm excludes the padding.
  const std::vector<int64_t> counts = padded_counts(samples, is_gpu);
  if (is_gpu && std::ranges::min(samples.counts) < samples.max_count) {
    std::vector<float> norms(R * samples.max_count, INFINITY);
    for (int64_t r = 0; r < R; ++r) std::fill_n(norms.begin() + r * samples.max_count, samples.counts[r], 0.f);
    sq_norms_.set(norms);
    erase_values(norms);
  } else {
    fill_zeros(device, sq_norms_.data(), sq_norms_.size());
  }
  fill_zeros(device, sums_.data(), R * P);

  const double bound = max_norm / (1 + rounding_margin(samples.max_count));
  for (int64_t r = 0; r < R; ++r)
    for (int64_t first = 0; first < counts[r]; first += chunk_) {
      const int64_t S = std::min(chunk_, counts[r] - first);
      const auto assign = [&](const StridedPtr<float>& to, const StridedPtr<const float>& from, int64_t count) {
        if (count > 0) device.run(ops::Axpby{S, count, from, to, /*a=*/0.f});
      };
      samples.load(r, first, {inputs_.data(), 1, S, network.input(), S * D}, {labels_.data(), 1, S, S});
      const Labels labels{labels_.data(), S, 1, 1};
      Executor pass{.network = network,
                    .layout = layout,
                    .common = {.device = device,
                               .replicas = S,
                               .batch = 1,
                               .precision = Precision::kExact,
                               .scratch = scratch_,
                               .labels = labels.block(),
                               .key = samples.key},
                    .inputs = {Tensor{workspace.data + input, S, 1, network.input(), workspace.stride}},
                    .weights = {model_.weights().at(r), 0},
                    .state = advanced(workspace, state),
                    .frozen = model_.frozen(),
                    .activations = advanced(workspace, activations),
                    .gradients = advanced(workspace, gradients)};
      pass.common.key.workers = samples.ids.at(r) + first;
      device.run(ops::Fill{S, planner.size, workspace});            // No layer can read what another sample has left.
      assign(pass.inputs.front().block(), {inputs_.data(), D}, D);  // which aligns all samples alike
      assign(pass.state, {model_.state().at(r), 0}, network.state());
      pass.forward();
      loss(pass, labels);
      pass.backward(pass.output_gradient(), Grads::kParams, [&](const Network::Node& node, LayerContext& c) {
        const Factors& f = layers[&node - network.nodes().data()];
        if (f.in == 0 && f.out > 0)
          c.gradients = node.gradient_views(advanced(workspace, f.dy), {f.begin, f.begin + f.out});
        node.layer->backward(c);  // a linear layer leaves the gradient of its pre-activation in c.dy
        assign(advanced(workspace, f.x), c.x.block(), f.in);
        if (f.in > 0) assign(advanced(workspace, f.dy), c.dy.block(), f.out);
      });

      float* const sq_norms = sq_norms_.data() + r * samples.max_count + first;
      for (const Factors& f : layers)
        if (f.out > 0)
          device.run(ops::GradientNorms{
              S, 1, f.in, f.out, advanced(workspace, f.x), advanced(workspace, f.dy), f.bias, {sq_norms, 1}});
      for (const Factors& f : layers)
        if (f.out > 0)
          device.run(ops::ClippedSum{S, f.in, f.out, advanced(workspace, f.x), advanced(workspace, f.dy), f.bias,
                                     sq_norms, bound, sums_.data() + r * P + f.begin});
      scratch_.erase();
    }
  device.run(ops::Fill{std::min(chunk_, std::ranges::max(counts)), planner.size, workspace});
  fill_zeros(device, inputs_.data(), inputs_.size());
  fill_zeros(device, labels_.data(), labels_.size());
  fill_zeros(device, sq_norms_.data(), sq_norms_.size());
  return {sums_.data(), P};
}

}  // namespace agon
