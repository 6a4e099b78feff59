#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/core/context.h"
#include "algorithms/train/observer.h"
#include "engine/checkpoint/checkpoint.h"

namespace agon {

/// Saves and loads the checkpoints of a run, and decides when one is overdue. checkpoint.h describes the format.
class Checkpointer {
 public:
  /// Creates the checkpointer of a run that keeps its newest `keep` checkpoints. The references must outlive it.
  Checkpointer(TrainContext& context, const Observers& observers, const std::string& fingerprint, int64_t keep)
      : context_(context), observers_(observers), fingerprint_(fingerprint), keep_(keep) {}

  /// Sets the folder of the checkpoints.
  void set_folder(const std::string& folder) { folder_ = folder; }
  /// Returns whether a folder has been set. save() requires one.
  bool enabled() const { return !folder_.empty(); }
  /// Returns the path of the checkpoint that rank 0 last saved or found in the folder, or "" if there is none.
  const std::string& latest() const { return latest_; }

  /// Returns true on rank 0 if the last save was more than a minute ago, and more than 30 times its duration. This
  /// bounds both the work that a crash loses and the time spent saving.
  bool is_overdue() const;
  /// Makes the next checkpoint overdue at once.
  void make_overdue() { last_save_ = {}; }

  /// Throws like check_disk_room() if this process has no room for its models in one checkpoint.
  void check_room() const;
  /// Writes a checkpoint that includes `trainer_state`, then calls `after_write`. No rank returns before rank 0 has
  /// done both. Collective: every rank must call it. Throws like write_checkpoint().
  void save(const nlohmann::json& trainer_state, const std::function<void()>& after_write);

  /// Loads the newest intact checkpoint, and warns about newer damaged ones. Returns false if there is no checkpoint.
  /// Collective: every rank must call it. Throws like read_newest_checkpoint().
  bool load_latest(const CheckpointTarget& target);
  /// Loads the checkpoint at `path`. Collective: every rank must call it. Throws Error(kData) if it is damaged or
  /// belongs to another run.
  static void load(const std::string& path, const CheckpointTarget& target);
  /// Looks in this rank's parts for the own state of `worker`; see recover_own_state(). Not collective.
  std::optional<int64_t> recover(int64_t worker) const;

 private:
  using Clock = std::chrono::steady_clock;

  TrainContext& context_;
  const Observers& observers_;
  const std::string& fingerprint_;
  const int64_t keep_;
  std::string folder_;
  std::string latest_;
  Clock::time_point last_save_ = Clock::now();  ///< End of the last save.
  Clock::duration save_duration_{};             ///< Duration of the last save.
};

}  // namespace agon
