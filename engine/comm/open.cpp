// Selects and opens the communicator of a process.
#include <cstdlib>

#include "engine/comm/environment.h"
#include "engine/comm/transport.h"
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

/// Loads the MPI plugin and opens its communicator. `control`, which may be null, detects failed ranks for it.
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
         "-x MASTER_ADDR=HOST -x MASTER_PORT=PORT");
  return static_cast<const CommunicatorPlugin*>(plugin)->open(std::move(control));
}

}  // namespace

std::shared_ptr<Communicator> local_communicator() { return std::make_shared<LocalCommunicator>(); }

std::shared_ptr<Communicator> open_communicator() {
  const std::optional<Rendezvous> rendezvous = rendezvous_from_env();
  std::shared_ptr<Communicator> grpc = rendezvous ? connect_ranks(*rendezvous) : nullptr;
  if (mpi_world_size() > 1) return open_mpi(std::move(grpc));
  return grpc ? grpc : local_communicator();
}

std::shared_ptr<Communicator> default_communicator() {
  static const auto* const processes = [] {  // never destroyed, so that a failing rank does not wait for the others
    const auto* const opened = new std::shared_ptr(open_communicator());
    const auto finish = [](int status, void* communicator) {
      try {
        if (status == 0) static_cast<Communicator*>(communicator)->wait_for_root();
      } catch (const Error& error) {
        fmt::print(stderr, "{}\n", error.what());
        std::_Exit(error.exit_code());
      }
    };
    on_exit(finish, opened->get());
    return opened;
  }();
  return *processes;
}

}  // namespace agon
