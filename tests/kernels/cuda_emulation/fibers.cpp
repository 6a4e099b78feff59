// Runs the threads of a CUDA block as fibers of one host thread.
#include "fibers.h"

#include <sys/mman.h>
#include <ucontext.h>

#include <algorithm>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <vector>

#include "cuda_runtime.h"

#if defined(__SANITIZE_ADDRESS__)
#include <sanitizer/common_interface_defs.h>
#endif

namespace cuda_emulation {
namespace {

constexpr int kWarp = 32, kMaxThreads = 1024;
constexpr size_t kStack = 256 << 10;

/// Holds the saved execution state of a fiber or of the scheduler.
struct Context {
#if defined(__x86_64__)
  void* stack_pointer = nullptr;
#else
  ucontext_t state;
#endif
  void* fake_stack = nullptr;  // for AddressSanitizer
  const void* bottom = nullptr;
  size_t size = 0;
};

#if defined(__x86_64__)
extern "C" void cuda_emulation_switch(void** save, void* load);
asm(R"(
.text
.globl cuda_emulation_switch
.hidden cuda_emulation_switch
.type cuda_emulation_switch, @function
cuda_emulation_switch:
  pushq %rbp
  pushq %rbx
  pushq %r12
  pushq %r13
  pushq %r14
  pushq %r15
  movq %rsp, (%rdi)
  movq %rsi, %rsp
  popq %r15
  popq %r14
  popq %r13
  popq %r12
  popq %rbx
  popq %rbp
  ret
.size cuda_emulation_switch, .-cuda_emulation_switch
)");
#endif

Context* previous = nullptr;  // origin of the last context switch

void arrive([[maybe_unused]] Context& here) {
#if defined(__SANITIZE_ADDRESS__)
  __sanitizer_finish_switch_fiber(here.fake_stack, &previous->bottom, &previous->size);
#endif
}

void switch_context(Context& from, Context& to) {
  previous = &from;
#if defined(__SANITIZE_ADDRESS__)
  __sanitizer_start_switch_fiber(&from.fake_stack, to.bottom, to.size);
#endif
#if defined(__x86_64__)
  cuda_emulation_switch(&from.stack_pointer, to.stack_pointer);
#else
  swapcontext(&from.state, &to.state);
#endif
  arrive(from);
}

struct Fiber {
  Context context;

  explicit Fiber(int number);  // lives as long as the process
};

enum class State { kWaitsForBlock, kWaitsForWarp, kRuns, kDone };

/// Describes a CUDA thread that has reached a barrier.
struct Thread {
  State state;
  Fiber* fiber;
  uint3 index;
};

/// Holds the state of the running block. Blocks run sequentially.
struct Block {
  const std::function<void()>* kernel;
  dim3 shape;
  uint3 next_index;
  int count, next, finished, current, at_block_barrier;
  Thread threads[kMaxThreads];
  int at_warp_barrier[kMaxThreads / kWarp], alive[kMaxThreads / kWarp];
  int runnable[kMaxThreads], first_runnable, last_runnable;
} block;
Fiber* running = nullptr;
std::vector<Fiber*> idle;
Context host;

/// Makes the next thread the current one.
void begin() {
  block.current = block.next++;
  uint3& i = block.next_index;
  threadIdx = i;
  if (++i.x < block.shape.x) return;
  i.x = 0;
  if (++i.y < block.shape.y) return;
  i.y = 0;
  ++i.z;
}

void release(int thread) {
  block.threads[thread].state = State::kRuns;
  block.runnable[block.last_runnable++] = thread;
}

/// Releases the threads whose barrier is complete. Threads that have exited do not count.
void release_barriers() {
  Block& b = block;
  b.first_runnable = b.last_runnable = 0;
  for (int first = 0, w = 0; first < b.count; first += kWarp, ++w)
    if (b.at_warp_barrier[w] > 0 && b.at_warp_barrier[w] == b.alive[w]) {
      b.at_warp_barrier[w] = 0;
      for (int i = first; i < b.count && i < first + kWarp; ++i)
        if (b.threads[i].state == State::kWaitsForWarp) release(i);
    }
  if (b.at_block_barrier > 0 && b.at_block_barrier == b.count - b.finished) {
    b.at_block_barrier = 0;
    for (int i = 0; i < b.count; ++i)
      if (b.threads[i].state == State::kWaitsForBlock) release(i);
  }
  if (b.last_runnable > 0) return;
  std::fprintf(stderr, "cuda_emulation: the threads of a block wait for each other at different barriers\n");
  std::abort();
}

/// Switches from a waiting or idle fiber to the next runnable one, or back to the host when the block is done.
void leave(Context& here) {
  Context* to = &host;
  if (block.next < block.count) {
    if (idle.empty()) {
      static int fibers = 0;
      idle.push_back(new Fiber(fibers++));
    }
    running = idle.back();
    idle.pop_back();
    to = &running->context;
  } else if (block.finished < block.count) {
    if (block.first_runnable == block.last_runnable) release_barriers();
    block.current = block.runnable[block.first_runnable++];
    threadIdx = block.threads[block.current].index;
    running = block.threads[block.current].fiber;
    to = &running->context;
  }
  if (to != &here) switch_context(here, *to);
}

/// Runs threads that have not started yet, then returns the fiber to the idle pool.
void work() {
  for (;;) {
    while (block.next < block.count) {
      begin();
      (*block.kernel)();
      block.threads[block.current].state = State::kDone;
      ++block.finished;
      --block.alive[block.current / kWarp];
    }
    Context& here = running->context;
    idle.push_back(running);
    leave(here);
  }
}

void first_entry() {
  arrive(running->context);
  work();
}

Fiber::Fiber([[maybe_unused]] int number) {
  void* memory = mmap(nullptr, kStack, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (memory == MAP_FAILED) std::abort();
  auto* const stack = static_cast<std::byte*>(memory);
  context.bottom = stack;
  context.size = kStack;
#if defined(__x86_64__)
  // Stacks start at different page offsets to avoid cache set conflicts.
  const int64_t shift = number * 448 % 4096;
  auto* top = reinterpret_cast<uintptr_t*>(stack + kStack - shift) - 2;  // as if called: 8 past a multiple of 16
  *--top = 0;
  *--top = reinterpret_cast<uintptr_t>(&first_entry);
  for (int saved = 0; saved < 6; ++saved) *--top = 0;
  context.stack_pointer = top;
#else
  getcontext(&context.state);
  context.state.uc_stack.ss_sp = stack;
  context.state.uc_stack.ss_size = kStack;
  makecontext(&context.state, &first_entry, 0);
#endif
}

void wait(State state) {
  block.threads[block.current] = {state, running, threadIdx};
  leave(running->context);
}

}  // namespace

int current_thread() { return block.current; }

void wait_for_block() {
  ++block.at_block_barrier;
  wait(State::kWaitsForBlock);
}

void wait_for_warp() {
  ++block.at_warp_barrier[block.current / kWarp];
  wait(State::kWaitsForWarp);
}

void run_block(const dim3& shape, const std::function<void()>& kernel) {
  block.kernel = &kernel;
  block.shape = shape;
  block.next_index = {};
  block.count = static_cast<int>(shape.x * shape.y * shape.z);
  block.next = block.finished = block.at_block_barrier = block.first_runnable = block.last_runnable = 0;
  for (int first = 0, w = 0; first < block.count; first += kWarp, ++w)
    block.at_warp_barrier[w] = 0, block.alive[w] = std::min(kWarp, block.count - first);
  leave(host);
}

}  // namespace cuda_emulation
