#pragma once

#include <memory>
#include <optional>
#include <string>

#include "engine/comm/rendezvous.h"

namespace agon {

/// What a launcher tells each process of a run.
struct Rendezvous {
  Address address;  ///< of the first process
  int rank = 0, size = 1;
  std::string job;  ///< processes of other jobs are refused
};

/// The meeting that environment variables describe, as torchrun, `agon launch` and users of SLURM set them:
/// MASTER_ADDR, MASTER_PORT, WORLD_SIZE (or SLURM_NTASKS), RANK (or SLURM_PROCID); under mpirun the first two suffice.
/// Nothing without MASTER_ADDR; Error(kUsage) if a number is missing or wrong.
std::optional<Rendezvous> rendezvous_of_environment();

/// Connects the processes. Throws Error(kUsage) without the gRPC plugin, Error(kRun) if the others do not come.
std::shared_ptr<Communicator> meet(const Rendezvous& rendezvous);

/// Names the file in memory in which a run that `agon launch` started leaves its exit code.
inline constexpr const char* kLaunchStatus = "AGON_LAUNCH_STATUS";
/// Writes it there, if `agon launch` waits for it. The first word counts; false if it was another process's.
bool report_exit_code(int exit_code);

/// How many processes mpirun, or another launcher that speaks PMI, has started.
int processes_of_mpi();

}  // namespace agon
