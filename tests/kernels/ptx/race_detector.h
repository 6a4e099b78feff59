#pragma once

// Detection of data races and of uninitialized shared memory, with shadow memory.
//
// Two accesses of a launch are ordered if they come from the same thread, or from the same block with a barrier between
// them. Blocks are ordered only by release and acquire: one fences and then updates a counter atomically, and a later
// one updates the same counter and then fences. Any other two accesses to a byte race if one is a write, unless both
// are atomic. No lockstep within a warp is assumed.

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <map>
#include <memory>
#include <vector>

#include "tests/kernels/ptx/kernel.h"

namespace ptx {

/// Identifies an access. The high bits hold a clock that advances at blocks, barriers and fences; the low bits hold the
/// thread and whether the access was atomic.
using Stamp = uint64_t;

/// Records the last write of a word or byte, and the reads since then.
struct ShadowCell {
  Stamp write;
  Stamp read;
};

/// Holds the shadow cells of an allocation: one per 4-byte word, or one per byte for words that were accessed in part.
class Shadow {
 public:
  explicit Shadow(size_t bytes) : bytes_(bytes), word_cells_(allocate((bytes + 3) / 4)) {}
  /// Returns the size of the allocation.
  size_t bytes() const { return bytes_; }

  /// Calls visit(cell) for the cells of an aligned access.
  template <class Visit>
  void for_each_cell(size_t offset, size_t bytes, const Visit& visit) {
    if (bytes < 4) split(offset / 4);
    for (size_t at = offset; at < offset + bytes; at += 4) {
      if (ShadowCell& word = word_cells_[at / 4]; word.write != kSplit) [[likely]]
        visit(word);
      else
        for (size_t byte = at; byte < at + std::min<size_t>(bytes, 4); ++byte) visit(byte_cells_[byte]);
    }
  }

 private:
  using Cells = std::unique_ptr<ShadowCell[], void (*)(void*)>;
  static constexpr Stamp kSplit = ~Stamp{0};

  static Cells allocate(size_t count);
  void split(size_t word);

  size_t bytes_;
  Cells word_cells_;
  Cells byte_cells_{nullptr, std::free};
};

/// Checks accesses against the shadow cells. Blocks must run one after the other.
class RaceDetector {
 public:
  /// Orders all earlier accesses before the later ones.
  void begin_launch(int threads);
  /// Starts a block, which is concurrent with all others of the launch and has fresh shared memory.
  void begin_block();
  /// Orders the block's earlier accesses before its later ones.
  void pass_barrier();
  /// Records a device-wide fence: the first half of a release, and the second half of an acquire.
  void fence(int thread);
  /// Records an atomic update of a counter: the second half of a release, and the first half of an acquire.
  void update_counter(uint64_t address, int thread);

  /// Records a thread's access to global memory. Throws Error if it races, or if the read-only cache could be stale.
  void access_global(ShadowCell& cell, const Access& access, int thread) const {
    record(cell, access, thread, [&](Stamp other) {
      if (other < launch_ || (access.kind == Access::kAtomicAdd && (other & kAtomic))) return false;
      return other < block_ ? !has_acquired(other, thread) : in_other_thread(other, thread);
    });
    if (access.non_coherent && cell.write >= launch_) report_stale_read();
  }
  /// Records a thread's access to shared memory. Throws Error if it races, or reads what the block has not written.
  void access_shared(ShadowCell& cell, const Access& access, int thread) const {
    record(cell, access, thread, [&](Stamp other) { return in_other_thread(other, thread); });
    if (cell.write < block_) report_uninitialized();
  }

 private:
  static constexpr Stamp kThreadBits = 0xfff, kSeveralThreads = kThreadBits, kAtomic = 0x1000, kTick = 0x2000;

  /// Describes a thread's last fence, which covers its own earlier accesses, and its block's up to a barrier.
  struct Fence {
    Stamp time = 0;
    Stamp barrier = 0;
  };
  /// Describes the accesses that a block has released.
  struct Release {
    Stamp block;
    Stamp barrier;              // all before this one,
    std::vector<Stamp> fences;  // and those of each thread before its fence
  };
  /// Describes what a thread has learned from a counter. Its block learns it at the next barrier after `fence`.
  struct Acquire {
    const std::vector<Release>* releases;
    size_t count;
    int thread;
    Stamp fence = 0;  // 0 until the thread has fenced
  };

  bool in_other_thread(Stamp other, int thread) const {
    return other >= barrier_ && static_cast<int>(other & kThreadBits) != thread;
  }
  bool has_acquired(Stamp other, int thread) const;

  template <class IsConcurrent>
  void record(ShadowCell& cell, const Access& access, int thread, const IsConcurrent& is_concurrent) const {
    if (is_concurrent(cell.write)) report_race(cell.write, "wrote");
    if (access.kind == Access::kLoad) {  // a concurrent read stays on record, since a write of this thread would race
      cell.read = is_concurrent(cell.read) ? cell.read | kSeveralThreads : now_ + thread;
    } else {
      if (is_concurrent(cell.read)) report_race(cell.read, "read");
      cell.write = now_ + thread + (access.kind == Access::kAtomicAdd ? kAtomic : 0);
    }
  }

  [[noreturn]] void report_race(Stamp other, const char* verb) const;
  [[noreturn]] static void report_stale_read();
  [[noreturn]] static void report_uninitialized();

  Stamp now_ = 0, launch_ = 0, block_ = 0, barrier_ = 0;  // the clock, and its value at the last of each event
  std::vector<Fence> fences_;                             // [threads] of this block
  std::vector<Acquire> acquires_;                         // of this block
  std::map<uint64_t, std::vector<Release>> releases_;     // of this launch, by the address of the counter
};

}  // namespace ptx
