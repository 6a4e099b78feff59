#pragma once

#include "engine/nn/graph/layer_spec.h"

namespace agon {

/// Returns the spec of a registered layer that is a part of `whole`. The names of its parameters begin with `module`.
inline LayerSpec part_of(const LayerSpec& whole, const char* type, std::map<std::string, double> numbers = {},
                         const std::string& module = "") {
  LayerSpec part(type, std::move(numbers), whole.where);
  part.prefix = whole.prefix + module;
  part.frozen = whole.frozen;
  return part;
}

}  // namespace agon
