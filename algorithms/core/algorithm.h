#pragma once

#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "algorithms/core/context.h"
#include "engine/config/settings.h"

namespace agon {

class Algorithm;
class Ema;
class Evaluator;
class TeacherTrainer;

/// Names the metric that progress lines and reports show as the discriminator's loss; see World::add_metric().
inline constexpr const char* kDiscriminatorLoss = "loss_discriminator";
/// Names the metric that they show as the generator's loss.
inline constexpr const char* kGeneratorLoss = "loss_generator";

/// Describes a worker's failure or join, simulated or real, or a worker's message that the server has dropped as
/// invalid (see world.screening).
struct Event {
  int64_t iteration;  ///< The change takes effect after this iteration.
  int64_t worker;     ///< From 0.
  /// Is "lost" if the worker failed and its shard is gone, "joined" if it joined or rejoined, or "dropped".
  std::string kind;
  int64_t source = -1;      ///< For a join, the alive worker whose models were copied.
  std::string site = {};    ///< For a dropped message, on rank 0: the name of the worker's site.
  std::string detail = {};  ///< For a dropped message, on rank 0: continues the sentence "this site ...".
};

/// Holds the state of one cell of a coevolutionary grid (Lipizzaner) after an epoch. A value is absent if it is not
/// finite or the server has dropped it as invalid; the losses are also absent if the cell has just joined.
struct CellMetrics {
  int64_t cell = 0;                                   ///< the worker
  std::optional<double> loss_generator;               ///< fitness: mean loss against the neighborhood's discriminators
  std::optional<double> loss_discriminator;           ///< fitness: mean loss against the neighborhood's generators
  std::optional<double> learning_rate_generator;      ///< after mutation
  std::optional<double> learning_rate_discriminator;  ///< after mutation
  std::vector<int64_t> mixture_members;               ///< cells whose generators are in this cell's mixture
  std::vector<double> mixture_weights;                ///< one per member
};

/// Defines the interface of a distributed GAN training algorithm.
///
/// An algorithm is one file that follows its paper, and contains no device, rank or file handling. iterate() is the
/// body of a training loop, in the Values and Models of `world`. It alone defines who computes and who sends what;
/// `agon plan` estimates costs by a dry run of it, which counts operations. Anything else that must survive from one
/// iteration to the next is registered with World::register_buffer() or context.state().
class Algorithm {
 public:
  /// Keeps a reference to `context`, which must outlive the algorithm.
  explicit Algorithm(TrainContext& context);
  virtual ~Algorithm();

  /// Runs one global training iteration. Called in every process.
  virtual void iterate() = 0;
  /// Updates the learning rates, calls iterate(), updates the generator's EMA, and trains the teacher.
  void run_iteration();
  /// Returns the generators to evaluate, sample and save: the server's (MD-GAN's, FL-GAN's average) or one per worker.
  virtual Model eval_generators() const = 0;
  /// Returns the number of distinct generators in eval_generators(), over all processes.
  virtual int64_t num_generators() const;
  /// Returns the weights of generator `index` (its EMA, if generator.ema_decay is set) in the server's process, and
  /// empty weights elsewhere. Collective. Generators are fetched one at a time to bound memory.
  GeneratorWeights generator_weights(int64_t index) const;
  /// Returns the weights of the teacher in the server's process. They are empty elsewhere, and without a teacher.
  GeneratorWeights teacher_weights() const;

  /// Returns the number of iterations after which every worker has had `turns` turns whose training has reached the
  /// result. Override it if an iteration uses only some workers, or if they send only now and then. A run at sites, or
  /// with a budget, is refused if it is shorter, and a deadline does not cut a run below one turn.
  virtual int64_t min_iterations([[maybe_unused]] int64_t turns) const { return 1; }

