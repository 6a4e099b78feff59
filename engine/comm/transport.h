#pragma once

#include <memory>
#include <span>
#include <string>
#include <vector>

#include "engine/comm/communicator.h"
#include "kernels/runtime/gpu_assignment.h"

namespace agon {

/// A copy of device memory: from `source` on process `from` to `target` on process `to`.
struct P2POp {
  int from;
  const void* source;
  int to;
  void* target;
  size_t bytes;
};

/// Copies device memory between processes.
class Transport {
 public:
  virtual ~Transport() = default;

  /// All processes call this with the same moves in the same order, each with its own pointers. No move is empty or
  /// stays in its process. The copies are made after all work queued on the device. Returns when the data for this
  /// process have arrived and its sources may be overwritten. Throws what Communicator::exchange() throws.
  virtual void carry(std::span<const P2POp> moves) = 0;
};

/// Copies through host memory, as messages of the communicator. Works everywhere.
std::shared_ptr<Transport> host_transport(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes);

/// The carrier that `wire` (world.transport) names: "host", "nccl" or "auto", which takes NCCL if every process has a
/// GPU of its own. All processes call this together. Throws Error(kUsage) if "nccl" cannot be used.
std::shared_ptr<Transport> open_transport(const std::string& wire, std::shared_ptr<Device> device,
                                          std::shared_ptr<Communicator> processes);

/// Whether a process can use NCCL. `text` names its GPU, the same for all processes that share it, or says why not.
struct NcclStatus {
  bool able;
  std::string text;
};
/// Whether device memory travels by NCCL, given world.transport and the ends of all processes.
bool uses_nccl(const std::string& wire, std::span<const NcclStatus> ends);

/// The remaining processes, ascending.
std::vector<int> members_of(const Communicator& processes);

/// One process's side of a move: a send to, or a receive from, the member with the number `peer`.
struct Post {
  bool sends;
  int peer;
  void* data;  ///< which is only read if it sends
  size_t bytes;
};
/// The posts of process `here`, in groups that are made one after the other. All members cut their groups at
/// the same moves, so that no group waits for a later one of another member. Within a group everything happens at once;
/// sends and receives between two members match in this order.
std::vector<std::vector<Post>> posts_of(std::span<const P2POp> moves, int here, const std::vector<int>& members);
inline constexpr size_t kMaxOpsPerGroup = 1024;  // NCCL takes 2,048 calls in a group

/// What the plugin libagon_nccl.so offers; the first member as of a device's plugin.
struct TransportPlugin {
  const char* abi;
  std::string (*gpu)(int index);  ///< the text of a NcclStatus
  std::shared_ptr<Transport> (*open)(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes,
                                     const NativeQueue& queue);
  std::string (*libraries)();
};
inline constexpr const char* kTransportPluginEntry = "agon_carrier_plugin";

}  // namespace agon
