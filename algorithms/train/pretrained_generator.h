#pragma once

#include <optional>
#include <string>

#include "algorithms/core/context.h"
#include "engine/nn/generator.h"

namespace agon {

/// Initializes a run's generators from the file that generator.init_from names. Does nothing if that key is empty.
class PretrainedGenerator {
 public:
  /// Reads the key, but not yet the file. `context` must outlive this object.
  explicit PretrainedGenerator(TrainContext& context);

  /// Reads the file on rank 0, at most once. Throws Error(kData) if it is missing or holds another architecture.
  void load();
  /// Broadcasts the weights and copies them into every generator replica. Collective: every rank must call it.
  void apply();

 private:
  TrainContext& context_;
  const std::string path_;
  std::optional<GeneratorWeights> weights_;  ///< On rank 0, after load().
};

}  // namespace agon
