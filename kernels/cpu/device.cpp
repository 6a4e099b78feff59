// The CPU backend's implementation of Device: memory allocation and dispatch of operations to the task queue.
#include "kernels/device.h"

#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <fstream>

#include "kernels/available_cores.h"
#include "kernels/common/deferred_error.h"
#include "kernels/common/elementwise_chain.h"
#include "kernels/common/input_checks.h"
#include "kernels/cpu/fp16.h"
#include "kernels/cpu/gemm/amx.h"
#include "kernels/cpu/open.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/stream.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Returns the number of ranks that the innermost launcher started on this machine.
int local_world_size() {
  for (const char* name : {"LOCAL_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS"})
    if (const char* number = std::getenv(name)) return std::max(1, std::atoi(number));
  return 1;
}

std::string processor_name() {
  std::ifstream file("/proc/cpuinfo");
  for (std::string line; std::getline(file, line);)
    if (line.rfind("model name", 0) == 0) return line.substr(line.find(':') + 2);
  return "unknown processor";
}

/// Returns the names of the relevant instruction sets that this processor supports, or "baseline".
std::string instruction_sets() {
  std::string sets;
#if defined(__x86_64__)
  const auto add = [&](const char* name, bool has) {
    if (has) sets += std::string(sets.empty() ? "" : " ") + name;
  };
  add("avx2", __builtin_cpu_supports("avx2"));
  add("avx512", __builtin_cpu_supports("avx512f"));
  add("avx512_bf16", __builtin_cpu_supports("avx512bf16"));
  add("amx_bf16", cpu::has_amx());
#elif AGON_TILES == 128
  sets = "neon";
#endif
  return sets.empty() ? "baseline" : sets;
}

/// Replaces the precisions that matter only on a GPU with fp32.
template <class Op>
Op as_computed(Op op) {
  if constexpr (requires { op.precision; })
    if (op.precision != Precision::kBf16) op.precision = Precision::kFp32;
  return op;
}

class CpuDevice final : public Device {
 public:
  CpuDevice(int threads, int max_threads) : stream_(threads, max_threads) {}
  ~CpuDevice() override { release(nullptr); }

  std::string name() const override { return "cpu"; }
  std::string description() const override {
    const int threads = stream_.threads();
    return fmt::format("{} ({}), {} thread{}", processor_name(), instruction_sets(), threads, threads == 1 ? "" : "s");
  }
  void set_exclusive(bool exclusive) override { complete_stream().set_exclusive(exclusive); }

  void* allocate(size_t bytes) override {
    deferred_.rethrow();
    // Large blocks use huge pages where available, because weights are read with strides of whole rows.
    constexpr size_t kLine = 64, kPage = 4096, kHugePage = 2 << 20;
    // Blocks start at different page offsets to avoid 4K aliasing, where a load stalls behind a store whose address has
    // the same low twelve bits. This matters for the optimizers, which stream through several arrays.
    const size_t offset = kLine + blocks_++ * 17 * kLine % kPage;
    const size_t alignment = bytes < kHugePage ? kLine : kHugePage,
                 total_bytes = (offset + bytes + alignment - 1) / alignment * alignment;
    void* const begin = std::aligned_alloc(alignment, total_bytes);
    if (!begin)
      fail(ErrorCode::kRun, "out of memory: cannot allocate {} bytes; use fewer workers or a smaller batch", bytes);
#ifdef MADV_HUGEPAGE
    if (alignment == kHugePage) madvise(begin, total_bytes, MADV_HUGEPAGE);  // only a hint; failure is harmless
#endif
    std::memset(begin, 0, total_bytes);
    void* const memory = static_cast<std::byte*>(begin) + offset;
    static_cast<void**>(memory)[-1] = begin;  // for release()
    stream_.packed_weights().add_block(memory, bytes);
    return memory;
  }
  void release(void* memory) noexcept override {
    deferred_.run([&] { complete_stream().flush(); });  // queued operations may still use it
    stream_.packed_weights().remove_block(memory);
    if (memory) std::free(static_cast<void**>(memory)[-1]);
  }

  void upload(void* to, const void* from, size_t bytes) override {
    flush();
    stream_.packed_weights().forget(to);
    if (bytes > 0) std::memcpy(to, from, bytes);  // an empty array may be null
  }
  void download(void* to, const void* from, size_t bytes) override {
    flush();
    if (bytes > 0) std::memcpy(to, from, bytes);  // an empty array may be null
  }
  void copy(void* to, const void* from, size_t bytes) override {
    stream().add({1, 1, /*cross_replica=*/true, [=, this](int64_t, int64_t) {
                    stream_.packed_weights().forget(to);
                    if (bytes > 0) std::memmove(to, from, bytes);
                  }});
  }
  bool reads_host_memory() const override { return true; }
  void flush() override { stream().flush(); }
  void synchronize() override { flush(); }

#define AGON_DEFINE(Operation) \
  void run(const ops::Operation& operation) override { add(operation); }
  AGON_OPERATIONS(AGON_DEFINE)
#undef AGON_DEFINE

 private:
  template <class Op>
  void add(const Op& op) {
    deferred_.rethrow();
    if constexpr (requires { op.derivative; }) check_derivative(op);
    if constexpr (requires { op.precision; } && !std::is_same_v<Op, ops::DenseStep>)
      if (op.precision == Precision::kFp16) return cpu::run_in_fp16(complete_stream(), op, fp16_copies_);
    chains_.add(as_computed(op), [&](const auto& due) { cpu::enqueue(stream_, due); });
  }
  /// Returns the stream, with all operations so far in it.
  cpu::Stream& complete_stream() {
    chains_.finish([&](const auto& due) { cpu::enqueue(stream_, due); });
    return stream_;
  }
  /// Returns complete_stream(), after throwing the error that release() has kept, if any.
  cpu::Stream& stream() {
    deferred_.rethrow();
    return complete_stream();
  }

  ChainBuilder chains_;
  cpu::Stream stream_;
  cpu::Fp16Copies fp16_copies_;
  DeferredError deferred_;
  size_t blocks_ = 0;  // allocations so far
};

}  // namespace

namespace cpu {

std::shared_ptr<Device> open(int threads) {
  // With threads = 0, this rank takes its share of the machine. The local ranks always share the CPU quota. They also
  // share the cores, unless the launcher has pinned each rank to its own cores, which `agon launch` never does.
  const int cores = available_cores(), ranks = local_world_size();
  const bool pinned = affinity_cores() < sysconf(_SC_NPROCESSORS_ONLN) && !std::getenv("AGON_LAUNCH_STATUS");
  const int processes = pinned ? 1 : ranks;
  if (threads == 0) threads = static_cast<int>(std::min<double>(cores / processes, std::ceil(cpu_quota()) / ranks));
  threads = std::max(1, threads);
  return std::make_shared<CpuDevice>(threads, std::min(cores, threads * processes));
}

}  // namespace cpu

}  // namespace agon
