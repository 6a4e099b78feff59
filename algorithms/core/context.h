#pragma once

#include <memory>

#include "algorithms/core/gan_config.h"
#include "algorithms/core/run_schedule.h"
#include "datasets/dataset.h"
#include "datasets/partition/shards.h"
#include "engine/comm/communicator.h"
#include "engine/config/settings.h"
#include "engine/distributed/accounting.h"
#include "engine/distributed/iteration_rng.h"
#include "engine/distributed/state_registry.h"
#include "engine/distributed/world.h"

namespace agon {

struct DataShape;
struct RunConfig;

/// Owns everything that an algorithm uses: settings, networks, data shards, the World and the state registry. It takes
/// the settings as they are: nothing in them may be "auto", and world.workers must be that of the sites, if any.
class TrainContext {
 public:
  /// Partitions `data` and sets up the World over `processes`, on `device` (null: run.device). Throws Error(kUsage) for
  /// invalid settings.
  TrainContext(const Settings& settings, const DataSource& data,
               const std::shared_ptr<Communicator>& processes = local_communicator(),
               std::shared_ptr<Device> device = nullptr);
  /// Sets up a dry run: all participants in this process, on the counting device, without samples. Throws Error(kUsage)
  /// for invalid settings.
  TrainContext(const Settings& settings, const DataShape& data);

  /// Returns the settings.
  const Settings& settings() const { return settings_; }
  /// Returns the values of the shared keys (options.h).
  const RunConfig& config() const;
  /// Returns the networks, the loss and the shared hyperparameters.
  const GanConfig& gan() const { return gan_; }
  /// Returns the generator and the discriminator or, for a Program, the networks of its models that train.
  std::vector<std::shared_ptr<const Network>> networks() const;
  /// Returns the run's length, and the mapping of its iterations to the planned ones, which a deadline can change.
  RunSchedule& schedule() { return schedule_; }
  const RunSchedule& schedule() const { return schedule_; }
  /// Returns the World, which holds the models and runs the collectives.
  World& world() { return *world_; }
  const World& world() const { return *world_; }
  /// Returns which workers are alive and where they are.
  const Membership& membership() const { return world_->membership(); }
  /// Returns whether this process holds sites' data and not the server.
  bool is_site() const { return !gan_.count_scales.empty() && !world_->is_server(); }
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
  StateRegistry& state() { return world_->state(); }
  const StateRegistry& state() const { return world_->state(); }
  /// Declares that the generator's labels are not uniform, see GeneratorSpec::label_weights.
  void set_label_weights(std::vector<double> weights) { gan_.generator.label_weights = std::move(weights); }

  /// Returns a model that is registered under `name`, as by StateRegistry::add_model(). It is in training mode.
  Model add_model(const std::string& name, std::shared_ptr<const Network> network, ModelOptions options, Place place,
                  std::vector<int64_t> workers, StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun);

 private:
  /// Builds the networks, the World and the state registry, but no shards.
  TrainContext(const Settings& settings, const DataShape& data, const std::shared_ptr<Communicator>& processes,
               std::shared_ptr<Device> device);

  Settings settings_;
  std::shared_ptr<Device> device_;
  GanConfig gan_;
  RunSchedule schedule_;
  std::unique_ptr<World> world_;
  std::unique_ptr<Shards> shards_;
};

}  // namespace agon
