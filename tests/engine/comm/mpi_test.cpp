// The MPI communicator after a failure: transfers that MPI cannot cancel must not touch the caller's memory.
#include <gtest/gtest.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/prctl.h>
#include <sys/syscall.h>

#include "engine/comm/communicator.h"
#include "engine/comm/transport.h"
#include "kernels/runtime/plugin.h"
#include "tests/support/command_line.h"

namespace agon::command_line {
namespace {

/// Reports failures when the test says so. Each generation has its own MPI tag.
struct ScriptedControl final : Communicator {
  std::string name() const override { return "scripted"; }
  int rank() const override { return 0; }
  int size() const override { return 2; }
  void exchange(std::span<const Outgoing>, std::span<const Incoming>) override {}
  void abort(int exit_code) override { std::_Exit(exit_code); }
  int reconfigurations() const override { return generation; }
  void check_failures(bool is_suspected) override {
    if (is_suspected) throw ProcessFailure();
    if (polls_until_failure > 0 && --polls_until_failure == 0) throw ProcessFailure();
  }
  int generation = 0;
  int polls_until_failure = 0;
};

/// Forbids this process to read the memory of others, as containers do. Messages then move as between machines.
void forbid_reading_others() {
  sock_filter rules[] = {BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, nr)),
                         BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_process_vm_readv, 0, 1),
                         BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EPERM),
                         BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW)};
  const sock_fprog program{std::size(rules), rules};
  ASSERT_EQ(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
  ASSERT_EQ(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program), 0);
}

class Mpi : public Cli {
 protected:
  /// Runs one of two ranks. Rank 0 sends a large message twice, and abandons it both times.
  static void run_rank() {
    const bool may_read = std::getenv("AGON_TEST_MPI_RANK") == std::string("reads");
    if (!may_read) forbid_reading_others();
    std::string reason;
    const auto* plugin = static_cast<const CommunicatorPlugin*>(
        open_plugin("mpi", kCommunicatorPluginEntry, reason, PluginSymbols::kGlobal));
    ASSERT_TRUE(plugin) << reason;
    const auto control = std::make_shared<ScriptedControl>();
    const auto mpi = plugin->open(control);
    std::vector<char> buffer(8 << 20, 'a');
    const auto transfer = [&](int generation, int polls_until_failure) {
      control->generation = generation;
      control->polls_until_failure = polls_until_failure;
      if (mpi->rank() == 0) return mpi->exchange({{{1, buffer.data(), buffer.size()}}}, {});
      mpi->exchange({}, {{{0, buffer.data(), buffer.size()}}});
    };
    const auto make_progress = [&] {
      control->generation = control->polls_until_failure = 0;
      for (int i = 0; i < 20; ++i) mpi->barrier();
    };
    const auto abandon = [&](int generation, int polls) {
      EXPECT_THROW(transfer(generation, polls), ProcessFailure);
      std::ranges::fill(buffer, static_cast<char>('0' + mpi->rank()));  // the caller reuses its memory
    };

    // Messages of any size arrive whole and in order, also if one buffer is sent twice.
    const std::vector<size_t> sizes{1, 0, 70'001, 3 << 20, 131'072, 5, (3 << 20) + 1, 3 << 20};
    std::vector<char> pattern(4 << 20);
    for (size_t i = 0; i < pattern.size(); ++i) pattern[i] = static_cast<char>(i % 251);
    std::vector<std::vector<char>> received;
    std::vector<Communicator::Outgoing> out;
    std::vector<Communicator::Incoming> in;
    for (int repeat = 0; repeat < 3; ++repeat)
      for (const size_t bytes : sizes) {
        const size_t offset = bytes == 3 << 20 ? 0 : out.size();
        out.push_back({1 - mpi->rank(), pattern.data() + offset, bytes});
        in.push_back({1 - mpi->rank(), received.emplace_back(bytes).data(), bytes});
      }
    mpi->exchange(out, in);
    for (size_t i = 0; i < out.size(); ++i)
      EXPECT_TRUE(std::equal(received[i].begin(), received[i].end(), static_cast<const char*>(out[i].data))) << i;

    // The receiver hears of the failure later, but does not take reused memory for the message.
    if (mpi->rank() == 0) abandon(1, 1);
    make_progress();
    if (mpi->rank() == 1) {
      std::ranges::fill(buffer, '?');
      EXPECT_THROW(transfer(1, 20'000), ProcessFailure);
      EXPECT_TRUE(may_read || (buffer.front() == 'a' && std::ranges::count(buffer, '0') == 0))
          << "MPI read reused memory";
    }
    make_progress();

    // The receiver gives up after the first fragment, while the sender is suspended.
    if (mpi->rank() == 0) {
      abandon(2, 1);
      std::ofstream("sent");
      ASSERT_TRUE(wait_for([] { return fs::exists("abandoned"); }));
    } else {
      ASSERT_TRUE(wait_for([] { return fs::exists("sent"); }));
      abandon(2, 100);
      std::ofstream("abandoned");
    }
    make_progress();
    EXPECT_EQ(std::ranges::count(buffer, '0' + mpi->rank()), std::ssize(buffer)) << "MPI wrote to reused memory";
    std::ofstream(fmt::format("rank-{}", mpi->rank())) << (HasFailure() ? "failed" : "passed");
    make_progress();
    control->generation = 1;  // as after a real failure
    mpi->wait_for_root();
  }
};

TEST_F(Mpi, AbandonedTransfersLeaveReusedMemoryAlone) {
  if (std::getenv("AGON_TEST_MPI_RANK")) {
    TearDown();  // the ranks work in the launcher's folder, and never return
    return run_rank();
  }
  if (!fs::exists(build_folder() + "/lib/libagon_mpi.so")) GTEST_SKIP() << "this build has no MPI plugin";
  if (std::system("command -v mpirun >/dev/null") != 0) GTEST_SKIP() << "there is no mpirun here";
  // Without single-copy transfers, a message needs both ranks to advance, as it does between machines.
  for (const std::string mode : {"reads", "pieces"}) {
    const Outcome outcome = run("AGON_TEST_MPI_RANK=" + mode +
                                " OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 "
                                "OMPI_MCA_btl_vader_single_copy_mechanism=none OMPI_MCA_smsc=^cma,knem,xpmem "
                                "timeout -s KILL 120 mpirun --oversubscribe --bind-to none -n 2 '" +
                                fs::read_symlink("/proc/self/exe").string() + "'");
    for (const char* rank : {"rank-0", "rank-1"})
      EXPECT_EQ(contents(folder_ / rank), "passed") << mode << outcome.out << outcome.err;
    for (const char* file : {"rank-0", "rank-1", "sent", "abandoned"}) fs::remove(folder_ / file);
  }
}

}  // namespace
}  // namespace agon::command_line
