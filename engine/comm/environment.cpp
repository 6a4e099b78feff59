// What launchers leave in the environment.
#include "engine/comm/environment.h"

#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <set>

namespace agon {
namespace {

/// The number in the first of two variables that is set.
int number_of(const char* name, const char* otherwise, int lowest, int highest) {
  const char* used = std::getenv(name) ? name : otherwise;
  const char* value = used ? std::getenv(used) : nullptr;
  if (!value) fail(ErrorCode::kUsage, "MASTER_ADDR is set, but not {}; processes that share a run need both", name);
  char* end = nullptr;
  const long number = std::strtol(value, &end, 10);
  if (end == value || *end != '\0' || number < lowest || number > highest)
    fail(ErrorCode::kUsage, "{} is \"{}\", expected a number from {} to {}", used, value, lowest, highest);
  return static_cast<int>(number);
}

}  // namespace

int processes_of_mpi() {
  for (const char* name : {"OMPI_COMM_WORLD_SIZE", "PMI_SIZE"})
    if (const char* value = std::getenv(name)) return std::max(1, std::atoi(value));
  return 1;
}

bool report_exit_code(int exit_code) {
  const char* path = std::getenv(kLaunchStatus);
  if (!path) return true;
  const int file = open(path, O_RDWR | O_CLOEXEC);
  if (file < 0) return false;
  flock(file, LOCK_EX);
  const bool first = lseek(file, 0, SEEK_END) == 0;
  const std::string text = std::to_string(exit_code);
  if (first) [[maybe_unused]]
    const ssize_t written = write(file, text.data(), text.size());
  close(file);
  return first;
}

std::optional<Rendezvous> rendezvous_of_environment() {
  const char* host = std::getenv("MASTER_ADDR");
  const bool by_mpi = processes_of_mpi() > 1;
  // Who only keeps the address for other programs does not name a rank.
  if (!host || (!by_mpi && !std::getenv("RANK") && !std::getenv("SLURM_PROCID"))) return std::nullopt;
  constexpr int kLimit = 1 << 16;
  Rendezvous rendezvous;
  rendezvous.size = by_mpi ? processes_of_mpi() : number_of("WORLD_SIZE", "SLURM_NTASKS", 1, kLimit);
  rendezvous.rank = by_mpi ? number_of("OMPI_COMM_WORLD_RANK", "PMI_RANK", 0, rendezvous.size - 1)
                           : number_of("RANK", "SLURM_PROCID", 0, rendezvous.size - 1);
  // At the port itself torchrun listens.
  const int port = number_of("MASTER_PORT", nullptr, 1, 65534) + (std::getenv("TORCHELASTIC_RUN_ID") ? 1 : 0);
  rendezvous.address = {host, static_cast<uint16_t>(port), {.insecure = true}, /*launched=*/true};
  for (const char* name : {"AGON_RUN", "TORCHELASTIC_RUN_ID", "SLURM_JOB_ID"})
    if (const char* job = std::getenv(name)) rendezvous.job += std::string(" ") + job;
  return rendezvous;
}

std::shared_ptr<Communicator> meet(const Rendezvous& rendezvous) {
  const std::string run = fmt::format("{} processes{}", rendezvous.size, rendezvous.job);
  const auto name_of = [](int rank) { return fmt::format("process {:05}", rank); };  // in the order of ranks
  if (rendezvous.rank > 0)
    return rendezvous_plugin().join(rendezvous.address, {name_of(rendezvous.rank), run}, nullptr).processes;
  std::set<std::string> expected;
  for (int rank = 1; rank < rendezvous.size; ++rank) expected.insert(name_of(rank));
  const auto receive = [run, expected](const JoinRequest& request) {
    if (request.metadata != run || !expected.contains(request.name))
      fail(ErrorCode::kUsage, "another run meets here, of {}; choose another MASTER_PORT", run);
    return std::string();
  };
  Address address = rendezvous.address;
  if (!is_this_machine(address.host)) address.host = "[::]";  // others may know this machine by another name
  return rendezvous_plugin().open(address, rendezvous.size - 1, receive, nullptr, 0, {});
}

}  // namespace agon
