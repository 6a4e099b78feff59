// Rendezvous through the environment variables that launchers set.
#include "engine/comm/environment.h"

#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <set>

#include "kernels/runtime/log.h"

namespace agon {
namespace {

/// Parses the environment variable `name` as an integer, or the variable named `fallback` if `name` is unset. Throws
/// Error(kUsage) if both are unset, or if the value is not in [lowest, highest].
int env_int(const char* name, const char* fallback, int lowest, int highest) {
  const char* used = std::getenv(name) ? name : fallback;
  const char* value = used ? std::getenv(used) : nullptr;
  if (!value)
    fail(ErrorCode::kUsage, "MASTER_ADDR is set, but not {}; set both for a multi-process run, or unset MASTER_ADDR",
         name);
  char* end = nullptr;
  const long number = std::strtol(value, &end, 10);
  if (end == value || *end != '\0' || number < lowest || number > highest)
    fail(ErrorCode::kUsage, "{} is \"{}\", expected a number from {} to {}", used, value, lowest, highest);
  return static_cast<int>(number);
}

/// Returns the variable `name` as a number, or `otherwise` if it is unset.
int64_t env_number(const char* name, int64_t otherwise) {
  const char* value = std::getenv(name);
  return value ? std::atoll(value) : otherwise;
}

/// Returns true if srun has started this process. SLURM_PROCID alone does not tell, because batch scripts and salloc's
/// shells have it too. They differ in having no job step ID, or a reserved one.
bool started_by_srun() {
  constexpr int64_t kReservedSteps = 0xfffffff0;
  const int64_t default_step = std::getenv("SLURM_STEP_NUM_TASKS") ? 0 : -1;
  const int64_t step = env_number("SLURM_STEP_ID", env_number("SLURM_STEPID", default_step));
  return env_number("SLURM_PROCID", 0) > 0 || (std::getenv("SLURM_PROCID") && step >= 0 && step < kReservedSteps);
}

/// Warns if this process trains alone although SLURM has allocated or started several tasks.
void warn_of_unused_tasks() {
  const int64_t allocated = env_number("SLURM_NTASKS", 1);
  const int64_t started = env_number("SLURM_STEP_NUM_TASKS", allocated);
  if (!started_by_srun() && allocated > 1)
    log_warning(
        "training in one process: the SLURM job has {} tasks, but this program was not started by srun; to use them "
        "all, "
        "export MASTER_ADDR and MASTER_PORT and start it with srun",
        allocated);
  else if (started > 1 && env_number("SLURM_PROCID", 0) == 0)
    log_warning("each of srun's {} tasks trains on its own; for a single run, export MASTER_ADDR and MASTER_PORT",
                started);
}

}  // namespace

int mpi_world_size() {
  for (const char* name : {"OMPI_COMM_WORLD_SIZE", "PMI_SIZE"})
    if (const char* value = std::getenv(name)) return std::max(1, std::atoi(value));
  return 1;
}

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
  const char* host = std::getenv("MASTER_ADDR");
  const bool by_mpi = mpi_world_size() > 1;
  constexpr int kMaxProcesses = 1 << 16;
  Rendezvous rendezvous;
  // Take the rank and the size from the launcher's variables: those of mpirun, of torchrun, or of srun.
  if (host && by_mpi) {
    rendezvous.size = mpi_world_size();
    rendezvous.rank = env_int("OMPI_COMM_WORLD_RANK", "PMI_RANK", 0, rendezvous.size - 1);
  } else if (host && std::getenv("RANK")) {
    rendezvous.size = env_int("WORLD_SIZE", "SLURM_NTASKS", 1, kMaxProcesses);
    rendezvous.rank = env_int("RANK", nullptr, 0, rendezvous.size - 1);
  } else if (host && started_by_srun()) {
    const char* tasks = std::getenv("SLURM_STEP_NUM_TASKS") ? "SLURM_STEP_NUM_TASKS" : "WORLD_SIZE";
    rendezvous.size = env_int(tasks, "SLURM_NTASKS", 1, kMaxProcesses);
    rendezvous.rank = env_int("SLURM_PROCID", nullptr, 0, rendezvous.size - 1);
  } else if (!by_mpi) {  // Without a rank, MASTER_ADDR is probably meant for another program.
    warn_of_unused_tasks();
  }
  if (rendezvous.size == 1) return std::nullopt;
  // torchrun's own store listens at MASTER_PORT, so use the next port.
  const int port = env_int("MASTER_PORT", nullptr, 1, 65534) + (std::getenv("TORCHELASTIC_RUN_ID") ? 1 : 0);
  rendezvous.address = {host, static_cast<uint16_t>(port), {}, /*launched=*/true};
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
      fail(ErrorCode::kUsage, "the rendezvous port is in use by another run ({}); choose a different MASTER_PORT", run);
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
         "{}; the environment describes {} processes: start them with srun, torchrun or mpirun, or unset MASTER_ADDR{} "
         "to train in one process",
         error.what(), rendezvous.size, mpi_world_size() > 1 ? ", OMPI_COMM_WORLD_SIZE and PMI_SIZE" : "");
  }
}

}  // namespace agon
