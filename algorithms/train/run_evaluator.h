#pragma once

#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/metrics/evaluation.h"
#include "datasets/dataset.h"
#include "engine/nn/generator.h"

namespace agon {

class Observer;

/// What a run has made so far, to be scored, drawn and saved: its (first) generator or, of a population's mixtures, the
/// one that was ranked first. The server's process shows it; the others lend their generators, so that all of them call
/// made(), evaluate() and draw().
class RunEvaluator {
 public:
  RunEvaluator(const Settings& settings, const DataSource& data, TrainContext& context, const Algorithm& algorithm);

  std::vector<GeneratorShare> made();
  /// Ready to make samples. At the server alone.
  const Generator& show(std::vector<GeneratorShare> made);

  /// Scores of the algorithm's generators, or of its mixtures. Nothing in other processes than the server's. Observers
  /// hear of a generator that is better than all before, by training data.
  std::optional<Scores> evaluate(const std::vector<std::shared_ptr<Observer>>& observers);
  /// Images of the progress, or points: the same noise each time, a row per class.
  void draw(const std::vector<std::shared_ptr<Observer>>& observers);

  /// Made at the first call, which may train a feature extractor. Its file goes to `extractor_folder` if there is no
  /// cache.
  Evaluator& evaluator();
  std::string extractor_folder;
  ExtractorWatch extractor_watch;
  int64_t ranked_first = -1;  ///< whose mixture; -1: not known yet
  /// The best generator of the run: how good it is, as Scores::selection_metric() tells, and {"iteration", "scores"},
  /// on held-out data and samples that did not choose it.
  struct Best {
    std::pair<double, double> selection_metric;
    std::shared_ptr<const nlohmann::json> record;
  };
  std::optional<Best> best;

 private:
  /// With batch-norm statistics of its own samples; in other processes than the server's, as it is.
  GeneratorWeights measured(GeneratorWeights weights);

  const Settings& settings_;
  const DataSource& data_;
  TrainContext& context_;
  const Algorithm& algorithm_;
  std::optional<Generator> exhibit_;  // at the server
  std::unique_ptr<Evaluator> evaluator_;
};

}  // namespace agon
