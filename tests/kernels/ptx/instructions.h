#pragma once

// The registers of a warp, and the instructions that compute on them (PTX ISA, chapter "Instruction Set").

#include <array>
#include <bit>
#include <cstdint>
#include <string_view>
#include <type_traits>

namespace ptx {

constexpr int kWarpSize = 32;

/// Selects lanes of a warp, one bit each.
using Mask = uint32_t;
constexpr Mask kAllLanes = 0xffffffff;

/// Holds a register of any type for all lanes of a warp. A narrow value occupies the low bits.
struct alignas(64) Register : std::array<uint64_t, kWarpSize> {};

/// Lists the register numbers of an instruction, destination first. Literals are held in registers, too.
using Operands = std::array<int, 6>;

/// Executes an instruction in the selected lanes.
using Operation = void (*)(const Operands& operands, Register* registers, Mask lanes);

/// Returns the operation of an opcode such as "mad.lo.s32", or null if the opcode or one of its modifiers is unknown.
/// `mov` with a vector operand is spelled "mov.pack", or "mov.low" and "mov.high" for the halves that it unpacks.
Operation find_operation(std::string_view opcode);

/// Calls function(lane) for the selected lanes, in ascending order.
template <class Function>
void for_each_lane(Mask lanes, const Function& function) {
  for (; lanes != 0; lanes &= lanes - 1) function(std::countr_zero(lanes));
}

/// Returns the value of type T in a register's bits.
template <class T>
T from_bits(uint64_t bits) {
  if constexpr (std::is_same_v<T, float>) return std::bit_cast<float>(static_cast<uint32_t>(bits));
  if constexpr (std::is_same_v<T, double>) return std::bit_cast<double>(bits);
  if constexpr (std::is_same_v<T, bool>) return bits & 1;
  return static_cast<T>(bits);
}

/// Returns a register's bits for a value. Signed integers are sign-extended, as `ld` and `cvt` require.
template <class T>
uint64_t to_bits(T value) {
  if constexpr (std::is_same_v<T, float>) return std::bit_cast<uint32_t>(value);
  if constexpr (std::is_same_v<T, double>) return std::bit_cast<uint64_t>(value);
  return static_cast<uint64_t>(value);
}

}  // namespace ptx
