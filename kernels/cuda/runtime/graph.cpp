// Stream capture into a CUDA graph.
#include "kernels/cuda/runtime/graph.h"

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {
namespace {

/// Begins a stream capture and ends it even if an exception is thrown.
class Capture {
 public:
  explicit Capture(Context& context) : context_(context) {
    check(cudaStreamBeginCapture(context_.stream(), cudaStreamCaptureModeThreadLocal), "capturing a graph");
    context_.capturing = true;
  }
  ~Capture() {
    if (!context_.capturing) return;
    context_.capturing = false;
    cudaGraph_t graph = nullptr;
    (void)cudaStreamEndCapture(context_.stream(), &graph);
    if (graph) (void)cudaGraphDestroy(graph);
    (void)cudaGetLastError();  // the exception in flight reports the failure
  }
  Capture(const Capture&) = delete;
  Capture& operator=(const Capture&) = delete;

  cudaGraph_t end() {
    context_.capturing = false;
    cudaGraph_t graph = nullptr;
    check(cudaStreamEndCapture(context_.stream(), &graph), "capturing a graph");
    return graph;
  }

 private:
  Context& context_;
};

}  // namespace

Graph::Graph(Context& context, const std::function<void()>& queue) : stream_(context.stream()) {
  Capture capture(context);
  queue();
  const cudaGraph_t graph = capture.end();
  (void)cudaGraphGetNodes(graph, nullptr, &nodes_);
  const cudaError_t error = cudaGraphInstantiate(&executable_, graph, 0);
  (void)cudaGraphDestroy(graph);
  check(error, "instantiating a graph");
}

Graph::~Graph() { (void)cudaGraphExecDestroy(executable_); }

void Graph::launch() const { check(cudaGraphLaunch(executable_, stream_), "launching a graph"); }

}  // namespace agon::cuda
