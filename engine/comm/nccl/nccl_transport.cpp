// GPU-to-GPU transport over NCCL.
#include <nccl.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdlib>
#include <deque>
#include <exception>
#include <fstream>
#include <mutex>
#include <thread>
#include <utility>

#include "engine/comm/transport.h"
#include "kernels/common/deferred_error.h"
#include "kernels/error.h"

// The library may be older or newer than its header. Weak symbols let the plugin load with any version.
#if NCCL_VERSION_CODE < 22800
extern "C" {
ncclResult_t ncclScatter(const void*, void*, size_t, ncclDataType_t, int, ncclComm_t, cudaStream_t);
ncclResult_t ncclGather(const void*, void*, size_t, ncclDataType_t, int, ncclComm_t, cudaStream_t);
}
#endif
#pragma weak ncclScatter
#pragma weak ncclGather
#pragma weak ncclCommInitRankConfig
#pragma weak ncclCommFinalize
#pragma weak ncclGetLastError

namespace agon {
namespace {

constexpr int kMinVersion = 21400;      // non-blocking communicators
constexpr int kScatterVersion = 22800;  // ncclScatter and ncclGather

constexpr const char* kAdvice =
    "set NCCL_DEBUG=INFO for details, try NCCL_P2P_DISABLE=1 (on several machines, NCCL_IB_DISABLE=1 or "
    "NCCL_SOCKET_IFNAME), or avoid NCCL with the transport \"host\"; then resume the run from its last checkpoint";

using Seconds = std::chrono::duration<double>;
using Time = std::chrono::steady_clock;

void check(cudaError_t error, const char* what) {
  if (error != cudaSuccess) fail(ErrorCode::kRun, "CUDA error while {}: {}", what, cudaGetErrorString(error));
}

/// Returns the version of the loaded library: 22703 for 2.27.3, but 2804 for 2.8.4.
int library_version() {
  int version = 0;
  (void)ncclGetVersion(&version);
  return version;
}

std::string libraries() {
  const int version = library_version();
  const int major_unit = version < 10000 ? 1000 : 10000;
  return fmt::format("NCCL {}.{}.{}", version / major_unit, version % major_unit / 100, version % 100);
}

/// Queues NCCL calls on the device's stream. The host waits until NCCL has queued a call, never until it has run.
///
/// NCCL's kernels would wait forever for a failed peer, and later CUDA calls would block behind them. So, as in
/// PyTorch's ProcessGroupNCCL, a watchdog thread aborts the communicator; the stream then continues without the data.
/// The watchdog also aborts a transfer that times out although all ranks are alive, as with broken peer-to-peer access.
/// An abort is safe only while no other thread is in NCCL, so all calls are non-blocking and hold a mutex.
///
/// The calls stay outside CUDA graphs: a graph with NCCL kernels blocks the abort of its communicator, and swaps change
/// peers.
class NcclTransport final : public Transport {
 public:
  NcclTransport(std::shared_ptr<Device> device, std::shared_ptr<Communicator> communicator, const NativeQueue& queue,
                double timeout)
      : Transport(std::move(device), std::move(communicator)),
        timeout_(timeout),
        gpu_(queue.index),
        stream_(static_cast<cudaStream_t>(queue.stream)),
        ranks_(connected_ranks(processes())) {
    guarded([&] { connect(); });
    watchdog_ = std::jthread([this](const std::stop_token& stop) { watch(stop); });
  }
  ~NcclTransport() override {
    if (std::uncaught_exceptions() == 0) {  // Shut down gracefully, so that the last sends arrive.
      try {
        DeferredError().run([&] { device()->synchronize(); });  // prints the error of a queued operation
        watchdog_ = {};
        if (comm_) disconnect();
      } catch (...) {  // the run has ended anyway
      }
    }
    watchdog_ = {};
    abort();
    for (const Pending& transfer : pending_) (void)cudaEventDestroy(transfer.done);
  }

  std::string name() const override { return "nccl"; }
  bool is_asynchronous() const override { return true; }
  bool has_all_reduce() const override { return true; }
  void check_failures() override {
    guarded([&] { poll(); });
  }

