// The training loop.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>

#include "algorithms/core/options.h"
#include "algorithms/core/program.h"
#include "algorithms/generator/generator.h"
#include "algorithms/presets/resolve_settings.h"
#include "algorithms/train/observer.h"
#include "datasets/dataset.h"
#include "engine/comm/communicator.h"
#include "engine/config/settings.h"

namespace agon {

struct ExtractorProgress;

/// Runs the Program that the settings name, and handles logging, evaluation, samples, checkpoints and
/// worker failures.
///
///   Trainer trainer(resolve_settings(toml, "my_trainer", {}), {.train = dataset});
///   trainer.add_observer(std::make_shared<MyObserver>());
///   const Summary summary = trainer.fit();
///   trainer.generator().save("generator.safetensors");
///
/// In a distributed run every rank creates a Trainer, and passes it open_communicator(). The constructor, resume(),
/// resume_from(), step(), fit() and generator() are collective.
class Trainer {
 public:
  /// Builds the models and checks that settings, data and ranks agree. Settings that are still "auto" get their values
  /// from the data; see settings(). Throws Error(kUsage) or Error(kData).
  Trainer(const Settings& settings, const DataSource& data,
          const std::shared_ptr<Communicator>& processes = local_communicator());
  ~Trainer();

  /// Adds an observer. Observers are called in the order in which they were added.
  void add_observer(std::shared_ptr<Observer> observer);
  /// Sets the folder for checkpoints. None are written without one.
  void set_checkpoint_folder(const std::string& folder);
  /// Sets the function that receives progress if the first evaluation has to train a feature extractor.
  void set_extractor_callback(std::function<void(const ExtractorProgress&)> callback);
  /// Sets a counter that another thread can poll. It holds the current iteration, or -1 while this rank writes a
  /// checkpoint or waits for one. It must outlive the run.
  void set_progress_counter(std::atomic<int64_t>& counter);
  /// Opens eval.extractor (if the run evaluates) and generator.init_from (unless it `resumes`), so that a bad file is
  /// reported before any output exists. Optional: otherwise they are opened on first use. Also makes a dry run, which
  /// finds mistakes in the program.
  void open_input_files(bool resumes);

  /// Loads the newest intact checkpoint in the checkpoint folder. Returns false if there is no checkpoint.
  /// Throws Error(kData) if all are damaged, or if they belong to another algorithm, network or dataset.
  bool resume();
  /// Loads the checkpoint at this path. Throws Error(kData) if it is damaged or belongs to another run.
  void resume_from(const std::string& checkpoint);
  /// Prepares this rank to rejoin a run in progress, whose other ranks have completed `iteration`.
  void rejoin_at(int64_t iteration);

  /// Runs one iteration, and then the logging, evaluation, samples and checkpoint that are due. Returns false, without
  /// training, if no iteration is left. Call fit() afterwards, which runs the remaining iterations, if any, and ends
  /// the run; the final weights equal those of a single call of fit(). The time between two steps counts as training
  /// time. Handles failures like fit(), so iteration() may change by more or less than 1.
  ///
  ///   while (trainer.step()) fmt::print("{}\n", trainer.iteration());
  ///   const Summary summary = trainer.fit();
  bool step();
  /// Trains until run.iterations, or until `stop` is set on any rank. After a stop, it finishes the current iteration,
  /// writes a checkpoint and sets Summary::interrupted. Throws Error(kRun) if a loss or a weight is NaN or infinite.
  /// If a process fails while NCCL is the transport, the others roll back to the last checkpoint, or to the start. This
  /// replaces algorithm() and context(). Without a checkpoint folder it throws ProcessFailure instead.
  Summary fit(const std::atomic<bool>& stop);
  /// Trains until run.iterations.
  Summary fit();

  /// Returns a copy of the current generator on rank 0: the first one, or the top-ranked mixture. All ranks must
  /// call it; the others get an untrained one. Throws Error(kUsage) if the program names none.
  Generator generator() const;
  /// Returns the number of iterations completed.
  int64_t iteration() const;
  /// Returns the time so far on the simulated machines and links (sim.*), in seconds.
  double seconds_simulated() const;
  /// Returns the run's settings, as TrainContext::settings() does.
  const Settings& settings() const;
  /// Returns the run's data.
  const DataSource& data() const;
  /// Returns the program that algorithm.name selects.
  Program& algorithm();
  /// Returns the program's context, which holds the world and the models.
  TrainContext& context();
  /// Returns the program's context, read-only.
  const TrainContext& context() const;

 private:
  struct Impl;
  /// Begins the run if necessary, and repeats `action` until no process fails meanwhile. Collective.
  void run_despite_failures(const std::function<void()>& action);
  /// Replaces impl_ with one that has the state of the last checkpoint. Collective.
  void roll_back();

  std::unique_ptr<Impl> impl_;
};

}  // namespace agon
