// Processes that mpirun started.
#include <mpi.h>

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <memory>
#include <thread>
#include <vector>

#include "engine/comm/communicator.h"
#include "engine/comm/environment.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr size_t kMaxBytes = size_t{1} << 30;  // of one message: MPI counts in int
constexpr int kTags = 32767;                   // MPI promises as many

void must(int code, const char* what) {
  if (code == MPI_SUCCESS) return;
  char text[MPI_MAX_ERROR_STRING] = "";
  int length = 0;
  MPI_Error_string(code, text, &length);
  fail(ErrorCode::kRun, "MPI could not {}: {}", what, std::string(text, static_cast<size_t>(length)));
}

/// Messages go over MPI. Everything else is asked of `presence`, if there is one: who is there, when all end.
class MpiCommunicator final : public Communicator {
 public:
  explicit MpiCommunicator(std::shared_ptr<Communicator> presence) : presence_(std::move(presence)) {
    // MPI's collective calls would wait for a lost process for ever.
    const std::jthread guard([this](const std::stop_token& through) {
      try {
        for (; !through.stop_requested(); std::this_thread::sleep_for(std::chrono::milliseconds(20))) check(false);
      } catch (const Error& error) {
        if (report_exit_code(error.exit_code())) std::fprintf(stderr, "agon: %s\n", error.what());
        std::_Exit(error.exit_code());
      }
    });
    int provided = 0;
    must(MPI_Init_thread(nullptr, nullptr, MPI_THREAD_FUNNELED, &provided), "start");
    MPI_Comm_dup(MPI_COMM_WORLD, &comm_);
    MPI_Comm_set_errhandler(comm_, MPI_ERRORS_RETURN);
    MPI_Comm_rank(comm_, &rank_);
    MPI_Comm_size(comm_, &size_);
    barrier();  // from here on nobody waits in MPI's collective calls, which a loss would block
  }

  std::string name() const override { return "mpi"; }

  void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) override {
    requests_.clear();
    // Who has not settled a loss yet, or never will, does not meet those who have: they use another tag.
    const int tag = reconfigurations() % kTags;
    int code = MPI_SUCCESS;
    const auto note = [&](int now) { code = code == MPI_SUCCESS ? now : code; };
    // Large messages go in parts; of two ranks, they stay in order.
    for (const Incoming& message : in)
      for (size_t begin = 0; begin < message.bytes; begin += kMaxBytes)
        note(MPI_Irecv(static_cast<char*>(message.data) + begin, part(message.bytes, begin), MPI_BYTE, message.from,
                       tag, comm_, &requests_.emplace_back(MPI_REQUEST_NULL)));
    const size_t receives = requests_.size();
    for (const Outgoing& message : out)
      for (size_t begin = 0; begin < message.bytes; begin += kMaxBytes)
        note(MPI_Isend(static_cast<const char*>(message.data) + begin, part(message.bytes, begin), MPI_BYTE, message.to,
                       tag, comm_, &requests_.emplace_back(MPI_REQUEST_NULL)));
    wait(receives, code);
  }

  int rank() const override { return rank_; }
  int size() const override { return size_; }
  uint8_t sync_control(int64_t iteration, uint8_t wish) override {
    return presence_ ? presence_->sync_control(iteration, wish) : Communicator::sync_control(iteration, wish);
  }
  void finish() override { presence_ ? presence_->finish() : Communicator::finish(); }
  void watch(double deadline) override {
    if (presence_) presence_->watch(deadline);
  }
  void reconfigure() override { presence_->reconfigure(); }
  int reconfigurations() const override { return presence_ ? presence_->reconfigurations() : 0; }
  bool present(int rank) const override { return !presence_ || presence_->present(rank); }
  bool is_logging_rank() const override { return presence_ ? presence_->is_logging_rank() : rank_ == 0; }
  void check(bool suspicion) override {
    if (presence_) presence_->check(suspicion);
  }
  void abort(int exit_code) override {
    std::fflush(nullptr);
    if (presence_) presence_->abort(exit_code);
    MPI_Abort(MPI_COMM_WORLD, exit_code);
    std::_Exit(exit_code);
  }
  void wait_for_root() override {
    if (presence_) presence_->wait_for_root();
    std::fflush(nullptr);
    std::thread([] {  // MPI waits for everybody, even for those who are killed now
      std::this_thread::sleep_for(std::chrono::seconds(5));
      std::_Exit(0);
    })
        .detach();
    if (reconfigurations() == 0) {
      MPI_Finalize();
      return;
    }
    if (rank_ == 0) MPI_Abort(MPI_COMM_WORLD, 0);  // takes a stopped process with it
    std::_Exit(0);
  }

 private:
  static int part(size_t bytes, size_t begin) { return static_cast<int>(std::min(kMaxBytes, bytes - begin)); }

  /// Until all is done, or somebody is lost. MPI's own errors are a hint that somebody is: `presence` knows who.
  void wait(size_t receives, int code) {
    // Looks before others may have the core, a part of a millisecond: the process waited for may compute there, too.
    constexpr int kBusy = 2'000, kPolite = 64;
    try {
      for (int looks = 0;; ++looks) {
        int done = 0;
        if (code == MPI_SUCCESS)
          code = MPI_Testall(static_cast<int>(requests_.size()), requests_.data(), &done, MPI_STATUSES_IGNORE);
        check(/*suspicion=*/code != MPI_SUCCESS);
        must(code, "exchange messages");
        if (done) return;
        if (looks > kBusy)
          std::this_thread::sleep_for(std::chrono::microseconds(20));
        else if (looks % kPolite == 0)
          std::this_thread::yield();
      }
    } catch (const Error&) {
      drop_requests(receives);
      throw;
    }
  }

  /// Nothing arrives any more in memory that is needed for something else.
  void drop_requests(size_t receives) {
    for (size_t i = 0; i < requests_.size(); ++i) {
      MPI_Request& request = requests_[i];
      if (request == MPI_REQUEST_NULL) continue;
      int done = 0;
      if (i < receives) {
        MPI_Cancel(&request);
        for (int looks = 0; looks < 1000 && !done; ++looks) MPI_Test(&request, &done, MPI_STATUS_IGNORE);
      }
      if (!done) MPI_Request_free(&request);
    }
  }

  const std::shared_ptr<Communicator> presence_;
  MPI_Comm comm_ = MPI_COMM_NULL;
  int rank_ = 0, size_ = 1;
  std::vector<MPI_Request> requests_;
};

std::shared_ptr<Communicator> open(std::shared_ptr<Communicator> presence) {
  return std::make_shared<MpiCommunicator>(std::move(presence));
}

/// "Open MPI v4.1.4": what comes first in a text that says much more.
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
