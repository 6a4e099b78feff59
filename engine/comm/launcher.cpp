#include "engine/comm/launcher.h"

#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstdlib>
#include <string_view>
#include <vector>

#include "engine/comm/environment.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"

namespace agon {
namespace {

constexpr int kMaxProcesses = 1 << 16;

bool is_env_set(const char* name) { return !env_var(name).empty(); }

int64_t env_number(const char* name) { return std::atoll(env_var(name).c_str()); }

/// Returns true if srun has started this process. SLURM_PROCID alone does not tell, because batch scripts and salloc's
/// shells have it too. They differ in having no job step ID, or a reserved one.
bool started_by_srun() {
  constexpr int64_t kReservedSteps = 0xfffffff0;
  if (!is_env_set("SLURM_PROCID")) return false;
  if (env_number("SLURM_PROCID") > 0) return true;
  for (const char* name : {"SLURM_STEP_ID", "SLURM_STEPID"})
    if (is_env_set(name)) return env_number(name) >= 0 && env_number(name) < kReservedSteps;
  return is_env_set("SLURM_STEP_NUM_TASKS");
}

/// Returns true if PMI_SIZE and PMI_RANK come from an mpiexec. srun's plugin pmi2 sets them too, but only MPICH's
/// process manager adds MPI_LOCALNRANKS. It starts its own helpers with srun, so SLURM's variables do not rule it out.
bool started_by_mpiexec() { return is_env_set("PMI_SIZE") && (is_env_set("MPI_LOCALNRANKS") || !started_by_srun()); }

Launcher read_launcher(Launcher::Kind kind, const char* size_variable, const char* rank_variable) {
  const int size = env_integer(size_variable, 1, kMaxProcesses);
  return {kind, size_variable, size, env_integer(rank_variable, 0, size - 1)};
}

/// Returns the launchers whose variables are set, the innermost first.
std::vector<Launcher> nested_launchers() {
  using enum Launcher::Kind;
  std::vector<Launcher> found;
  if (is_env_set("OMPI_COMM_WORLD_SIZE"))
    found.push_back(read_launcher(kOpenMpi, "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"));
  if (started_by_mpiexec()) found.push_back(read_launcher(kPmi, "PMI_SIZE", "PMI_RANK"));
  if (started_by_srun()) {
    const char* tasks = is_env_set("SLURM_STEP_NUM_TASKS") ? "SLURM_STEP_NUM_TASKS" : "SLURM_NTASKS";
    found.push_back(read_launcher(kSrun, tasks, "SLURM_PROCID"));
  }
  // RANK alone is probably meant for another program.
  if (!is_env_set("RANK") || !(is_env_set("WORLD_SIZE") || (is_env_set("MASTER_ADDR") && found.empty()))) return found;
  const char* size = is_env_set("WORLD_SIZE") || !is_env_set("SLURM_NTASKS") ? "WORLD_SIZE" : "SLURM_NTASKS";
  const Launcher inner = read_launcher(is_env_set("TORCHELASTIC_RUN_ID") ? kTorchrun : kVariables, size, "RANK");
  // Scripts often copy mpirun's rank and size into these variables.
  const bool is_copy = inner.kind == kVariables && !found.empty() && found[0].is_mpi() && found[0].size == inner.size;
  if (!is_copy) found.insert(found.begin(), inner);
  return found;
}

/// Returns true if `inner` starts processes itself, so that their number may differ from that of `outer`.
bool starts_own_processes(const Launcher& inner, const Launcher& outer) {
  if (inner.kind != Launcher::Kind::kVariables) return true;
  return inner.size > outer.size && (is_env_set("LOCAL_RANK") || is_env_set("LOCAL_WORLD_SIZE"));
}

/// Throws Error(kUsage) if a variable that no launcher accounts for is set to another size than that of `launcher`.
void check_size_variable(const char* name, const Launcher& launcher) {
  if (is_env_set(name) && env_number(name) != launcher.size)
    fail(ErrorCode::kUsage, "the numbers of processes disagree: {}, but {} is {}; unset {}, or make them equal",
         launcher.text(), name, env_var(name), name);
}

/// Throws Error(kUsage) if the sizes of `launchers`, the innermost of which comes first, cannot describe one run.
void check_sizes_agree(const std::vector<Launcher>& launchers) {
  const Launcher& inner = launchers.front();
  check_size_variable("WORLD_SIZE", inner);
  if (inner.kind == Launcher::Kind::kSrun) check_size_variable("PMI_SIZE", inner);
  for (const Launcher& outer : launchers) {
    if (outer.size == 1 || outer.size == inner.size || (inner.size > 1 && starts_own_processes(inner, outer))) continue;
    fail(ErrorCode::kUsage, "the numbers of processes disagree: {}, but {}; for one run, {}; {}", outer.text(),
         inner.text(), inner.kind == Launcher::Kind::kVariables ? "unset RANK and WORLD_SIZE" : "use only one launcher",
         kSeparateRunsAdvice);
  }
}

/// Throws Error(kUsage) if an unknown launcher has started further processes beside this one.
void check_is_only_process() {
  constexpr std::array<std::pair<const char*, int>, 4> kOfOnlyProcess{
      {{"PMIX_RANK", 0}, {"PMI_RANK", 0}, {"PMI_ID", 0}, {"MPI_LOCALNRANKS", 1}}};
  for (const auto& [name, value] : kOfOnlyProcess)
    if (env_number(name) > value)
      fail(ErrorCode::kUsage,
           "a launcher has started several processes ({}={}), but does not state how many; for one run, set RANK, "
           "WORLD_SIZE, MASTER_ADDR and MASTER_PORT in each; {}",
           name, env_var(name), kSeparateRunsAdvice);
}

}  // namespace

std::string Launcher::text() const {
  if (kind == Kind::kVariables) return fmt::format("RANK is {} and {} is {}", rank, size_variable, size);
  const char* name = "srun";
  if (kind == Kind::kTorchrun) name = "torchrun";
  if (kind == Kind::kOpenMpi) name = "Open MPI's mpirun";
  if (kind == Kind::kPmi) name = "mpiexec";
  return fmt::format("{0} has started {1} process{2} ({3}={1})", name, size, size == 1 ? "" : "es", size_variable);
}

std::optional<Launcher> innermost_launcher() {
  const std::vector<Launcher> launchers = nested_launchers();
  if (!launchers.empty()) check_sizes_agree(launchers);
  if (launchers.empty() || launchers.front().size == 1) check_is_only_process();
  return launchers.empty() ? std::nullopt : std::optional(launchers.front());
}

int mpi_world_size() {
  if (is_env_set("TORCHELASTIC_RUN_ID")) return 1;
  const int64_t size = std::max(env_number("OMPI_COMM_WORLD_SIZE"), started_by_mpiexec() ? env_number("PMI_SIZE") : 1);
  return static_cast<int>(std::clamp<int64_t>(size, 1, kMaxProcesses));
}

void unset_launcher_variables() {
  // SLURM_ includes the allocation, over whose machines mpirun would spread its processes.
  constexpr std::array kPrefixes{
      "RANK=",     "WORLD_SIZE=", "LOCAL_RANK=", "LOCAL_WORLD_SIZE=", "TORCHELASTIC_", "OMPI_COMM_WORLD_",
      "MPI_LOCAL", "PMI_",        "PMIX_RANK=",  "PMIX_NAMESPACE=",   "PMIX_SERVER",   "SLURM_"};
  std::vector<std::string> names;
  for (char** entry = environ; *entry; ++entry) {
    const std::string_view text = *entry;
    if (std::ranges::any_of(kPrefixes, [&](const char* prefix) { return text.starts_with(prefix); }))
      names.emplace_back(text.substr(0, text.find('=')));
  }
  for (const std::string& name : names) unsetenv(name.c_str());
}

int env_integer(const char* name, int lowest, int highest) {
  const std::string value = env_var(name);
  if (value.empty())
    fail(ErrorCode::kUsage,
         "some variables of a multi-process run are set, but not {}; set it to a number from {} to {}", name, lowest,
         highest);
  char* end = nullptr;
  const long number = std::strtol(value.c_str(), &end, 10);
  if (*end != '\0' || number < lowest || number > highest)
    fail(ErrorCode::kUsage, "{} is \"{}\", expected a number from {} to {}", name, value, lowest, highest);
  return static_cast<int>(number);
}

}  // namespace agon
