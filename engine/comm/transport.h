#pragma once

#include <map>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "engine/comm/communicator.h"
#include "kernels/runtime/gpu_assignment.h"

namespace agon {

/// Describes a point-to-point copy of device memory.
struct P2POp {
  int from;            ///< source rank
  const void* source;  ///< valid only on rank `from`
  int to;              ///< destination rank
  void* target;        ///< valid only on rank `to`
  size_t bytes;        ///< size of both buffers
};

/// Moves device memory between ranks. Every transfer is ordered with the device's other work, and is collective: all
/// connected ranks make the same calls in the same order. Rank 0 is the root. Transfers throw what
/// Communicator::exchange() throws.
class Transport {
 public:
  Transport(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes)
      : device_(std::move(device)), processes_(std::move(processes)) {}
  virtual ~Transport() = default;

  /// Returns what carries the data: "nccl", or the name of the communicator.
  virtual std::string name() const = 0;
  /// Returns true if transfers are only queued. A failure is then reported by a later call, after the device may have
  /// computed with buffers that were never delivered: the device's memory and this transport must be discarded.
  virtual bool is_asynchronous() const { return false; }
  /// Throws if a queued transfer has failed. If it returns, all results that were downloaded before the call are valid.
  virtual void check_failures() {}

  /// Runs `ops` concurrently. Each op must be non-empty and connect two different ranks.
  virtual void batch_send_recv(std::span<const P2POp> ops) = 0;
  /// Sends each rank r its part of rank 0's buffer.
  ///   bytes [ranks], 0 for failed ranks;  buffer: on rank 0 all parts in rank order, including its own; on rank r,
  ///   bytes[r] bytes
  virtual void scatter(std::byte* buffer, std::span<const size_t> bytes);
  /// Copies each rank's buffer to its part of rank 0's buffer. The arguments are those of scatter().
  virtual void gather(std::byte* buffer, std::span<const size_t> bytes);
  /// Overwrites `data` on every rank with rank 0's.
  virtual void broadcast(void* data, size_t bytes);
  /// Returns true if all_reduce() is available.
  virtual bool has_all_reduce() const { return false; }
  /// Replaces `data` [count] with its sum over all ranks, in an unspecified order. Throws Error(kUsage) unless
  /// has_all_reduce().
  virtual void all_reduce(float* data, int64_t count);

  /// Returns this rank's device.
  const std::shared_ptr<Device>& device() const { return device_; }
  /// Returns the communicator between the ranks.
  Communicator& processes() const { return *processes_; }

 private:
  std::shared_ptr<Device> device_;
  std::shared_ptr<Communicator> processes_;
};

/// Returns a transport that stages data in host memory and sends it through `processes`. It works with every device.
std::shared_ptr<Transport> host_transport(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes);

/// Opens the transport named by `kind` (world.transport): "host", "nccl", or "auto", which selects NCCL if every rank
/// has its own GPU, and otherwise "host" (with a warning on GPUs). Collective. Throws Error(kUsage) if "nccl" is
/// requested but unavailable. NCCL throws Error(kRun) if connecting, or a transfer, takes more than `timeout` seconds.
std::shared_ptr<Transport> open_transport(const std::string& kind, std::shared_ptr<Device> device,
                                          std::shared_ptr<Communicator> processes, double timeout = 300);

/// Describes whether one rank can use NCCL.
struct NcclStatus {
  bool available;    ///< the rank has a GPU and the NCCL plugin
  std::string text;  ///< if available, an ID of the GPU that is equal on all ranks sharing it; otherwise the reason
};
/// Returns why NCCL cannot connect the ranks with these statuses (by rank), or "" if it can.
std::string nccl_obstacle(const std::map<int, NcclStatus>& statuses);

/// Returns the ranks that have not failed, in ascending order.
std::vector<int> connected_ranks(const Communicator& processes);

/// Describes one rank's side of a P2POp: the arguments of one ncclSend or ncclRecv.
struct SendRecv {
  bool is_send;  ///< false: a receive
  int peer;      ///< index of the other side among the connected ranks
  void* data;    ///< device memory; a send only reads it
  size_t bytes;  ///< size of `data`
};
/// Returns the sends and receives of `rank`, split into groups that run in sequence. All ranks split at the same ops,
/// so the groups cannot deadlock. Within a group all calls run concurrently and match in list order.
///   ranks: the connected ranks, ascending
/// Throws Error(kRun) if a peer is not in `ranks`.
std::vector<std::vector<SendRecv>> group_ops(std::span<const P2POp> ops, int rank, const std::vector<int>& ranks);
/// Limits the ops in a group. NCCL allows 2,048 calls per group.
inline constexpr size_t kMaxOpsPerGroup = 1024;

/// Holds the entry points of the NCCL plugin (libagon_nccl.so).
struct TransportPlugin {
  const char* abi;  ///< AGON_PLUGIN_ABI of the plugin's build
  /// Returns the ID of the local GPU `index` for NcclStatus::text. Throws Error if NCCL is too old.
  std::string (*gpu_id)(int index);
  /// Opens the transport on the device's stream, with the `timeout` of open_transport(). Collective.
  std::shared_ptr<Transport> (*open)(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes,
                                     const NativeQueue& queue, double timeout);
  /// Returns the names and versions of the libraries that the plugin uses.
  std::string (*libraries)();
};
/// Names the exported function that returns the TransportPlugin.
inline constexpr const char* kTransportPluginEntry = "agon_transport_plugin";

/// Holds the entry points of a communicator plugin (libagon_mpi.so), which is loaded only for multi-process runs.
struct CommunicatorPlugin {
  const char* abi;  ///< AGON_PLUGIN_ABI of the plugin's build
  /// Opens the communicator. `control` detects failures and carries no data; without it, any failure ends the run.
  std::shared_ptr<Communicator> (*open)(std::shared_ptr<Communicator> control);
  /// Returns the names and versions of the libraries that the plugin uses.
  std::string (*libraries)();
};
/// Names the exported function that returns the CommunicatorPlugin.
inline constexpr const char* kCommunicatorPluginEntry = "agon_communicator_plugin";

}  // namespace agon
