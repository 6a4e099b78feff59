// Rendezvous through the environment variables that launchers set.
#include "engine/comm/environment.h"

#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <cstdlib>
#include <set>

#include "engine/comm/launcher.h"
#include "kernels/runtime/cache_folder.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

/// Warns if this process has no launcher although SLURM has allocated several tasks. The run is then only slower.
void warn_of_unused_tasks() {
  if (const int allocated = std::atoi(env_var("SLURM_NTASKS").c_str()); allocated > 1)
    log_warning(
        "training in one process: the SLURM job has {} tasks, but this program was not started by srun; to use them "
        "all, export MASTER_ADDR and MASTER_PORT and start it with srun",
        allocated);
}

}  // namespace

bool report_exit_code(int exit_code) {
  const char* path = std::getenv(kLaunchStatus);
  if (!path) return true;
  const int file = open(path, O_RDWR | O_CLOEXEC);
  if (file < 0) return false;
  // All ranks share the file. Under the lock, the process that finds it empty is the first, and writes its code.
  flock(file, LOCK_EX);
  const bool first = lseek(file, 0, SEEK_END) == 0;
  const std::string text = std::to_string(exit_code);
  if (first) [[maybe_unused]]
    const ssize_t written = write(file, text.data(), text.size());
  close(file);
  return first;
}

std::optional<Rendezvous> rendezvous_from_env() {
  const std::optional<Launcher> launcher = innermost_launcher();
  if (!launcher) warn_of_unused_tasks();
  const std::string host = env_var("MASTER_ADDR");
  if (!launcher || launcher->size == 1 || host.empty()) return std::nullopt;
  // torchrun's own store listens at MASTER_PORT, so use the next port.
  const int port = env_integer("MASTER_PORT", 1, 65534) + (launcher->kind == Launcher::Kind::kTorchrun ? 1 : 0);
  Rendezvous rendezvous{.address = {host, static_cast<uint16_t>(port), {}, /*launched=*/true},
                        .rank = launcher->rank,
                        .size = launcher->size};
  for (const char* name : {"AGON_RUN", "TORCHELASTIC_RUN_ID", "SLURM_JOB_ID"})
    if (const char* job = std::getenv(name)) rendezvous.job += std::string(" ") + job;
  return rendezvous;
}

std::shared_ptr<Communicator> connect_ranks(const Rendezvous& rendezvous) {
  const std::string run = fmt::format("{} processes{}", rendezvous.size, rendezvous.job);
  const auto name_of = [](int rank) { return fmt::format("rank {:05}", rank); };  // zero-padded to sort in rank order
  if (rendezvous.rank > 0)
    return rendezvous_plugin().join(rendezvous.address, {name_of(rendezvous.rank), run}, nullptr).processes;
  // Rank 0 listens, and accepts only the expected ranks of the same job.
  std::set<std::string> expected;
  for (int rank = 1; rank < rendezvous.size; ++rank) expected.insert(name_of(rank));
  const auto on_join = [run, expected](const JoinRequest& request) {
    if (request.metadata != run || !expected.contains(request.name))
      fail(ErrorCode::kUsage,
           "the rendezvous port is in use by another run ({}); give all processes of a run the same WORLD_SIZE, and "
           "each run its own MASTER_PORT",
           run);
    return std::string();
  };
  Address address = rendezvous.address;
  if (!is_localhost(address.host)) address.host = "[::]";  // MASTER_ADDR may resolve differently on other machines
  try {
    return rendezvous_plugin().open(address, rendezvous.size - 1, on_join, /*on_leave=*/nullptr, /*late=*/0,
                                    /*known=*/{});
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kRun || std::getenv(kLaunchStatus)) throw;
    fail(ErrorCode::kRun,
         "{}; the environment describes {} processes: start them with srun, torchrun or mpirun, or train in one "
         "process with `agon launch --ranks 1 -- train ...`",
         error.what(), rendezvous.size);
  }
}

}  // namespace agon
