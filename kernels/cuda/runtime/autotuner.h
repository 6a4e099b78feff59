#pragma once

// Selection of the fastest GEMM or convolution algorithm for each shape.

#include <array>
#include <functional>
#include <map>
#include <set>
#include <string>
#include <vector>

#include "kernels/cuda/runtime/check.h"

namespace agon::cuda {

class Context;
struct RejectedAlgos;

/// Returns the name of a precision, for the key of a shape.
inline const char* precision_name(Precision precision) {
  return std::array{"fp32", "tf32", "bf16", "fp16", "default"}[static_cast<size_t>(precision)];
}

/// Describes one of several interchangeable implementations of an operation.
struct Algo {
  std::string name;           ///< such as "tiles" or "cudnn"; see check_algo_variable()
  std::function<void()> run;  ///< queues the operation
};

/// Selects the fastest algorithm for each shape, like torch.backends.cudnn.benchmark. Results are cached on disk per
/// GPU model and cuDNN version, so that later runs use the same algorithms and are bitwise identical. A line of the
/// cache has the shape, the choice, and each algorithm's time, separated by tabs.
///   AGON_CUDA_ALGO=NAME   disables timing; uses NAME where available, else the first candidate
///   AGON_CUDA_ALGO=NAME!  disables timing; throws Error(kUsage) where NAME is unavailable
///   AGON_CACHE=FOLDER     sets the cache folder (default: $XDG_CACHE_HOME/agon or ~/.cache/agon)
class Autotuner {
 public:
  /// Loads the cache file for `device`, a string that identifies the GPU model and cuDNN version.
  explicit Autotuner(const std::string& device);

  /// Runs the fastest of algos_of(op), for an ops::Gemm or an ops::Convolution. On the first use of a `shape` outside a
  /// graph capture, it drops the algorithms whose results are wrong or cannot be compared, with a warning, and times
  /// the others. The first algorithm is the default, and is replaced only by one that is at least 10% faster. Throws
  /// Error(kRun) if no algorithm is left, or if the GPU lacks the memory for the comparison.
  template <class Op>
  void run(const std::string& shape, const Op& op, std::vector<Algo> (*algos_of)(Context&, const Op&),
           Context& context);

  /// Returns false if AGON_CUDA_ALGO rules out this algorithm, so that it need not be prepared.
  bool may_use(const std::string& name) const {
    return preferred_.empty() || preferred_ == name || preferred_ == name + "!";
  }
  /// Returns true if AGON_CUDA_ALGO allows only agon's own kernels.
  bool is_deterministic() const { return preferred_.starts_with("tiles"); }

 private:
  /// Times `algos`, and records the fastest in memory and in the cache file. Rejects and removes those that throw, with
  /// a warning, unless all do.
  void autotune(const std::string& shape, std::vector<Algo>& algos, Context& context);
  /// Records that `shape` has been checked, and warns about the algorithms that must not be used for it.
  void reject(const std::string& shape, const RejectedAlgos& rejected);
  /// Warns that the algorithm `name` has thrown `error`, unless it has failed before.
  void warn_of_failure(const std::string& name, const std::string& shape, const std::string& error);
  /// Adds the choices in the cache file to `known_`.
  void read();

  std::string preferred_, path_;
  std::map<std::string, std::string> known_;
  // For each checked shape, the algorithms that have not passed, with the reasons.
  std::map<std::string, std::map<std::string, std::string>> rejected_;
  std::set<std::string> failed_;  // algorithms whose failure has been logged
};

/// Throws Error(kUsage) if AGON_CUDA_ALGO names no algorithm.
void check_algo_variable();

}  // namespace agon::cuda
