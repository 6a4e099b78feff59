#pragma once

#include <memory>

#include "algorithms/metrics/extractor.h"
#include "algorithms/train/observer.h"

namespace agon {

/// Holds what a run has produced so far. It is complete on rank 0 only.
struct RunResult {
  Summary summary;
  std::vector<MixtureComponent> generator;        ///< The generator or mixture of a built-in algorithm.
  std::vector<Program::TrainedModel> of_program;  ///< Program::results().
};

/// Makes the samples, the scores and the models of a run, which differ between a built-in algorithm and a Program.
/// Unless stated otherwise, the methods are collective.
class RunOutputs {
 public:
  virtual ~RunOutputs() = default;

  /// Sets the folder for a newly trained feature extractor, and the callback for its progress. Not collective.
  virtual void set_extractor_output(const std::string& /*folder*/, const ExtractorCallback& /*callback*/) {}
  /// Implements Trainer::open_input_files(). Not collective.
  virtual void check_inputs(bool resumes) = 0;
  /// Gives the models of a new run their initial weights.
  virtual void initialize() {}
  /// Prepares the first iteration of a new, resumed or rejoined run.
  virtual void begin() {}
  /// Scores the models, and tells the observers.
  virtual void evaluate(double /*seconds_training*/) {}
  /// Passes samples to the observers.
  virtual void write_samples() = 0;
  /// Returns the models and their summary, without times and events. Throws Diverged if a weight is not finite.
  virtual RunResult gather() = 0;
  /// Sends rank 0's models to the sites.
  virtual void broadcast(RunResult& result) = 0;
  /// Checks the models of a finished run for collapse and divergence, and adds the findings to its summary.
  virtual void diagnose(RunResult& /*result*/) {}
  /// Returns the models of `result` for the observers, and moves its weights out. Rank 0 only, or after broadcast().
  virtual TrainedModels models(RunResult& result) = 0;
  /// Implements Trainer::generator().
  virtual Generator generator() = 0;

  /// Adds this object's state to the trainer's state in a checkpoint. Not collective.
  virtual void save_state(nlohmann::json& state) const = 0;
  /// Restores what save_state() has written. Not collective. Throws InvalidState.
  virtual void load_state(const UntrustedJson& /*state*/) {}
};

/// Returns the outputs of a run. The arguments must outlive them.
std::unique_ptr<RunOutputs> make_outputs(TrainContext& context, Algorithm& algorithm, const DataSource& data,
                                         const Observers& observers);

}  // namespace agon