  void batch_send_recv(std::span<const P2POp> ops) override {
    for (const std::vector<SendRecv>& group : group_ops(ops, processes().rank(), ranks_))
      queue("send and receive", [&] {
        ncclResult_t result = ncclGroupStart();
        for (const SendRecv& call : group)
          if (is_ok(result))
            result = call.is_send ? ncclSend(call.data, call.bytes, ncclUint8, call.peer, comm_, stream_)
                                  : ncclRecv(call.data, call.bytes, ncclUint8, call.peer, comm_, stream_);
        const ncclResult_t end = ncclGroupEnd();  // also after an error: an open group cannot be aborted
        return is_ok(result) ? end : result;
      });
  }
  void scatter(std::byte* buffer, std::span<const size_t> bytes) override {
    if (!has_scatter_for(bytes)) return Transport::scatter(buffer, bytes);
    queue("scatter", [&] { return ncclScatter(buffer, buffer, bytes[0], ncclUint8, 0, comm_, stream_); });
  }
  void gather(std::byte* buffer, std::span<const size_t> bytes) override {
    if (!has_scatter_for(bytes)) return Transport::gather(buffer, bytes);
    queue("gather", [&] { return ncclGather(buffer, buffer, bytes[0], ncclUint8, 0, comm_, stream_); });
  }
  void broadcast(void* data, size_t bytes) override {
    if (bytes > 0) queue("broadcast", [&] { return ncclBroadcast(data, data, bytes, ncclUint8, 0, comm_, stream_); });
  }
  void all_reduce(float* data, int64_t count) override {
    queue("all-reduce",
          [&] { return ncclAllReduce(data, data, static_cast<size_t>(count), ncclFloat32, ncclSum, comm_, stream_); });
  }

 private:
  /// Reports an error of NCCL itself, which may be the first sign of a failed rank.
  struct NcclError {
    std::string message;
    bool suggests_failed_rank;
  };

  /// Describes a transfer that is on the stream.
  struct Pending {
    const char* what;
    cudaEvent_t done = nullptr;
  };

  /// Returns true if ncclScatter and ncclGather exist and can move parts of these sizes.
  bool has_scatter_for(std::span<const size_t> bytes) const {
    return version_ >= kScatterVersion &&
           std::ranges::all_of(ranks_, [&](int rank) { return bytes[rank] == bytes[0] && bytes[0] > 0; });
  }

  /// Puts the NCCL calls of `call` on the stream, after the device's queued work.
  template <class Call>
  void queue(const char* what, Call call) {
    device()->flush();  // may wait for earlier transfers, so the watchdog must be free to abort them
    guarded([&] {
      check_nccl(call(), what);
      wait(what, timeout_);
      cudaEvent_t done = nullptr;
      check(cudaEventCreateWithFlags(&done, cudaEventDisableTiming), "creating an event");
      if (pending_.empty()) progress_ = Time::now();
      pending_.push_back({what, done});
      check(cudaEventRecord(done, stream_), "recording an event");
    });
  }

  /// Runs `work` under the mutex unless an earlier call has failed. The first failure aborts the communicator. Returns
  /// that failure, or null if there was none.
  template <class Work>
  std::exception_ptr try_run(Work work) {
    const std::lock_guard lock(mutex_);
    if (!failure_) try {
        work();
      } catch (...) {
        failure_ = std::current_exception();
        abort();
      }
    return failure_;
  }

  /// Calls try_run() and throws the failure, if any.
  template <class Work>
  void guarded(Work work) {
    try {
      if (const std::exception_ptr failure = try_run(work)) std::rethrow_exception(failure);
    } catch (const NcclError& error) {
      // NCCL often notices a broken connection before the coordinator reports the failed rank.
      // Wait for that report, but only the first time.
      const bool waits = error.suggests_failed_rank && !has_waited_;
      if (waits) has_waited_ = true;
      processes().check_failures(/*wait=*/waits);
      fail(ErrorCode::kRun, "{}; {}", error.message, kAdvice);
    }
  }

  /// Runs the watchdog thread, which checks for failures and timeouts every 10 ms, until one occurs or it is stopped.
  void watch(const std::stop_token& stop) {
    std::atomic<bool> ticked = false;
    const std::jthread monitor([&](const std::stop_token& done) { exit_if_stuck(done, ticked); });
    (void)cudaSetDevice(gpu_);
    const auto check_health = [&] {
      poll();
      check_progress();
    };
    while (!stop.stop_requested()) {
      const bool has_failed = try_run(check_health) != nullptr;
      if (has_failed) return;
      std::this_thread::sleep_for(std::chrono::milliseconds(10));
      ticked = true;
    }
  }

  /// Ends the process if the watchdog stops setting `ticked`, which happens if one of its CUDA calls blocks behind a
  /// hanging kernel. Takes no lock and calls neither CUDA nor NCCL, like the heartbeat monitor of PyTorch.
  void exit_if_stuck(const std::stop_token& done, std::atomic<bool>& ticked) const {
    // Count steps instead of reading a clock, so that time for which the process was suspended does not count.
    constexpr Seconds kStep(0.02);
    constexpr Seconds kGrace(10);
    for (Seconds silent{}; !done.stop_requested(); std::this_thread::sleep_for(kStep)) {
      silent = ticked.exchange(false) ? Seconds{} : silent + kStep;
      if (silent < 2 * timeout_ + kGrace) continue;
      fmt::print(stderr, "agon: a call of CUDA or NCCL has not returned for {:.0f} s; {}\n", silent.count(), kAdvice);
      _exit(static_cast<int>(ErrorCode::kRun));
    }
  }

