// The life of a World. See world_values.cpp for its collectives, and training_loop.cpp for its models and values.
#include "engine/distributed/world.h"

#include <atomic>
#include <csignal>
#include <mutex>

#include "engine/distributed/accounting.h"
#include "engine/distributed/collectives.h"
#include "engine/distributed/iteration_rng.h"
#include "engine/distributed/placement.h"
#include "engine/distributed/router.h"
#include "engine/distributed/screening.h"
#include "engine/distributed/training_loop.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

int64_t checked_workers(int64_t workers) {
  if (workers < 1 || workers >= kServerRandomId)
    fail(ErrorCode::kUsage, "expected 1 to {} workers, got {}", kServerRandomId - 1, workers);
  return workers;
}

std::shared_ptr<Communicator> processes_of(const WorldOptions& options) {
  return options.processes ? options.processes : default_communicator();
}

std::atomic<bool> has_stop_signal = false;

/// Installs handlers that set has_stop_signal at the first stop signal. Ignored signals, as under nohup, stay ignored.
void catch_stop_signals() {
  struct sigaction action {};
  action.sa_handler = [](int) { has_stop_signal = true; };
  action.sa_flags = SA_RESTART | SA_RESETHAND;
  for (const int signal : {SIGTERM, SIGINT, SIGUSR1}) {  // mpirun forwards SIGUSR1.
    struct sigaction now {};
    if (sigaction(signal, nullptr, &now) == 0 && now.sa_handler != SIG_IGN) sigaction(signal, &action, nullptr);
  }
}

}  // namespace

World::World(std::shared_ptr<Device> device, int64_t workers, uint64_t seed, const WorldOptions& options)
    : World(std::move(device), seed, processes_of(options),
            place_evenly(checked_workers(workers), processes_of(options)->size()),
            std::make_shared<LinkSimulator>(LinkSimulator::Options{}, checked_workers(workers), seed)) {
  const bool is_known_transport =
      options.transport == "auto" || options.transport == "host" || options.transport == "nccl";
  const bool are_timeouts_valid = options.timeout >= 0.1 && options.timeout <= 86400 && options.stall_timeout > 0;
  if (!is_known_transport || !are_timeouts_valid)
    fail(ErrorCode::kUsage,
         "expected the transport \"auto\", \"host\" or \"nccl\", a timeout of 0.1 to 86400 s and a positive "
         "stall_timeout, got \"{}\", {} and {}",
         options.transport, options.timeout, options.stall_timeout);
  processes_->enable_fault_tolerance(options.timeout);  // A failed rank then makes the others throw, and not exit.
  loop_->is_own = true;
  loop_->precision = options.precision;
  loop_->register_object(fmt::format("a World with {} workers and the seed {}", workers, seed),
                         " and the transport " + options.transport);
  set_transport(open_transport(options.transport, device_, processes_, options.stall_timeout),
                device_->properties().deterministic ? AllReduceOrder::kOrdered : AllReduceOrder::kAuto);
}

World::World(std::shared_ptr<Device> device, uint64_t seed, std::shared_ptr<Communicator> processes,
             Placement placement, std::shared_ptr<const LinkSimulator> network)
    : device_(std::move(device)),
      processes_(std::move(processes)),
      membership_(std::move(placement), processes_->rank(), processes_->size()),
      rng_(std::make_unique<IterationRng>(device_, seed, membership_.workers())),
      accounting_(std::make_unique<Accounting>(membership_, std::move(network))),
      transport_(host_transport(device_, processes_)),
      router_(std::make_unique<Router>(*this)),
      state_(std::make_unique<StateRegistry>(*this)),
      loop_(std::make_unique<TrainingLoop>(*this)) {
  set_alive(membership_.alive());
}

World::~World() noexcept(false) {
  if (!loop_->is_own || loop_->has_disagreed || std::uncaught_exceptions() > 0) return;
  loop_->check_agreement("the end of the World");
  device_->synchronize();
  for (const Model& model : loop_->models)
    if (model.impl().has_gradients && !model.impl().has_used_gradients)
      fail(ErrorCode::kUsage,
           "the {} was never trained, because no step() has applied the gradients from backward(); step() it",
           model.impl().name());
  if (const Model* model = loop_->with_gradients(); model && is_server())
    log_info("the loop has ended without a step() for the last gradients of the {}", model->impl().name());
}

void World::set_alive(std::vector<int64_t> alive) {
  membership_.set_alive(std::move(alive));
  set_owners(membership_.owners());
}

void World::set_owners(std::vector<int64_t> owners) {
  membership_.set_owners(std::move(owners));
  rng_->set_local_workers(membership_.local_workers());
  trace().set_active_workers(membership_.owners());
  loop_->follow_membership();
}

int64_t World::iteration() const { return rng_->iteration(); }

bool World::every(int64_t period) { return trace().due(period); }

CostTrace& World::trace() { return accounting_->trace(); }

const CommStats& World::comm_stats() const { return accounting_->trace().comm_stats(); }

void World::next_iteration() {
  if (loop_->may_resume)
    fail(ErrorCode::kUsage,
         "a loop that can resume must not count for itself; write while (world.next_iteration(last))");
  std::ignore = next_iteration(iteration() + 1);
}

bool World::next_iteration(int64_t last) {
  loop_->check_runs_loop("next_iteration()");
  if (iteration() >= last) {
    loop_->end_loop();
    return false;
  }
  loop_->begin_iteration(iteration() + 1);
  rng_->advance();
  trace().begin(iteration());
  return true;
}

bool World::prints() const { return is_server() && (loop_->is_own || device_->holds_data()); }

bool World::stop_requested() {
  if (!loop_->is_own) return false;
  static std::once_flag once;
  std::call_once(once, catch_stop_signals);
  loop_->check_agreement("stop_requested()");
  return processes_->any(has_stop_signal);
}

void World::enable_screening(std::vector<std::string> sites) {
  screening_ = std::make_unique<Screening>(std::move(sites));
}

}  // namespace agon