  /// Returns mixtures of eval_generators(). If there are any, they are evaluated and ranked instead of the generators.
  virtual std::vector<GeneratorMixture> mixtures() const { return {}; }
  /// Returns the metrics of each alive cell, if the workers form a coevolutionary grid. Collective.
  virtual std::vector<CellMetrics> cell_metrics() const { return {}; }
  /// Returns whether iterate() computes scores, in which case set_evaluator() is called before the first iteration.
  virtual bool needs_evaluator() const { return false; }
  /// Receives the run's evaluator, which outlives the training loop.
  virtual void set_evaluator(Evaluator& evaluator) { (void)evaluator; }

  /// Removes a failed worker, with its models and data.
  void remove_worker(int64_t worker) { context_.state().remove_worker(worker); }
  /// Adds a joining worker, with a copy of the shared models of worker `source`. Returns true if the worker is local,
  /// and its own models and buffers start afresh.
  bool add_worker(int64_t worker, int64_t source) {
    const bool starts_afresh = context_.state().add_worker(worker, source);
    reset_workers({worker});
    return starts_afresh;
  }
  /// Discards the in-flight work of `workers`, after they joined or an iteration was interrupted.
  virtual void reset_workers(const std::vector<int64_t>& workers) { (void)workers; }

 protected:
  World& world;  ///< holds the models, the collectives and the iteration counter

  /// Runs `code`, which calls the subclass's `method`. Adds the names of the algorithm and the method, and the
  /// iteration, to the message of an Error(kUsage). Converts exceptions that are not agon's to Error(kRun).
  void call(const char* method, const std::function<void()>& code);
  /// Returns the settings, data and state registry.
  TrainContext& context() const { return context_; }
  /// Returns which workers are alive and which of them own a model.
  const Membership& workers() const { return context_.membership(); }
  /// Returns the random keys of the current iteration.
  IterationRng& rng() { return context_.rng(); }
  /// Returns the trace of computation and communication.
  CostTrace& trace() { return context_.trace(); }

 private:
  friend std::unique_ptr<Algorithm> make_algorithm(TrainContext& context);
  void init_ema();

  TrainContext& context_;
  std::unique_ptr<Ema> ema_;                 // tracks eval_generators() if generator.ema_decay > 0
  std::unique_ptr<TeacherTrainer> teacher_;  // null without GanConfig::teacher
};

/// Describes an algorithm to the registry.
struct AlgorithmKind {
  std::string name;                                           ///< value of algorithm.name
  std::string description;                                    ///< one line, for `agon info`
  std::vector<Settings::Option> options;                      ///< its own keys, and its defaults for shared keys
  std::unique_ptr<Algorithm> (*make)(TrainContext& context);  ///< throws Error(kUsage) for unsupported settings
  std::vector<std::string> check_overrides = {};  ///< key=value overrides for the short runs of `agon check`

  // Traits: what automatic settings and estimates must know before the algorithm is constructed.
  bool is_program = false;            ///< is a Program, which has networks of its own
  bool single_worker = false;         ///< trains on all data in one place
  bool swaps_discriminators = false;  ///< uses Swaps
  bool scatters_by_class = false;     ///< can use ClassAwareScatter
  bool keeps_own_ema = false;         ///< eval_generators() already follow generator.ema_decay
  bool iterates_over_epochs = false;  ///< an iteration is an epoch, not a batch
  bool takes_turns = false;           ///< in each iteration, a single worker takes algorithm.local_steps steps
};
/// Constructs a `Kind` from the context and `arguments`; use `make<MyAlgorithm>` as AlgorithmKind::make.
template <class Kind, auto... arguments>
std::unique_ptr<Algorithm> make(TrainContext& context) {
  return std::make_unique<Kind>(context, arguments...);
}
/// Registers an algorithm when the program or plugin loads:
///   const AlgorithmRegistration registration{{"md-gan", ...}};
struct AlgorithmRegistration {
  /// Adds `kind` to the registry.
  explicit AlgorithmRegistration(AlgorithmKind kind);
};

}  // namespace agon
