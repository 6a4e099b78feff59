// Selects and opens the communicator of a process.
#include <cstdlib>

#include "engine/comm/environment.h"
#include "engine/comm/launcher.h"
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

/// Returns the MPI plugin if `launcher` belongs to the library that the plugin links. Under any other launcher, each
/// process would be alone in MPI_COMM_WORLD. Otherwise returns null, and sets `reason` for an mpirun or mpiexec.
const CommunicatorPlugin* mpi_plugin_for(const Launcher& launcher, std::string& reason) {
  if (!launcher.is_mpi()) return nullptr;
  // MPI's own plugins resolve libmpi's symbols in the global namespace.
  const auto* plugin = static_cast<const CommunicatorPlugin*>(
      open_plugin("mpi", kCommunicatorPluginEntry, reason, PluginSymbols::kGlobal));
  if (!plugin) return nullptr;
  const std::string library = plugin->libraries();
  if (library.starts_with("Open MPI") == (launcher.kind == Launcher::Kind::kOpenMpi)) return plugin;
  reason = fmt::format("agon was built with {}, which works only under its own mpirun", library);
  return nullptr;
}

/// Opens the communicator of the MPI plugin. `control`, which may be null, detects failed ranks for it.
std::shared_ptr<Communicator> open_mpi(const CommunicatorPlugin& plugin, const Launcher& launcher,
                                       std::shared_ptr<Communicator> control) {
  if (!control && std::getenv("OMPI_MCA_orte_enable_recovery"))
    fail(ErrorCode::kUsage,
         "mpirun --enable-recovery needs a rendezvous address for failure detection, but MASTER_ADDR is not set; add "
         "-x MASTER_ADDR=HOST -x MASTER_PORT=PORT");
  std::shared_ptr<Communicator> mpi = plugin.open(std::move(control));
  if (mpi->size() != launcher.size || mpi->rank() != launcher.rank)
    fail(ErrorCode::kUsage,
         "the launcher and MPI disagree: {}, of which this is rank {}, but {} counts {}, of which this is rank {}; "
         "start agon with the mpirun of that library, or with `agon launch --over grpc`",
         launcher.text(), launcher.rank, plugin.libraries(), mpi->size(), mpi->rank());
  return mpi;
}

}  // namespace

std::shared_ptr<Communicator> local_communicator() { return std::make_shared<LocalCommunicator>(); }

std::shared_ptr<Communicator> open_communicator() {
  const std::optional<Rendezvous> rendezvous = rendezvous_from_env();
  const std::optional<Launcher> launcher = innermost_launcher();
  if (!launcher || launcher->size == 1) return local_communicator();
  std::shared_ptr<Communicator> grpc = rendezvous ? connect_ranks(*rendezvous) : nullptr;
  std::string why_no_mpi;
  if (const CommunicatorPlugin* plugin = mpi_plugin_for(*launcher, why_no_mpi))
    return open_mpi(*plugin, *launcher, std::move(grpc));
  if (grpc) return grpc;
  fail(ErrorCode::kUsage,
       "{}, but the processes cannot find each other: MASTER_ADDR is not set{}{}. For one run, export the address of "
       "rank 0 and a free port, as in `export MASTER_ADDR=$(hostname) MASTER_PORT=29500`; {}",
       launcher->text(), why_no_mpi.empty() ? "" : ", and ", why_no_mpi, kSeparateRunsAdvice);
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
