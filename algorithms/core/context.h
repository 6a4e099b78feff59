#pragma once

#include <memory>

#include "algorithms/core/state_registry.h"
#include "algorithms/objectives/objective.h"
#include "datasets/dataset.h"
#include "datasets/partition/shards.h"
#include "engine/config/settings.h"
#include "engine/distributed/world.h"
#include "engine/nn/generator.h"
#include "engine/nn/graph/frozen_backbone.h"
#include "engine/sim/link_simulator.h"
#include "kernels/ops.h"

namespace agon {

struct RunConfig;

/// Describes a dataset without its samples, which is enough for a dry run.
struct DataShape {
  Shape sample;             ///< of one sample
  int64_t classes = 0;      ///< 0: unlabeled
  int64_t count = 0;        ///< |B|, the number of training samples
  int64_t value_bytes = 1;  ///< bytes per value: 1 for pixels, 4 for point coordinates
  std::vector<std::string> class_names = {};
  std::vector<int32_t> labels = {};  ///< [count]; empty: assume balanced classes
  /// Holds the sample counts [worker][class] of data at sites. Empty: data.partition decides.
  std::vector<std::vector<int64_t>> workers = {};
  std::vector<double> count_scales = {};  ///< [worker], see Sites::count_scales(); empty without sites
  AnnotationInfo annotations = {};
  std::vector<std::string> worker_sites = {};  ///< [worker], the name of its site; empty without sites
  int64_t summaries = 0;                       ///< the number of DataSource::summaries
};
/// Returns the shape of the training data, over all sites if there are any.
DataShape shape_of(const DataSource& data);
/// Returns the sample counts [worker][class] of the sites, or else of the split that data.partition describes.
/// Unlabeled data have one column. Throws Error(kUsage) if the data cannot be split in that way.
std::vector<std::vector<int64_t>> worker_class_counts(const Settings& settings, const DataShape& data);

/// Holds the networks, the loss and the hyperparameters that all algorithms share.
struct GanConfig {
  GeneratorSpec generator;
  std::shared_ptr<const Network> discriminator;  ///< null unless AlgorithmKind::has_discriminators
  Objective objective;                           ///< without terms if there is no discriminator
  /// Holds the discriminator's parts if its passes can share frozen features, because no penalty depends on them.
  std::optional<BackboneSplit> split;
  int64_t backbone_start = 1;  ///< first iteration that computes more than BackboneSplit::beside
  int64_t feature_cache = 0;   ///< discriminator.feature_cache, in bytes
  Precision precision;
  int64_t batch;        ///< b, samples per batch
  int64_t local_steps;  ///< L, discriminator steps per iteration
  int64_t workers;      ///< N
  uint64_t seed;
  ModelOptions generator_options;              ///< for a single replica
  ModelOptions discriminator_options;          ///< for a single replica
  std::shared_ptr<const LinkSimulator> links;  ///< simulated machines and links
  std::vector<int64_t> shard_sizes;            ///< [N] samples per worker
  std::vector<double> count_scales;            ///< see DataShape::count_scales

  /// Returns whether the generator takes class labels.
  bool conditional() const { return generator.classes > 0; }
  /// Returns the shape of one sample that the discriminators judge: without its condition, and with the channels of its
  /// mask unless a segmenter adds these.
  const Shape& sample() const { return generator.adversarial_part()->output(); }
  /// Allocates samples [replicas, size, ...] with their labels and conditions.
  BatchBuffer make_batch(std::shared_ptr<Device> device, int64_t replicas, int64_t size) const {
    return {std::move(device), replicas, size, sample(), conditional(), generator.condition()};
  }
  /// Returns the fraction of a worker's samples that counts; see Sites::count_scales().
  double count_scale(int64_t worker) const { return count_scales.empty() ? 1 : count_scales[worker]; }
  /// Returns the mean shard size m = floor(|B| / N), of the samples that count.
  double mean_shard_size() const;
  /// Returns the samples that count of each of `workers`, for use as unnormalized FedAvg weights.
  std::vector<double> sample_counts(const std::vector<int64_t>& workers) const;
  /// Returns the number of parameters of one discriminator, or 0 if there is none.
  int64_t discriminator_parameters() const { return discriminator ? discriminator->parameters() : 0; }
  /// Returns the bytes of frozen features that are kept for each real sample, or 0 if they do not fit.
  int64_t cached_bytes_per_sample() const;
};

/// Builds the networks for `data`. Leaves shard_sizes empty. Throws Error(kUsage) if generator, discriminator and data
/// do not fit together.
GanConfig make_gan_config(const Settings& settings, const DataShape& data);

/// Throws Error(kUsage) if a worker at a site has no samples.
void check_site_shards(const Sites& sites);

/// Works like find_model() for a model that trains a generator. Throws Error(kUsage) for one that scores generators.
ModelFiles find_training_model(const std::string& name);

/// Throws Error(kUsage) for settings that real sites must not follow: simulated Byzantine workers, conditions that
/// would leave a site, and files that the server names.
void check_allowed_at_sites(const Settings& settings);

/// Limits the optimizer steps per network and iteration, because each needs its own random keys. A key has room for
/// 2^16 / Network::kMaxRandomLayers steps.
inline constexpr int64_t kMaxSteps = 250;

/// Says where a model lives: one replica on the server, or one on each worker.
enum class Place { kServer, kWorkers };

/// Owns everything that an algorithm uses: settings, networks, data shards, the World and the state registry.
class TrainContext {
 public:
  /// Partitions `data` and sets up the World over `processes`, on `device` (null: run.device). Throws Error(kUsage) for
  /// invalid settings, and if they ask for differential privacy but the data are not summaries.
  TrainContext(const Settings& settings, const DataSource& data,
               std::shared_ptr<Communicator> processes = communicator(), std::shared_ptr<Device> device = nullptr);
  /// Sets up a dry run: all participants in this process, on the counting device, without samples. Throws Error(kUsage)
  /// for invalid settings.
  TrainContext(const Settings& settings, const DataShape& data);

