// What a site gains from the samples: a model that is trained on its own images, on samples, and on both.
#pragma once

#include <cstdint>
#include <vector>

#include "algorithms/audit/proportion.h"

namespace agon {

/// Holds a model's scores on held-out patients. Images without a group count as a patient each.
struct PatientScores {
  std::vector<double> sums;     ///< [patients] of the scores, each in [0, 1]
  std::vector<double> weights;  ///< [patients], the numbers of scores

  /// Returns the mean score, with the 95% interval for the choice of patients: Student's t on the cluster-robust
  /// standard error (Liang & Zeger 1986).
  Proportion mean() const;
  /// Returns by how much mean() exceeds that of `other` on the same patients, in [-1, 1], with its paired interval.
  Proportion gain_over(const PatientScores& other) const;
};

/// Compares one task's scores with and without the samples. The intervals do not cover the randomness of training.
struct Benefit {
  /// Describes one worker, or all real images together.
  struct Site {
    int64_t worker = -1;  ///< -1: all
    int64_t images = 0;
    Proportion own;   ///< trained on its images
    Proportion both;  ///< trained on batches that are half its images and half samples
    Proportion gain;  ///< both - own

    /// Compares the scores of the two models.
    static Site of(int64_t worker, int64_t images, const PatientScores& own, const PatientScores& both) {
      return {worker, images, own.mean(), both.mean(), both.gain_over(own)};
    }
    /// Returns "yes", "no", or "unclear" if the interval of the gain contains 0.
    const char* pays() const { return gain.low > 0 ? "yes" : gain.high < 0 ? "no" : "unclear"; }
  };

  int64_t test_patients = 0;
  Proportion samples;       ///< trained on the samples alone
  std::vector<Site> sites;  ///< all real images first
};

/// Returns indices of which about half are `own` and half `samples`, with each of both at least once.
std::vector<int32_t> half_and_half(const std::vector<int32_t>& own, const std::vector<int32_t>& samples);

}  // namespace agon
