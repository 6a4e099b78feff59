#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <string>

namespace agon {

/// Runs a pass over the files or images of a dataset on all available cores, and logs its progress every few seconds.
class ParallelPass {
 public:
  /// Starts a pass over `total` items. `action`, such as "decoding NAME", begins the progress messages.
  ParallelPass(std::string action, int64_t total);

  /// Returns the number of threads of a pass.
  static int64_t threads();

  /// Calls `work` for each index in [0, count), which are some or all of the items. Each thread takes runs of
  /// consecutive indices. Stops at the first exception, and rethrows it.
  void run(int64_t count, const std::function<void(int64_t index)>& work);

 private:
  std::string action_;
  int64_t total_;
  std::atomic<int64_t> done_ = 0;
  std::atomic<std::chrono::steady_clock::time_point> last_logged_;
};

}  // namespace agon
