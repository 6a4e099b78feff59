// Reads CPU quotas from imitations of /proc/self and /sys/fs/cgroup.
#include "kernels/available_cores.h"

#include "tests/support/data_files.h"

namespace agon {
namespace available_cores_test {

TEST(AvailableCores, ReadsTheQuotaOfCgroups) {
  struct Case {
    const char* name;
    const char* cgroup;  ///< contents of /proc/self/cgroup
    const char* root;    ///< the group that is mounted
    std::vector<std::pair<const char*, const char*>> files;
    double cores;
  };
  constexpr double kNone = std::numeric_limits<double>::infinity();
  const char* const v1 = "5:cpuset:/other\n4:cpu,cpuacct:/docker/a\n0::/\n";
  const Case cases[] = {
      {"v2 container", "0::/\n", "/", {{"v2/cpu.max", "150000 100000\n"}}, 1.5},
      {"v2 without quota", "0::/a\n", "/", {{"v2/a/cpu.max", "max 100000\n"}}, kNone},
      {"v2 quota of a parent",
       "0::/a/b/c\n",
       "/",
       {{"v2/a/cpu.max", "400000 100000\n"}, {"v2/a/b/cpu.max", "25000 50000\n"}, {"v2/a/b/c/cpu.max", "max 100000\n"}},
       0.5},
      {"v2 quota of a sibling", "0::/a\n", "/", {{"v2/b/cpu.max", "100000 100000\n"}}, kNone},
      {"v1 host",
       v1,
       "/",
       {{"v1/docker/a/cpu.cfs_quota_us", "200000\n"}, {"v1/docker/a/cpu.cfs_period_us", "100000\n"}},
       2},
      {"v1 container", v1, "/docker/a", {{"v1/cpu.cfs_quota_us", "300000\n"}, {"v1/cpu.cfs_period_us", "100000\n"}}, 3},
      {"v1 without quota",
       v1,
       "/docker/a",
       {{"v1/cpu.cfs_quota_us", "-1\n"}, {"v1/cpu.cfs_period_us", "100000\n"}},
       kNone},
      {"no cgroups", "", "/", {}, kNone},
  };
  for (const Case& c : cases) {
    const ScratchFolder folder;
    folder.put("cgroup", c.cgroup);
    folder.put("mountinfo", fmt::format("30 20 0:30 {0} {1}/cpuset rw - cgroup cgroup rw,cpuset\n"
                                        "31 20 0:31 {0} {1}/v1 rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n"
                                        "32 20 0:32 {0} {1}/v2 rw - cgroup2 cgroup2 rw\n",
                                        c.root, folder.path()));
    for (const auto& [name, text] : c.files) folder.put(name, text);
    EXPECT_EQ(cpu_quota(folder.path()), c.cores) << c.name;
  }
}

}  // namespace available_cores_test
}  // namespace agon
