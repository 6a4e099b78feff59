#pragma once

// The number of cores that this process may use. Header-only, because both the CPU backend and the parsers need it.

#include <sched.h>

#include <algorithm>
#include <cmath>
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

/// Returns the CPU quota of this process in cores (docker --cpus, Kubernetes limits, systemd's CPUQuota), or infinity.
/// It is the smallest quota of its cgroup and that group's visible ancestors, in cgroup v1 or v2. `proc` is the folder
/// with the process's files `cgroup` and `mountinfo`.
inline double cpu_quota(const std::string& proc = "/proc/self") {
  namespace fs = std::filesystem;
  const auto lists_cpu = [](const std::string& list) { return ("," + list + ",").find(",cpu,") != std::string::npos; };
  fs::path group_v1, group_v2;
  std::ifstream groups(proc + "/cgroup");  // ID:CONTROLLERS:PATH
  for (std::string id, controllers, path;
       std::getline(groups, id, ':') && std::getline(groups, controllers, ':') && std::getline(groups, path);) {
    if (controllers.empty()) group_v2 = path;
    if (lists_cpu(controllers)) group_v1 = path;
  }

  double smallest = std::numeric_limits<double>::infinity();
  const auto read_quota = [&](const fs::path& folder, bool v2) {
    double quota = 0, period = 0;  // microseconds; no quota is "max" in v2 and -1 in v1
    if (v2) {
      std::ifstream(folder / "cpu.max") >> quota >> period;
    } else {
      std::ifstream(folder / "cpu.cfs_quota_us") >> quota;
      std::ifstream(folder / "cpu.cfs_period_us") >> period;
    }
    if (quota > 0 && period > 0) smallest = std::min(smallest, quota / period);
  };
  std::ifstream mounts(proc + "/mountinfo");  // ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE SOURCE OPTIONS
  for (std::string line; std::getline(mounts, line);) {
    std::istringstream fields(line);
    std::string word, root, mount_point, type, options;
    fields >> word >> word >> word >> root >> mount_point;
    while (fields >> word && word != "-") continue;
    fields >> type >> word >> options;
    const bool v2 = type == "cgroup2";
    if (!v2 && !(type == "cgroup" && lists_cpu(options))) continue;
    fs::path folder = mount_point;
    read_quota(folder, v2);
    // A container mounts only its own part of the hierarchy, which starts at `root`.
    for (const fs::path& name : (v2 ? group_v2 : group_v1).lexically_relative(root)) {
      if (name == "." || name == "..") break;
      read_quota(folder /= name, v2);
    }
  }
  return smallest;
}

/// Returns the number of threads that this process can keep busy: the cores in its affinity mask, limited by the CPU
/// quota rounded up. At least 1. Use it instead of std::thread::hardware_concurrency(), which ignores both.
inline int available_cores() {
  static const double quota = std::ceil(cpu_quota());
  return static_cast<int>(std::min<double>(affinity_cores(), quota));
}

}  // namespace agon
