#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "kernels/error.h"

namespace agon {

/// Signals that a rank other than 0 failed, so the pending exchange cannot complete. Call reconfigure() to continue.
class ProcessFailure : public Error {
 public:
  ProcessFailure() : Error(ErrorCode::kRun, "another process of this run has failed or timed out") {}
};

/// Signals that rank 0, which runs the server, failed. This ends the run on all ranks.
class RootFailure : public Error {
 public:
  using Error::Error;
};

/// Signals that this process was removed from the run, usually after a heartbeat timeout. The other ranks continue.
class Evicted : public Error {
 public:
  using Error::Error;
};

/// Sends host-memory messages between the ranks 0 .. size() - 1 of a run, like a process group in torch.distributed.
/// "Collective" means that every connected rank must make the call. Collectives throw what exchange() throws.
class Communicator {
 public:
  virtual ~Communicator() = default;

  /// Returns the name of the backend: "local", "threads", "mpi" or "grpc".
  virtual std::string name() const = 0;
  /// Returns the rank of this process.
  virtual int rank() const = 0;
  /// Returns the number of ranks, including those that have failed.
  virtual int size() const = 0;

  /// Describes one send.
  struct Outgoing {
    int to;            ///< destination rank
    const void* data;  ///< host memory
    size_t bytes;      ///< size of `data`
  };
  /// Describes one receive.
  struct Incoming {
    int from;      ///< source rank
    void* data;    ///< host memory, overwritten
    size_t bytes;  ///< must equal the size of the matching send
  };
  /// Performs all sends and receives concurrently and blocks until they complete. Messages between two ranks match in
  /// list order. Throws ProcessFailure if a rank has failed since the last reconfigure(), RootFailure if rank 0 has
  /// failed, and Evicted if this rank was removed from the run. The memory of `in` may then hold anything.
  virtual void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) = 0;

  /// Returns the maximum of `value` over all ranks (all-reduce). Collective.
  uint8_t all_reduce_max(uint8_t value);
  /// Returns whether `flag` is true on any rank. Collective.
  bool any(bool flag) { return all_reduce_max(flag ? 1 : 0) != 0; }
  /// Blocks until every rank has called it. Collective.
  void barrier() { any(false); }
  /// Overwrites `data` in host memory on every rank with rank 0's. Collective.
  void broadcast(void* data, size_t bytes);
  /// Returns rank 0's `value` on every rank. Collective.
  int64_t broadcast(int64_t value);
  /// Returns rank 0's `text` on every rank. Collective. Throws Error(kData) if it exceeds 256 MiB.
  std::string broadcast(std::string text);

  /// Bounds how many iterations a rank may run ahead of another. After a failure, all continue from rank 0's iteration.
  static constexpr int64_t kMaxLead = 10;
  /// Returns the highest-priority control request (save, stop) of any rank, in the same iteration on every rank, and 0
  /// otherwise. Delivery may take a few iterations. A site's request counts only once all connected sites have made it.
  /// Collective: call it before each iteration.
  ///   iteration: number of completed iterations;  request: this rank's ControlRequest, 0 for none; the largest wins
  virtual uint8_t sync_control([[maybe_unused]] int64_t iteration, uint8_t request) { return all_reduce_max(request); }
  /// Returns the ranks of the sites that rejoined at the last sync_control(). All ranks get the same list.
  virtual std::vector<int> rejoined_ranks() const { return {}; }
  /// Blocks until all ranks have finished training; later failures of peers are ignored. Collective: either returns on
  /// all ranks or throws on all.
  virtual void final_barrier() { barrier(); }

  /// Lets the run survive ranks that exit or send no heartbeat for `timeout` seconds. Collective. A failure before this
  /// call ends the run, except that `agon serve` waits for all its sites again.
  virtual void enable_fault_tolerance([[maybe_unused]] double timeout) {}
  /// Excludes the failed ranks from further communication. Every surviving rank must call it after ProcessFailure.
  virtual void reconfigure() {}
  /// Returns the number of failures that reconfigure() has handled on this rank.
  virtual int reconfigurations() const { return 0; }
  /// Returns whether `rank` takes part in the run, as of the last reconfigure() or sync_control().
  virtual bool is_connected(int rank) const { return rank >= 0; }
  /// Throws what exchange() would throw if a rank has failed. Call it in loops that wait outside exchange(). Set `wait`
  /// if a failure is suspected: the call then blocks for up to three timeouts until the failure is confirmed.
  /// Another thread may call it at any time except during reconfigure().
  virtual void check_failures([[maybe_unused]] bool wait = false) {}

  /// Returns whether this process reports to the user: rank 0 or, after its failure, the lowest surviving rank.
  virtual bool is_logging_rank() const { return rank() == 0; }

  /// Terminates all ranks with `exit_code`. A site, an evicted rank or one that has lost rank 0 terminates only itself.
  /// Thread-safe.
  [[noreturn]] virtual void abort(int exit_code) = 0;
  /// Blocks until rank 0 has finished, so that no rank reports success before the results are written. Call it before a
  /// normal exit. If the backend cannot shut down, it ends the process with `exit_code`. Throws RootFailure.
  virtual void wait_for_root([[maybe_unused]] int exit_code = 0) {}
};

/// Returns a communicator for a single-process run.
std::shared_ptr<Communicator> local_communicator();

/// Connects this process to the others of its run: by MPI under mpirun, by gRPC if the environment describes a
/// rendezvous (MASTER_ADDR, RANK, ...), and otherwise returns local_communicator(). Call it once, and pass the result
/// on. Collective. Throws Error(kUsage) if the backend's plugin is missing, and Error(kRun) if the rendezvous times
/// out.
std::shared_ptr<Communicator> open_communicator();

/// Returns the communicator that the whole program shares, and opens it with open_communicator() on the first call.
/// When the program exits successfully, it calls wait_for_root().
std::shared_ptr<Communicator> default_communicator();

}  // namespace agon
