// Runs a trained model without a World. See docs/how-to/export.md.
#pragma once

#include "engine/autograd/model.h"

namespace agon {

/// Loads a model from a file that Model::save() or a training run has written. The model is in evaluation mode and
/// computes no gradients. Its inputs must come from from_host() or from other loaded models, on the same `device` and
/// in this thread. Throws Error(kData) if the file is corrupt or no model file, refers to a pretrained model, or
/// describes a network that needs implausibly much memory or work for the file's size.
Model load_model(const std::shared_ptr<Device>& device, const std::string& path);

/// Returns `values` as a constant [batch, shape] for the models that load_model() has put on `device`. Images with
/// several channels need a `format`. Throws Error(kUsage) if the number of values differs.
Value from_host(const std::shared_ptr<Device>& device, int64_t batch, const Shape& shape,
                const std::vector<float>& values, std::optional<MemoryFormat> format = {});

}  // namespace agon
