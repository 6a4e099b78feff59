// GPU-to-GPU transport over NCCL.
#include <nccl.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <exception>
#include <fstream>
#include <thread>
#include <utility>

#include "engine/comm/transport.h"
#include "kernels/error.h"

namespace agon {
namespace {

using Seconds = std::chrono::duration<double>;
using Time = std::chrono::steady_clock;

void check(cudaError_t error, const char* what) {
  if (error != cudaSuccess) fail(ErrorCode::kRun, "CUDA error while {}: {}", what, cudaGetErrorString(error));
}

/// Wraps an NCCL communicator over the connected ranks. NCCL would wait forever for a failed peer, so all calls are
/// non-blocking (ncclConfig_t::blocking = 0) and the host polls the stream. After a failure each surviving rank aborts
/// the communicator, and the next batch creates a new one.
///
/// The calls stay outside CUDA graphs: a graph with NCCL kernels cannot outlive its communicator, and swaps change
/// peers. Only ncclSend and ncclRecv are used, because the summation order of NCCL's all-reduce depends on the number
/// of ranks.
class NcclTransport final : public Transport {
 public:
  NcclTransport(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes, const NativeQueue& queue)
      : device_(std::move(device)),
        processes_(std::move(processes)),
        gpu_(queue.index),
        stream_(static_cast<cudaStream_t>(queue.stream)) {
    abort_on_error([&] { connect(); });
  }
  ~NcclTransport() override {
    if (comm_ && std::uncaught_exceptions() == 0) try {  // graceful shutdown, so that the last sends arrive
        abort_on_error([&] { disconnect(); });
      } catch (...) {  // the run has ended anyway
      }
    abort();
  }

  void batch_send_recv(std::span<const P2POp> ops) override {
    abort_on_error([&] {
      if (ranks_ != connected_ranks(*processes_)) {
        abort();
        connect();
      }
      const std::vector<std::vector<SendRecv>> groups = group_ops(ops, processes_->rank(), ranks_);
      if (groups.empty()) return;
      device_->flush();  // the NCCL calls follow on the same stream
      check(cudaSetDevice(gpu_), "selecting the GPU");
      for (const std::vector<SendRecv>& group : groups) queue(group);
      wait("send and receive", [&] { return stream_is_idle(); });
    });
  }

 private:
  /// Runs `work` and aborts the communicator if it throws, so that no kernel on the stream keeps waiting for a peer.
  template <class Work>
  void abort_on_error(Work work) {
    try {
      work();
    } catch (...) {
      abort();
      throw;
    }
  }

  void connect() {
    constexpr const char* kWhat = "connect the ranks";
    check(cudaSetDevice(gpu_), "selecting the GPU");
    ranks_ = connected_ranks(*processes_);
    const int rank = processes_->rank(), root = ranks_.front();
    ncclUniqueId id{};
    std::vector<Communicator::Outgoing> out;
    std::vector<Communicator::Incoming> in;
    if (rank == root) check_nccl(ncclGetUniqueId(&id), kWhat);
    for (int peer : ranks_) {
      if (peer == root) continue;
      if (rank == root) out.push_back({peer, &id, sizeof(id)});
      if (rank == peer) in.push_back({root, &id, sizeof(id)});
    }
    processes_->exchange(out, in);
    ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
    config.blocking = 0;
    unsetenv("NCCL_COMM_BLOCKING");  // it overrides config, and blocking calls cannot be aborted
    const auto nccl_rank = std::find(ranks_.begin(), ranks_.end(), rank) - ranks_.begin();
    check_nccl(
        ncclCommInitRankConfig(&comm_, static_cast<int>(ranks_.size()), id, static_cast<int>(nccl_rank), &config),
        kWhat);
    wait(kWhat, [] { return true; });
  }

  void disconnect() {
    constexpr const char* kWhat = "disconnect";
    constexpr Seconds kTimeout(5);  // peers may exit without finalizing
    if (ranks_ != connected_ranks(*processes_)) return;
    check(cudaSetDevice(gpu_), "selecting the GPU");
    check_nccl(ncclCommFinalize(comm_), kWhat);
    wait(
        kWhat, [] { return true; }, kTimeout);
    check_nccl(ncclCommDestroy(std::exchange(comm_, nullptr)), kWhat);
  }

  void abort() noexcept {
    ranks_.clear();
    if (comm_) (void)ncclCommAbort(std::exchange(comm_, nullptr));
  }

