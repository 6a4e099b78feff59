#include "algorithms/core/context.h"

#include <algorithm>
#include <nlohmann/json.hpp>
#include <utility>

#include "algorithms/core/data_shape.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/core/shard_setup.h"
#include "datasets/sites.h"
#include "engine/comm/transport.h"
#include "engine/distributed/collectives.h"
#include "engine/distributed/placement.h"
#include "engine/distributed/training_loop.h"
#include "engine/text.h"
#include "kernels/runtime/counting_device.h"

namespace agon {
namespace {

std::shared_ptr<Device> open_run_device(const Settings& settings) {
  const RunConfig::Run& run = config_of(settings).run;
  return open_device(run.device, static_cast<int>(run.threads));
}

Placement placement_of(const Settings& settings, int64_t workers, int processes) {
  std::vector<int64_t> ranks;
  for (const nlohmann::json& rank : config_of(settings).world.ranks) {
    if (!rank.is_number_integer())
      fail(ErrorCode::kUsage, "world.ranks contains {}, expected integer ranks such as [0, 0, 1, 2]", json_text(rank));
    ranks.push_back(rank.get<int64_t>());
  }
  return ranks.empty() ? place_evenly(workers, processes) : place_listed(ranks, workers, processes);
}

/// Makes the server validate the workers' messages and drop invalid ones, if world.screening asks for that. Without
/// sites, each worker is treated as a site of its own.
void init_screening(const Settings& settings, const DataSource& data, World& world) {
  if (const std::string mode = config_of(settings).world.screening; mode == "off" || (mode == "auto" && !data.sites))
    return;
  std::vector<std::string> sites;
  for (int64_t worker = 0; worker < world.membership().workers(); ++worker)
    sites.push_back(data.sites ? data.sites->site_of(worker) : fmt::format("worker {}", worker));
  world.enable_screening(std::move(sites));
}

/// Throws Error(kUsage) if a shard is empty, or if no shard can fill a batch.
void check_batches(const Workload& workload) {
  if (std::ranges::min(workload.shard_sizes) == 0)
    fail(ErrorCode::kUsage, "the smallest of the {} shards has 0 samples, expected at least 1; use fewer workers",
         workload.workers);
  if (const int64_t largest = std::ranges::max(workload.shard_sizes); largest < workload.batch)
    fail(ErrorCode::kUsage,
         "algorithm.batch_size is {}, but even the largest of the {} shards has {} samples; use fewer workers or a "
         "smaller batch",
         workload.batch, workload.workers, largest);
}

}  // namespace

const RunConfig& TrainContext::config() const { return config_of(settings_); }

TrainContext::TrainContext(const Settings& settings, const DataShape& data,
                           const std::shared_ptr<Communicator>& processes, std::shared_ptr<Device> device)
    : settings_(settings),
      device_(std::move(device)),
      data_(std::make_shared<const DataShape>(data)),
      workload_(workload_of(settings_)),
      schedule_(iterations_of(settings_)) {
  if (!data.workers.empty() && std::ssize(data.workers) != workload_.workers)
    fail(ErrorCode::kUsage, "world.workers is {}, expected the {} workers of the sites; set it, as Trainer does",
         workload_.workers, data.workers.size());
  workload_.shard_sizes = sizes_of(worker_class_counts(settings_, data));
  workload_.count_scales = data.count_scales;
  if (data.workers.empty()) check_batches(workload_);  // sites may be tiny
  world_ = std::make_unique<World>(device_, workload_.seed, processes,
                                   placement_of(settings, workload_.workers, processes->size()), workload_.links);
  world_->loop().precision = workload_.precision;
}

TrainContext::TrainContext(const Settings& settings, const DataSource& data,
                           const std::shared_ptr<Communicator>& processes, std::shared_ptr<Device> device)
    : TrainContext(settings, shape_of(data), processes, device ? std::move(device) : open_run_device(settings)) {
  if (data.sites) check_sites(*data.sites, processes->rank());
  processes->enable_fault_tolerance(config().world.timeout);
  world_->set_transport(open_transport(config().world.transport, device_, processes, config().world.stall_timeout),
                        config().world.all_reduce == "ordered" ? AllReduceOrder::kOrdered : AllReduceOrder::kAuto);
  shards_ = make_shards(*this, data);
  init_screening(settings_, data, *world_);
  const bool has_no_samples = data.sites && data.sites->local_dataset().count() == 0;
  is_served_ = has_sites() && world_->is_distributed() && (!reads_sites(settings_) || has_no_samples);
  if (uses_gan(settings_)) build_gan();
}

TrainContext::TrainContext(const Settings& settings, const DataShape& data, std::shared_ptr<Device> device)
    : TrainContext(settings, data, local_communicator(),
                   device ? std::move(device) : std::make_shared<CountingDevice>()) {
  shards_ = make_shards(*this, data);
  is_served_ = has_sites() && !reads_sites(settings_);
  if (uses_gan(settings_)) build_gan();
}

const Schema& TrainContext::schema() const { return *data_; }

Model TrainContext::add_model(const std::string& name, std::shared_ptr<const Network> network, ModelOptions options,
                              Place place, std::vector<int64_t> workers, StateRegistry::Lifetime lifetime) {
  options.intra_op = algorithm_of(settings_).takes_turns;
  const Model model =
      world_->loop().adopt(state().add_model(name, std::move(network), options, place, std::move(workers), lifetime));
  model.train();
  return model;
}

}  // namespace agon
