#pragma once

#include <memory>

#include "algorithms/core/run_schedule.h"
#include "algorithms/core/workload.h"
#include "datasets/dataset.h"
#include "datasets/partition/shards.h"
#include "engine/comm/communicator.h"
#include "engine/config/settings.h"
#include "engine/distributed/accounting.h"
#include "engine/distributed/iteration_rng.h"
#include "engine/distributed/state_registry.h"
#include "engine/distributed/world.h"

namespace agon {

class ProgramNetworks;
struct DataShape;
struct GanConfig;
struct RunConfig;

/// Owns everything that a program uses: settings, data shards, the World and the state registry. It takes
/// the settings as they are: nothing in them may be "auto", and world.workers must be that of the sites, if any.
class TrainContext {
 public:
  /// Partitions `data` and sets up the World over `processes`, on `device` (null: run.device). Throws Error(kUsage) for
  /// invalid settings.
  TrainContext(const Settings& settings, const DataSource& data,
               const std::shared_ptr<Communicator>& processes = local_communicator(),
               std::shared_ptr<Device> device = nullptr);
  /// Sets up a dry run: all participants in this process, without samples, on a `device` that holds no data (null: the
  /// counting device). Throws Error(kUsage) for invalid settings.
  TrainContext(const Settings& settings, const DataShape& data, std::shared_ptr<Device> device = nullptr);

  /// Returns the settings.
  const Settings& settings() const { return settings_; }
  /// Returns the values of the shared keys (options.h).
  const RunConfig& config() const;
  /// Returns the number of workers, and the sizes of their shards and batches.
  const Workload& workload() const { return workload_; }
  /// Returns the description of the training data.
  const Schema& schema() const;
  /// Returns the networks and the loss that the settings of an Algorithm describe. Throws Error(kUsage) for another
  /// Program.
  const GanConfig& gan() const;
  /// Returns the run's length, and the mapping of its iterations to the planned ones, which a deadline can change.
  RunSchedule& schedule() { return schedule_; }
  const RunSchedule& schedule() const { return schedule_; }
  /// Returns the World, which holds the models and runs the collectives.
  World& world() { return *world_; }
  const World& world() const { return *world_; }
  /// Returns which workers are alive and where they are.
  const Membership& membership() const { return world_->membership(); }
  /// Returns whether the workers are at sites, real or simulated. It is the same in all processes.
  bool has_sites() const { return !workload_.count_scales.empty(); }
  /// Returns whether the sites are real: other people run their processes, and keep their data.
  bool is_served() const { return is_served_; }
  /// Returns whether this process holds sites' data and not the server.
  bool is_site() const { return has_sites() && !world_->is_server(); }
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
  void set_label_weights(std::vector<double> weights);

  /// Returns a model that is registered under `name`, as by StateRegistry::add_model(). It is in training mode.
  Model add_model(const std::string& name, std::shared_ptr<const Network> network, ModelOptions options, Place place,
                  std::vector<int64_t> workers, StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun);

  /// @cond INTERNAL
  /// Returns the schema with the numbers of samples.
  const DataShape& data_shape() const { return *data_; }
  /// Returns the networks of the program, once make_algorithm() has constructed it.
  ProgramNetworks& networks() const { return *networks_; }
  void set_networks(std::shared_ptr<ProgramNetworks> networks) { networks_ = std::move(networks); }
  /// @endcond

 private:
  /// Builds the World and the state registry, but no shards.
  TrainContext(const Settings& settings, const DataShape& data, const std::shared_ptr<Communicator>& processes,
               std::shared_ptr<Device> device);
  /// Builds the result of gan(), and gives the shards the columns that its networks read.
  void build_gan();

  Settings settings_;
  std::shared_ptr<Device> device_;
  std::shared_ptr<const DataShape> data_;
  Workload workload_;
  bool is_served_ = false;
  RunSchedule schedule_;
  std::unique_ptr<World> world_;
  std::unique_ptr<Shards> shards_;
  std::shared_ptr<GanConfig> gan_;  // null for a Program that is no Algorithm
  std::shared_ptr<ProgramNetworks> networks_;
};

}  // namespace agon
