#pragma once

#include <array>
#include <functional>
#include <map>
#include <optional>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/coevolution/lipizzaner_options.h"
#include "algorithms/core/algorithm.h"
#include "algorithms/metrics/train_distance.h"
#include "engine/distributed/local_replicas.h"
#include "engine/io/untrusted_json.h"

namespace agon {

/// Holds Lipizzaner's result: for each cell, a mixture of its neighborhood's generators, with weights optimized by a
/// (1+1) evolution strategy (Schmiedlechner et al. 2018, section 3).
class Mixtures {
 public:
  /// Registers the mixtures as state. `generators` has one replica per local cell, and must outlive this object.
  Mixtures(TrainContext& context, const LipizzanerOptions& options, const Model& generators);

  /// Sets the distance that compares mixtures. Without one, the mixture weights stay constant.
  void set_distance(TrainDistance& distance) { distance_ = &distance; }
  /// Mutates every cell's mixture once, and keeps the better of parent and child. `draws(r)` returns the random stream
  /// of local cell r; samples are keyed by `tick`. Collective.
  void evolve(uint64_t tick, const std::function<HostRandom(int64_t r)>& draws);
  /// Returns the mixture of each alive cell; members are indices into the list of alive cells.
  std::vector<GeneratorMixture> all() const;

 private:
  using Weights = std::array<double, 5>;  // one per neighborhood member

  nlohmann::json save() const;
  void restore(const UntrustedJson& saved);
  GeneratorMixture mixture_of(int64_t cell) const;
  Weights evolved(const GeneratorMixture& parent, const std::vector<float>& samples, HostRandom random) const;

  const World& world_;
  const GanConfig& gan_;
  const LipizzanerOptions& options_;
  const LocalReplicas generators_;
  std::optional<Generator> sampler_;  // empty in a process without cells
  TrainDistance* distance_ = nullptr;
  std::map<int64_t, GeneratorMixture> by_cell_;
};

}  // namespace agon
