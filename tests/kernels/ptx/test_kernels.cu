#include "tests/kernels/ptx/test_kernels.h"

#include <cstdint>

namespace ptx {
namespace {

constexpr unsigned kBlocks = 2, kThreads = 64;

template <class... Parameters>
void launch(void* stream, unsigned threads, void (*kernel)(Parameters...), Parameters... arguments) {
  cudaLaunchConfig_t config{};
  config.gridDim = kBlocks;
  config.blockDim = threads;
  config.stream = static_cast<cudaStream_t>(stream);
  cudaLaunchKernelEx(&config, kernel, arguments...);
}

template <void (*kKernel)(float*, bool)>
void launch_with(void* stream, float* data, bool planted) {
  launch(stream, kThreads, kKernel, data, planted);
}

__device__ int self() { return blockIdx.x * kThreads + threadIdx.x; }

__global__ void global_overrun(float* data, bool planted) {
  data[self() + (planted && self() == kBlocks * kThreads - 1)] = 1;
}

__global__ void global_underrun(float* data, bool planted) { data[self()] = data[self() - planted]; }

__global__ void shared_overrun(float* data, bool planted) {
  __shared__ float first[kThreads], second[kThreads];
  first[threadIdx.x] = second[threadIdx.x] = data[self()];
  __syncthreads();
  data[self()] = first[threadIdx.x + planted] + second[kThreads - 1 - threadIdx.x];
}

__global__ void local_overrun(float* data, bool planted) {
  float values[8];
  for (int i = 0; i < 8; ++i) values[i] = data[self()] + i;
  data[self()] = values[threadIdx.x % 8 + planted];
}

__global__ void misaligned_global(float* data, bool planted) {
  if (self() == 0) *reinterpret_cast<float4*>(data + (planted ? 2 : 4)) = make_float4(1, 2, 3, 4);
}

// Only an array that is declared with 16-byte alignment is sure to have it.
__global__ void misaligned_shared(float* data, bool planted) {
  __shared__ alignas(16) float aligned[kThreads];
  __shared__ alignas(8) float unaligned[kThreads];
  float* const tile = planted ? unaligned : aligned;
  tile[threadIdx.x] = data[self()];
  __syncthreads();
  const auto address = static_cast<unsigned>(__cvta_generic_to_shared(tile));
  float x, y, z, w;  // inline PTX, since nvcc would raise the alignment of an array whose vector loads it sees
  asm volatile("ld.shared.v4.f32 {%0, %1, %2, %3}, [%4];" : "=f"(x), "=f"(y), "=f"(z), "=f"(w) : "r"(address));
  data[self()] = x + y + z + w;
}

__global__ void __launch_bounds__(kThreads) bounded(float* data) { data[self()] = 1; }
void too_many_threads(void* stream, float* data, bool planted) { launch(stream, kThreads + planted, bounded, data); }

// The second block finds the values that the first one left behind.
__global__ void uninitialized_shared(float* data, bool planted) {
  __shared__ float tile[kThreads];
  if (!planted || self() != kThreads + 40) tile[threadIdx.x] = data[self()];
  __syncthreads();
  data[self()] = tile[kThreads - 1 - threadIdx.x];
}

// The values are right without the barrier if a warp runs in lockstep, which GPUs since Volta do not promise.
__global__ void read_after_write(float* data, bool planted) {
  __shared__ float tile[kThreads];
  tile[threadIdx.x] = data[self()];
  if (!planted) __syncthreads();
  data[self()] = tile[threadIdx.x ^ 1];
}

// The values are right without the barrier if warps run in order. The writer is also the last reader.
__global__ void write_after_read(float* data, bool planted) {
  __shared__ float value;
  if (threadIdx.x == 0) value = data[self()];
  __syncthreads();
  data[self()] = value;
  if (!planted) __syncthreads();
  if (threadIdx.x == kThreads - 1) value = 0;
  __syncthreads();
  data[self()] += value;
}

__global__ void race_between_warps(float* data, bool planted) { data[planted ? self() & ~32 : self()] = 1; }

// A barrier does not order blocks.
__global__ void race_between_blocks(float* data, bool planted) {
  const float value = data[planted && blockIdx.x == 0 ? self() + kThreads : self()];
  __syncthreads();
  data[self()] = value + 1;
}

// Threads may write different bytes of a word, but not while another one reads the word.
__global__ void race_on_bytes(float* data, bool planted) {
  if (self() >= 4 && self() < 8) reinterpret_cast<uint8_t*>(data)[self()] = 1;
  if (self() == 40) data[40] = data[planted ? 1 : 2];
}

enum class Mistake { kNoReleaseFence, kWriteAfterFence, kNoAcquireFence, kNoAcquireBarrier, kPlainCounter };

// The last block to finish reads what the other wrote. data[0] is the counter.
template <Mistake kMistake>
__global__ void last_block(float* data, bool planted) {
  const auto makes = [&](Mistake mistake) { return planted && mistake == kMistake; };
  auto* const counter = reinterpret_cast<unsigned*>(data);
  if (threadIdx.x > 0) data[self()] = 1;
  if (!makes(Mistake::kNoReleaseFence) || threadIdx.x == 0) __threadfence();
  if (makes(Mistake::kWriteAfterFence) && threadIdx.x > 0) data[self()] = 2;
  __syncthreads();
  if (threadIdx.x == 0) {
    makes(Mistake::kPlainCounter) && blockIdx.x == 0 ? ++*counter : atomicAdd(counter, 1);
    if (!makes(Mistake::kNoAcquireFence)) __threadfence();
  }
  if (!makes(Mistake::kNoAcquireBarrier)) __syncthreads();
  if (blockIdx.x == 1 && threadIdx.x == 40) data[self()] += data[40];  // the interpreter runs this block last
}

__global__ void stale_read(float* data, bool planted) {
  if (threadIdx.x == 0) data[self()] = 1;
  __syncthreads();
  if (threadIdx.x == 1) data[self()] = __ldg(data + self() + (planted ? -1 : 1));
}

__global__ void divergent_barrier(float* data, bool planted) {
  for (int i = 0; i < (planted && threadIdx.x >= 32 ? 0 : gridDim.x); ++i) {
    data[self()] += 1;
    __syncthreads();
  }
  data[self()] *= 2;
  __syncthreads();
}

__global__ void divergent_shuffle(float* data, bool planted) {
  if (!planted || threadIdx.x % 32 < 16) data[self()] = __shfl_xor_sync(0xffffffff, data[self()], 1);
  __syncthreads();
}

__global__ void shuffle_from_exited_lane(float* data, bool planted) {
  if (threadIdx.x % 32 >= 16) return;
  data[self()] = __shfl_xor_sync(0xffffffff, data[self()], planted ? 16 : 8);
}

__global__ void increment(float* data, int threads) {
  if (threadIdx.x < threads) data[self()] += 1;
}

__global__ void increment_atomically(float* data) { atomicAdd(data, 1.f); }
void unknown_opcode(void* stream, float* data, bool planted) {
  planted ? launch(stream, kThreads, increment_atomically, data) : launch_increment(stream, data, kThreads);
}

__host__ __device__ __noinline__ int collatz_steps(int64_t n) {
  int steps = 0;
  for (; n != 1; ++steps) n = n % 2 == 0 ? n / 2 : 3 * n + 1;
  return steps;
}

__host__ __device__ float control_flow_of(int i) {
  int counts[5] = {};
  for (int n = 1; n <= i; n += 1 + i % 3) counts[collatz_steps(n) % 5] += i % 2 == 0 ? n : -collatz_steps(i);
  return static_cast<float>(counts[i % 5]) / 7;
}

__global__ void control_flow(float* data) { data[self()] = control_flow_of(self()); }

}  // namespace

std::vector<PlantedFault> planted_faults() {
  return {
      {"global_overrun", launch_with<global_overrun>, R"(out of bounds.*thread 63.*block \(1, 0, 0\).*st.global)"},
      {"global_underrun", launch_with<global_underrun>, "out of bounds.*thread 0.*ld.global"},
      {"shared_overrun", launch_with<shared_overrun>, "out of bounds: 4 bytes at offset 256 of .*first, which has 256"},
      {"local_overrun", launch_with<local_overrun>, "out of bounds: 4 bytes at offset 32 of __local_depot"},
      {"misaligned_global", launch_with<misaligned_global>, "misaligned access.*multiple of 16.*st.global.v4"},
      {"misaligned_shared", launch_with<misaligned_shared>, "misaligned access.*multiple of 16.*ld.shared.v4"},
      {"too_many_threads", too_many_threads, "launch bounds exceeded: expected at most 64 threads per block, found 65"},
      {"uninitialized_shared", launch_with<uninitialized_shared>, R"(uninitialized shared.*thread 23.*block \(1,)"},
      {"read_after_write", launch_with<read_after_write>, "race: thread 1 wrote.*by thread 0.*ld.shared"},
      {"write_after_read", launch_with<write_after_read>, "race: several threads read.*by thread 63.*st.shared"},
      {"race_between_warps", launch_with<race_between_warps>, "race: thread 0 wrote.*by thread 32.*st.global"},
      {"race_between_blocks", launch_with<race_between_blocks>, "race: another block read.*st.global"},
      {"race_on_bytes", launch_with<race_on_bytes>, "race: thread 4 wrote.*by thread 40"},
      {"no_release_fence", launch_with<last_block<Mistake::kNoReleaseFence>>, "race: another block wrote.*thread 40"},
      {"write_after_fence", launch_with<last_block<Mistake::kWriteAfterFence>>, "race: another block wrote.*thread 40"},
      {"no_acquire_fence", launch_with<last_block<Mistake::kNoAcquireFence>>, "race: another block wrote.*thread 40"},
      {"no_acquire_barrier", launch_with<last_block<Mistake::kNoAcquireBarrier>>,
       "race: another block wrote.*thread 40"},
      {"plain_counter", launch_with<last_block<Mistake::kPlainCounter>>, "race: another block wrote.*atom.global"},
      {"stale_read", launch_with<stale_read>, "stale read.*ld.global.nc"},
      {"divergent_barrier", launch_with<divergent_barrier>, "divergent barrier: thread 32"},
      {"divergent_shuffle", launch_with<divergent_shuffle>, "divergent shuffle.*0xffffffff, found 0x0000ffff"},
      {"shuffle_from_exited_lane", launch_with<shuffle_from_exited_lane>, "divergent shuffle: lane 0 reads lane 16"},
      {"unknown_opcode", unknown_opcode, R"(unknown opcode "(atom|red)[.].*increment_atomically)"},
  };
}

void launch_control_flow(void* stream, float* data) { launch(stream, kThreads, control_flow, data); }

float control_flow_reference(int i) { return control_flow_of(i); }

void launch_increment(void* stream, float* data, int threads) { launch(stream, kThreads, increment, data, threads); }

}  // namespace ptx
