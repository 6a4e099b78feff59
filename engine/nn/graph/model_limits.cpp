#include "engine/nn/graph/model_limits.h"

#include <algorithm>

#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/executor.h"

namespace agon {
namespace {

constexpr double kMiB = 1 << 20;

/// Returns an upper bound on the floats that a kernel keeps beside one sample's input and output.
double workspace_floats(const Network::Node& node) {
  const auto floats = [](auto... sizes) { return (static_cast<double>(sizes) * ...); };
  const Shape& in = node.in;
  const Shape& out = node.out;
  const std::optional<LayerGeometry>& geometry = node.traits.geometry;
  // Pooling stores no patches. They are counted anyway, so that its time is bounded like that of a convolution.
  if (const int64_t window = node.traits.window; window > 0) return floats(out.size(), window, window);
  if (!geometry) {
    if (in.channels != out.channels) return 0;
    // The layer may be a resize, which works on one axis at a time and stores the intermediate image.
    return std::max(floats(out.height, in.width, in.channels), floats(in.height, out.width, in.channels));
  }
  // A convolution may store its im2col patches or a padded copy of its input.
  const Size2d& kernel = geometry->kernel;
  const Size2d& pad = geometry->pad;
  const double patches = geometry->kind == LayerGeometry::Kind::kConvTranspose
                             ? floats(in.height, in.width, out.channels, kernel.height, kernel.width)
                             : floats(out.height, out.width, in.channels, kernel.height, kernel.width);
  return std::max(patches, floats(in.height + 2 * pad.height, in.width + 2 * pad.width, in.channels));
}

/// Returns the floats of one sample's inputs and activations.
double activation_floats(const Network& network, bool backward) {
  auto floats = static_cast<double>(PassLayout(network, /*batch=*/1, /*groups=*/1, backward).activations);
  for (size_t i = 0; i < network.inputs(); ++i) floats += static_cast<double>(network.input(i).size());
  return floats;
}

/// Returns the work of a forward pass over one sample, as the number of floats that could be copied in its time.
double work_of(const std::shared_ptr<const Network>& network) {
  constexpr double kFlopsPerFloat = 64;    // FLOPs that count as much as copying one float
  constexpr double kFloatsPerLayer = 1e4;  // fixed overhead of a layer
  double work = count_flops(network).forward / kFlopsPerFloat + static_cast<double>(network->frozen());
  for (const Network::Node& node : network->nodes())
    work += kFloatsPerLayer + static_cast<double>(node.in.size() + node.out.size()) + workspace_floats(node);
  return work;
}

}  // namespace

void check_activations(const Network& network, int64_t file_bytes) {
  double floats = activation_floats(network, /*backward=*/true);  // A latent projection backpropagates.
  for (const Network::Node& node : network.nodes()) floats = std::max(floats, workspace_floats(node));
  const double bytes = floats * sizeof(float);
  if (const double limit = std::min(256 * (kMiB + static_cast<double>(file_bytes)), 4096 * kMiB); bytes > limit)
    fail(ErrorCode::kData,
         "expected the {} to need at most {:.0f} MiB for one sample, as its weights have {:.1f} MiB, but it needs "
         "{:.0f} MiB; use another model, or smaller images",
         network.name(), limit / kMiB, static_cast<double>(file_bytes) / kMiB, bytes / kMiB);
}

int64_t check_untrusted(const std::shared_ptr<const Network>& network, const SafetensorsFile& file, int64_t copies) {
  int64_t bytes = 0;
  for (const SafeTensor& tensor : file.tensors()) bytes += static_cast<int64_t>(tensor.bytes);
  const int64_t stored = bytes / static_cast<int64_t>(sizeof(float));
  if (const int64_t declared = network->parameters() + network->state() + network->frozen(); declared > stored)
    fail(ErrorCode::kData, "expected {} weights for the layers of the {}, but the file holds only {}", declared,
         network->name(), stored);
  check_activations(*network, bytes);
  // The allowed work, in the unit of work_of(), grows with the size of the file.
  const double budget = 64 * kMiB + 1024 * static_cast<double>(bytes);
  if (const double work = static_cast<double>(copies) * work_of(network); work > budget)
    fail(ErrorCode::kData,
         "the {} takes {:.1f} times the work that is plausible for {:.1f} MiB of weights; use another model",
         network->name(), work / budget, static_cast<double>(bytes) / kMiB);
  return stored;
}

void check_resized(const Network& network) {
  const auto weights = static_cast<double>(network.parameters() + network.state() + network.frozen());
  double inputs = 0;
  for (size_t i = 0; i < network.inputs(); ++i) inputs += static_cast<double>(network.input(i).size());
  // Larger models may use more memory per input value. For example, 8x super-resolution with 64 channels needs 2,700
  // floats per input value, and has many weights.
  const double floats_per_input = std::clamp(weights / 16, 64.0, 4096.0);
  const double limit = 256 * kMiB + floats_per_input * inputs * sizeof(float);
  if (const double bytes = activation_floats(network, /*backward=*/false) * sizeof(float); bytes > limit)
    fail(ErrorCode::kData,
         "expected a model with {} weights to need at most {:.0f} MiB for it, but it needs {:.0f} MiB", weights,
         limit / kMiB, bytes / kMiB);
}

int64_t affordable_batch(const Network& network, int64_t wanted) {
  const double samples = 512 * kMiB / sizeof(float) / activation_floats(network, /*backward=*/false);
  return std::max<int64_t>(1, std::min(static_cast<int64_t>(samples), wanted));
}

}  // namespace agon
