#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "algorithms/privacy/accountant.h"
#include "datasets/dataset.h"

namespace agon {

/// Records every differentially private release of one dataset on disk before it happens, and refuses those that would
/// exceed the budget.
///
/// The ledger folder has a JSON file for each version of each dataset, which lists the mechanisms that ran on it. The
/// spent budget is the composition of all versions that were read from the same path, or that share more than 1% of the
/// samples of the smaller one. Copying, renaming, resizing or extending a dataset therefore does not reset it.
/// Processes may share the folder. All methods throw Error(kData) if a file is damaged, and Error(kRun) if one cannot
/// be written.
class PrivacyLedger {
 public:
  /// Opens the ledger of `data`, which was read from `path`. With `per_group`, the budget and all new mechanisms are
  /// per group, and otherwise per image. Entries in the other unit are converted.
  PrivacyLedger(std::string folder, const Dataset& data, const std::string& path, PrivacyBudget budget,
                bool per_group = false);
  PrivacyLedger(const PrivacyLedger&) = delete;
  PrivacyLedger& operator=(const PrivacyLedger&) = delete;

  /// Returns all recorded steps, including reserved ones. With `alone`, counts only the noise that this site has added
  /// itself: the cost if all that it has trusted in secure aggregation collude.
  Accountant total(bool alone = false);
  /// Returns the epsilon spent so far, including reserved steps, plus that of `planned`.
  double epsilon(const Accountant& planned = {}) { return total().compose(planned).epsilon(budget_.delta); }
  /// Works like epsilon(), for replacing a sample instead of adding or removing one.
  double epsilon_replace(const Accountant& planned = {}) {
    return total().compose(planned).epsilon_replace(budget_.delta);
  }
  /// Returns how many more steps of `mechanism` the budget allows after `planned`.
  int64_t affordable_steps(const GaussianMechanism& mechanism, const Accountant& planned = {});

  /// Describes the run that the site has agreed to.
  struct Run {
    std::string id;          ///< its steps add up over all processes that have had this ID
    std::string purpose;     ///< a note for the reader of the file
    double max_epsilon = 0;  ///< what the run alone may spend
    /// The hash that was passed to --consent, if any. Runs that share it count as one, because the server chooses IDs.
    std::string consent = {};
    double own_variance = 1;  ///< the fraction of the noise's variance that this site adds, in secure aggregation
  };
  /// Returns how many more steps of `mechanism` the limit of `run` allows after `planned`.
  int64_t consented_steps(const GaussianMechanism& mechanism, const Run& run, const Accountant& planned = {});

  /// Pays for one step of `mechanism`. Call it before the step releases anything. To save writes, steps are reserved in
  /// blocks of 1/32 of those taken so far, which a crash forfeits. Returns whether it has reserved a new block.
  /// Throws Error(kRun) if the step would exceed the budget or the limit of `run`.
  bool spend(const GaussianMechanism& mechanism, const Run& run);
  /// Gives back the reserved steps that were not taken.
  void release_reservation();

  /// Returns the path of this version's file.
  std::string path() const { return folder_ + "/" + name_ + ".json"; }

 private:
  /// Implements total(). The caller holds the folder's lock.
  Accountant spent(bool alone = false);
  /// Returns the composition of the recorded steps of a run on this version. The caller holds the lock.
  Accountant spent_in(const Run& run);
  /// Returns whether the version `name` shares enough samples with this one.
  bool overlaps(const std::string& name);

  const std::string folder_;
  const std::string name_;    // the dataset's checksum
  const std::string source_;  // its canonical path
  const PrivacyBudget budget_;
  const std::string unit_;
  const int64_t largest_group_;
  std::vector<uint64_t> hashes_;  // of the distinct samples, sorted
  std::map<std::string, bool> overlaps_;

  // The entry of the file that spend() adds to.
  GaussianMechanism mechanism_;
  int64_t entry_ = -1;
  int64_t taken_ = 0;
  int64_t reserved_ = 0;
};

}  // namespace agon
