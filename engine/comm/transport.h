#pragma once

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

/// Copies device memory between ranks.
class Transport {
 public:
  virtual ~Transport() = default;

  /// Runs `ops` after all work that is queued on the device. Blocks until this rank's data has arrived and its source
  /// buffers may be reused. Collective: every rank passes the same ops in the same order. Each op must be non-empty and
  /// connect two different ranks. Throws what Communicator::exchange() throws.
  virtual void batch_send_recv(std::span<const P2POp> ops) = 0;
};

/// Returns a transport that stages data in host memory and sends it through `processes`. It works with every device.
std::shared_ptr<Transport> host_transport(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes);

/// Opens the transport named by `kind` (world.transport): "host", "nccl", or "auto", which selects NCCL if every rank
/// has its own GPU. Collective. Throws Error(kUsage) if "nccl" is requested but unavailable.
std::shared_ptr<Transport> open_transport(const std::string& kind, std::shared_ptr<Device> device,
                                          std::shared_ptr<Communicator> processes);

/// Describes whether one rank can use NCCL.
struct NcclStatus {
  bool available;    ///< the rank has a GPU and the NCCL plugin
  std::string text;  ///< if available, an ID of the GPU that is equal on all ranks sharing it; otherwise the reason
};
/// Returns whether to use NCCL, given `kind` (world.transport) and the status of every rank. Throws Error(kUsage) if
/// "nccl" is requested but unavailable.
bool uses_nccl(const std::string& kind, std::span<const NcclStatus> statuses);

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
  /// Returns the ID of the local GPU `index` for NcclStatus::text.
  std::string (*gpu_id)(int index);
  /// Opens the transport on the device's stream. Collective.
  std::shared_ptr<Transport> (*open)(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes,
                                     const NativeQueue& queue);
  /// Returns the names and versions of the libraries that the plugin uses.
  std::string (*libraries)();
};
/// Names the exported function that returns the TransportPlugin.
inline constexpr const char* kTransportPluginEntry = "agon_transport_plugin";

}  // namespace agon
