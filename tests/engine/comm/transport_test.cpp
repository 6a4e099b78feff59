// Transport selection, and the grouping of sends and receives for NCCL.
#include <gtest/gtest.h>

#include <cstdlib>
#include <filesystem>
#include <tuple>

#include "engine/comm/transport.h"
#include "kernels/runtime/plugin.h"
#include "tests/support/folders.h"

namespace agon {
namespace transport_test {

std::vector<std::vector<std::tuple<bool, int, size_t>>> grouped_calls(const std::vector<P2POp>& ops, int rank,
                                                                      const std::vector<int>& ranks) {
  std::vector<std::vector<std::tuple<bool, int, size_t>>> list;
  for (const auto& group : group_ops(ops, rank, ranks)) {
    list.emplace_back();
    for (const SendRecv& call : group) list.back().emplace_back(call.is_send, call.peer, call.bytes);
  }
  return list;
}

TEST(P2PGroups, ListOneRanksCallsInOrder) {
  using Groups = std::vector<std::vector<std::tuple<bool, int, size_t>>>;
  char a = 0, b = 0;
  const std::vector<P2POp> ops = {
      {0, &a, 1, &b, 10}, {2, &a, 0, &b, 20}, {0, &a, 1, &b, 30}, {3, &a, 2, &b, 40}, {1, &a, 0, &b, 50}};
  EXPECT_EQ(grouped_calls(ops, 0, {0, 1, 2, 3}),
            (Groups{{{true, 1, 10}, {false, 2, 20}, {true, 1, 30}, {false, 1, 50}}}));
  EXPECT_EQ(grouped_calls(ops, 1, {0, 1, 2, 3}), (Groups{{{false, 0, 10}, {false, 0, 30}, {true, 0, 50}}}));
  EXPECT_EQ(grouped_calls(ops, 3, {0, 1, 2, 3}), (Groups{{{true, 2, 40}}}));
  EXPECT_EQ(grouped_calls(ops, 4, {0, 1, 2, 3, 4}), Groups{});
  const auto first = group_ops(ops, 0, {0, 1, 2, 3}).front();
  EXPECT_EQ(first[0].data, &a);
  EXPECT_EQ(first[1].data, &b);
}

TEST(P2PGroups, IndexPeersAmongConnectedRanks) {
  using Groups = std::vector<std::vector<std::tuple<bool, int, size_t>>>;
  const std::vector<P2POp> ops = {{0, nullptr, 4, nullptr, 1}, {5, nullptr, 0, nullptr, 2}};
  EXPECT_EQ(grouped_calls(ops, 0, {0, 4, 5}), (Groups{{{true, 1, 1}, {false, 2, 2}}}));
  EXPECT_EQ(grouped_calls(ops, 4, {0, 4, 5}), (Groups{{{false, 0, 1}}}));
  EXPECT_THROW(grouped_calls(ops, 0, {0, 5}), Error);
}

TEST(P2PGroups, SplitAtTheSameOpsOnAllRanks) {
  // Rank 0 sends to ranks 1 and 2 alternately, with enough ops for three groups.
  std::vector<P2POp> ops;
  for (size_t i = 0; i < 2 * kMaxOpsPerGroup + 3; ++i) ops.push_back({0, nullptr, i % 2 == 0 ? 1 : 2, nullptr, i + 1});
  ops.push_back({1, nullptr, 2, nullptr, 7});
  const std::vector<int> ranks = {0, 1, 2};
  const auto sent = grouped_calls(ops, 0, ranks), got1 = grouped_calls(ops, 1, ranks),
             got2 = grouped_calls(ops, 2, ranks);
  ASSERT_EQ(sent.size(), 3u);
  ASSERT_EQ(got1.size(), 3u);
  ASSERT_EQ(got2.size(), 3u);
  EXPECT_EQ(sent[0].size(), kMaxOpsPerGroup);
  EXPECT_EQ(sent[2].size(), 3u);
  for (size_t g = 0; g < 3; ++g) {
    std::vector<std::tuple<bool, int, size_t>> from1, from2;
    for (const auto& [is_send, peer, bytes] : sent[g]) (peer == 1 ? from1 : from2).emplace_back(false, 0, bytes);
    if (g == 2) from1.emplace_back(true, 2, 7), from2.emplace_back(false, 1, 7);
    EXPECT_EQ(got1[g], from1);
    EXPECT_EQ(got2[g], from2);
  }
}

TEST(TransportSelection, DependsOnAllRanks) {
  const NcclStatus a{true, "host 01"}, b{true, "host 02"}, cpu{false, "runs on the device \"cpu\", and ..."};
  EXPECT_EQ(nccl_obstacle({{0, a}, {2, b}}), "");
  EXPECT_EQ(nccl_obstacle({{0, a}}), "");
  EXPECT_EQ(nccl_obstacle({{0, a}, {2, cpu}}), "rank 2 " + cpu.text);
  EXPECT_EQ(nccl_obstacle({{0, a}, {1, b}, {2, a}}),
            "3 ranks run on 2 GPUs and NCCL needs one GPU per rank: ranks 0 and 2 share a GPU (host 01); start one "
            "rank per GPU, on the device \"cuda\"");
}

TEST(DefaultGpu, IsLocalRankModuloGpuCount) {
  const std::vector<const char*> names = {"OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "LOCAL_RANK",
                                          "SLURM_LOCALID"};
  for (const char* name : names) unsetenv(name);
  EXPECT_EQ(default_gpu_index(4), 0);
  for (const char* name : names) {
    setenv(name, "6", 1);
    EXPECT_EQ(default_gpu_index(8), 6) << name;
    EXPECT_EQ(default_gpu_index(4), 2) << name;
    EXPECT_EQ(default_gpu_index(1), 0) << name;
    unsetenv(name);
  }
  setenv("SLURM_LOCALID", "0", 1);  // torchrun's own task
  setenv("LOCAL_RANK", "3", 1);     // the process that torchrun started
  EXPECT_EQ(default_gpu_index(4), 3);
  for (const char* name : names) unsetenv(name);
}

TEST(NcclPlugin, LoadsWithoutGpu) {
  if (!std::filesystem::exists(build_folder() + "/lib/libagon_nccl.so"))
    GTEST_SKIP() << "needs a GPU: this build has no NCCL plugin";
  std::string reason;
  const auto* plugin = static_cast<const TransportPlugin*>(open_plugin("nccl", kTransportPluginEntry, reason));
  if (!plugin && reason.find("it needs libnccl") != std::string::npos) GTEST_SKIP() << "needs a GPU: " << reason;
  ASSERT_TRUE(plugin) << reason;
  EXPECT_NE(plugin->gpu_id, nullptr);
  EXPECT_NE(plugin->open, nullptr);
}

}  // namespace transport_test
}  // namespace agon
