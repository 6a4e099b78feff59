#pragma once

// A kernel in executable form: names are resolved to register numbers, addresses and branch targets, and calls inlined.

#include <string>
#include <utility>
#include <vector>

#include "tests/kernels/ptx/instructions.h"
#include "tests/kernels/ptx/parser.h"

namespace ptx {

/// Names a state space. An access without one uses a generic address, which can point into any.
enum class Space { kGeneric, kGlobal, kShared, kLocal, kParam };

/// Each variable lies alone in a segment of a 32-bit address space, so that an overrun never reaches another variable.
constexpr uint64_t kSegmentBytes = 1 << 20;
/// The generic address of a variable is its address plus this, which no pointer of the host can equal.
constexpr uint64_t kVariableWindow = uint64_t{1} << 62;

/// Describes a parameter, or a variable in shared or local memory.
struct Variable {
  std::string_view name;
  Space space;
  uint32_t address;  ///< has the declared alignment and no greater one, as a GPU guarantees no more
  uint32_t bytes;
  bool per_thread;  ///< true for local memory and for the arguments of calls
};

/// Describes what `ld`, `st` or `atom` accesses in each thread.
struct Access {
  enum Kind { kLoad, kStore, kAtomicAdd };
  Kind kind = kLoad;
  Space space = Space::kGeneric;
  uint32_t element_bytes = 0;
  uint32_t elements = 1;  ///< 2 or 4 for a vector
  bool is_signed = false;
  bool non_coherent = false;  ///< `ld.global.nc`, through the read-only cache
  int base = 0;               ///< register that holds the address
  int64_t offset = 0;         ///< in bytes
};

/// Describes a decoded instruction.
struct Instruction {
  enum Kind { kCompute, kMemory, kBranch, kBarrier, kFence, kShuffle, kExit };
  Kind kind = kCompute;
  int guard = -1;                 ///< predicate register, or -1
  bool negated = false;           ///< true if the instruction runs where the guard is false
  int target = 0;                 ///< kBranch: index of the next instruction
  Operation operation = nullptr;  ///< kCompute
  Operands operands{};            ///< kMemory: all but the address; kShuffle: d, p, a, b, c, membermask
  Access access;                  ///< kMemory
  std::string_view text;          ///< for error messages
  /// False for copies, address conversions and loads of parameters, most of which ptxas turns into operands.
  bool is_issued = true;
};

/// Numbers the special registers, which come first. Each has the components x, y and z.
enum SpecialRegister { kThreadIdx = 0, kBlockDim = 3, kBlockIdx = 6, kGridDim = 9, kSpecialRegisters = 12 };

/// Holds everything that is needed to launch a kernel.
struct Kernel {
  std::string name;  ///< demangled
  uint32_t max_threads = 0;
  size_t parameters = 0;            ///< number of parameters
  std::vector<Variable> variables;  ///< one per segment, parameters first
  int registers = kSpecialRegisters;
  std::vector<std::pair<int, uint64_t>> constants;  ///< registers that hold a literal, and its bits
  std::vector<Instruction> code;
};

/// Decodes the entry `name` of a module. Throws Error, with the instruction, if any part of it is unsupported.
Kernel load_kernel(const Module& module, std::string_view name);

/// Returns the C++ name of a symbol.
std::string demangle(std::string_view symbol);

}  // namespace ptx
