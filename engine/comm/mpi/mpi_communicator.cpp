// MPI backend, for processes that mpirun started.
#include <mpi.h>

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <memory>
#include <thread>
#include <utility>
#include <vector>

#include "engine/comm/communicator.h"
#include "engine/comm/environment.h"
#include "engine/comm/mpi/staged_transfers.h"
#include "engine/comm/plain_collectives.h"
#include "engine/comm/transport.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr size_t kMaxBytes = size_t{1} << 30;  // per MPI message, because counts are ints
constexpr int kTags = 32767;                   // the minimum MPI_TAG_UB that the standard guarantees

void check_mpi(int code, const char* what) {
  if (code == MPI_SUCCESS) return;
  char text[MPI_MAX_ERROR_STRING] = "";
  int length = 0;
  MPI_Error_string(code, text, &length);
  fail(ErrorCode::kRun, "MPI could not {}: {}", what, std::string(text, static_cast<size_t>(length)));
}

/// Returns for how many polls to spin: about as long as copying the messages takes.
size_t spin_polls(std::span<const Communicator::Outgoing> out, std::span<const Communicator::Incoming> in) {
  constexpr size_t kMinPolls = 2'000;
  constexpr size_t kBytesPerPoll = 256;
  size_t bytes = 0;
  for (const auto& message : out) bytes += message.bytes;
  for (const auto& message : in) bytes += message.bytes;
  return kMinPolls + bytes / kBytesPerPoll;
}

/// Waits after poll number `polls`. Spins at first, and then sleeps: the peer may be running on the same core.
void back_off(size_t polls, size_t spins) {
  constexpr size_t kYieldEvery = 64;
  if (polls > spins)
    std::this_thread::sleep_for(std::chrono::microseconds(20));
  else if (polls % kYieldEvery == 0)
    std::this_thread::yield();
}

/// Sends messages over MPI. Delegates failure detection, control requests and shutdown to `control`, if there is one.
class MpiCommunicator final : public Communicator, public PlainCollectives {
 public:
  explicit MpiCommunicator(std::shared_ptr<Communicator> control) : control_(std::move(control)) {
    // MPI's startup collectives would hang forever if a rank fails, so a watchdog exits the process instead.
    const std::jthread watchdog([this](const std::stop_token& stop) {
      try {
        while (!stop.stop_requested()) {
          check_failures(/*suspect_failure=*/false);
          std::this_thread::sleep_for(std::chrono::milliseconds(20));
        }
      } catch (const Error& error) {
        if (report_exit_code(error.exit_code())) std::fprintf(stderr, "agon: %s\n", error.what());
        std::_Exit(error.exit_code());
      }
    });
    int provided = 0;
    check_mpi(MPI_Init_thread(nullptr, nullptr, MPI_THREAD_FUNNELED, &provided), "initialize");
    MPI_Comm_dup(MPI_COMM_WORLD, &comm_);
    MPI_Comm_set_errhandler(comm_, MPI_ERRORS_RETURN);
    MPI_Comm_rank(comm_, &rank_);
    MPI_Comm_size(comm_, &size_);
    if (control_) staged_.connect(comm_);
    barrier();  // all ranks have now left MPI's collectives; only point-to-point calls follow
  }

  std::string name() const override { return "mpi"; }

