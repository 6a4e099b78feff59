// Runs a trained model without a World. See docs/how-to/export.md.
#pragma once

#include "engine/autograd/model.h"

namespace agon {

/// Loads the network and the weights in a file of Model::save() or of a run. The model is in evaluation mode, gives no
/// gradients, and frees its memory with its last copy. It takes values from from_host() and from other loaded models on
/// the same `device`, in this thread. Throws Error(kData) if the file is corrupt or of another kind, names a pretrained
/// model, or describes a network that needs more memory or work than its size justifies.
Model load_model(const std::shared_ptr<Device>& device, const std::string& path);

/// Returns `values` as a constant [batch, shape] for the models that load_model() has put on `device`. Images with
/// several channels need a `format`. Throws Error(kUsage) if the number of values differs.
Value from_host(const std::shared_ptr<Device>& device, int64_t batch, const Shape& shape,
                const std::vector<float>& values, std::optional<MemoryFormat> format = {});

}  // namespace agon
