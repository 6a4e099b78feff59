// Decodes a kernel's statements into instructions.
#include "tests/kernels/ptx/kernel.h"

#include <cxxabi.h>

#include <algorithm>
#include <cctype>
#include <cstdlib>
#include <memory>
#include <optional>
#include <set>

#include "tests/kernels/ptx/error.h"

namespace ptx {
namespace {

std::optional<Space> space_of(std::string_view modifier) {
  if (modifier == ".global") return Space::kGlobal;
  if (modifier == ".shared") return Space::kShared;
  if (modifier == ".local") return Space::kLocal;
  if (modifier == ".param") return Space::kParam;
  return {};
}

/// Decodes the modifiers of a memory instruction, as in "ld.global.nc.v4.f32".
Access access_of(std::string_view opcode) {
  if (opcode.starts_with("atom")) return {.kind = Access::kAtomicAdd, .space = Space::kGlobal, .element_bytes = 4};
  Access access{.kind = opcode.starts_with("st") ? Access::kStore : Access::kLoad};
  const size_t type = opcode.rfind('.');
  access.is_signed = opcode[type + 1] == 's';
  access.element_bytes = static_cast<uint32_t>(parse_literal(opcode.substr(type + 2)) / 8);
  if (access.element_bytes > 8) fail("unknown type \"{}\"", opcode.substr(type));
  for (size_t begin = opcode.find('.'), end; begin < type; begin = end) {
    end = opcode.find('.', begin + 1);
    const std::string_view modifier = opcode.substr(begin, end - begin);
    if (const auto space = space_of(modifier))
      access.space = *space;
    else if (modifier == ".v2" || modifier == ".v4")
      access.elements = modifier == ".v2" ? 2 : 4;
    else if (modifier == ".nc")
      access.non_coherent = true;
    else
      fail("unknown modifier \"{}\"", modifier);
  }
  return access;
}

/// Holds the names of the kernel, or of one inlined call.
struct Scope {
  std::set<std::string_view> declared_registers;  // "%r" stands for %r0, %r1, ...
  std::map<std::string_view, int> registers;
  std::map<std::string_view, uint32_t> addresses;
  std::map<std::string_view, int> labels;
  std::vector<std::pair<size_t, std::string_view>> branches;  // instructions whose label is yet to be resolved
};

constexpr std::string_view kReturnLabel = "(return)";

class Loader {
 public:
  Loader(const Module& module, std::string_view name) : module_(module) {
    const Function& entry = module.functions.at(name);
    kernel_ = {.name = demangle(name), .max_threads = entry.max_threads, .parameters = entry.parameters.size()};
    Scope scope;
    for (const Declaration& parameter : entry.parameters) scope.addresses[parameter.name] = allocate(parameter, false);
    append(entry, scope);
    kernel_.code.push_back({.kind = Instruction::kExit});
  }
  Kernel release() { return std::move(kernel_); }

 private:
  void append(const Function& function, Scope& scope) {
    for (const auto& item : function.body) {
      if (const auto* label = std::get_if<Label>(&item)) {
        scope.labels[label->name] = static_cast<int>(kernel_.code.size());
      } else if (const auto* declaration = std::get_if<Declaration>(&item)) {
        declare(*declaration, scope);
      } else {
        const auto& statement = std::get<Statement>(item);
        try {
          decode(statement, scope);
        } catch (const Error& error) {
          fail("unsupported PTX: {}; add it to tests/kernels/ptx\n  at `{}`\n  in {}", error.what(), statement.text,
               kernel_.name);
        }
      }
    }
    scope.labels[kReturnLabel] = static_cast<int>(kernel_.code.size());
    for (const auto& [index, label] : scope.branches) kernel_.code[index].target = scope.labels.at(label);
  }

  void declare(const Declaration& declaration, Scope& scope) {
    if (declaration.space == ".reg")
      scope.declared_registers.insert(declaration.name);
    else
      scope.addresses[declaration.name] = allocate(declaration, declaration.space != ".shared");
  }

