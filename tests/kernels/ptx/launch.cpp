// The part of the CUDA runtime that nvcc's host code calls to register and launch kernels.
#include <cstdio>
#include <cstdlib>
#include <deque>
#include <fstream>
#include <mutex>
#include <optional>

#include "tests/kernels/ptx/error.h"
#include "tests/kernels/ptx/interpreter.h"

namespace ptx {
namespace {

/// Calls a function, and ends the process if it throws Error: errors must not unwind through the CUDA runtime.
template <class Function>
auto or_abort(const Function& function) -> decltype(function()) {
  try {
    return function();
  } catch (const Error& error) {
    fmt::print(stderr, "ptx: {}\n", error.what());
    std::abort();
  }
}

/// Returns the first PTX text in the fat binary of a translation unit, given nvcc's wrapper (fatbinary_section.h).
std::string_view find_ptx(const void* wrapper) {
  struct Header {
    uint32_t magic;
    uint16_t version, header_bytes;
    uint64_t payload_bytes;
  };
  struct Wrapper {
    int32_t magic, version;
    const Header* header;
  };
  const Header* const header = static_cast<const Wrapper*>(wrapper)->header;
  const std::string_view payload(reinterpret_cast<const char*>(header) + header->header_bytes, header->payload_bytes);
  const size_t begin = payload.find("\n.version ");
  const std::string_view text = begin == std::string_view::npos ? "" : payload.data() + begin;  // ends with a null
  if (text.find(".address_size") == std::string_view::npos || !text.ends_with('\n'))
    fail("expected PTX as text in nvcc's output, found none; compile for a virtual architecture, with --no-compress");
  return text;
}

/// Appends "STATE<tab>SYMBOL<tab>NAME" to the file $AGON_PTX_COVERAGE, if set, for check_coverage.py.
void log_coverage(std::string_view state, std::string_view symbol) {
  if (const char* path = std::getenv("AGON_PTX_COVERAGE"))
    std::ofstream(path, std::ios::app) << fmt::format("{}\t{}\t{}\n", state, symbol, demangle(symbol));
}

/// Describes a kernel that nvcc's host code has registered.
struct Entry {
  const Module* module;
  std::string_view symbol;
  std::optional<Kernel> kernel;  // decoded at the first launch
  bool covered = false;
};

/// Holds the modules and kernels of the process.
struct Registry {
  std::deque<Module> modules;
  std::map<const void*, Entry> entries;  // by the address of the kernel's host stub
  std::mutex decoding;                   // ranks that are threads launch the same kernels
  Interpreter interpreter;
};

Registry& registry() {
  static Registry* const state = new Registry;  // never destroyed, since streams may run kernels at exit
  return *state;
}

cudaError_t launch(const cudaLaunchConfig_t& config, Entry& entry, void** values) {
  if (const std::lock_guard lock(registry().decoding); !entry.kernel)
    entry.kernel = load_kernel(*entry.module, entry.symbol);
  Arguments arguments;
  for (size_t i = 0; i < entry.kernel->parameters; ++i) {
    const auto* const value = static_cast<const std::byte*>(values[i]);
    arguments.emplace_back(value, value + entry.kernel->variables[i].bytes);
  }
  return cuda_emulation::enqueue_grid(config, [&entry, grid = config.gridDim, block = config.blockDim, arguments] {
    const int64_t busy_blocks =
        or_abort([&] { return registry().interpreter.run(*entry.kernel, grid, block, arguments); });
    if (!entry.covered) log_coverage(busy_blocks >= 2 ? "covered" : "ran", entry.symbol);
    entry.covered |= busy_blocks >= 2;
  });
}

}  // namespace
}  // namespace ptx

extern "C" {

int64_t ptx_executed_instructions() { return ptx::registry().interpreter.executed(); }

void** __cudaRegisterFatBinary(void* wrapper) {
  ptx::Module& module =
      ptx::registry().modules.emplace_back(ptx::or_abort([&] { return ptx::parse(ptx::find_ptx(wrapper)); }));
  for (const auto& [symbol, function] : module.functions)
    if (function.is_entry) ptx::log_coverage("defined", symbol);
  return reinterpret_cast<void**>(&module);
}
void __cudaRegisterFunction(void** module, const char* stub, char*, const char* symbol, int, uint3*, uint3*, dim3*,
                            dim3*, int*) {
  ptx::registry().entries[stub] = {reinterpret_cast<const ptx::Module*>(module), symbol};
}
void __cudaRegisterFatBinaryEnd(void**) {}
void __cudaUnregisterFatBinary(void**) {}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void* stub, void** arguments) {
  return ptx::or_abort([&] { return ptx::launch(*config, ptx::registry().entries.at(stub), arguments); });
}

// Host stubs refer to these, but call them only for launches with <<<...>>>.
void __cudaPopCallConfiguration() {
  ptx::or_abort([] { ptx::fail("expected a launch with cudaLaunchKernelEx(), found <<<...>>>"); });
}
[[gnu::alias("__cudaPopCallConfiguration")]] void __cudaInitModule();
[[gnu::alias("__cudaPopCallConfiguration")]] void __cudaGetKernel();
[[gnu::alias("__cudaPopCallConfiguration")]] void __cudaLaunchKernel();
[[gnu::alias("__cudaPopCallConfiguration")]] void cudaLaunchKernel();

}  // extern "C"
