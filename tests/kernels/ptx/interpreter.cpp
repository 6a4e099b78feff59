#include "tests/kernels/ptx/interpreter.h"

#include <algorithm>
#include <limits>

#include "tests/kernels/ptx/error.h"

namespace ptx {
namespace {

/// Returns the lanes in which an instruction's guard holds.
Mask guarded_lanes(const Instruction& instruction, const Register* registers) {
  if (instruction.guard < 0) return kAllLanes;
  uint64_t lanes = 0;
  for (uint64_t lane = 0; lane < kWarpSize; ++lane) lanes |= (registers[instruction.guard][lane] & 1) << lane;
  return static_cast<Mask>(instruction.negated ? ~lanes : lanes);
}

void set_special(Register* registers, SpecialRegister first, dim3 value) {
  registers[first].fill(value.x);
  registers[first + 1].fill(value.y);
  registers[first + 2].fill(value.z);
}

/// Returns the lane that `shfl.sync.bfly` with the operands b and c reads, or -1 if it lies beyond the lane's segment.
int shuffle_source(int lane, uint64_t b, uint64_t c) {
  const int source = lane ^ (b & 31), clamp = c & 31, segment = c >> 8 & 31;
  return source <= ((lane & segment) | (clamp & ~segment)) ? source : -1;
}

}  // namespace

int64_t Interpreter::run(const Kernel& kernel, dim3 grid, dim3 block, const Arguments& arguments) {
  const unsigned threads = block.x * block.y * block.z;
  if (threads > kernel.max_threads)
    fail("launch bounds exceeded: expected at most {} threads per block, found {}\n  in {}", kernel.max_threads,
         threads, kernel.name);
  kernel_ = &kernel;
  memory_.begin_launch(kernel, arguments, static_cast<int>(threads));
  create_warps(grid, block);
  int64_t busy_blocks = 0;
  for (unsigned z = 0; z < grid.z; ++z)
    for (unsigned y = 0; y < grid.y; ++y)
      for (unsigned x = 0; x < grid.x; ++x) {
        try {
          run_block({x, y, z});
        } catch (const Error& error) {
          fail("{}\n  in block ({}, {}, {}) of <<<({}, {}, {}), ({}, {}, {})>>>\n  at `{}`\n  in {}", error.what(), x,
               y, z, grid.x, grid.y, grid.z, block.x, block.y, block.z, instruction_->text, kernel.name);
        }
        busy_blocks += std::ranges::count(warps_, true, &Warp::accessed_global) >= 2;
      }
  return busy_blocks;
}

void Interpreter::create_warps(dim3 grid, dim3 block) {
  const int threads = static_cast<int>(block.x * block.y * block.z), warps = (threads + kWarpSize - 1) / kWarpSize;
  registers_.resize(std::max<size_t>(registers_.size(), warps * kernel_->registers));
  warps_.clear();
  for (int w = 0; w < warps; ++w) {
    const int first = w * kWarpSize, missing = std::max(0, first + kWarpSize - threads);
    Register* const registers = &registers_[w * kernel_->registers];
    warps_.push_back({first, kAllLanes >> missing, registers});
    for (const auto& [number, bits] : kernel_->constants) registers[number].fill(bits);
    set_special(registers, kBlockDim, block);
    set_special(registers, kGridDim, grid);
    for (int lane = 0; lane < kWarpSize; ++lane) {
      const unsigned thread = first + lane;
      registers[kThreadIdx][lane] = thread % block.x;
      registers[kThreadIdx + 1][lane] = thread / block.x % block.y;
      registers[kThreadIdx + 2][lane] = thread / block.x / block.y;
    }
  }
}

void Interpreter::run_block(dim3 index) {
  memory_.races().begin_block();
  for (Warp& warp : warps_) {
    set_special(warp.registers, kBlockIdx, index);
    warp.alive = warp.lanes;
    warp.ready = {{0, warp.lanes}};
    warp.accessed_global = false;
  }
  do {
    for (Warp& warp : warps_) {
      while (!warp.ready.empty()) {
        run_first_path(warp);
        if (warp.ready.empty() && !warp.at_shuffle.empty()) shuffle(warp);
      }
    }
  } while (release_barrier());
}

// Runs the lanes that are furthest behind until they wait, exit or catch up with others, so that lanes reconverge.
void Interpreter::run_first_path(Warp& warp) {
  auto [next, lanes] = std::pair<int, Mask>(*warp.ready.begin());
  warp.ready.erase(warp.ready.begin());
  int others = warp.ready.empty() ? std::numeric_limits<int>::max() : warp.ready.begin()->first;
  while (lanes != 0 && next < others) {
    const Instruction& instruction = kernel_->code[next++];
    executed_ += instruction.is_issued;
    const Mask active = lanes & guarded_lanes(instruction, warp.registers);
    if (active == 0) continue;
    switch (instruction.kind) {
      case Instruction::kCompute:
        instruction.operation(instruction.operands, warp.registers, active);
        continue;
      case Instruction::kMemory:
        instruction_ = &instruction;
        memory_.execute(instruction, warp.registers, active, warp.first_thread);
        warp.accessed_global |= instruction.access.space == Space::kGlobal;
        continue;
      case Instruction::kFence:
        for_each_lane(active, [&](int lane) { memory_.races().fence(warp.first_thread + lane); });
        continue;
      case Instruction::kBranch:
        if (active == lanes) {
          next = instruction.target;
          continue;
        }
        warp.ready[instruction.target] |= active;
        others = std::min(others, instruction.target);
        break;
      case Instruction::kBarrier:
        warp.at_barrier[next] |= active;
        break;
      case Instruction::kShuffle:
        warp.at_shuffle[next] |= active;
        break;
      case Instruction::kExit:
        warp.alive &= ~active;
        break;
    }
    lanes &= ~active;  // they have left this path
  }
  if (lanes != 0) warp.ready[next] |= lanes;
}

// Executes the first shuffle at which lanes wait, once no lane of the warp can run.
void Interpreter::shuffle(Warp& warp) {
  const int next = warp.at_shuffle.begin()->first;
  const Mask lanes = warp.at_shuffle.extract(next).mapped();
  instruction_ = &kernel_->code[next - 1];
  const auto operand = [&](int i) -> Register& { return warp.registers[instruction_->operands[i]]; };
  Register &result = operand(0), &in_range = operand(1);
  const Register values = operand(2), &b = operand(3), &c = operand(4), &membermask = operand(5);
  for_each_lane(lanes, [&](int lane) {
    const auto members = static_cast<Mask>(membermask[lane]);
    if ((members & warp.alive & ~lanes) != 0 || (members >> lane & 1) == 0)
      fail("divergent shuffle: expected the lanes {:#010x}, found {:#010x}", members, lanes);
    const int source = shuffle_source(lane, b[lane], c[lane]);
    if (source >= 0 && ((members & lanes) >> source & 1) == 0)
      fail("divergent shuffle: lane {} reads lane {}, which does not take part", lane, source);
    result[lane] = values[source >= 0 ? source : lane];
    in_range[lane] = source >= 0;
  });
  warp.ready[next] |= lanes;
}

// Lets the block pass its barrier. Returns false if all threads have exited instead; those count as having arrived.
bool Interpreter::release_barrier() {
  int barrier = -1;
  for (Warp& warp : warps_) {
    for (const auto& [next, lanes] : warp.at_barrier) {
      instruction_ = &kernel_->code[next - 1];
      if (barrier >= 0 && next != barrier)
        fail("divergent barrier: thread {} waits at another one than the threads before it",
             warp.first_thread + std::countr_zero(lanes));
      barrier = next;
    }
    warp.ready.swap(warp.at_barrier);
  }
  memory_.races().pass_barrier();
  return barrier >= 0;
}

}  // namespace ptx
