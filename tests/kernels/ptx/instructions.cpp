// The semantics of arithmetic, logic, comparison and conversion. Compiled with -fwrapv, since PTX integers wrap around.
#include "tests/kernels/ptx/instructions.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>

namespace ptx {
namespace {

template <class Function, class... Sources, size_t... kIndices>
void execute(const Operands& operands, Register* registers, Mask lanes, std::index_sequence<kIndices...>) {
  Register& destination = registers[operands[0]];
  const Register* const sources[] = {&registers[operands[1 + kIndices]]...};
  const auto compute = [&](int lane) {
    destination[lane] = to_bits(Function()(from_bits<Sources>((*sources[kIndices])[lane])...));
  };
  if (lanes != kAllLanes) return for_each_lane(lanes, compute);
#pragma GCC ivdep  // the usual case, which the compiler vectorizes
  for (int lane = 0; lane < kWarpSize; ++lane) compute(lane);
}

template <class Function, class Result, class... Sources>
Operation lanewise(Result (Function::*)(Sources...) const) {
  return [](const Operands& operands, Register* registers, Mask lanes) {
    execute<Function, Sources...>(operands, registers, lanes, std::index_sequence_for<Sources...>());
  };
}

/// Turns a lambda on scalars into an Operation. Its parameters give the types of the source operands.
template <class Function>
Operation lanewise(Function) {
  return lanewise(&Function::operator());
}

Operation predicate_operation(std::string_view name) {
  if (name == "and") return lanewise([](bool a, bool b) { return a & b; });
  if (name == "or") return lanewise([](bool a, bool b) { return a | b; });
  if (name == "xor") return lanewise([](bool a, bool b) { return a ^ b; });
  if (name == "not") return lanewise([](bool a) { return !a; });
  return nullptr;
}

template <class T>
Operation comparison(std::string_view name) {
  if (name == "setp.eq") return lanewise([](T a, T b) { return a == b; });
  if (name == "setp.ne") return lanewise([](T a, T b) { return a < b || a > b; });  // false for NaN
  if (name == "setp.lt") return lanewise([](T a, T b) { return a < b; });
  if (name == "setp.le") return lanewise([](T a, T b) { return a <= b; });
  if (name == "setp.gt") return lanewise([](T a, T b) { return a > b; });
  if (name == "setp.ge") return lanewise([](T a, T b) { return a >= b; });
  if constexpr (std::is_floating_point_v<T>) {  // unordered comparisons are true for NaN
    if (name == "setp.equ") return lanewise([](T a, T b) { return !(a < b || a > b); });
    if (name == "setp.neu") return lanewise([](T a, T b) { return a != b; });
    if (name == "setp.ltu") return lanewise([](T a, T b) { return !(a >= b); });
    if (name == "setp.leu") return lanewise([](T a, T b) { return !(a > b); });
    if (name == "setp.gtu") return lanewise([](T a, T b) { return !(a <= b); });
    if (name == "setp.geu") return lanewise([](T a, T b) { return !(a < b); });
    if (name == "setp.nan") return lanewise([](T a, T b) { return std::isunordered(a, b); });
    if (name == "setp.num") return lanewise([](T a, T b) { return !std::isunordered(a, b); });
  }
  return nullptr;
}

/// Finds an operation on bits, for which the sign of a type does not matter. T is unsigned.
template <class T>
Operation bit_operation(std::string_view name) {
  constexpr uint32_t kBits = 8 * sizeof(T);
  constexpr T kLowHalf = static_cast<T>(-1) >> kBits / 2;
  if (name == "add") return lanewise([](T a, T b) -> T { return a + b; });
  if (name == "sub") return lanewise([](T a, T b) -> T { return a - b; });
  if (name == "neg") return lanewise([](T a) -> T { return -a; });
  if (name == "mul.lo") return lanewise([](T a, T b) -> T { return a * b; });
  if (name == "mad.lo") return lanewise([](T a, T b, T c) -> T { return a * b + c; });
  if (name == "and") return lanewise([](T a, T b) -> T { return a & b; });
  if (name == "or") return lanewise([](T a, T b) -> T { return a | b; });
  if (name == "xor") return lanewise([](T a, T b) -> T { return a ^ b; });
  if (name == "not") return lanewise([](T a) -> T { return ~a; });
  if (name == "shl") return lanewise([](T a, uint32_t n) -> T { return n < kBits ? a << n : 0; });
  if (name == "clz") return lanewise([](T a) { return std::countl_zero(a); });
  if (name == "bfi")  // inserts the low `length` bits of a into b
    return lanewise([](T a, T b, uint8_t position, uint8_t length) -> T {
      if (position >= kBits) return b;
      const T field = (length < kBits ? (T{1} << length) - 1 : ~T{0}) << position;
      return (b & ~field) | (a << position & field);
    });
  if (name == "mov.low") return lanewise([](T a) -> T { return a & kLowHalf; });
  if (name == "mov.high") return lanewise([](T a) -> T { return a >> kBits / 2; });
  if (name == "mov.pack") return lanewise([](T low, T high) -> T { return (low & kLowHalf) | high << kBits / 2; });
  return nullptr;
}

/// Picks four of the eight bytes of {b, a}, one for each nibble of `selector`, whose high bit asks for the byte's sign.
uint32_t permute_bytes(uint32_t a, uint32_t b, uint32_t selector) {
  uint32_t result = 0;
  for (int i = 0; i < 4; ++i, selector >>= 4) {
    const auto byte = static_cast<int8_t>((uint64_t{b} << 32 | a) >> 8 * (selector & 7));
    result |= uint32_t{static_cast<uint8_t>(selector & 8 ? byte >> 7 : byte)} << 8 * i;
  }
  return result;
}

template <class T>
Operation integer_operation(std::string_view name) {
  using Int128 = std::conditional_t<std::is_signed_v<T>, __int128_t, __uint128_t>;
  using Int64 = std::conditional_t<std::is_signed_v<T>, int64_t, uint64_t>;
  using Wide = std::conditional_t<sizeof(T) == 8, Int128, Int64>;  // holds any product
  constexpr uint32_t kBits = 8 * sizeof(T);
  if (name == "mul.hi") return lanewise([](T a, T b) -> T { return Wide{a} * b >> kBits; });
  if (name == "mul.wide") return lanewise([](T a, T b) { return Int64{a} * b; });
  if (name == "mad.wide") return lanewise([](T a, T b, Int64 c) { return Int64{a} * b + c; });
  // A GPU does not trap on division by zero; the result is unspecified.
  if (name == "div") return lanewise([](T a, T b) -> T { return b != 0 ? Wide{a} / b : -1; });
  if (name == "rem") return lanewise([](T a, T b) -> T { return b != 0 ? Wide{a} % b : -1; });
  if (name == "min") return lanewise([](T a, T b) { return std::min(a, b); });
  if (name == "max") return lanewise([](T a, T b) { return std::max(a, b); });
  if (name == "bfe")  // extracts a bit field, and extends its sign if T has one
    return lanewise([](T a, uint8_t position, uint8_t length) -> T {
      if (length == 0) return 0;
      const auto field = static_cast<T>(Wide{a} >> (position < kBits ? position : kBits));
      const uint32_t rest = length < kBits ? kBits - length : 0;
      return static_cast<T>(field << rest) >> rest;
    });
  if constexpr (std::is_signed_v<T>) {
    if (name == "abs") return lanewise([](T a) -> T { return a < 0 ? -a : a; });
    if (name == "shr") return lanewise([](T a, uint32_t n) -> T { return a >> std::min(n, kBits - 1); });
  } else {
    if (name == "shr") return lanewise([](T a, uint32_t n) -> T { return n < kBits ? a >> n : 0; });
  }
  if (name.starts_with("setp")) return comparison<T>(name);
  return bit_operation<std::make_unsigned_t<T>>(name);
}

template <class T>
Operation float_operation(std::string_view name) {
  if (name.ends_with(".rn")) name.remove_suffix(3);  // round to nearest even, as the host does
  if (name == "add") return lanewise([](T a, T b) { return a + b; });
  if (name == "sub") return lanewise([](T a, T b) { return a - b; });
  if (name == "mul") return lanewise([](T a, T b) { return a * b; });
  if (name == "div") return lanewise([](T a, T b) { return a / b; });
  if (name == "fma") return lanewise([](T a, T b, T c) { return std::fma(a, b, c); });
  if (name == "sqrt") return lanewise([](T a) { return std::sqrt(a); });
  if (name == "rcp" || name == "rcp.approx.ftz") return lanewise([](T a) { return 1 / a; });  // exact, unlike a GPU
  if (name == "neg") return lanewise([](T a) { return -a; });
  if (name == "abs") return lanewise([](T a) { return std::abs(a); });
  if (name == "min") return lanewise([](T a, T b) { return std::fmin(a, b); });
  if (name == "max") return lanewise([](T a, T b) { return std::fmax(a, b); });
  if (name == "copysign") return lanewise([](T sign, T magnitude) { return std::copysign(magnitude, sign); });
  return comparison<T>(name);
}

/// Converts a whole number, held in a floating-point type, with saturation.
template <class To, class From>
To saturate(From value) {
  if constexpr (std::is_integral_v<To>) {
    using Limits = std::numeric_limits<To>;
    if (std::isnan(value)) return sizeof(From) == 8 || sizeof(To) == 8 ? uint64_t{1} << (8 * sizeof(To) - 1) : 0;
    if (value <= static_cast<From>(Limits::min())) return Limits::min();
    if (value >= static_cast<From>(Limits::max())) return Limits::max();
  }
  return static_cast<To>(value);
}

template <class To, class From>
Operation conversion(std::string_view name) {
  if constexpr (std::is_floating_point_v<From>) {
    if (name == "cvt.rni") return lanewise([](From a) { return saturate<To>(std::nearbyint(a)); });
    if (name == "cvt.rzi") return lanewise([](From a) { return saturate<To>(std::trunc(a)); });
    if (name == "cvt.rmi") return lanewise([](From a) { return saturate<To>(std::floor(a)); });
    if (name == "cvt.rpi") return lanewise([](From a) { return saturate<To>(std::ceil(a)); });
  }
  if constexpr (std::is_floating_point_v<To> || std::is_integral_v<From>)
    if (name == "cvt" || name == "cvt.rn") return lanewise([](From a) { return static_cast<To>(a); });
  return nullptr;
}

/// Calls find(T()) with the C++ type of a PTX type.
template <class Find>
Operation with_type(std::string_view type, const Find& find) {
  if (type == "f32") return find(float());
  if (type == "f64") return find(double());
  if (type == "s8") return find(int8_t());
  if (type == "s16") return find(int16_t());
  if (type == "s32") return find(int32_t());
  if (type == "s64") return find(int64_t());
  if (type == "u8") return find(uint8_t());
  if (type == "u16" || type == "b16") return find(uint16_t());
  if (type == "u32" || type == "b32") return find(uint32_t());
  if (type == "u64" || type == "b64") return find(uint64_t());
  return nullptr;
}

/// Removes the last suffix from an opcode and returns it.
std::string_view pop_type(std::string_view& opcode) {
  const size_t dot = opcode.rfind('.');
  if (dot == std::string_view::npos) return {};
  return std::exchange(opcode, opcode.substr(0, dot)).substr(dot + 1);
}

}  // namespace

Operation find_operation(std::string_view opcode) {
  if (opcode == "prmt.b32") return lanewise([](uint32_t a, uint32_t b, uint32_t c) { return permute_bytes(a, b, c); });
  std::string_view name = opcode;
  const std::string_view type = pop_type(name);
  if (name == "mov") return lanewise([](uint64_t a) { return a; });
  if (name == "selp") return lanewise([](uint64_t a, uint64_t b, uint64_t first) { return first & 1 ? a : b; });
  if (type == "pred") return predicate_operation(name);
  if (name.starts_with("cvt.")) {
    return with_type(pop_type(name), [&]<class To>(To) {
      return with_type(type, [&]<class From>(From) { return conversion<To, From>(name); });
    });
  }
  return with_type(type, [&]<class T>(T) -> Operation {
    if constexpr (std::is_floating_point_v<T>)
      return float_operation<T>(name);
    else if constexpr (sizeof(T) > 1)  // bytes can only be loaded, stored and converted
      return integer_operation<T>(name);
    return nullptr;
  });
}

}  // namespace ptx
