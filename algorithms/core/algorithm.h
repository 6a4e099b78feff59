#pragma once

#include <map>
#include <memory>
#include <string>
#include <vector>

#include "algorithms/core/context.h"
#include "engine/config/settings.h"
#include "engine/nn/generator.h"

namespace agon {

class Evaluator;
class Algorithm;

/// Makes the algorithm that the stage's settings name.
std::unique_ptr<Algorithm> make_algorithm(TrainContext& context);

/// A way to train GANs over distributed data. Each algorithm is one file that follows its paper. It uses a
/// TrainContext, and contains no devices, ranks or files. A BatchedModel holds a network's replicas: one for each
/// worker, or the server's. Only iterate() says who computes what, and who sends what to whom; a forecast runs it on a
/// device that only counts. The parts of an algorithm announce to stage.state() whatever lasts from one iteration to
/// the next.
class Algorithm {
 public:
  explicit Algorithm(TrainContext& context) : context_(context) {}
  virtual ~Algorithm() = default;

  /// One global learning iteration.
  virtual void iterate() = 0;
  /// Calls iterate(), and names the algorithm in the error if it makes a mistake (kUsage) or throws another exception
  /// (kRun).
  void run_iteration();
  /// The generators that are scored: MD-GAN's one, FL-GAN's average on the server, or every worker's.
  virtual const BatchedModel& eval_generators() const = 0;
  /// How many of them differ.
  virtual int64_t num_generators() const { return eval_generators().of_server() ? 1 : std::ssize(workers().owners()); }
  /// One of them, or its running average if generator.ema_decay asks for one, in the server's process; empty in others.
  /// There is no function for all, because a hundred copies would fill the memory.
  GeneratorWeights generator(int64_t index) const;

  /// Mixtures of these generators. If there are any, they are scored instead, and ranked by their scores.
  virtual std::vector<GeneratorMixture> mixtures() const { return {}; }
  /// True if iterate() asks for scores: then set_evaluator() is called before the first.
  virtual bool needs_evaluator() const { return false; }
  virtual void set_evaluator(Evaluator& evaluator) { (void)evaluator; }

  /// Removes a lost worker, with its data; adds a worker that joins, with a copy of the models of `like`.
  void remove_worker(int64_t worker) { context_.state().remove_worker(worker); }
  void add_worker(int64_t worker, int64_t like) {
    context_.state().add_worker(worker, like);
    reset_workers({worker});
  }
  /// Discards the unfinished work of these workers: they have just joined, or an iteration was interrupted.
  virtual void reset_workers(const std::vector<int64_t>& workers) { (void)workers; }

 protected:
  TrainContext& context() { return context_; }
  World& world() { return context_.world(); }
  const World& world() const { return context_.world(); }
  /// Returns which workers are alive and which of them own a model.
  const Membership& workers() const { return context_.membership(); }
  /// Returns the random keys of the current iteration.
  IterationRng& rng() { return context_.rng(); }
  /// Returns the trace of computation and communication.
  CostTrace& trace() { return context_.trace(); }
  const GanConfig& gan() const { return context_.gan(); }

 private:
  friend std::unique_ptr<Algorithm> make_algorithm(TrainContext& context);
  void init_ema();

  TrainContext& context_;
  BatchedModel* ema_ = nullptr;  // of eval_generators(), if there is one
  double ema_decay_ = 0;
};

/// How an algorithm registers itself, in its own file: const AlgorithmRegistration registration{{"md-gan", ...}}.
struct AlgorithmKind {
  std::string name;
  std::string description;
  std::vector<Settings::Option> options;  ///< its own keys, all "algorithm.*", and other defaults of shared ones
  std::unique_ptr<Algorithm> (*make)(TrainContext& context);  ///< throws Error(kUsage) for settings that do not fit
  std::vector<std::string> check_overrides = {};  ///< key=value, with which `agon check` tries it in small runs
};
template <class Kind>
std::unique_ptr<Algorithm> make(TrainContext& context) {
  return std::make_unique<Kind>(context);
}
struct AlgorithmRegistration {
  explicit AlgorithmRegistration(AlgorithmKind kind);
};
const std::map<std::string, AlgorithmKind>& algorithm_kinds();
/// Throws Error(kUsage) naming the nearest.
const AlgorithmKind& algorithm_kind(const std::string& name);

}  // namespace agon
