#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <vector>

#include "algorithms/core/program.h"
#include "algorithms/generator/generator.h"
#include "algorithms/train/program_networks.h"
#include "datasets/warnings.h"

namespace agon {

/// Assembles the generator that a run evaluates, samples and saves: the program's first generator or, if the
/// program has mixtures, the top-ranked mixture. Rank 0 gathers the weights and holds a model for inference.
class OutputGenerator {
 public:
  /// Allocates the inference model on rank 0. `program` and `data` must outlive this object.
  OutputGenerator(TrainContext& context, const Program& program, const DataSource& data);

  /// Describes the run's generator, without a provenance. Its conditions are those of the held-out data, if any.
  SamplingSpec spec() const;

  /// Returns the algorithm's generator `index` with recalibrated BatchNorm statistics, on rank 0.
  /// Collective: every rank must call it.
  GeneratorWeights fetch(int64_t index);
  /// Returns the components of the output on rank 0. Collective: every rank must call it. If the algorithm has
  /// mixtures, rank 0 also passes the generator of each worker to `visit`.
  std::vector<MixtureComponent> gather(const std::function<void(int64_t worker, Generator&)>& visit = {});
  /// Works like gather(), for a caller that already has the `first` of Program::generator_weights().
  std::vector<MixtureComponent> gather_with_first(const GeneratorWeights& first);

  /// Sends rank 0's `components`, the results of the add-ons and the inherited warnings to the other ranks, which may
  /// then call load(). If the generator is kept at the sites, each gets its own instead. Collective: every rank must
  /// call it. Throws Error(kData) if they do not fit the generator.
  void broadcast(std::vector<MixtureComponent>& components);

  /// Loads `components` and the add-ons into the inference model and returns it. Rank 0 only, or after broadcast().
  Generator& load(std::vector<MixtureComponent> components);
  /// Gives `generator` the provenance(), and the part of the data that has reached it so far. load() does so too.
  void describe_data(Generator& generator) const;
  /// Returns SamplingSpec::provenance, which does not change during a run.
  std::string provenance() const;
  /// Returns the inference model with the weights that were last loaded. Rank 0 only.
  Generator& model() { return *model_; }

  /// Returns the worker that holds the top-ranked mixture, or -1 before the first ranking.
  int64_t top_mixture() const { return top_mixture_; }
  /// Makes the mixture that `holder` holds the output.
  void set_top_mixture(int64_t holder) { top_mixture_ = holder; }

  /// Returns the warnings about the data of generator.init_from, which provenance() includes.
  const WarningKinds& inherited_warnings() const { return inherited_warnings_; }
  /// Replaces inherited_warnings().
  void set_inherited_warnings(const WarningKinds& kinds) { inherited_warnings_ = kinds; }

 private:
  /// Returns `weights` with the statistics for inference on rank 0, and unchanged elsewhere.
  GeneratorWeights calibrated(GeneratorWeights weights);
  /// Returns the generator of this process's first worker, or nothing without one. Collective, for the server's models.
  std::vector<MixtureComponent> own_generator() const;
  /// Implements broadcast() for the `components`.
  void broadcast_mixture(std::vector<MixtureComponent>& components) const;

  TrainContext& context_;
  const Program& program_;
  const DataSource& data_;
  std::optional<Generator> model_;  ///< On rank 0.
  WarningKinds inherited_warnings_;
  int64_t top_mixture_ = -1;
};

}  // namespace agon
