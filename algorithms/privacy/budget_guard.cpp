#include "algorithms/privacy/budget_guard.h"

#include "kernels/error.h"

namespace agon {

void TargetGuard::spend(int64_t worker, const GaussianMechanism& mechanism) {
  constexpr double kRoundingSlack = 1 + 1e-6;
  if (target_.epsilon == 0) return;
  const Accountant& cost =
      costs_.try_emplace(mechanism, mechanism.sample_rate, mechanism.noise_multiplier).first->second;
  if (spent_[worker].compose(cost).epsilon(target_.delta) > kRoundingSlack * target_.epsilon)
    fail(ErrorCode::kRun, "another step of worker {} would exceed privacy.epsilon = {:g}", worker, target_.epsilon);
}

}  // namespace agon
