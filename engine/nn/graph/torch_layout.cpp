#include "engine/nn/graph/torch_layout.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "engine/nn/graph/node.h"

namespace agon {
namespace {

std::vector<int64_t> shape_in_file(const Parameter& p) {
  return p.flat ? std::vector<int64_t>{p.size()} : torch_shape(p);
}

/// Calls visit(offset in PyTorch's tensor, offset in the arena) for each element. It takes one cache line of the
/// arena's last axis at a time through the other axes in PyTorch's order, so that both sides use whole lines.
template <class Visit>
void each_element(const Parameter& p, Visit visit) {
  constexpr int64_t kLine = 16;  // floats
  const size_t rank = p.dims.size();
  if (rank == 0) return visit(0, 0);
  std::vector<int64_t> shape = torch_shape(p);
  std::vector<int64_t> arena_stride(rank, 1);
  std::vector<int64_t> torch_stride(rank, 1);
  for (size_t d = rank; d-- > 1;) {
    arena_stride[d - 1] = arena_stride[d] * p.dims[d];
    torch_stride[d - 1] = torch_stride[d] * shape[d];
  }
  const size_t last = std::ranges::max_element(p.to_torch) - p.to_torch.begin();  // the arena's, in PyTorch's order
  const int64_t length = std::exchange(shape[last], 1);
  std::vector<int64_t> index(rank, 0);
  for (int64_t first = 0; first < length; first += kLine) {
    const int64_t count = std::min(kLine, length - first);
    int64_t torch = first * torch_stride[last];
    int64_t arena = first;
    for (int64_t lines = p.size() / length; lines > 0; --lines) {
      for (int64_t i = 0; i < count; ++i) visit(torch + i * torch_stride[last], arena + i);
      for (size_t d = rank; d-- > 0;) {  // increment the row-major index
        const int64_t step = ++index[d] < shape[d] ? 1 : 1 - std::exchange(index[d], 0);
        torch += step * torch_stride[d];
        arena += step * arena_stride[p.to_torch[d]];
        if (step > 0) break;
      }
    }
  }
}

/// Calls visit(node, parameter, offset) for each parameter of the frozen layers if `frozen`, and otherwise for each of
/// the other layers. Skips pretrained layers, whose values come from their own files.
template <class Visit>
void each_parameter(const Network& network, bool frozen, Visit visit) {
  for (const Network::Node& node : network.nodes())
    if (node.spec.frozen == frozen && !node.spec.values)
      for (size_t i = 0; i < node.parameters.size(); ++i)
        visit(node, node.parameters[i], static_cast<size_t>(node.offsets[i]));
}

std::vector<TorchArray> export_arrays(const Network& network, bool frozen, std::span<const float> weights,
                                      std::span<const float> state) {
  std::vector<TorchArray> arrays;
  each_parameter(network, frozen, [&](const Network::Node& node, const Parameter& p, size_t offset) {
    const float* from = (p.trained() ? weights : state).data() + offset;
    TorchArray array{node.name_of(p), shape_in_file(p), std::vector<float>(p.size())};
    each_element(p, [&](size_t torch, size_t arena) { array.values[torch] = from[arena]; });
    arrays.push_back(std::move(array));
  });
  return arrays;
}

/// Reads the frozen or the other parameters from `file` into `weights` (if trained) and `state`, in agon's layout.
void import_arrays(const Network& network, bool frozen, const SafetensorsFile& file, const std::string& prefix,
                   std::span<float> weights, std::span<float> state) {
  each_parameter(network, frozen, [&](const Network::Node& node, const Parameter& p, size_t offset) {
    const SafeTensor& tensor = file.at(prefix + node.name_of(p));
    const std::vector<float> values = tensor.floats();
    file.at(tensor.name, values.empty() ? "F32" : tensor.dtype, shape_in_file(p));  // checks dtype and shape
    float* to = (p.trained() ? weights : state).data() + offset;
    each_element(p, [&](size_t torch, size_t arena) { to[arena] = values[torch]; });
  });
}

}  // namespace

std::vector<int64_t> torch_shape(const Parameter& parameter) {
  std::vector<int64_t> shape;
  for (const int dimension : parameter.to_torch) shape.push_back(parameter.dims[dimension]);
  return shape;
}

std::vector<TorchArray> to_torch(const Network& network, std::span<const float> weights, std::span<const float> state) {
  return export_arrays(network, /*frozen=*/false, weights, state);
}

std::vector<TorchArray> frozen_to_torch(const Network& network) {
  return export_arrays(network, /*frozen=*/true, {}, network.frozen_values());
}

void from_torch(const Network& network, const SafetensorsFile& file, std::vector<float>& weights,
                std::vector<float>& state, const std::string& prefix) {
  weights.assign(network.parameters(), 0.f);
  state.assign(network.state(), 0.f);
  import_arrays(network, /*frozen=*/false, file, prefix, weights, state);
}

std::vector<float> frozen_from_torch(const Network& network, const SafetensorsFile& file) {
  std::vector<float> values(network.frozen());
  import_arrays(network, /*frozen=*/true, file, "", {}, values);
  return values;
}

void load_pretrained_values(const Network& network, std::span<float> frozen) {
  for (const Network::Node& node : network.nodes()) {
    if (!node.spec.values) continue;
    const std::vector<std::vector<float>> arrays = node.spec.values();
    for (size_t i = 0; i < node.parameters.size(); ++i) {
      const Parameter& p = node.parameters[i];
      const std::vector<float>& array = arrays.at(i);
      if (std::ssize(array) != p.size() || !std::ranges::all_of(array, [](float v) { return std::isfinite(v); }))
        fail(ErrorCode::kData, "{}: expected {} finite values as its {}; the model's file is corrupt", node.spec.where,
             p.size(), p.name);
      each_element(p, [&](size_t torch, size_t arena) { frozen[node.offsets[i] + arena] = array[torch]; });
    }
  }
}

}  // namespace agon
