// What a site gains from the samples: a model that is trained on its own images, on samples, and on both.
#pragma once

#include <optional>

#include "tools/audit/predictor.h"

namespace agon {

/// Compares one task's scores with and without the samples. The intervals do not cover the randomness of training.
struct Benefit {
  /// Describes one worker, or all real images together.
  struct Site {
    int64_t worker = -1;  ///< -1 stands for all real images together
    int64_t images = 0;   ///< number of real training images at the site
    Proportion own;       ///< score of a model that was trained on the site's images alone
    Proportion both;      ///< score of a model whose batches were half the site's images and half samples
    Proportion gain;      ///< both - own

    /// Builds a Site from the test scores of a model trained on its images (`own`) and one trained with samples too.
    static Site of(int64_t worker, int64_t images, const PatientScores& own, const PatientScores& both) {
      return {worker, images, own.mean(), both.mean(), both.gain_over(own)};
    }
    /// Returns whether adding samples helps: "yes", "no", or "unclear" if the confidence interval of the gain contains
    /// 0.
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
  PatientScores samples;                   ///< test scores of `student`
  std::vector<Site> sites;                 ///< all real images together, and then single workers
  std::vector<CurvePoint> learning_curve;  ///< in descending order of the number of real images
  std::optional<PatientScores> teacher;    ///< test scores of the generator's teacher, if there are held-out images

  /// Returns true if the teacher is significantly better than a network that is trained on the samples.
  bool teacher_is_better() const { return teacher && teacher->gain_over(samples).low > 0; }
  /// Returns how many real images give the same score as the samples. Interpolates the learning curve linearly in the
  /// logarithm of the number of images.
  Worth worth() const;
};

}  // namespace agon
