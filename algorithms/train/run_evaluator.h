#pragma once

#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/core/program.h"
#include "algorithms/metrics/diagnosis.h"
#include "algorithms/metrics/evaluation.h"
#include "algorithms/train/observer.h"
#include "algorithms/train/output_generator.h"
#include "algorithms/train/stopwatch.h"
#include "datasets/dataset.h"

namespace agon {

/// Evaluates a run's generators during training and keeps track of the best one.
class RunEvaluator {
 public:
  /// Creates the evaluator of a run, without loading a feature extractor. The arguments must outlive it.
  RunEvaluator(const Settings& settings, const DataSource& data, TrainContext& context, Program& program,
               OutputGenerator& output, const Observers& observers);

  /// Sets the folder for a newly trained feature extractor, used if no cache folder is writable.
  void set_extractor_folder(const std::string& folder) { extractor_folder_ = folder; }
  /// Sets the function that receives progress while a feature extractor is trained.
  void set_extractor_callback(ExtractorCallback callback) { extractor_callback_ = std::move(callback); }

  /// Checks that the run can be evaluated, and loads eval.extractor if it names a file. Throws Error otherwise.
  void open_input_files();
  /// Gives the program a TrainDistance if it needs one.
  void attach_to_program();

  /// Scores the algorithm's generators, or its mixtures, and calls Observer::on_best_generator() and on_evaluate() on
  /// rank 0. Collective: every rank must call it.
  void evaluate(double seconds_training);

  /// Checks the final generator, given as its mixture `components`, and its teacher for collapse and divergence.
  /// Returns an explanation with advice, which is empty if nothing is wrong or the run was too short to tell. Only rank
  /// 0 can detect divergence. Collective: every rank must call it, with sites after OutputGenerator::broadcast().
  Diagnosis diagnose_collapse(const std::vector<MixtureComponent>& components) const;

  /// Copies the latest scores, the best generator's record and the evaluation time into `summary`.
  void add_to(Summary& summary) const;
  /// Adds this object's state to the trainer's state in a checkpoint.
  void save_state(nlohmann::json& state) const;
  /// Restores what save_state() has written. Only rank 0 has scores. Throws InvalidState.
  void load_state(const UntrustedJson& state);

 private:
  /// Ranks generators, see Scores::selection_metric(). Higher is better.
  using Metric = std::pair<double, double>;

  /// Holds the result of one evaluation, on rank 0.
  struct Evaluation {
    Scores scores;                         ///< Means over the generators or mixtures.
    std::optional<Metric> metric;          ///< Selection metric of the winner; empty without scores.
    std::vector<MixtureComponent> winner;  ///< Best generator or mixture of this evaluation.
  };
  /// Describes the best generator of the run.
  struct Best {
    Metric metric;                                 ///< Measured on the training data.
    std::shared_ptr<const nlohmann::json> record;  ///< {"iteration", "scores"}, on held-out data with fresh samples.
  };

  /// Returns the Evaluator. The first call creates it, which may train a feature extractor.
  Evaluator& evaluator();
  Evaluation evaluate_generators();
  Evaluation evaluate_mixtures(const std::vector<GeneratorMixture>& mixtures);
  /// Makes the winner of `evaluation` the best generator if it beats the previous one.
  void update_best(Evaluation& evaluation);
  /// Returns a diagnosis if the last Frechet distance is far above the best one of the run.
  std::optional<Diagnosis> diagnose_divergence() const;

  const Settings& settings_;
  const DataSource& data_;
  TrainContext& context_;
  Program& program_;
  OutputGenerator& output_;
  const Observers& observers_;
  std::string extractor_folder_;
  ExtractorCallback extractor_callback_;
  std::unique_ptr<Evaluator> evaluator_;
  Stopwatch time_;
  std::optional<Scores> scores_;                       ///< See Summary::scores.
  std::shared_ptr<const nlohmann::json> scores_json_;  ///< See Summary::scores_json.
  std::optional<Best> best_;
};

}  // namespace agon