  /// Removes the completed transfers from pending_. Throws if the oldest remaining one has exceeded the timeout.
  void check_progress() {
    while (!pending_.empty() && cudaEventQuery(pending_.front().done) != cudaErrorNotReady) {
      (void)cudaEventDestroy(pending_.front().done);  // the device reports its own errors
      pending_.pop_front();
      progress_ = Time::now();
    }
    if (!pending_.empty() && Time::now() - progress_ > timeout_) throw timed_out(pending_.front().what, timeout_);
  }

  static NcclError timed_out(const char* what, Seconds timeout) {
    return {fmt::format("NCCL did not {} within {} s (stall_timeout)", what, timeout.count()), false};
  }

  /// Creates the NCCL communicator. The lowest rank generates its unique ID, and sends that to the others. Collective.
  void connect() {
    constexpr const char* kWhat = "connect the ranks";
    check(cudaSetDevice(gpu_), "selecting the GPU");
    const int rank = processes().rank();
    const int root = ranks_.front();
    ncclUniqueId id{};
    std::vector<Communicator::Outgoing> out;
    std::vector<Communicator::Incoming> in;
    if (rank == root) check_nccl(ncclGetUniqueId(&id), kWhat);
    for (int peer : ranks_) {
      if (peer == root) continue;
      if (rank == root) out.push_back({peer, &id, sizeof(id)});
      if (rank == peer) in.push_back({root, &id, sizeof(id)});
    }
    processes().exchange(out, in);
    ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
    config.blocking = 0;
    unsetenv("NCCL_COMM_BLOCKING");  // it overrides config, and blocking calls cannot be aborted
    const auto nccl_rank = std::find(ranks_.begin(), ranks_.end(), rank) - ranks_.begin();
    check_nccl(
        ncclCommInitRankConfig(&comm_, static_cast<int>(ranks_.size()), id, static_cast<int>(nccl_rank), &config),
        kWhat);
    wait(kWhat, timeout_);
  }

  void disconnect() {
    constexpr const char* kWhat = "disconnect";
    constexpr Seconds kTimeout(5);  // peers may exit without finalizing
    check(cudaSetDevice(gpu_), "selecting the GPU");
    check_nccl(ncclCommFinalize(comm_), kWhat);
    wait(kWhat, kTimeout);
    check_nccl(ncclCommDestroy(std::exchange(comm_, nullptr)), kWhat);
  }

  void abort() noexcept {
    if (comm_) (void)ncclCommAbort(std::exchange(comm_, nullptr));
  }

  static bool is_ok(ncclResult_t result) { return result == ncclSuccess || result == ncclInProgress; }
  void check_nccl(ncclResult_t result, const char* what) const {
    if (!is_ok(result))
      throw NcclError{
          fmt::format("NCCL could not {}: {} ({})", what, ncclGetErrorString(result), ncclGetLastError(comm_)),
          result != ncclInvalidArgument && result != ncclInvalidUsage};
  }

  /// Throws if NCCL or a rank has failed. Returns true if NCCL's background threads have finished the last call.
  bool poll(const char* what = "complete a transfer") {
    ncclResult_t state = ncclSuccess;
    check_nccl(ncclCommGetAsyncError(comm_, &state), what);
    check_nccl(state, what);
    processes().check_failures();
    return state == ncclSuccess;
  }

  /// Polls until NCCL's background threads have finished the last call. A transfer is then on the stream.
  void wait(const char* what, Seconds timeout) {
    constexpr Seconds kSpin(200e-6);  // busy-wait this long before sleeping
    for (const auto start = Time::now(); !poll(what);) {
      if (Time::now() - start > timeout) throw timed_out(what, timeout);
      if (Time::now() - start > kSpin) std::this_thread::sleep_for(std::chrono::microseconds(20));
    }
  }

  const int version_ = library_version();
  const Seconds timeout_;
  const int gpu_;
  const cudaStream_t stream_;
  const std::vector<int> ranks_;  ///< the ranks in comm_, indexed by NCCL rank
  bool has_waited_ = false;       ///< guarded() has waited for the report of a failed rank; not used by the watchdog
  std::mutex mutex_;              ///< guards the members below
  ncclComm_t comm_ = nullptr;
  std::exception_ptr failure_;
  std::deque<Pending> pending_;
  Time::time_point progress_;  ///< when the oldest transfer in pending_ became the oldest
  std::jthread watchdog_;
};

/// Returns the host ID and the GPU's PCI bus ID. Hosts are identified as in NCCL, so both agree on which ranks share a
/// GPU.
std::string gpu_id(int index) {
  if (library_version() < kMinVersion)
    fail(ErrorCode::kUsage, "found {}, expected 2.14 or newer; install a newer libnccl.so.2", libraries());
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
                                const NativeQueue& queue, double timeout) {
  return std::make_shared<NcclTransport>(std::move(device), std::move(processes), queue, timeout);
}

const TransportPlugin plugin{AGON_PLUGIN_ABI, gpu_id, open, libraries};

}  // namespace
}  // namespace agon

extern "C" __attribute__((visibility("default"))) const void* agon_transport_plugin() { return &agon::plugin; }
