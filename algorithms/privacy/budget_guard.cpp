#include "algorithms/privacy/budget_guard.h"

#include "kernels/error.h"

namespace agon {

void TargetGuard::spend(int64_t worker, const GaussianMechanism& mechanism) {
  constexpr double kRoundingSlack = 1 + 1e-6;
  if (target_.epsilon == 0) return;
  Account& account = accounts_[worker];
  if (account.left == 0 || mechanism != account.latest) {
    const auto [known, is_new] = affordable_.try_emplace({account.spent, mechanism});
    if (is_new)
      known->second =
          account.spent.affordable_steps(Accountant(mechanism), {kRoundingSlack * target_.epsilon, target_.delta});
    account.latest = mechanism;
    account.left = known->second;
  }
  if (account.left == 0)
    fail(ErrorCode::kRun, "another step of worker {} would exceed privacy.epsilon = {:g}", worker, target_.epsilon);
  --account.left;
  account.spent.compose(Accountant(mechanism));
}

}  // namespace agon
