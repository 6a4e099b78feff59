// The CPU as a device: memory, the queue, and one line for each operation.
#include "kernels/device.h"

#include <sched.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <thread>

#include "kernels/cpu/gemm/amx.h"
#include "kernels/cpu/open.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/stream.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Cores that this process may use, which in a container are fewer than the machine has.
int usable_cores() {
  cpu_set_t set;
  if (sched_getaffinity(0, sizeof set, &set) == 0) return std::max(1, CPU_COUNT(&set));
  return std::max(1u, std::thread::hardware_concurrency());
}

/// How many processes of this run a launcher has started on this machine.
int processes_here() {
  for (const char* name : {"OMPI_COMM_WORLD_LOCAL_SIZE", "LOCAL_WORLD_SIZE"})
    if (const char* number = std::getenv(name)) return std::max(1, std::atoi(number));
  return 1;
}

std::string processor_name() {
  std::ifstream file("/proc/cpuinfo");
  for (std::string line; std::getline(file, line);)
    if (line.rfind("model name", 0) == 0) return line.substr(line.find(':') + 2);
  return "unknown processor";
}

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
#endif
  return sets.empty() ? "baseline" : sets;
}

/// The operation as the CPU does it: there are no units for tf32, so that is computed in fp32.
template <class Op>
Op as_computed(Op op) {
  if constexpr (requires { op.precision; })
    if (op.precision == Precision::kTf32) op.precision = Precision::kFp32;
  return op;
}

class CpuDevice final : public Device {
 public:
  CpuDevice(int threads, int alone) : stream_(threads, alone) {}
  ~CpuDevice() override { stream_.flush(); }

  std::string name() const override { return "cpu"; }
  std::string description() const override {
    const int threads = stream_.threads();
    return fmt::format("{} ({}), {} thread{}", processor_name(), instruction_sets(), threads, threads == 1 ? "" : "s");
  }
  void set_alone(bool alone) override { stream_.set_alone(alone); }

  void* allocate(size_t bytes) override {
    // Large blocks lie on huge pages where the system has them: weights are read in strides of whole rows.
    constexpr size_t kLine = 64, kPage = 4096, kHugePage = 2 << 20;
    // Blocks begin at different places of a page. A load from the same place as an earlier store waits for it:
    // processors compare the last twelve bits of the addresses first. Steps of Adam took more than twice as long.
    const size_t skip = kLine + blocks_++ * 17 * kLine % kPage;
    const size_t page = bytes < kHugePage ? kLine : kHugePage, whole = (skip + bytes + page - 1) / page * page;
    void* const begin = std::aligned_alloc(page, whole);
    if (!begin)
      fail(ErrorCode::kRun, "out of memory: {} bytes were needed; fewer workers or a smaller batch need less", bytes);
#ifdef MADV_HUGEPAGE
    if (page == kHugePage) madvise(begin, whole, MADV_HUGEPAGE);  // a wish, whose refusal costs time only
#endif
    std::memset(begin, 0, whole);
    void* const memory = static_cast<std::byte*>(begin) + skip;
    static_cast<void**>(memory)[-1] = begin;  // for release()
    return memory;
  }
  void release(void* memory) noexcept override {
    try {
      stream_.flush();  // queued operations may still use it
    } catch (...) {     // the failure was, or will be, reported where the result is asked for
    }
    if (memory) std::free(static_cast<void**>(memory)[-1]);
  }

  void upload(void* to, const void* from, size_t bytes) override {
    stream_.flush();
    if (bytes > 0) std::memcpy(to, from, bytes);  // an empty array may have no address
  }
  void download(void* to, const void* from, size_t bytes) override {
    stream_.flush();
    if (bytes > 0) std::memcpy(to, from, bytes);  // an empty array may have no address
  }
  void copy(void* to, const void* from, size_t bytes) override {
    stream_.add({1, 1, true, [=](int64_t, int64_t) {
                   if (bytes > 0) std::memmove(to, from, bytes);
                 }});
  }
  bool reads_host_memory() const override { return true; }
  void flush() override { stream_.flush(); }
  void synchronize() override { stream_.flush(); }

#define AGON_DEFINE(Operation) \
  void run(const ops::Operation& operation) override { cpu::enqueue(stream_, as_computed(operation)); }
  AGON_OPERATIONS(AGON_DEFINE)
#undef AGON_DEFINE

 private:
  cpu::Stream stream_;
  size_t blocks_ = 0;  // that were allocated
};

}  // namespace

namespace cpu {

std::shared_ptr<Device> open(int threads) {
  const int cores = usable_cores();
  const bool own_cores = cores < sysconf(_SC_NPROCESSORS_ONLN);
  const int sharers = own_cores ? 1 : processes_here();
  if (threads == 0) threads = std::max(1, cores / sharers);
  return std::make_shared<CpuDevice>(threads, std::min(cores, threads * sharers));
}

}  // namespace cpu

}  // namespace agon