  void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) override {
    // The tag changes with every reconfigure(), so messages from before a failure never match later ones.
    const int tag = reconfigurations() % kTags;
    if (control_)  // The run can survive a failure.
      exchange_staged(out, in, tag);
    else
      exchange_directly(out, in, tag);
  }

  void run_plain(Kind kind, std::byte* buffer, int bytes) override {
    const MPI_Comm world = MPI_COMM_WORLD;  // its errors are fatal
    void* const rank_buffer = rank_ == 0 ? MPI_IN_PLACE : buffer;
    if (kind == Kind::kScatter) MPI_Scatter(buffer, bytes, MPI_BYTE, rank_buffer, bytes, MPI_BYTE, 0, world);
    if (kind == Kind::kGather) MPI_Gather(rank_buffer, bytes, MPI_BYTE, buffer, bytes, MPI_BYTE, 0, world);
    if (kind == Kind::kBroadcast) MPI_Bcast(buffer, bytes, MPI_BYTE, 0, world);
    if (kind == Kind::kAllReduce) MPI_Allreduce(MPI_IN_PLACE, buffer, bytes / 4, MPI_FLOAT, MPI_SUM, world);
    if (kind == Kind::kExchange)
      MPI_Sendrecv(buffer, bytes, MPI_BYTE, (rank_ + 1) % size_, 0, buffer + bytes, bytes, MPI_BYTE,
                   (rank_ + size_ - 1) % size_, 0, world, MPI_STATUS_IGNORE);
  }

  int rank() const override { return rank_; }
  int size() const override { return size_; }
  uint8_t sync_control(int64_t iteration, uint8_t request) override {
    return control_ ? control_->sync_control(iteration, request) : Communicator::sync_control(iteration, request);
  }
  void final_barrier() override { control_ ? control_->final_barrier() : Communicator::final_barrier(); }
  void enable_fault_tolerance(double timeout) override {
    if (control_) control_->enable_fault_tolerance(timeout);
  }
  void reconfigure() override { control_->reconfigure(); }
  int reconfigurations() const override { return control_ ? control_->reconfigurations() : 0; }
  bool is_connected(int rank) const override { return !control_ || control_->is_connected(rank); }
  bool is_logging_rank() const override { return control_ ? control_->is_logging_rank() : rank_ == 0; }
  void check_failures(bool suspect_failure) override {
    if (control_) control_->check_failures(suspect_failure);
  }
  void abort(int exit_code) override {
    std::fflush(nullptr);
    if (control_) control_->abort(exit_code);
    MPI_Abort(MPI_COMM_WORLD, exit_code);
    std::_Exit(exit_code);
  }
  void wait_for_root(int exit_code) override {
    if (control_) control_->wait_for_root();
    std::fflush(nullptr);
    // MPI_Finalize hangs if a rank is killed at this point, so exit after 5 s in any case.
    std::thread([exit_code] {
      std::this_thread::sleep_for(std::chrono::seconds(5));
      std::_Exit(exit_code);
    }).detach();
    if (reconfigurations() == 0) {
      MPI_Finalize();
      return;
    }
    // A rank has failed during the run, so MPI cannot be finalized.
    if (rank_ == 0) MPI_Abort(MPI_COMM_WORLD, exit_code);  // also kills suspended ranks
    std::_Exit(exit_code);
  }

 private:
  /// Exchanges the messages between the caller's buffers. A large one goes in chunks, whose order MPI preserves.
  void exchange_directly(std::span<const Outgoing> out, std::span<const Incoming> in, int tag) {
    const size_t spins = spin_polls(out, in);
    std::vector<MPI_Request> requests;
    const auto start = [&](auto call, auto* data, size_t bytes, int rank) {
      for (size_t begin = 0; begin < bytes; begin += kMaxBytes)
        check_mpi(call(data + begin, static_cast<int>(std::min(kMaxBytes, bytes - begin)), MPI_BYTE, rank, tag, comm_,
                       &requests.emplace_back(MPI_REQUEST_NULL)),
                  "exchange messages");
    };
    for (const Incoming& message : in) start(MPI_Irecv, static_cast<char*>(message.data), message.bytes, message.from);
    for (const Outgoing& message : out)
      start(MPI_Isend, static_cast<const char*>(message.data), message.bytes, message.to);
    for (size_t polls = 1;; ++polls) {
      int done = 0;
      check_mpi(MPI_Testall(static_cast<int>(requests.size()), requests.data(), &done, MPI_STATUSES_IGNORE),
                "exchange messages");
      if (done) return;
      back_off(polls, spins);
    }
  }

  /// Exchanges the messages by way of staged_, until they are complete or a rank fails. An MPI error suggests a
  /// failure, which `control_` then confirms.
  void exchange_staged(std::span<const Outgoing> out, std::span<const Incoming> in, int tag) {
    const size_t spins = spin_polls(out, in);
    staged_.begin(out, in, tag);
    try {
      for (size_t idle_polls = 0;;) {
        const size_t before = staged_.progress();
        const int code = staged_.advance();
        check_failures(/*suspect_failure=*/code != MPI_SUCCESS);
        check_mpi(code, "exchange messages");
        if (staged_.is_done()) return;
        idle_polls = staged_.progress() == before ? idle_polls + 1 : 0;
        if (idle_polls > 0) back_off(idle_polls, spins);
      }
    } catch (const Error&) {
      staged_.abandon();
      throw;
    }
  }

  const std::shared_ptr<Communicator> control_;
  MPI_Comm comm_ = MPI_COMM_NULL;
  int rank_ = 0, size_ = 1;
  StagedTransfers staged_;
};

std::shared_ptr<Communicator> open(std::shared_ptr<Communicator> control) {
  return std::make_shared<MpiCommunicator>(std::move(control));
}

/// Returns the first field of the library's version string, such as "Open MPI v4.1.4".
std::string libraries() {
  char text[MPI_MAX_LIBRARY_VERSION_STRING] = "";
  int length = 0;
  MPI_Get_library_version(text, &length);
  std::string name(text, std::find_if(text, text + length, [](char c) { return c == ',' || c == '\n'; }));
  std::replace(name.begin(), name.end(), '\t', ' ');
  return name;
}

const CommunicatorPlugin plugin{AGON_PLUGIN_ABI, open, libraries};

}  // namespace
}  // namespace agon

extern "C" const void* agon_communicator_plugin() { return &agon::plugin; }