  /// Places a variable in the middle of a new segment and returns its address.
  uint32_t allocate(const Declaration& declaration, bool per_thread) {
    const auto space = space_of(declaration.space);
    if (!space || space == Space::kGlobal || declaration.bytes == 0)
      fail("{} is neither a parameter nor in local or static shared memory", demangle(declaration.name));
    const auto address =
        static_cast<uint32_t>(kernel_.variables.size() * kSegmentBytes + kSegmentBytes / 2 + declaration.alignment);
    kernel_.variables.push_back({declaration.name, *space, address, declaration.bytes, per_thread});
    return address;
  }

  void decode(const Statement& statement, Scope& scope) {
    const std::string_view opcode = statement.opcode, name = opcode.substr(0, opcode.find('.'));
    const std::vector<Operand>& operands = statement.operands;
    Instruction instruction{.negated = statement.negated, .text = statement.text};
    const bool loads_constant = statement.opcode.starts_with("ld.param") && !statement.text.contains("[%");
    instruction.is_issued =
        !loads_constant && !statement.opcode.starts_with("mov") && !statement.opcode.starts_with("cvta");
    if (!statement.guard.empty()) instruction.guard = register_of(statement.guard, scope);

    if (name == "call" && statement.guard.empty()) return inline_call(operands, scope);
    if (name == "bra" || name == "ret") {
      instruction.kind = Instruction::kBranch;
      scope.branches.emplace_back(kernel_.code.size(), name == "ret" ? kReturnLabel : operands.at(0).elements[0]);
    } else if (opcode == "bar.sync" && operands.size() == 1) {
      instruction.kind = Instruction::kBarrier;
    } else if (opcode == "membar.gl" || opcode == "fence.sc.gpu") {
      instruction.kind = Instruction::kFence;
    } else if (name == "ld" || name == "st" || opcode == "atom.global.add.u32") {
      instruction.kind = Instruction::kMemory;
      instruction.access = access_of(opcode);
      const int address = name == "st" ? 0 : 1;
      instruction.access.base = register_of(operands.at(address).elements[0], scope);
      instruction.access.offset = operands.at(address).offset;
      std::vector<Operand> values = operands;
      values.erase(values.begin() + address);
      instruction.operands = registers_of(values, scope);
    } else if (opcode == "shfl.sync.bfly.b32") {
      instruction.kind = Instruction::kShuffle;
      std::vector<Operand> all = operands;
      all.at(0).elements.resize(2, "_");  // the predicate is optional
      instruction.operands = registers_of(all, scope);
    } else if (name == "cvta") {  // converts between generic addresses and those of a state space
      instruction.operation = operation_of(opcode.starts_with("cvta.to.") ? "sub.u64" : "add.u64");
      instruction.operands = registers_of(operands, scope);
      instruction.operands[2] = constant(opcode.ends_with(".global.u64") ? 0 : kVariableWindow);
    } else if (name == "mov" && operands.at(0).elements.size() + operands.at(1).elements.size() > 2) {
      return append_vector_move(statement, instruction, scope);
    } else {
      instruction.operation = operation_of(opcode);
      if (operands.at(0).elements.size() > 1) fail("a second destination");
      instruction.operands = registers_of(operands, scope);
    }
    kernel_.code.push_back(instruction);
  }

  /// Decodes `mov.b64 d, {low, high}` and `mov.b64 {low, high}, a`.
  void append_vector_move(const Statement& statement, Instruction instruction, Scope& scope) {
    const size_t destinations = statement.operands[0].elements.size();
    if (destinations + statement.operands[1].elements.size() != 3) fail("a move of more than two halves");
    const auto emit = [&](std::string_view part, const Operands& operands) {
      instruction.operation = operation_of(fmt::format("mov.{}{}", part, statement.opcode.substr(3)));
      instruction.operands = operands;
      kernel_.code.push_back(instruction);
    };
    const Operands all = registers_of(statement.operands, scope);
    if (destinations == 1) return emit("pack", all);
    emit("low", {all[0], all[2]});
    emit("high", {all[1], all[2]});
  }

