#pragma once

#include <atomic>
#include <memory>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/metrics/evaluation.h"
#include "algorithms/train/faults.h"
#include "algorithms/train/resolve_settings.h"
#include "datasets/dataset.h"
#include "engine/comm/communicator.h"
#include "engine/config/settings.h"

namespace agon {

/// One log step.
struct LogRecord {
  int64_t iteration = 0, iterations = 0;
  double seconds_training = 0;       ///< without set-up, evaluation and checkpoints
  double iterations_per_second = 0;  ///< since the last log step
  double seconds_left = 0;
  double seconds_simulated = 0;  ///< on the machines and links of the keys network.*
  StateRegistry::Losses losses;
  std::optional<DpSgd::Spent> privacy = {};  ///< if the run is private
};

/// How a run ended; what summary.json holds.
struct Summary {
  int64_t iterations = 0;
  double seconds_training = 0, iterations_per_second = 0;
  double seconds_evaluating =
      0;  ///< apart from training: samples, scores, and the feature extractor's training where it is new
  double seconds_simulated = 0;
  int64_t workers = 0;
  int64_t generator_parameters = 0, embedding_parameters = 0, discriminator_parameters = 0;
  CommStats comm_stats;
  int64_t first_exchange = 0;  ///< the iteration in which workers will first send something; 0: they have, or never do
  std::optional<Scores> scores;                       ///< of the last evaluation
  std::shared_ptr<const nlohmann::json> scores_json;  ///< the same, or of one before the run was resumed
  std::shared_ptr<const nlohmann::json> best;  ///< {"iteration", "scores"} of the best generator; null without scores
  std::string weights_hash;
  std::string device;
  std::vector<Event> events;
  std::optional<DpSgd::Spent> privacy;  ///< if the run is private
  bool interrupted = false;

  nlohmann::json to_json() const;
};

class Trainer;

/// Watches a run: a run folder writes it down, a progress bar shows it.
class Observer {
 public:
  virtual ~Observer() = default;
  virtual void started(const Trainer&) {}
  virtual void logged(const LogRecord&) {}
  virtual void evaluated(int64_t iteration, double seconds_training, const Scores&) {
    (void)iteration, (void)seconds_training;
  }
  /// The latest evaluation has found the best generator (or mixture) so far, judged by training data.
  virtual void improved(const Generator&) {}
  /// Images U8 [count, H, W, C] of the generator's progress, same noise each time, one row per class if conditional.
  /// Not called for other channels than 1 (gray) or 3.
  virtual void sampled(int64_t iteration, const std::vector<uint8_t>& images, const Shape& shape, int64_t columns) {
    (void)iteration, (void)images, (void)shape, (void)columns;
  }
  /// Generated points [count, 2] in place of images (ring, grid).
  virtual void sampled_points(int64_t iteration, const std::vector<float>& points) { (void)iteration, (void)points; }
  /// A checkpoint will be written: what happened before it must not be lost if the checkpoint is not. Called again if
  /// it could not be: who knows why throws a better Error.
  virtual void saving() {}
  /// What the run has made up to the checkpoint that was just written, as if it had been interrupted there.
  virtual void checkpointed(const Summary&, const Generator&) {}
  virtual void happened(const Event&) {}
  virtual void finished(const Summary&, const Generator&) {}
};

/// Runs an algorithm from the first iteration (or a checkpoint) to the last, with logs, scores, images, checkpoints
/// and faults.
class Trainer {
 public:
  /// Builds everything and checks that it fits together, before anything runs. Throws Error(kUsage) or Error(kData).
  /// The run is shared with the other `processes`.
  Trainer(const Settings& settings, const DataSource& data, std::shared_ptr<Communicator> processes = communicator());
  ~Trainer();

  /// Where checkpoints go; none are written without.
  void set_checkpoint_folder(const std::string& folder);
  /// Goes back to the newest good checkpoint in the folder. False if there is none. Throws Error(kData) for one of
  /// another network or algorithm.
  bool resume();
  /// Goes back to this checkpoint. Throws Error(kData), too, when it is damaged.
  void resume_from(const std::string& checkpoint);

  /// Takes part from this iteration on, which the others of the run have reached.
  void come_back_at(int64_t iteration);

  /// Opens the files that eval.extractor, if the run will be scored, and generator.init_from name, unless the run
  /// `resumes`: so a wrong file is found before there is a run. Without this call, they are opened when they are
  /// needed.
  void open_named_files(bool resumes);
  /// `watch` is called while a feature extractor is trained, if the first evaluation needs a new one.
  void watch_extractor(ExtractorWatch watch);
  void observe(std::shared_ptr<Observer> observer);
  /// `progress` changes with each iteration, and is negative while a checkpoint is written, here or by a process that
  /// this one waits for.
  void show_progress(std::atomic<int64_t>& progress);
  /// Trains until the last iteration, or until `stop` is set: then the present iteration ends, a checkpoint is written
  /// and summary.interrupted is true. Throws Error(kRun) when a loss or a weight is no longer a number.
  Summary run(const std::atomic<bool>& stop);
  Summary run() {
    const std::atomic<bool> never{false};
    return run(never);
  }

  const Settings& settings() const;
  const DataSource& data() const;
  Algorithm& algorithm();
  TrainContext& context();
  const TrainContext& context() const;
  int64_t iteration() const;
  double seconds_simulated() const;
  Generator generator() const;  ///< the (first) generator as it is now

 private:
  struct Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace agon
