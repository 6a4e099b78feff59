#pragma once

// RAII wrapper of an executable CUDA graph.

#include <functional>

#include "kernels/cuda/runtime/check.h"

namespace agon::cuda {

class Context;

/// Owns a CUDA graph that can be replayed any number of times.
class Graph {
 public:
  /// Captures the work that `queue` submits to the context's stream, without running it. Throws Error if capture or
  /// instantiation fails; the stream then remains usable.
  Graph(Context& context, const std::function<void()>& queue);
  /// Destroys the graph, which must not be running.
  ~Graph();
  Graph(const Graph&) = delete;
  Graph& operator=(const Graph&) = delete;

  /// Queues one replay.
  void launch() const;
  /// Returns the number of nodes, each of which takes device memory.
  size_t nodes() const { return nodes_; }

 private:
  cudaStream_t stream_;
  size_t nodes_ = 0;
  cudaGraphExec_t executable_ = nullptr;
};

}  // namespace agon::cuda
