#pragma once

#include <cstdint>
#include <map>

#include "algorithms/privacy/accountant.h"

namespace agon {

/// Decides whether a mechanism may read a worker's samples. A PrivacyEngine cannot exist without one.
///
/// A site attaches its guard to its data (Site::budget), so that every trainer of that data has it.
class BudgetGuard {
 public:
  virtual ~BudgetGuard() = default;

  /// Pays for one step of `mechanism` before it reads the samples of the local `worker`, or throws to prevent it.
  virtual void spend(int64_t worker, const GaussianMechanism& mechanism) = 0;
};

/// Holds each worker of this process to the run's own target, for data without a ledger.
class TargetGuard final : public BudgetGuard {
 public:
  /// Creates the guard. An epsilon of 0 means that the run has a given noise and no target.
  explicit TargetGuard(PrivacyBudget target) : target_(target) {}

  /// Throws Error(kRun) if the step would exceed the target.
  void spend(int64_t worker, const GaussianMechanism& mechanism) override;

 private:
  struct Account {
    Accountant spent;
    GaussianMechanism latest;
    int64_t left = 0;  // steps of `latest` that are known to fit
  };

  const PrivacyBudget target_;
  std::map<int64_t, Account> accounts_;                                     // by worker
  std::map<std::pair<Accountant, GaussianMechanism>, int64_t> affordable_;  // shared by workers that are alike
};

}  // namespace agon
