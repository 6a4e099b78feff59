#pragma once

// Executes a kernel's grid: block by block, warp by warp between barriers, and a warp's lanes together.

#include <map>
#include <vector>

#include "tests/kernels/cuda_emulation/cuda_runtime.h"
#include "tests/kernels/ptx/memory.h"

namespace ptx {

/// Runs kernels on the memory of the emulated CUDA runtime.
class Interpreter {
 public:
  /// Runs a launch. Returns the number of blocks in which at least two warps accessed global memory, which tells
  /// whether the launch could have shown a race. Throws Error, with the instruction and the block, if a check fails.
  int64_t run(const Kernel& kernel, dim3 grid, dim3 block, const Arguments& arguments);
  /// Returns how many instructions all warps have executed so far, counting those with Instruction::is_issued.
  int64_t executed() const { return executed_; }

 private:
  /// Maps the index of an instruction to the lanes that continue there.
  using Paths = std::map<int, Mask>;

  struct Warp {
    int first_thread;
    Mask lanes;  // those that exist
    Register* registers;
    Mask alive = 0;
    Paths ready, at_shuffle, at_barrier;
    bool accessed_global = false;
  };

  void create_warps(dim3 grid, dim3 block);
  void run_block(dim3 index);
  void run_first_path(Warp& warp);
  void shuffle(Warp& warp);
  bool release_barrier();

  int64_t executed_ = 0;
  const Kernel* kernel_ = nullptr;
  const Instruction* instruction_ = nullptr;  // for error messages
  Memory memory_;
  std::vector<Register> registers_;  // [warps, kernel_->registers]
  std::vector<Warp> warps_;
};

}  // namespace ptx
