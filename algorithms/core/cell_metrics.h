#pragma once

#include <cstdint>
#include <optional>
#include <vector>

namespace agon {

/// Holds the state of one cell of a coevolutionary grid (Lipizzaner) after an epoch. A value is absent if it is not
/// finite or the screening has dropped it; the losses are also absent if the cell has just joined.
struct CellMetrics {
  int64_t cell = 0;                                   ///< the worker
  std::optional<double> loss_generator;               ///< fitness: mean loss against the neighborhood's discriminators
  std::optional<double> loss_discriminator;           ///< fitness: mean loss against the neighborhood's generators
  std::optional<double> learning_rate_generator;      ///< after mutation
  std::optional<double> learning_rate_discriminator;  ///< after mutation
  std::vector<int64_t> mixture_members;               ///< cells whose generators are in this cell's mixture
  std::vector<double> mixture_weights;                ///< one per member
};

}  // namespace agon