  void queue(const std::vector<SendRecv>& group) {
    constexpr const char* kWhat = "queue messages";
    check_nccl(ncclGroupStart(), kWhat);
    ncclResult_t result = ncclSuccess;
    for (const SendRecv& call : group) {
      const ncclResult_t now = call.is_send ? ncclSend(call.data, call.bytes, ncclUint8, call.peer, comm_, stream_)
                                            : ncclRecv(call.data, call.bytes, ncclUint8, call.peer, comm_, stream_);
      if (is_ok(result)) result = now;
    }
    const ncclResult_t end = ncclGroupEnd();  // also after an error: an open group cannot be aborted
    check_nccl(is_ok(result) ? end : result, kWhat);
    wait(kWhat, [] { return true; });  // wait until they are on the stream, so that later work follows them
  }

  static bool is_ok(ncclResult_t result) { return result == ncclSuccess || result == ncclInProgress; }
  void check_nccl(ncclResult_t result, const char* what) {
    if (!is_ok(result)) fail_nccl(result, what);
  }

  /// Polls until NCCL's background threads are idle and `done` returns true.
  template <class Done>
  void wait(const char* what, Done done, Seconds timeout = Seconds::max()) {
    constexpr int kSpinPolls = 2000;  // busy-wait this long before sleeping
    const auto start = Time::now();
    for (int polls = 0;; ++polls) {
      ncclResult_t state = ncclSuccess;
      const ncclResult_t query = ncclCommGetAsyncError(comm_, &state);
      if (query != ncclSuccess) state = query;
      check_nccl(state, what);
      if (state == ncclSuccess && done()) return;
      processes_->check_failures();
      if (polls <= kSpinPolls) continue;
      if (Time::now() - start > timeout) fail(ErrorCode::kRun, "NCCL did not {} within {} s", what, timeout.count());
      std::this_thread::sleep_for(std::chrono::microseconds(20));
    }
  }

  bool stream_is_idle() const {
    const cudaError_t state = cudaStreamQuery(stream_);
    if (state == cudaErrorNotReady) {
      (void)cudaGetLastError();  // clear it, so that later checks do not report it
      return false;
    }
    check(state, "waiting for messages");
    return true;
  }

  [[noreturn]] void fail_nccl(ncclResult_t result, const char* what) {
    // NCCL often notices a broken connection before the coordinator reports the failed rank.
    const std::string reason = fmt::format("{} ({})", ncclGetErrorString(result), ncclGetLastError(comm_));
    processes_->check_failures(/*suspect_failure=*/result != ncclInvalidArgument && result != ncclInvalidUsage);
    fail(ErrorCode::kRun,
         "NCCL could not {}: {}; set NCCL_DEBUG=WARN for details, or avoid NCCL with --set world.transport=host", what,
         reason);
  }

  std::shared_ptr<Device> device_;
  std::shared_ptr<Communicator> processes_;
  int gpu_;
  cudaStream_t stream_;
  ncclComm_t comm_ = nullptr;
  std::vector<int> ranks_;  ///< the ranks in comm_, indexed by NCCL rank
};

/// Returns the host ID and the GPU's PCI bus ID. Hosts are identified as in NCCL, so both agree on which ranks share a
/// GPU.
std::string gpu_id(int index) {
  std::string machine;
  if (const char* named = std::getenv("NCCL_HOSTID")) {
    machine = named;
  } else {
    char name[256] = "";
    gethostname(name, sizeof(name) - 1);
    std::string boot;
    std::ifstream("/proc/sys/kernel/random/boot_id") >> boot;
    machine = std::string(name) + " " + boot;
  }
  char bus[32] = "";
  check(cudaDeviceGetPCIBusId(bus, sizeof(bus), index), "reading the PCI bus ID");
  return machine + " " + bus;
}

std::shared_ptr<Transport> open(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes,
                                const NativeQueue& queue) {
  return std::make_shared<NcclTransport>(std::move(device), std::move(processes), queue);
}

std::string libraries() {
  int version = 0;
  (void)ncclGetVersion(&version);  // 2.27.3 is 22703
  return fmt::format("NCCL {}.{}.{}", version / 10000, version / 100 % 100, version % 100);
}

const TransportPlugin plugin{AGON_PLUGIN_ABI, gpu_id, open, libraries};

}  // namespace
}  // namespace agon

extern "C" __attribute__((visibility("default"))) const void* agon_transport_plugin() { return &agon::plugin; }