  /// Decodes `call (results), function, (arguments)`. The function's parameters become aliases of the arguments.
  void inline_call(const std::vector<Operand>& operands, Scope& caller) {
    const size_t position = operands.size() == 3 ? 1 : 0;
    const std::string_view name = operands.at(position).elements.at(0);
    const auto found = module_.functions.find(name);
    if (found == module_.functions.end()) fail("a call of {}, which the module does not define", demangle(name));
    const Function& function = found->second;
    Scope callee;
    for (size_t i = 0; i < function.results.size(); ++i)
      callee.addresses[function.results[i].name] = caller.addresses.at(operands[0].elements.at(i));
    for (size_t i = 0; i < function.parameters.size(); ++i)
      callee.addresses[function.parameters[i].name] = caller.addresses.at(operands.back().elements.at(i));
    append(function, callee);
  }

  static Operation operation_of(std::string_view opcode) {
    if (const Operation operation = find_operation(opcode)) return operation;
    fail("unknown opcode \"{}\"", opcode);
  }

  Operands registers_of(const std::vector<Operand>& operands, Scope& scope) {
    Operands registers{};
    size_t count = 0;
    for (const Operand& operand : operands) {
      if (operand.offset != 0) fail("an offset outside of an address");
      for (const std::string_view element : operand.elements) registers.at(count++) = register_of(element, scope);
    }
    return registers;
  }

  /// Returns the register that holds a name's value: a register's own, a literal, or a variable's address.
  int register_of(std::string_view name, Scope& scope) {
    static constexpr std::string_view kSpecial[kSpecialRegisters] = {"%tid.x",   "%tid.y",    "%tid.z",    "%ntid.x",
                                                                     "%ntid.y",  "%ntid.z",   "%ctaid.x",  "%ctaid.y",
                                                                     "%ctaid.z", "%nctaid.x", "%nctaid.y", "%nctaid.z"};
    if (name[0] == '-' || std::isdigit(static_cast<unsigned char>(name[0]))) return constant(parse_literal(name));
    const std::string_view stem = name.substr(0, name.find_last_not_of("0123456789") + 1);
    if (name == "_" || scope.declared_registers.contains(stem) || scope.declared_registers.contains(name)) {
      const auto [entry, is_new] = scope.registers.try_emplace(name, kernel_.registers);
      kernel_.registers += is_new;
      return entry->second;
    }
    if (const auto* special = std::ranges::find(kSpecial, name); special != std::end(kSpecial))
      return static_cast<int>(special - kSpecial);
    if (scope.addresses.contains(name)) return constant(scope.addresses[name]);
    if (!module_.variables.contains(name)) fail("unknown name \"{}\"", name);
    if (!module_addresses_.contains(name)) module_addresses_[name] = allocate(module_.variables.at(name), false);
    return constant(module_addresses_[name]);
  }

  int constant(uint64_t bits) {
    const auto [entry, is_new] = constants_.try_emplace(bits, kernel_.registers);
    if (is_new) kernel_.constants.emplace_back(kernel_.registers++, bits);
    return entry->second;
  }

  const Module& module_;
  Kernel kernel_;
  std::map<std::string_view, uint32_t> module_addresses_;
  std::map<uint64_t, int> constants_;
};

}  // namespace

Kernel load_kernel(const Module& module, std::string_view name) { return Loader(module, name).release(); }

std::string demangle(std::string_view symbol) {
  const std::string mangled(symbol);
  if (!symbol.starts_with("_Z")) return mangled;
  const std::unique_ptr<char, void (*)(void*)> name(abi::__cxa_demangle(mangled.c_str(), nullptr, nullptr, nullptr),
                                                    std::free);
  return name ? name.get() : mangled;
}

}  // namespace ptx
