#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "kernels/error.h"

namespace agon {

/// A process of this run was lost, so the exchange that was under way cannot be finished.
class ProcessFailure : public Error {
 public:
  ProcessFailure() : Error(ErrorCode::kRun, "a process of this run was lost") {}
};

/// The first process was lost, which has the server: the run is over for all processes.
class RootFailure : public Error {
 public:
  using Error::Error;
};

/// This process did not answer in time, and the others went on without it.
class Evicted : public Error {
 public:
  using Error::Error;
};

/// Sends messages in host memory between the processes of a run, ranks 0 .. size - 1.
class Communicator {
 public:
  virtual ~Communicator() = default;
  virtual std::string name() const = 0;  ///< "local", "mpi", "grpc"
  virtual int rank() const = 0;
  virtual int size() const = 0;

  struct Outgoing {
    int to;
    const void* data;
    size_t bytes;
  };
  struct Incoming {
    int from;
    void* data;
    size_t bytes;
  };
  /// Makes all these sends and receives at the same time and returns when all are complete. Messages from one rank to
  /// another arrive in the order of the lists. Throws ProcessFailure if a process was lost since the last
  /// reconfigure(), RootFailure if it was the first one, Refused if the others went on without this one.
  virtual void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) = 0;
  /// The largest value of all ranks, at all ranks.
  uint8_t all_reduce_max(uint8_t value);
  /// True at all ranks if `flag` is true at any.
  bool any(bool flag) { return all_reduce_max(flag ? 1 : 0) != 0; }
  /// Blocks until every rank has called it.
  void barrier() { any(false); }
  /// Rank 0's number, at all ranks.
  int64_t broadcast(int64_t value);
  std::string broadcast(std::string text);

  /// No process is more iterations ahead of another: after a loss all go on from the first one's.
  static constexpr int64_t kLead = 10;
  /// Called by all before each iteration, with the number of those that are done. Returns the same at all ranks: mostly
  /// 0, and before one of the next iterations the largest wish that any of them has had.
  virtual uint8_t sync_control(int64_t iteration, uint8_t wish) { return (void)iteration, all_reduce_max(wish); }
  /// The sites that take part again from the last sync_control() on; the same at all ranks, theirs included.
  virtual std::vector<int> returned() const { return {}; }
  /// Called by all when everything is done. Either returns at all ranks, and nobody is missed any more, or throws at
  /// all.
  virtual void finish() { barrier(); }

  /// From now on a process that dies, or does not answer for `deadline` seconds, counts as lost. Called by all. If that
  /// happens earlier, the run ends; one of agon serve waits for all its sites again.
  virtual void watch(double deadline) { (void)deadline; }
  /// All remaining processes call this after ProcessFailure: from now on nobody waits for the lost ones.
  virtual void reconfigure() {}
  virtual int reconfigurations() const { return 0; }  ///< how many losses this process has settled
  virtual bool present(int rank) const { return rank >= 0; }

  /// True in the one process that reports to the user: the first one or, after its loss, the next.
  virtual bool is_logging_rank() const { return rank() == 0; }

  /// Ends all remaining processes of the run with this exit code; a process that was refused, or that has lost the
  /// first one, ends only itself. May be called from any thread.
  [[noreturn]] virtual void abort(int exit_code) = 0;
  /// Call before this process ends normally. Waits until the first process does, so that nobody reports success when
  /// there is no result. Throws RootFailure.
  virtual void wait_for_root() {}

  /// For loops that wait outside exchange(): throws what exchange() throws if a process was lost since the last
  /// reconfigure(). `suspicion` says that one probably was; then this waits until that is certain, which may take
  /// seconds.
  virtual void check(bool suspicion = false) { (void)suspicion; }

 private:
  void broadcast(void* data, size_t bytes);
};

/// A process without others.
std::shared_ptr<Communicator> alone();

/// This process's communicator, opened by the first call: MPI if mpirun started several processes, gRPC if environment
/// variables say where to meet (environment.h), otherwise alone(). Throws Error(kUsage) if its plugin is missing,
/// Error(kRun) if the others do not come.
std::shared_ptr<Communicator> communicator();
/// From now on communicator() is this one. Returns it.
std::shared_ptr<Communicator> share(std::shared_ptr<Communicator> processes);

/// What a communicator's plugin exports: libagon_mpi.so beside libagon.so, opened where there are several processes.
struct CommunicatorPlugin {
  const char* abi;  ///< as of a device's plugin
  /// `presence` knows who is there, and carries no data; without it no process may be lost.
  std::shared_ptr<Communicator> (*open)(std::shared_ptr<Communicator> presence);
  std::string (*libraries)();  ///< as of a device's plugin
};
inline constexpr const char* kCommunicatorPluginEntry = "agon_communicator_plugin";

}  // namespace agon
