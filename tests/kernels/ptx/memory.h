#pragma once

// The memory that a kernel sees. Every access is checked for bounds, alignment and races.

#include <cstddef>
#include <deque>
#include <map>
#include <vector>

#include "tests/kernels/ptx/race_detector.h"

namespace ptx {

/// Holds the values of a kernel's parameters, one byte string each.
using Arguments = std::vector<std::vector<std::byte>>;

/// Executes loads and stores, in the kernel's variables and in the allocations of the emulated CUDA runtime.
class Memory {
 public:
  /// Creates the variables of a launch with `threads` threads per block.
  void begin_launch(const Kernel& kernel, const Arguments& arguments, int threads);
  /// Returns the race detector, which must be told about blocks, barriers and fences.
  RaceDetector& races() { return races_; }
  /// Executes a memory instruction in some lanes of the warp that starts with `first_thread`. Throws Error if a check
  /// fails.
  void execute(const Instruction& instruction, Register* registers, Mask lanes, int first_thread);

 private:
  /// Describes a variable or an allocation.
  struct Region {
    std::string_view name;  // empty for an allocation
    Space space;
    uint64_t address;  // generic
    size_t bytes;
    std::byte* data;
    size_t thread_stride = 0;  // in bytes, if every thread has a copy
    Shadow* shadow = nullptr;  // null if races are not checked

    bool contains(uint64_t first, size_t count) const {
      return first - address < bytes && first - address + count <= bytes;
    }
  };

  template <class T>
  void transfer(const Instruction& instruction, Register* registers, Mask lanes, int first_thread);
  std::byte* check(const Access& access, uint64_t address, size_t bytes, int thread, const Region*& region);
  const Region& find_region(Space space, uint64_t address, size_t bytes);
  const Region& find_allocation(uint64_t address);

  RaceDetector races_;
  std::vector<Region> variables_;
  std::vector<std::vector<std::byte>> variable_data_;
  std::deque<Shadow> variable_shadows_;
  std::deque<Region> allocations_;                 // those that this launch has accessed
  std::map<uint64_t, Shadow> allocation_shadows_;  // by address; reused by later launches
};

}  // namespace ptx
