#pragma once

#include <optional>

#include "algorithms/metrics/extractor.h"
#include "algorithms/train/initial_weights.h"
#include "algorithms/train/observer.h"
#include "algorithms/train/run_evaluator.h"
#include "algorithms/train/sample_writer.h"

namespace agon {

/// Holds what a run has produced so far. It is complete on rank 0 only.
struct RunResult {
  Summary summary;
  std::vector<MixtureComponent> generator;     ///< The generator or mixture; empty if this rank has none.
  std::vector<Program::TrainedModel> results;  ///< Program::results().
};

/// Makes the samples, the scores and the models of a run. Unless stated otherwise, the methods are collective.
class RunOutputs {
 public:
  /// The arguments must outlive this object.
  RunOutputs(TrainContext& context, Program& program, const DataSource& data, const Observers& observers);

  /// Sets the folder for a newly trained feature extractor, and the callback for its progress. Not collective.
  void set_extractor_output(const std::string& folder, const ExtractorCallback& callback);
  /// Implements Trainer::open_input_files(). Not collective.
  void check_inputs(bool resumes);
  /// Gives the models of a new run their initial weights.
  void initialize();
  /// Prepares the first iteration of a new, resumed or rejoined run.
  void begin();
  /// Scores the models, and tells the observers.
  void evaluate(double seconds_training);
  /// Passes samples to the observers.
  void write_samples();
  /// Returns the models and their summary, without times and events. Throws Diverged if a weight is not finite.
  RunResult gather();
  /// Sends rank 0's models to the sites.
  void broadcast(RunResult& result);
  /// Checks the models of a finished run for collapse and divergence, and adds the findings to its summary.
  void diagnose(RunResult& result);
  /// Returns the models of `result` for the observers, and moves its weights out. Rank 0 only, or after broadcast().
  TrainedModels models(RunResult& result);
  /// Implements Trainer::generator().
  Generator generator();

  /// Adds this object's state to the trainer's state in a checkpoint. Not collective.
  void save_state(nlohmann::json& state) const;
  /// Restores what save_state() has written. Not collective. Throws InvalidState.
  void load_state(const UntrustedJson& state);

 private:
  /// Holds what only a program with Program::generator_models() has.
  struct OfGenerator {
    OfGenerator(TrainContext& context, Program& program, const DataSource& data, const Observers& observers)
        : output(context, program, data),
          evaluator(context.settings(), data, context, program, output, observers),
          samples(context, data, output, observers) {}

    OutputGenerator output;
    RunEvaluator evaluator;
    SampleWriter samples;
  };

  /// Returns whether there is a generator that rank 0 may have.
  bool can_fetch_generator() const { return generator_ && !is_generator_kept_at_sites(context_); }
  /// Passes the result of Program::samples() to the observers.
  void write_own_samples(const Program::HostSamples& samples) const;
  void record_progress(Generator& generator, int64_t iteration) const;

  TrainContext& context_;
  Program& program_;
  const Observers& observers_;
  PretrainedWeights pretrained_;
  std::optional<OfGenerator> generator_;
};

}  // namespace agon
