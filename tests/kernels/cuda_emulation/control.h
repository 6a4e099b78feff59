#pragma once

// Fault injection and counters of the emulated GPU.

#include <cstddef>
#include <cstdint>

namespace cuda_emulation {

/// Holds the settings and counters of the emulated GPU. Tests reach it through the symbol `cuda_emulation_control`.
struct Control {
  int devices = 1;  ///< number of GPUs; initialized from $CUDA_EMULATION_DEVICES
  /// Size and generation of each GPU. $CUDA_EMULATION_GPU initializes these three for a T4, a 4090 or an H100.
  int multiprocessors = 132;
  int compute_capability = 90;      ///< below 80, the libraries do not round to tf32
  size_t memory = size_t{1} << 33;  ///< bytes
  /// Launches until the device is lost permanently; -1 means never and also repairs it. Initialized from
  /// $CUDA_EMULATION_LOSE_AFTER, for tests of whole programs.
  int64_t lose_after = -1;
  size_t used_by_others = 0;             ///< bytes held by other processes
  size_t max_pinned = SIZE_MAX;          ///< bytes of the largest block that cudaHostAlloc() grants
  int driver = 13000;                    ///< newest CUDA version that the driver supports; 0 means no driver
  bool has_kernel_image = true;          ///< false emulates a plugin compiled for another GPU
  int next_error = 0;                    ///< cudaError_t that the next runtime call returns, if not 0
  int cudnn_version = 91900;             ///< 0 makes cudnnCreate() fail
  int nccl_version = 22809;              ///< calls that this version lacks abort the process
  int cudnn_cuda_version = 13000;        ///< CUDA version that cuDNN was built for
  bool cudnn_accepts_tensors = true;     ///< false makes cuDNN reject every tensor descriptor
  bool cudnn_has_second_choice = false;  ///< true makes cuDNN list two usable algorithms
  size_t cudnn_workspace = 0;            ///< bytes that cuDNN needs; 0: those of x, and at least 4 KiB
  float cudnn_factor = 1;                ///< multiplies cuDNN's results
  float blas_factor = 1;                 ///< multiplies cuBLAS's results
  int64_t nccl_corrupts_after = -1;      ///< messages until one arrives with a wrong byte; -1 means never
  bool captures_succeed = true;          ///< false invalidates every graph capture
  bool event_queries_return = true;      ///< false: cudaEventQuery() hangs
  bool nccl_connects = true;             ///< false: ncclCommInitRankConfig() never completes
  bool nccl_delivers = true;  ///< false: transfers never complete; initialized from $CUDA_EMULATION_NCCL_HANGS
  /// If false, kernels are queued and counted but not run, copies above 1 MiB give zeros, and the GPU has the memory of
  /// an H200. Initialized from $CUDA_EMULATION_COMPUTES (0 or 1).
  bool computes = true;

  int64_t launches = 0;               ///< kernel launches outside graphs
  int64_t graph_launches = 0;         ///< graph replays
  int64_t captures = 0;               ///< captures begun
  int64_t allocations = 0;            ///< calls of cudaMalloc()
  int64_t waits = 0;                  ///< times the host waited for an idle GPU, or polled for it
  int64_t host_copies = 0;            ///< copies between host and device
  int64_t nodes = 0;                  ///< queued work that can be a graph node: kernels, library calls, device copies
  size_t largest_graph = 0;           ///< nodes
  int64_t cudnn_calls = 0;            ///< convolutions
  int64_t fewest_blocks = INT64_MAX;  ///< in one grid
  int64_t most_blocks = 0;            ///< likewise
  size_t peak_memory = 0;             ///< most bytes that one GPU had allocated
  int64_t nccl_sends = 0;             ///< calls of ncclSend()
  int64_t nccl_scatters = 0;          ///< calls of ncclScatter()
  int64_t nccl_gathers = 0;           ///< calls of ncclGather()
  int64_t nccl_broadcasts = 0;        ///< calls of ncclBroadcast()
  int64_t nccl_all_reduces = 0;       ///< calls of ncclAllReduce()
};

/// Returns the process-wide Control.
using ControlEntry = Control*();

}  // namespace cuda_emulation
