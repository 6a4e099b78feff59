// The stream, library handles and workspace of one GPU.
#include "kernels/cuda/runtime/context.h"

#include "kernels/common/workspace.h"
#include "kernels/error.h"

namespace agon::cuda {
namespace {

cudaDeviceProp properties_of(int index) {
  cudaDeviceProp properties{};
  check(cudaGetDeviceProperties(&properties, index), "querying the device properties");
  return properties;
}

std::string autotune_key(int index) { return fmt::format("{} {}", properties_of(index).name, Cudnn::version()); }

int compute_capability_of(int index) {
  const cudaDeviceProp properties = properties_of(index);
  return 10 * properties.major + properties.minor;
}

}  // namespace

Context::Context(int index, const std::string& name)
    : compute_capability_(compute_capability_of(index)),
      total_memory_(static_cast<int64_t>(properties_of(index).totalGlobalMem)),
      stream_(index),
      memory_(name, stream_),
      datasets_(memory_, name),
      autotuner_(autotune_key(index)) {
  check(cublasCreate(&blas_), "initializing cuBLAS");
  check(cublasSetStream(blas_, stream_), "initializing cuBLAS");
  blas_workspace_ = memory_.allocate(workspace::kBlasBytes);  // graphs capture its address
  check(cublasSetWorkspace(blas_, blas_workspace_, workspace::kBlasBytes), "initializing cuBLAS");
  void* shared = nullptr;
  check(cudaHostAlloc(&shared, sizeof(DeviceError), cudaHostAllocMapped), "allocating mapped memory");
  device_error_ = static_cast<DeviceError*>(shared);
  *device_error_ = {};
}

Context::~Context() {
  if (blas_) (void)cublasDestroy(blas_);
  if (device_error_) (void)cudaFreeHost(device_error_);
}

bool Context::grow(Workspace& workspace, size_t bytes) {
  if (bytes <= workspace.bytes) return false;
  if (capturing)
    fail(ErrorCode::kRun, "the workspace had to grow to {} bytes during a graph capture; please report it", bytes);
  memory_.release(std::exchange(workspace, {}).data);
  memory_.trim();  // nothing else would reuse the old one
  workspace = {memory_.allocate(bytes), bytes};
  ++generation_;
  return true;
}

void* Context::scratch(size_t bytes) {
  grow(scratch_, bytes);
  return scratch_.data;
}

void* Context::weight_copies(size_t bytes) {
  grow(weight_copies_, bytes);
  return weight_copies_.data;
}

uint32_t* Context::counters(int64_t count) {
  if (grow(counters_, static_cast<size_t>(count) * sizeof(uint32_t)))
    check(cudaMemsetAsync(counters_.data, 0, counters_.bytes, stream_), "clearing memory");
  return static_cast<uint32_t*>(counters_.data);
}

void launch(Context& context, const ops::Custom& op) {
  check(static_cast<cudaError_t>(op.cuda(op.kernel.get(), op.replicas, context.stream())), "launching a custom kernel");
}

}  // namespace agon::cuda
