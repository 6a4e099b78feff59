#pragma once

// Automatic CUDA graph capture of training iterations.

#include <list>
#include <optional>
#include <variant>
#include <vector>

#include "kernels/cuda/runtime/context.h"
#include "kernels/cuda/runtime/graph.h"

namespace agon::cuda {

/// Describes a queued device-to-device copy.
struct Copy {
  void* to;
  const void* from;
  size_t bytes;
  bool operator==(const Copy&) const = default;
};

// Holds any queued operation.
#define AGON_ALTERNATIVE(Operation) ops::Operation,
using Operation = std::variant<AGON_OPERATIONS(AGON_ALTERNATIVE) Copy, ElementwiseChain>;
#undef AGON_ALTERNATIVE

/// Runs lists of operations, one per flush, and caches them as CUDA graphs. Counters and random state live on the
/// device, so training queues the same list in every iteration. A list runs eagerly the first time, is captured the
/// second time, and is a single launch from then on. If a list starts with a cached one, as when an iteration ends with
/// a swap, that graph is launched and the rest is treated as a list of its own. AGON_CUDA_GRAPHS=0 disables capturing.
class GraphCache {
 public:
  explicit GraphCache(Context& context);
  ~GraphCache();
  GraphCache(const GraphCache&) = delete;
  GraphCache& operator=(const GraphCache&) = delete;

  /// Queues the operations, as graphs where possible.
  void run(std::vector<Operation> operations);
  /// Evicts all lists and graphs.
  void clear();

 private:
  /// Holds a list that was seen before, and its graph once it was seen twice.
  struct Entry {
    std::vector<Operation> operations;
    std::vector<void*> matrices;  // device copies of the mixing matrices that the graph reads
    std::optional<Graph> graph;
    bool eager = false;  // capture failed; do not try again
  };
  using Iterator = std::list<Entry>::iterator;

  /// Launches the operations eagerly, without a graph.
  void launch(const std::vector<Operation>& operations);
  /// Captures the entry's operations as a graph. If that fails, logs a warning and marks the entry as eager.
  void capture(Entry& entry);
  void evict(Iterator entry);
  /// Uploads the plan of each mixing operation, in order, and appends the allocated blocks to `memory`.
  std::vector<DeviceMixing> upload_matrices(const std::vector<Operation>& operations, std::vector<void*>& memory);

  Context& context_;
  std::list<Entry> entries_;  // most recently used first
  int generation_ = 0;
  bool enabled_;
};

}  // namespace agon::cuda
