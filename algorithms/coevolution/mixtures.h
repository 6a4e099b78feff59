#pragma once

#include <array>
#include <functional>
#include <map>
#include <optional>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/coevolution/lipizzaner_options.h"
#include "algorithms/core/context.h"
#include "algorithms/metrics/evaluation.h"

namespace agon {

/// The results of Lipizzaner's cells: each cell has a mixture of its neighborhood's generators, whose weights a (1+1)
/// evolution strategy finds (Schmiedlechner et al. 2018, section 3).
class Mixtures {
 public:
  /// `generators` has a replica for each cell here; it must outlive this.
  Mixtures(TrainContext& context, const LipizzanerOptions& options, const BatchedModel& generators);

  /// Sets the evaluator that compares mixtures. Without one that calibration_momentum(), the mixtures' weights do not
  /// change.
  void set_evaluator(Evaluator& evaluator);
  /// Makes one child of every cell's mixture, and keeps the better of the two. `draws` are the random numbers of the
  /// r-th cell here; samples are keyed by `tick`. Called in all processes.
  void evolve(uint64_t tick, const std::function<HostRandom(int64_t r)>& draws);
  /// The mixture of each living cell; its members are indices into the list of living cells.
  std::vector<GeneratorMixture> all() const;

 private:
  using Weights = std::array<double, 5>;  // of a neighborhood

  nlohmann::json save() const;
  void restore(const nlohmann::json& saved);
  GeneratorMixture of(int64_t cell) const;
  Weights evolved(const GeneratorMixture& parent, const std::vector<float>& samples, HostRandom random) const;

  const World& world_;
  const GanConfig& gan_;
  const LipizzanerOptions& options_;
  const BatchedModel& generators_;
  std::optional<Generator> exhibit_;  // where there are cells
  Evaluator* evaluator_ = nullptr;
  std::map<int64_t, GeneratorMixture> of_cells_;
};

}  // namespace agon
