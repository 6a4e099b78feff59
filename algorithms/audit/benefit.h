// What a site gains from the samples: a model that is trained on its own images, on samples, and on both.
#pragma once

#include <optional>

#include "algorithms/audit/predictor.h"

namespace agon {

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

  /// Holds the score after training on some of the real images.
  struct CurvePoint {
    int64_t images = 0;
    Proportion score;
  };
  /// Says how many real images teach as much as the samples.
  struct Worth {
    const char* relation;  ///< "about", or beyond the ends of the learning curve "more than" or "fewer than"
    int64_t images;
  };

  Predictor student;                       ///< trained on the samples alone
  PatientScores samples;                   ///< of `student`
  std::vector<Site> sites;                 ///< all real images first
  std::vector<CurvePoint> learning_curve;  ///< all real images first, and then ever fewer
  std::optional<PatientScores> teacher;    ///< of the generator's teacher itself, if it has not seen the test images

  /// Returns true if the teacher is significantly better than a network that is trained on the samples.
  bool teacher_is_better() const { return teacher && teacher->gain_over(samples).low > 0; }
  /// Interpolates the learning curve, linearly in the logarithm of the number of images.
  Worth worth() const;
};

}  // namespace agon
