// Selects and opens the default communicator.
#include <cstdlib>
#include <exception>

#include "engine/comm/environment.h"
#include "kernels/error.h"
#include "kernels/runtime/plugin.h"

namespace agon {
namespace {

/// Implements the communicator of a single-process run.
class LocalCommunicator final : public Communicator {
 public:
  std::string name() const override { return "local"; }
  int rank() const override { return 0; }
  int size() const override { return 1; }
  void exchange(std::span<const Outgoing>, std::span<const Incoming>) override {}
  void abort(int exit_code) override { std::_Exit(exit_code); }
};

std::shared_ptr<Communicator> open_mpi(std::shared_ptr<Communicator> control) {
  std::string reason;
  // MPI's own plugins resolve libmpi's symbols in the global namespace.
  const void* plugin = open_plugin("mpi", kCommunicatorPluginEntry, reason, PluginSymbols::kGlobal);
  if (!plugin)
    fail(ErrorCode::kUsage,
         "MPI started {} processes, but {}; run a single process, or install MPI and rebuild agon: cmake --preset "
         "default && cmake --build --preset default",
         mpi_world_size(), reason);
  if (!control && std::getenv("OMPI_MCA_orte_enable_recovery"))
    fail(ErrorCode::kUsage,
         "mpirun --enable-recovery needs a rendezvous address for failure detection, but MASTER_ADDR is not set; add "
         "-x MASTER_ADDR=HOST -x MASTER_PORT=PORT, or use agon launch");
  return static_cast<const CommunicatorPlugin*>(plugin)->open(std::move(control));
}

/// Caches the default communicator, or the error from opening it.
struct DefaultCommunicator {
  std::shared_ptr<Communicator> processes;
  std::exception_ptr error;

  static DefaultCommunicator& instance() {
    static DefaultCommunicator state;
    return state;
  }
};

std::shared_ptr<Communicator> open_communicator() {
  const std::optional<Rendezvous> rendezvous = rendezvous_from_env();
  std::shared_ptr<Communicator> grpc = rendezvous ? connect_ranks(*rendezvous) : nullptr;
  if (mpi_world_size() > 1) return open_mpi(std::move(grpc));
  return grpc ? grpc : local_communicator();
}

}  // namespace

std::shared_ptr<Communicator> local_communicator() { return std::make_shared<LocalCommunicator>(); }

std::shared_ptr<Communicator> communicator() {
  if (DefaultCommunicator& state = DefaultCommunicator::instance(); state.processes || state.error) {
    if (state.error) std::rethrow_exception(state.error);
    return state.processes;
  }
  try {
    return set_communicator(open_communicator());
  } catch (const Error&) {
    DefaultCommunicator::instance().error = std::current_exception();
    throw;
  }
}

std::shared_ptr<Communicator> set_communicator(std::shared_ptr<Communicator> processes) {
  return DefaultCommunicator::instance().processes = std::move(processes);
}

}  // namespace agon
