#pragma once

// The syntax tree of a PTX module (NVIDIA, "Parallel Thread Execution ISA", chapter 4). All views point into the text.

#include <cstdint>
#include <map>
#include <string_view>
#include <variant>
#include <vector>

namespace ptx {

/// Describes a register or variable, such as `.shared .align 4 .b8 tile[1024]` or `.reg .b32 %r<63>`.
struct Declaration {
  std::string_view space;  ///< state space, such as ".shared"
  std::string_view name;   ///< "%r" for the registers `%r<63>`
  uint32_t bytes = 0;      ///< 0 for an array without a size
  uint32_t alignment = 0;  ///< in bytes
};

/// Describes an operand: `%r1`, `-5`, `[%rd2+16]`, or a list such as `{%f1, %f2}`, `(param0, param1)` or `%r1|%p1`.
struct Operand {
  std::vector<std::string_view> elements;  ///< names or literals
  int64_t offset = 0;                      ///< the constant after `+`
};

/// Describes an instruction, such as `@!%p1 add.s32 %r1, %r2, 1`.
struct Statement {
  std::string_view text;          ///< the whole instruction, for error messages
  std::string_view guard;         ///< predicate register, if any
  bool negated = false;           ///< true for `@!`
  std::string_view opcode;        ///< with modifiers and types
  std::vector<Operand> operands;  ///< destination first
};

/// Marks a branch target.
struct Label {
  std::string_view name;
};

/// Describes a kernel (`.entry`) or a device function (`.func`). Nested scopes are flattened.
struct Function {
  bool is_entry = false;
  std::vector<Declaration> results;
  std::vector<Declaration> parameters;
  uint32_t max_threads = 1024;  ///< per block, from `__launch_bounds__`
  std::vector<std::variant<Declaration, Label, Statement>> body;
};

/// Holds the definitions of one translation unit, by mangled name.
struct Module {
  std::map<std::string_view, Function> functions;
  std::map<std::string_view, Declaration> variables;
};

/// Parses a module. `text` must outlive the result. Throws Error with the line number on a syntax error.
Module parse(std::string_view text);

/// Returns the bits of a literal: decimal, `0x` hexadecimal, `0f` float or `0d` double. Throws Error for anything else.
uint64_t parse_literal(std::string_view text);

}  // namespace ptx
