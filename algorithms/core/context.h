#pragma once

#include <memory>

#include "algorithms/core/state_registry.h"
#include "algorithms/privacy/dp_sgd.h"
#include "datasets/dataset.h"
#include "datasets/partition/shards.h"
#include "engine/config/settings.h"
#include "engine/distributed/world.h"
#include "engine/nn/generator.h"
#include "engine/sim/link_simulator.h"
#include "kernels/ops.h"

namespace agon {

/// The properties of a dataset that a forecast depends on.
struct DataShape {
  Shape sample;
  int64_t classes = 0;
  int64_t count = 0;        ///< |B|, samples to train on
  int64_t value_bytes = 1;  ///< of a pixel; 4 of a point's coordinate
  std::vector<std::string> class_names = {};
  std::vector<int32_t> labels = {};  ///< of each sample; empty: unknown, as many of each class
  /// Of data at sites, the samples of each class that each worker has; empty: the settings say how data are dealt.
  std::vector<std::vector<int64_t>> workers = {};
};
DataShape shape_of(const DataSource& data);

/// A penalty on steep discriminators.
struct Penalty {
  enum class At { kNowhere, kReal, kGenerated, kBoth, kBetween };
  At at = At::kNowhere;
  double weight = 0;  ///< of the squared slope's half
  double target = 0;  ///< the slope without a penalty
  int64_t every = 1;  ///< iterations from one to the next

  explicit operator bool() const { return at != At::kNowhere; }
};

/// The two networks of a run, their loss, and the numbers that all algorithms share, from the settings and the shape of
/// the data.
struct GanConfig {
  GeneratorSpec generator;
  std::shared_ptr<const Network> discriminator;
  ops::GanLoss loss;          ///< kind and classes
  bool relativistic = false;  ///< logits count by their difference to those of the other kind
  Penalty penalty;
  Precision precision;
  int64_t batch;        ///< b
  int64_t local_steps;  ///< L
  int64_t workers;      ///< N
  uint64_t seed;
  ModelOptions generator_options, discriminator_options;  ///< for one replica
  std::shared_ptr<const LinkSimulator> links;             ///< machines and links of simulated time
  std::vector<int64_t> shard_sizes;                       ///< samples of each worker

  bool conditional() const { return generator.classes > 0; }
  const Shape& sample() const { return generator.sample; }
  /// The weight of each of `workers` by its number of samples; only ratios matter.
  std::vector<double> sample_counts(const std::vector<int64_t>& workers) const;
};

/// algorithm.model_bits: how models are sent.
Settings::Option model_bits_option();
Precision read_model_bits(const Settings& settings);

/// Checks that generator, discriminator and data fit together. `classes` 0: unlabeled data. Throws Error(kUsage).
GanConfig make_gan_config(const Settings& settings, const Shape& sample, int64_t classes);

/// Throws Error(kUsage) if a worker at a site has fewer samples than a batch or, in private training, those of another.
void check_site_shards(const Settings& settings, const GanConfig& gan, const Sites& sites);

/// How often a network learns in one iteration, at most: each time it draws random numbers of its own, and their keys
/// have room for 2^16 / Network::kMaxLayers times.
inline constexpr int64_t kMaxSteps = 250;

/// Whose networks: one of a server, or one for each worker.
enum class Place { kServer, kWorkers };

/// Everything that an algorithm uses: the settings, the world of workers, their data, the architectures, and the state
/// that its parts announce.
class TrainContext {
 public:
  /// Uses `device` or, without one, the device that the settings name.
  TrainContext(const Settings& settings, const DataSource& data,
               std::shared_ptr<Communicator> processes = communicator(), std::shared_ptr<Device> device = nullptr);
  /// For a forecast: all participants are in this process, on a device that only counts, with data of which only the
  /// shape is known. Throws Error(kUsage) for settings that do not fit.
  TrainContext(const Settings& settings, const DataShape& data);

  /// As given; if the data are at sites, world.workers is the number of their workers.
  const Settings& settings() const { return settings_; }
  const GanConfig& gan() const { return gan_; }
  World& world() { return *world_; }
  const World& world() const { return *world_; }
  /// Returns which workers are alive and where they are.
  const Membership& membership() const { return world_->membership(); }
  /// Returns the iteration counter and its random keys.
  IterationRng& rng() { return world_->rng(); }
  const IterationRng& rng() const { return world_->rng(); }
  /// Returns the trace of computation and communication.
  CostTrace& trace() { return world_->trace(); }
  const Shards& shards() const { return *shards_; }
  std::shared_ptr<Device> device() const { return device_; }
  StateRegistry& state() { return *state_; }
  const StateRegistry& state() const { return *state_; }
  DpSgd* privacy() const { return privacy_.get(); }  ///< null without privacy.noise_multiplier

  /// Makes a batched model and announces it. It has a replica for the server, or for each of `workers` in this process.
  /// If workers start from different weights, each replica gets its worker's. `options` are those of one replica.
  BatchedModel& add_model(const std::string& name, std::shared_ptr<const Network> network, ModelOptions options,
                          Place place, std::vector<int64_t> workers,
                          StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun);

 private:
  void init_dp_sgd();

  Settings settings_;
  std::shared_ptr<Device> device_;
  GanConfig gan_;
  std::unique_ptr<World> world_;
  std::unique_ptr<Shards> shards_;
  std::unique_ptr<StateRegistry> state_;
  std::unique_ptr<DpSgd> privacy_;
};

/// E epochs over shards of m samples in iterations: floor(m E / b), at least 1; 0 for E = 0 (never).
int64_t epoch_iterations(double mean_shard, double epochs, int64_t batch);

}  // namespace agon
