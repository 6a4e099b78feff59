// What a Trainer reports: callbacks, log records and the summary of a run.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <vector>

#include "algorithms/core/program.h"
#include "algorithms/metrics/scores.h"

namespace agon {

class Folder;
class Generator;
class Settings;
class Trainer;
struct Image;

/// Holds the metrics of one logging interval (run.log_every).
struct LogRecord {
  int64_t iteration = 0;                  ///< Iterations completed.
  int64_t iterations = 0;                 ///< run.iterations.
  double seconds_training = 0;            ///< Wall time so far, excluding setup, evaluation and checkpoints.
  double iterations_per_second = 0;       ///< Throughput since the previous record.
  double seconds_left = 0;                ///< Remaining training time at that throughput.
  double seconds_simulated = 0;           ///< Time so far on the simulated machines and links (sim.*).
  std::map<std::string, double> metrics;  ///< Means since the previous record, such as of kGeneratorLoss.
  std::vector<CellMetrics> cells = {};    ///< State of each alive cell; empty except for Lipizzaner.
};

/// Holds the result of a run: the contents of summary.json (docs/reference/run-folder.md).
/// `scores`, `best` and `weights_hash` are meaningful on rank 0 only.
struct Summary {
  int64_t iterations = 0;            ///< Iterations completed.
  int64_t planned_iterations = 0;    ///< run.iterations.
  double seconds_training = 0;       ///< Wall time, excluding setup, evaluation and checkpoints.
  double iterations_per_second = 0;  ///< Mean throughput over seconds_training.
  double seconds_evaluating = 0;     ///< Wall time of evaluations, including the training of a feature extractor.
  double seconds_simulated = 0;      ///< Time on the simulated machines and links (sim.*).
  int64_t workers = 0;               ///< N, including workers that have failed.
  std::map<std::string, int64_t> parameters;  ///< Of one model of each network that trains.
  CommStats comm_stats;                       ///< Bytes, messages and FLOPs of all participants.
  std::vector<int64_t> worker_steps;  ///< [N] optimizer steps of each worker, of the network that took the most.
  std::map<std::string, int64_t> site_steps;          ///< The sum of worker_steps for each site; empty without sites.
  std::vector<int64_t> left_out;                      ///< The workers whose data have not reached the result.
  int64_t min_iterations = 1;                         ///< Program::min_iterations() for one turn.
  std::optional<Scores> scores;                       ///< Latest evaluation by this process.
  std::shared_ptr<const nlohmann::json> scores_json;  ///< Latest evaluation, even if it preceded a resume.
  std::shared_ptr<const nlohmann::json>
      best;                   ///< {"iteration", "scores"} of the best generator; null if not evaluated.
  std::string weights_hash;   ///< Hash of the first generator and Program::results(); equal for bitwise identical runs.
  std::string code_hash;      ///< See code_hash().
  std::string device;         ///< Device name and description.
  std::string transport;      ///< Transport::name(): "local", "mpi", "grpc" or "nccl".
  std::vector<Event> events;  ///< Worker failures and joins, in order.
  std::string collapse;       ///< Why the final generator is unusable; empty if nothing suggests that it is.
  bool has_degraded = false;  ///< The generator has collapsed or diverged, so an earlier one may be better.
  bool interrupted = false;   ///< Whether the run stopped early and can be resumed.

  /// Returns the JSON object that is stored as summary.json.
  nlohmann::json to_json() const;
};

namespace detail {

/// Returns a summary with the fields that follow from the context and the first generator's weights. Wall times,
/// scores, events and the workers' participation are left for the caller to fill in.
Summary summarize(TrainContext& context, const GeneratorWeights& generator);

}  // namespace detail

/// Refers to the models that a run has produced.
struct TrainedModels {
  const Generator* generator = nullptr;  ///< Program::generator_models() as one network; null if there is none here.
  std::vector<Program::TrainedModel> results = {};  ///< Program::results().
  PixelInfo pixels = {};                            ///< What the pixels of the data mean.
  std::vector<uint8_t> mask_values = {};            ///< The mask values of the data; see Annotations.

  /// Writes each model and the generator's teacher to `folder`, and returns the path of the first, if any. Throws
  /// Error(kRun).
  std::string save(const Folder& folder) const;
};

/// Receives callbacks from a Trainer. Override the ones you need; the defaults do nothing.
/// on_train_begin(), on_log(), on_before_checkpoint() and on_event() are called on every rank, the others on rank 0
/// only. References are valid only during the call. An exception thrown by a callback ends the run.
class Observer {
 public:
  virtual ~Observer() = default;

  /// Runs before the first iteration, after a checkpoint has been loaded, and again after a rollback (Trainer::fit()).
  virtual void on_train_begin(const Trainer& /*trainer*/) {}
  /// Runs every run.log_every iterations and after the last iteration.
  virtual void on_log(const LogRecord& /*record*/) {}
  /// Receives the settings that repeat the run, whenever run.rescheduled changes.
  virtual void on_reschedule(const Settings& /*settings*/) {}
  /// Runs after each evaluation: every run.evaluate_every iterations and at the end.
  virtual void on_evaluate(int64_t /*iteration*/, double /*seconds_training*/, const Scores& /*scores*/) {}
  /// Runs when an evaluation finds the best generator (or mixture) so far, selected on the training data.
  virtual void on_best_generator(const Generator& /*generator*/) {}
  /// Receives sample images, U8 [count, H, W, C], from fixed noise. They form a grid of `columns` columns, with one row
  /// per class if the GAN is conditional. Called only for images with 1, 3 or 4 channels.
  virtual void on_sample_images(int64_t /*iteration*/, const std::vector<uint8_t>& /*images*/, const Shape& /*shape*/,
                                int64_t /*columns*/) {}
  /// Receives sample points [count, 2] in place of images if the dataset consists of points (ring, grid).
  virtual void on_sample_points(int64_t /*iteration*/, const std::vector<float>& /*points*/) {}
  /// Receives a small grid or scatter plot of samples from the generator of each cell (Lipizzaner), from fixed noise.
  virtual void on_sample_cell(int64_t /*iteration*/, int64_t /*cell*/, const Image& /*plot*/) {}
  /// Runs before a checkpoint is written: flush whatever must survive together with it. Runs again if writing fails,
  /// so that an observer that knows the cause can throw a more precise Error.
  virtual void on_before_checkpoint() {}
  /// Runs after a checkpoint is written, with the result that the run would have if it were interrupted there.
  virtual void on_checkpoint(const Summary& /*summary*/, const TrainedModels& /*models*/) {}
  /// Runs when a worker fails or joins. On rank 0, it also runs when a worker's message is dropped as invalid.
  virtual void on_event(const Event& /*event*/) {}
  /// Runs when training has finished or was stopped. Sites receive the models, so it runs there too.
  virtual void on_train_end(const Summary& /*summary*/, const TrainedModels& /*models*/) {}
};

/// Lists the observers of a run, in the order in which they are called.
using Observers = std::vector<std::shared_ptr<Observer>>;

}  // namespace agon