  /// Returns the settings. With data at sites, world.workers is the sites' total number of workers.
  const Settings& settings() const { return settings_; }
  /// Returns the values of the shared keys (options.h).
  const RunConfig& config() const;
  /// Returns the networks, the loss and the shared hyperparameters.
  const GanConfig& gan() const { return gan_; }
  /// Returns the collectives.
  World& world() { return *world_; }
  const World& world() const { return *world_; }
  /// Returns which workers are alive and where they are.
  const Membership& membership() const { return world_->membership(); }
  /// Returns the iteration counter and its random keys.
  IterationRng& rng() { return world_->rng(); }
  const IterationRng& rng() const { return world_->rng(); }
  /// Returns the trace of computation and communication.
  CostTrace& trace() { return world_->trace(); }
  /// Returns the workers' training data.
  Shards& shards() { return *shards_; }
  const Shards& shards() const { return *shards_; }
  /// Returns the device of this process.
  std::shared_ptr<Device> device() const { return device_; }
  /// Returns the registry of everything that is checkpointed.
  StateRegistry& state() { return *state_; }
  const StateRegistry& state() const { return *state_; }
  /// Returns whether this process holds sites' data and not the server.
  bool is_site() const { return !gan_.count_scales.empty() && !world_->is_server(); }
  /// Returns whether a worker that has lost its models can rejoin with copies of another worker's.
  bool allows_rejoin() const { return fixed_models_ == 0; }
  /// Returns the argument of fix_models(), or 0 if every alive worker holds a model.
  int64_t fixed_models() const { return fixed_models_; }
  /// Declares that at most `count` workers hold a model, so that no worker can rejoin with a copy. Call it while the
  /// algorithm is constructed.
  void fix_models(int64_t count) { fixed_models_ = count; }
  /// Declares that the generator's labels are not uniform, see GeneratorSpec::label_weights.
  void set_label_weights(std::vector<double> weights) { gan_.generator.label_weights = std::move(weights); }
  /// Replaces the distribution from which the generator draws attributes, see AnnotationInfo::components.
  void set_attribute_components(std::vector<AnnotationInfo::Component> components) {
    gan_.generator.annotations.components = std::move(components);
  }
  /// Returns DataSource::summaries.
  const std::vector<std::shared_ptr<const DataSummary>>& summaries() const { return summaries_; }

  /// Creates a batched model and registers it under `name`. It has one replica on the server, or one for each of the
  /// local `workers`; without shared initialization, each replica gets its worker's initial weights. `options` describe
  /// a single replica.
  BatchedModel& add_model(const std::string& name, std::shared_ptr<const Network> network, ModelOptions options,
                          Place place, std::vector<int64_t> workers,
                          StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun);

 private:
  /// Uploads `data`, the samples of this process, with their masks and conditions as the networks take them.
  void init_shards(const Dataset& data, const Partition& partition, std::vector<std::vector<int64_t>> class_counts,
                   const std::vector<std::string>& worker_sites);

  Settings settings_;
  std::shared_ptr<Device> device_;
  GanConfig gan_;
  std::unique_ptr<World> world_;
  std::unique_ptr<Shards> shards_;
  std::unique_ptr<StateRegistry> state_;
  int64_t fixed_models_ = 0;
  std::vector<std::shared_ptr<const DataSummary>> summaries_;
};

/// Converts E `epochs` over shards of m = `mean_shard` samples to iterations: max(1, floor(m E / b)), or 0 (never) for
/// E = 0.
int64_t epoch_iterations(double mean_shard, double epochs, int64_t batch);

}  // namespace agon
