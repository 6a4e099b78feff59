#include "engine/comm/mpi/neighbor_memory.h"

#include <sys/uio.h>
#include <unistd.h>

#include <random>
#include <vector>

namespace agon {
namespace {

bool read_process(int pid, const void* from, void* to, size_t bytes) {
  for (size_t done = 0; done < bytes;) {
    const iovec local{static_cast<char*>(to) + done, bytes - done};
    const iovec remote{const_cast<char*>(static_cast<const char*>(from)) + done, bytes - done};
    const ssize_t count = process_vm_readv(pid, &local, 1, &remote, 1, 0);
    if (count <= 0) return false;
    done += count;
  }
  return true;
}

}  // namespace

void NeighborMemory::connect(MPI_Comm comm) {
  // A random epoch shows that a pid means the same process here, which it does not across PID namespaces.
  std::random_device random;
  epoch_ = uint64_t{random()} << 32 | random();
  Neighbor self{.rank = 0, .pid = getpid(), .epoch = offer(&epoch_)};
  MPI_Comm_rank(comm, &self.rank);
  MPI_Comm machine = MPI_COMM_NULL;
  if (MPI_Comm_split_type(comm, MPI_COMM_TYPE_SHARED, 0, MPI_INFO_NULL, &machine) != MPI_SUCCESS) return;
  int count = 0;
  MPI_Comm_size(machine, &count);
  std::vector<Neighbor> neighbors(count);
  MPI_Allgather(&self, sizeof(self), MPI_BYTE, neighbors.data(), sizeof(self), MPI_BYTE, machine);
  std::vector<char> reads(count);
  std::vector<char> is_read(count);
  for (int i = 0; i < count; ++i) reads[i] = has_epoch(neighbors[i], neighbors[i].epoch.epoch) ? 1 : 0;
  MPI_Alltoall(reads.data(), 1, MPI_BYTE, is_read.data(), 1, MPI_BYTE, machine);
  for (int i = 0; i < count; ++i) {
    if (reads[i]) readable_[neighbors[i].rank] = neighbors[i];
    if (is_read[i]) readers_.insert(neighbors[i].rank);
  }
  MPI_Comm_free(&machine);
}

bool NeighborMemory::has_epoch(const Neighbor& neighbor, uint64_t epoch) {
  uint64_t found = 0;
  return read_process(neighbor.pid, neighbor.epoch.data, &found, sizeof(found)) && found == epoch;
}

bool NeighborMemory::fetch(int rank, const Offer& offer, void* to, size_t bytes) const {
  const Neighbor& sender = readable_.at(rank);
  const bool has_read = read_process(sender.pid, offer.data, to, bytes);
  std::atomic_thread_fence(std::memory_order_acquire);  // The epoch is read after the message.
  return has_read && has_epoch(sender, offer.epoch);
}

}  // namespace agon
