// Which processes share this run, and how they talk.
#include <cstdlib>
#include <exception>

#include "engine/comm/environment.h"
#include "kernels/error.h"
#include "kernels/runtime/plugin.h"

namespace agon {
namespace {

/// One process for all participants.
class Alone final : public Communicator {
 public:
  std::string name() const override { return "local"; }
  int rank() const override { return 0; }
  int size() const override { return 1; }
  void exchange(std::span<const Outgoing>, std::span<const Incoming>) override {}
  void abort(int exit_code) override { std::_Exit(exit_code); }
};

std::shared_ptr<Communicator> open_mpi(std::shared_ptr<Communicator> presence) {
  std::string reason;
  // Global: what MPI opens by itself looks for the symbols of its libraries.
  const void* plugin = open_plugin("mpi", kCommunicatorPluginEntry, reason, PluginSymbols::kGlobal);
  if (!plugin)
    fail(ErrorCode::kUsage,
         "{} processes share this run, but {}; run one process, or build all of agon where MPI is: cmake --preset "
         "default && cmake --build --preset default",
         processes_of_mpi(), reason);
  if (!presence && std::getenv("OMPI_MCA_orte_enable_recovery"))
    fail(
        ErrorCode::kUsage,
        "mpirun --enable-recovery leaves it to the processes to notice a loss, and they do not know where to meet; add "
        "-x MASTER_ADDR=HOST -x MASTER_PORT=PORT, or use agon launch");
  return static_cast<const CommunicatorPlugin*>(plugin)->open(std::move(presence));
}

/// This process's communicator, or why it could not be opened, for whoever asks again.
struct Opened {
  std::shared_ptr<Communicator> processes;
  std::exception_ptr error;

  static Opened& now() {
    static Opened opened;
    return opened;
  }
};

std::shared_ptr<Communicator> open_communicator() {
  const std::optional<Rendezvous> rendezvous = rendezvous_of_environment();
  std::shared_ptr<Communicator> met = rendezvous && rendezvous->size > 1 ? meet(*rendezvous) : nullptr;
  if (processes_of_mpi() > 1) return open_mpi(std::move(met));
  return met ? met : alone();
}

}  // namespace

std::shared_ptr<Communicator> alone() { return std::make_shared<Alone>(); }

std::shared_ptr<Communicator> communicator() {
  if (Opened& opened = Opened::now(); opened.processes || opened.error) {
    if (opened.error) std::rethrow_exception(opened.error);
    return opened.processes;
  }
  try {
    return share(open_communicator());
  } catch (const Error&) {
    Opened::now().error = std::current_exception();
    throw;
  }
}

std::shared_ptr<Communicator> share(std::shared_ptr<Communicator> processes) {
  return Opened::now().processes = std::move(processes);
}

}  // namespace agon
