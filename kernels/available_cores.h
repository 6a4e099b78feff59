#pragma once

// The cores and the memory that this process may use. Header-only, because the CPU backend and the parsers need it.

#include <sched.h>
#include <sys/resource.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <limits>
#include <sstream>
#include <string>
#include <thread>

namespace agon {

/// Returns the number of cores in this process's affinity mask (taskset, cpusets, MPI's binding).
inline int affinity_cores() {
  cpu_set_t set;
  if (sched_getaffinity(0, sizeof set, &set) == 0) return std::max(1, CPU_COUNT(&set));
  return static_cast<int>(std::max(1u, std::thread::hardware_concurrency()));
}

/// Returns the tightest limit that a cgroup `controller` ("cpu" or "memory") puts on this process, or infinity. Checks
/// the process's cgroup and its visible ancestors, in cgroup v1 and v2. `read(folder, v2)` returns the limit of one
/// cgroup; a value of 0 or less means no limit. `proc` is the folder with the process's files `cgroup` and `mountinfo`.
inline double cgroup_limit(const std::string& proc, const std::string& controller,
                           double (*read)(const std::filesystem::path& folder, bool v2)) {
  namespace fs = std::filesystem;
  const auto is_listed = [&](const std::string& list) {
    return ("," + list + ",").find("," + controller + ",") != std::string::npos;
  };
  // Find the process's cgroup in each version of the hierarchy.
  fs::path group_v1, group_v2;
  std::ifstream groups(proc + "/cgroup");  // ID:CONTROLLERS:PATH
  for (std::string id, controllers, path;
       std::getline(groups, id, ':') && std::getline(groups, controllers, ':') && std::getline(groups, path);) {
    if (controllers.empty()) group_v2 = path;
    if (is_listed(controllers)) group_v1 = path;
  }

  // Find where the hierarchies are mounted, and walk from each mount point down to the process's cgroup.
  double smallest = std::numeric_limits<double>::infinity();
  const auto visit = [&](const fs::path& folder, bool v2) {
    if (const double limit = read(folder, v2); limit > 0) smallest = std::min(smallest, limit);
  };
  std::ifstream mounts(proc + "/mountinfo");  // ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE SOURCE OPTIONS
  for (std::string line; std::getline(mounts, line);) {
    std::istringstream fields(line);
    std::string word, root, mount_point, type, options;
    fields >> word >> word >> word >> root >> mount_point;
    while (fields >> word && word != "-") continue;
    fields >> type >> word >> options;
    const bool v2 = type == "cgroup2";
    if (!v2 && !(type == "cgroup" && is_listed(options))) continue;
    fs::path folder = mount_point;
    visit(folder, v2);
    // A container mounts only its own part of the hierarchy, which starts at `root`.
    for (const fs::path& name : (v2 ? group_v2 : group_v1).lexically_relative(root)) {
      if (name == "." || name == "..") break;
      folder /= name;
      visit(folder, v2);
    }
  }
  return smallest;
}

/// Returns the CPU quota of this process in cores (docker --cpus, Kubernetes limits, systemd's CPUQuota), or infinity.
inline double cpu_quota(const std::string& proc = "/proc/self") {
  return cgroup_limit(proc, "cpu", [](const std::filesystem::path& folder, bool v2) {
    double quota = 0, period = 0;  // microseconds; no quota is "max" in v2 and -1 in v1
    if (v2) {
      std::ifstream(folder / "cpu.max") >> quota >> period;
    } else {
      std::ifstream(folder / "cpu.cfs_quota_us") >> quota;
      std::ifstream(folder / "cpu.cfs_period_us") >> period;
    }
    return period > 0 ? quota / period : 0;
  });
}

/// Returns this process's limit on a `resource` of getrlimit(), which is about 2^64 if there is none.
inline double process_limit(int resource) {
  rlimit limit{RLIM_INFINITY, RLIM_INFINITY};
  getrlimit(resource, &limit);
  return static_cast<double>(limit.rlim_cur);
}

/// Returns the bytes of physical memory, or this process's limit if that is less (docker --memory, SLURM's --mem,
/// systemd's MemoryMax, ulimit -v or -d). Memory that is in use is not subtracted.
inline int64_t available_memory(const std::string& proc = "/proc/self") {
  const double limit = cgroup_limit(proc, "memory", [](const std::filesystem::path& folder, bool v2) {
    double bytes = 0;  // no limit is "max" in v2 and almost 2^63 in v1
    std::ifstream(folder / (v2 ? "memory.max" : "memory.limit_in_bytes")) >> bytes;
    return bytes;
  });
  const auto physical = static_cast<double>(sysconf(_SC_PHYS_PAGES) * sysconf(_SC_PAGESIZE));
  return static_cast<int64_t>(std::min({physical, limit, process_limit(RLIMIT_AS), process_limit(RLIMIT_DATA)}));
}

/// Returns the number of threads that this process can keep busy: the cores in its affinity mask, limited by the CPU
/// quota rounded up. At least 1. Use it instead of std::thread::hardware_concurrency(), which ignores both.
inline int available_cores() {
  static const double quota = std::ceil(cpu_quota());
  return static_cast<int>(std::min<double>(affinity_cores(), quota));
}

}  // namespace agon
