// The base class of everything that the trainer runs, and how such classes are registered.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <type_traits>
#include <vector>

#include "algorithms/core/context.h"
#include "algorithms/generator/generator_spec.h"
#include "datasets/data_loader.h"
#include "engine/config/settings.h"

namespace agon {

class Algorithm;
class TrainDistance;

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

/// Defines any models and one iteration, for run_program(), a plugin or a Trainer. See docs/how-to/own-binary.md.
///
/// Create the models, data loaders, buffers and metrics as members, and write the body of the training loop as
/// iterate(), without any device, rank or file handling. Checkpoints hold all of them; register other state with
/// context().state(). Every process constructs the program, also for dry runs and when it rejoins a run, so the
/// constructor cannot call collectives, and there Model::load() reads the file in each process.
class Program {
 public:
  /// Keeps a reference to `context`, which must outlive the program.
  explicit Program(TrainContext& context) : world(context.world()), context_(context) {}
  virtual ~Program() = default;

  /// Runs one global training iteration. Called in every process. It alone defines who computes and who sends what;
  /// `agon plan` estimates the costs by a dry run of it.
  virtual void iterate() = 0;
  /// Returns the generator: one model, or several that are applied in this order. The run scores it, keeps the best one
  /// and saves it as generator.safetensors. Called once, after the constructor.
  ///   z [B, latent], standard normal, and perhaps the data's labels [B] -> samples like those of data_loader()
  /// If a model is on the workers, each worker has a generator, and the scores are their means. At real sites, a
  /// generator with a model that no collective has sent stays there: each site saves its own, and nothing scores it.
  virtual std::vector<Model> generator_models() { return {}; }
  /// Returns further models that are the result of the run. The run folder and each site get them as NAME.safetensors,
  /// by the name of the network, and an EMA that is returned with its model as NAME-ema. For a model on the workers,
  /// the first alive worker's replica is saved. At sites, however, a model that no collective has sent stays there:
  /// each site saves its own, and the server none. The restrictions of samples() apply here too.
  virtual std::vector<Model> results() { return {}; }
  /// Returns images [B, H, W, 1, 3 or 4] in [-1, 1] for samples/ and the report; or points [B, 2] if the data are
  /// points; or an undefined value for the samples of generator_models(), if any. Images on the workers are gathered.
  /// The models are in evaluation mode, and each call gets the same random numbers and the loaders' first batches.
  /// Apart from Model::update_bn(), which is undone afterwards, changing a model, a buffer or a metric throws
  /// Error(kUsage).
  virtual Value samples() { return {}; }

  /// Returns the number of distinct generators, over all processes. Override it if all workers have the same one.
  virtual int64_t num_generators() const;
  /// Returns the weights of generator `index` in the server's process, and empty weights elsewhere. Collective.
  /// Generators are fetched one at a time to bound memory.
  GeneratorWeights generator_weights(int64_t index) const;

  /// Returns the number of iterations after which every worker has had `turns` turns whose training has reached the
  /// result. Override it if an iteration uses only some workers, or if they send only now and then. A run at sites, or
  /// with a budget, is refused if it is shorter, and a deadline does not cut a run below one turn.
  virtual int64_t min_iterations([[maybe_unused]] int64_t turns) const { return 1; }

  /// Returns mixtures of the generators. If there are any, they are evaluated and ranked in their place.
  virtual std::vector<GeneratorMixture> mixtures() const { return {}; }
  /// Returns the metrics of each alive cell, if the workers form a coevolutionary grid. Collective.
  virtual std::vector<CellMetrics> cell_metrics() const { return {}; }
  /// Returns whether iterate() compares samples with the training data, and so needs set_train_distance().
  virtual bool needs_train_distance() const { return false; }
  /// Receives the run's measure of samples before the first iteration, if it has a reliable one. It outlives the loop.
  virtual void set_train_distance(TrainDistance& distance) { (void)distance; }
  /// Discards the in-flight work of `workers`, after they joined or an iteration was interrupted.
  virtual void reset_workers(const std::vector<int64_t>& workers) { (void)workers; }

  /// Updates the learning rates, calls iterate(), and runs the add-ons, such as the teacher.
  void run_iteration();
  /// Removes a failed worker, with its models and data.
  void remove_worker(int64_t worker) { context_.state().remove_worker(worker); }
  /// Adds a joining worker, with a copy of the shared models of worker `source`. Returns true if the worker is local,
  /// and its own models and buffers start afresh.
  bool add_worker(int64_t worker, int64_t source) {
    const bool starts_afresh = context_.state().add_worker(worker, source);
    reset_workers({worker});
    return starts_afresh;
  }

