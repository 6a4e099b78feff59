#pragma once

#include <cstdint>
#include <string>

#include "algorithms/core/context.h"

namespace agon {

/// Keeps a write-ahead record of the privacy budget that DP-SGD has spent, so that a crash cannot hide any of it.
///
/// A run that resumes from a checkpoint replays the iterations since then with fresh noise, so they count twice towards
/// epsilon. Rank 0 therefore records iterations in the file `charged-iterations` before they run. Without DP-SGD all
/// methods do nothing.
class PrivacyRecord {
 public:
  /// Bounds the iterations that a rank can have begun beyond those that rank 0 has completed.
  static constexpr int64_t kMaxLead = Communicator::kMaxLead + 2;

  /// Creates the record of a run. `context` must outlive it.
  explicit PrivacyRecord(TrainContext& context) : context_(context) {}

  /// Sets the folder of the file. No file is kept without one.
  void set_folder(const std::string& folder) { folder_ = folder; }

  /// Reads the file and tells DP-SGD how many iterations will be replayed. Collective: every rank must call it.
  /// Throws Error(kData) if the file is missing or damaged, and Error(kUsage) if it has other privacy settings.
  void load();
  /// Returns whether reserve() must be called before the next iteration.
  bool needs_reservation() const;
  /// Records about ten seconds' worth of iterations in advance, between 1 and 100.
  void reserve(double seconds_training);
  /// Gives back the reserved iterations that did not run, at the end of training.
  void release() { write(std::max(reached_, context_.world().iteration())); }

  /// Notes that ranks may have been ahead of rank 0 when a process failed. They repeat those iterations without their
  /// samples, so this costs nothing unless the run stops within them. The run ends at `last_iteration`.
  void account_for_failure(int64_t last_iteration);

 private:
  /// Returns the path of the file, or "" if this rank keeps none.
  std::string path() const;
  /// Returns the highest iteration that any rank may have reached.
  int64_t furthest_iteration() const;
  /// Records that iterations up to `iteration` may have run.
  void write(int64_t iteration);

  TrainContext& context_;
  std::string folder_;
  int64_t reserved_ = 0;  ///< Last iteration that the record covers.
  int64_t reached_ = 0;   ///< Last iteration that a rank may have run before a failure.
};

}  // namespace agon
