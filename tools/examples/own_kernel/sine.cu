#include <cuda_runtime.h>
#include <sine.h>

__global__ void sine(SineKernel kernel) {
  const int64_t i = int64_t{blockIdx.x} * blockDim.x + threadIdx.x;
  if (i < kernel.count) kernel.compute(blockIdx.y, i);
}

int SineKernel::cuda(int64_t replicas, void* stream) const {
  cudaLaunchConfig_t config{};
  config.gridDim = dim3((count + 255) / 256, replicas);
  config.blockDim = dim3(256);
  config.stream = static_cast<cudaStream_t>(stream);
  return cudaLaunchKernelEx(&config, sine, *this);  // or with <<<...>>> and cudaGetLastError()
}
