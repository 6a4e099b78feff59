// Finds the launcher that has started this process. Launchers nest, as in `srun torchrun`, and a process inherits the
// environment variables of all of them.
#pragma once

#include <optional>
#include <string>

namespace agon {

/// Describes a launcher, and the place of this process among those that it has started.
struct Launcher {
  /// Lists the launchers in the order in which they nest, the innermost first.
  enum class Kind {
    kTorchrun,   ///< torchrun
    kVariables,  ///< anything else that sets RANK and WORLD_SIZE, such as `agon launch --over grpc` or a script
    kOpenMpi,    ///< Open MPI's mpirun
    kPmi,        ///< mpiexec of MPICH or of one of its derivatives, such as Intel MPI
    kSrun,       ///< SLURM's srun, with any of its MPI plugins
  };
  Kind kind;                  ///< which launcher it is
  const char* size_variable;  ///< name of the variable that states `size`
  int size;                   ///< number of processes
  int rank;                   ///< rank of this process, from 0 to size - 1

  /// Returns true for mpirun and mpiexec.
  bool is_mpi() const { return kind == Kind::kOpenMpi || kind == Kind::kPmi; }
  /// Returns a phrase for messages, such as "srun has started 3 processes (SLURM_STEP_NUM_TASKS=3)".
  std::string text() const;
};

/// Returns the innermost launcher, or nullopt if there is none. Throws Error(kUsage) if a variable is invalid, if sizes
/// disagree, or if this process is one of several whose number is unknown.
std::optional<Launcher> innermost_launcher();

/// Removes the launchers' variables from the environment, so that child processes can form a run of their own.
void unset_launcher_variables();

/// Returns the variable `name` as an integer. Throws Error(kUsage) unless it is one from `lowest` to `highest`.
int env_integer(const char* name, int lowest, int highest);

/// Tells the user how to let each process of a launcher train a run of its own.
inline constexpr const char* kSeparateRunsAdvice =
    "for a separate run in each process, put `agon launch --ranks 1 --` before `train`";

}  // namespace agon
