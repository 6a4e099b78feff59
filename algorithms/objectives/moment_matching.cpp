// Moment matching: the squared distance between the means of real and generated features (Salimans et al. 2016), plus
// that between their covariances (Mroueh et al. 2017). Channels are the features, and each pixel is an observation.
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

class MomentMatching final : public Term {
 public:
  explicit MomentMatching(const Arguments& arguments)
      : covariance_weight_(static_cast<float>(arguments.number("covariance", 1, 0, 1e9))) {}

  void generator_loss(const LossContext& c) const override {
    const Math& math = c.math;
    const int64_t F = c.fake.values.shape.channels, n = c.fake.values.size_per_replica() / F;
    const float mean = 1 / static_cast<float>(n), scale = c.scale * static_cast<float>(c.fake.values.batch) * mean;
    const View loss(c.loss, {1}), gradient(c.fake.gradient.block(), {n, F});

    const View fake_mean = math.evaluate({F}, mean * Factor(c.fake.values));
    const View real_mean = math.evaluate({F}, mean * Factor(c.real.values));
    const View shift = math.evaluate({F}, fake_mean);
    math.add(shift, -1 * Factor(real_mean));
    math.add(loss, shift * shift);
    math.assign(gradient, 2 * scale * Factor(shift));
    if (covariance_weight_ == 0) return;

    if (constexpr int64_t kMaxChannels = 1 << 14; F > kMaxChannels)
      fail(ErrorCode::kUsage,
           "moment-matching expected at most {} channels for their covariance, got {}; set covariance = 0",
           kMaxChannels, F);
    const auto centered = [&](const Tensor& values, const View& center) {
      const View result = math.evaluate({n, F}, View(values.block(), {n, F}));
      math.add(result, -1 * Factor(center));
      return result;
    };
    const auto scatter_matrix = [&](const View& x) {  // n times the covariance
      const View result = math.temporary({F, F});
      math.device.run(ops::Gemm{math.replicas, F, F, n, /*transpose_a=*/true, false, x.data, x.data, result.data, false,
                                Precision::kFp32, math.intra_op});
      return result;
    };
    const View fake = centered(c.fake.values, fake_mean), difference = scatter_matrix(fake);
    math.add(difference, -1 * Factor(scatter_matrix(centered(c.real.values, real_mean))));
    math.add(loss, covariance_weight_ * mean * mean * Factor(difference) * difference);
    math.assign(difference, 4 * covariance_weight_ * scale * mean * Factor(difference));
    math.device.run(ops::Gemm{math.replicas, n, F, F, false, false, fake.data, difference.data, gradient.data,
                              /*accumulate=*/true, Precision::kFp32, math.intra_op});
  }

 private:
  float covariance_weight_;
};

const TermRegistration moment_matching_registration{
    {.name = "moment-matching",
     .role = TermKind::Role::kGenerator,
     .needs_real_samples = true,
     .description = "Matches the mean and the covariance of the channels between a generated and a real batch. "
                    "Options: covariance = 1 (relative weight; 0 matches the means only).",
     .torch = "g_loss += weight * ((f.mean(0) - r.mean(0)).square().sum() + covariance * (f.T.cov(correction=0) - "
              "r.T.cov(correction=0)).square().sum()), with f and r as [samples * pixels, channels]",
     .numbers = {"covariance"},
     .make = [](const Arguments& arguments) { return std::make_unique<MomentMatching>(arguments); }}};

}  // namespace
}  // namespace agon
