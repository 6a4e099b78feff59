// Tests trained classifiers and U-Nets on real images: the audit's own, and a generator's teacher.
#pragma once

#include "algorithms/generator/teacher.h"
#include "datasets/dataset.h"
#include "tools/audit/proportion.h"

namespace agon {

/// Holds a model's scores on held-out patients. Images without a group count as a patient each.
struct PatientScores {
  std::vector<double> sums;     ///< [patients] sum of each patient's scores, which are in [0, 1]
  std::vector<double> weights;  ///< [patients] number of scores in each sum

  /// Returns the accuracy of `predictions` [count] for each patient of the labeled images `data`.
  static PatientScores accuracy(const std::vector<int32_t>& predictions, const Dataset& data);
  /// Returns the mean score, with the 95% interval for the choice of patients: Student's t on the cluster-robust
  /// standard error (Liang & Zeger 1986).
  Proportion mean() const;
  /// Returns by how much mean() exceeds that of `other` on the same patients, in [-1, 1], with its paired interval.
  Proportion gain_over(const PatientScores& other) const;
};

/// Holds a network's results for `count` images. A field is empty if the network does not predict its target (a class
/// or a mask), or if it needs a true target that the images lack.
struct Predictions {
  std::vector<int32_t> labels;  ///< [count]
  PatientScores accuracy;
  PatientScores dice;            ///< of all images of a patient, averaged over the classes that the patient has, if any
  std::vector<float> class_fit;  ///< [count], the log odds of the true class, which fall as the cross-entropy rises
  std::vector<float> mask_fit;   ///< [count], the log likelihood of the true mask
};

/// Holds a trained network, and what its outputs mean in the real data.
struct Predictor {
  std::vector<int32_t> labels;       ///< [class logits] the real class that each logit stands for, or -1
  std::vector<uint8_t> mask_values;  ///< the background, and then the value of each channel of the mask
  std::shared_ptr<Teacher> network;

  /// Returns the output channel that predicts a mask's `value`. Returns -1 for the background, and the number of
  /// channels for a value that no channel predicts.
  int64_t mask_channel(uint8_t value) const;
  /// Runs the network on `images`, which are first downscaled if they are larger than its input.
  Predictions predict(const Dataset& images) const;
};

}  // namespace agon