  /// Holds the weights of one of the results().
  struct TrainedModel {
    std::string name;  ///< file name, without the extension
    std::shared_ptr<const Network> network;
    GeneratorWeights weights;  ///< empty except on rank 0, unless `is_own`
    bool is_own = false;       ///< belongs to a worker of this process, and must not leave it
  };
  /// Calls results(), and copies the models' weights to rank 0, except the own models of sites. If a process has
  /// several workers at sites, these models are also listed for each of them, as NAME-worker-N. Collective. Throws
  /// Error(kUsage) if the models' names cannot be used as file names.
  std::vector<TrainedModel> fetch_results();
  /// Holds the elements of samples().
  struct HostSamples {
    Shape shape;
    std::vector<float> values;  ///< [B, H, W, C]; empty except on rank 0
  };
  /// Calls samples(), and copies the result, if it is defined, to rank 0. Collective. Throws Error(kUsage) unless it
  /// holds images or points.
  std::optional<HostSamples> fetch_samples();

 protected:
  World& world;  ///< holds the models, the collectives and the iteration counter

  /// Returns a new loader of the run's data (--data), with algorithm.batch_size samples for each worker.
  DataLoader data_loader();
  /// Returns a new loader of the samples of one class, such as one domain of CycleGAN. Throws Error(kData) unless every
  /// worker has some.
  DataLoader data_loader(int64_t label);
  /// Returns whether the workers are at sites, whose data must not reach the server. It is the same in all processes.
  bool has_sites() const { return context_.has_sites(); }
  /// Returns run.iterations, for a learning-rate schedule. If a deadline shortens the run, the schedule follows it.
  int64_t iterations() const;
  /// Returns the values of the program's keys, which keys_of<Options>() has declared.
  template <class Options>
  const Options& options() {
    return context().settings().template get<Options>();
  }
  /// Returns the settings, data and state registry.
  TrainContext& context() const { return context_; }
  /// Returns which workers are alive and which of them own a model.
  const Membership& workers() const { return context_.membership(); }
  /// Returns the random keys of the current iteration.
  IterationRng& rng() { return context_.rng(); }
  /// Returns the trace of computation and communication.
  CostTrace& trace() { return context_.trace(); }

 private:
  friend std::unique_ptr<Program> make_algorithm(TrainContext& context);
  /// Describes the networks for the trainer, after the constructor of the subclass.
  virtual std::shared_ptr<ProgramNetworks> describe_networks();
  /// Runs `code`, which calls the subclass's `method`. Adds the names of the program and the method, and the iteration,
  /// to the message of an Error(kUsage). Converts exceptions that are not agon's to Error(kRun).
  void call(const char* method, const std::function<void()>& code);
  /// Returns the shards, with all columns of the data.
  Shards& shards_with_columns();

  TrainContext& context_;
  bool has_columns_ = false;
};

/// Constructs a `Kind` from the context and `arguments`; use `make<MyProgram>` as AlgorithmKind::make.
template <class Kind, auto... arguments>
std::unique_ptr<std::conditional_t<std::is_base_of_v<Algorithm, Kind>, Algorithm, Program>> make(
    TrainContext& context) {
  return std::make_unique<Kind>(context, arguments...);
}

/// Holds a function that constructs a program, and throws Error(kUsage) for settings that it does not support.
class ProgramFactory {
 public:
  /// Holds no function.
  ProgramFactory() = default;
  /// Holds the function for a program with networks of its own.
  ProgramFactory(std::unique_ptr<Program> (*function)(TrainContext&)) : function_(function) {}
  /// Holds the function for an Algorithm.
  ProgramFactory(std::unique_ptr<Algorithm> (*function)(TrainContext&));

  /// Calls the function.
  std::unique_ptr<Program> operator()(TrainContext& context) const { return function_(context); }
  /// Returns whether there is a function.
  explicit operator bool() const { return static_cast<bool>(function_); }
  /// Returns whether the program is an Algorithm, and so has the keys of networks, losses and budgets.
  bool uses_gan() const { return uses_gan_; }

 private:
  std::function<std::unique_ptr<Program>(TrainContext&)> function_;
  bool uses_gan_ = false;
};

/// Describes a program to the registry.
struct AlgorithmKind {
  std::string name;                               ///< value of algorithm.name
  std::string description;                        ///< one line, for `agon info`
  std::vector<Settings::Option> options;          ///< its own keys, and its defaults for shared keys
  ProgramFactory make = {};                       ///< such as `make<MyProgram>`
  std::vector<std::string> check_overrides = {};  ///< key=value overrides for the short runs of `agon check`

  // Traits: what automatic settings and estimates must know before the program is constructed.
  bool single_worker = false;         ///< trains on all data in one place
  bool swaps_discriminators = false;  ///< uses Swaps
  bool scatters_by_class = false;     ///< can use ClassAwareScatter
  bool keeps_own_ema = false;         ///< eval_generators() already follow generator.ema_decay
  bool iterates_over_epochs = false;  ///< an iteration is an epoch, not a batch
  bool takes_turns = false;           ///< in each iteration, a single worker takes algorithm.local_steps steps
};

/// Registers a program when its binary or plugin loads:
///   const AlgorithmRegistration registration{{"md-gan", ...}};
struct AlgorithmRegistration {
  /// Adds `kind` to the registry.
  explicit AlgorithmRegistration(AlgorithmKind kind);
};

}  // namespace agon
