#pragma once

#include <optional>
#include <string>
#include <vector>

#include "algorithms/privacy/data_summary.h"
#include "engine/io/files.h"

namespace agon {

/// Keeps one privacy budget in a folder: the list of all summaries that it has paid for, and a copy of each.
///
/// A ledger knows nothing about the data. All that is paid from it adds up, in the unit of the first summary. All
/// methods throw Error(kData) if a file is damaged, and Error(kRun) if one cannot be written.
class PrivacyLedger {
 public:
  /// Opens or creates the ledger in `folder`, with the limit `max_epsilon` at `delta`. Waits for other processes that
  /// have opened it.
  PrivacyLedger(std::string folder, double max_epsilon, double delta);

  /// Returns "image" or "group", or "" if nothing has been spent.
  const std::string& unit() const { return unit_; }
  /// Returns the epsilon spent so far. With `alone`, counts only the noise that this site has added itself: the cost if
  /// all that it has trusted in secure aggregation collude.
  double epsilon(bool alone = false) const { return epsilon_with({}, alone); }

  /// Returns the summary that was paid for as `id`, if there is one.
  std::optional<DataSummary> find(const std::string& id) const;
  /// Throws Error(kUsage) if `summary` has another unit or would exceed the limit, or if `masks`, which identifies its
  /// masks or is empty, has been used.
  void check(const DataSummary& summary, const std::string& masks) const;
  /// Calls check(), and pays for `summary`. It may leave the site afterwards; a crash before that costs nothing.
  void spend(const std::string& id, const DataSummary& summary, const std::string& masks);

 private:
  struct Entry {
    std::string id, masks, time, request;
    double noise_multiplier, own_noise_multiplier;
  };

  double epsilon_with(std::vector<double> noise_multipliers, bool alone) const;
  std::string path_of(const std::string& id) const { return folder_ + "/" + id + ".safetensors"; }
  void write() const;

  const std::string folder_;
  const double max_epsilon_, delta_;
  std::optional<FileLock> lock_;
  std::string unit_;
  std::vector<Entry> entries_;
};

}  // namespace agon
