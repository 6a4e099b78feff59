// A model's weights on the host.
#pragma once

#include <vector>

namespace agon {

/// Holds a host copy of one replica of a model, usually a generator.
struct GeneratorWeights {
  std::vector<float> weights;  ///< [Network::parameters()]
  std::vector<float> state;    ///< [Network::state()], buffers such as BatchNorm running statistics

  /// Returns false if a value is NaN or infinite.
  bool is_finite() const;
};

}  // namespace agon
