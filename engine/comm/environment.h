#pragma once

#include <memory>
#include <optional>
#include <string>

#include "engine/comm/rendezvous.h"

namespace agon {

/// Describes how the processes that a launcher has started find each other.
struct Rendezvous {
  Address address;  ///< where rank 0 listens
  int rank = 0;     ///< rank of this process
  int size = 1;     ///< number of processes
  std::string job;  ///< job ID; rank 0 rejects processes with another one
};

/// Reads the address from MASTER_ADDR and MASTER_PORT, like torch.distributed's env:// method, and the rank and the
/// size from innermost_launcher(). Returns nullopt without MASTER_ADDR or a launcher, and for a single process. Throws
/// Error(kUsage) if another variable is missing or out of range, or if sizes disagree.
std::optional<Rendezvous> rendezvous_from_env();

/// Connects all ranks over gRPC and blocks until they have joined. Throws Error(kUsage) if the gRPC plugin is missing,
/// and Error(kRun) on timeout.
std::shared_ptr<Communicator> connect_ranks(const Rendezvous& rendezvous);

/// Names the environment variable with the path of the in-memory file from which `agon launch` reads the exit code.
inline constexpr const char* kLaunchStatus = "AGON_LAUNCH_STATUS";
/// Reports the run's exit code to `agon launch`, if that started this process. Only the first report counts. Returns
/// false if another process reported first or the launcher is gone.
bool report_exit_code(int exit_code);

/// Returns the number of processes that mpirun or mpiexec has started, or 1 without such a launcher. Never throws.
int mpi_world_size();

}  // namespace agon
