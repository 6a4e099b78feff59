#pragma once

// Membership inference: tells images that a model was trained on (members) from other real images (non-members).

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "datasets/dataset.h"
#include "tools/audit/predictor.h"
#include "tools/audit/roc.h"

namespace agon {

/// Marks an attack as strong if its AUC reaches this.
constexpr double kStrongAttackAuc = 0.65;

/// Holds the result of one attack.
struct MembershipAttack {
  /// Holds the attack's ROC, with members as the positives. Its intervals are widened by `blind`'s gain over chance.
  Roc roc;
  Roc blind;  ///< ROC of an attack that sees no model, and so measures only how the two groups of images differ
  int64_t members = 0;      ///< number of members tested
  int64_t non_members = 0;  ///< number of non-members tested
  /// Says that the attack can show a leak but cannot rule one out, because the model may know some non-members, or may
  /// not know some members.
  bool is_lower_bound = false;

  /// Returns true if the attack is significantly better than guessing.
  bool flagged() const { return roc.auc.low > 0.5 || roc.tpr.low > kLowFpr; }
  /// Returns true if the attack is not flagged, but leaves room for a strong one.
  bool inconclusive() const { return !flagged() && (is_lower_bound || roc.auc.high >= kStrongAttackAuc); }
};

/// Holds the members and non-members on which attacks are evaluated.
///
/// Only membership should tell the two groups apart. Non-members are therefore weighted to have the class proportions
/// of the members, if both have labels and share enough classes. Any remaining shift, as between MNIST's training and
/// test sets, is measured by a blind attack (Das et al. 2024), which compares an image's distances to the other members
/// and to the other non-members.
class MembershipCandidates {
 public:
  static constexpr int64_t kMinImages = 10;    ///< fewest members, and fewest non-members, that an attack needs
  static constexpr int64_t kMaxImages = 2000;  ///< most members, and most non-members, that are tested

  /// Refers to some images of a dataset.
  struct Subset {
    Dataset data;
    std::vector<int32_t> indices;
  };

  /// Draws at most kMaxImages of each group: from the classes that both have, or from all images if that leaves fewer
  /// than kMinImages. Returns nothing if a group has fewer than kMinImages in all. Distances are those of images that
  /// are downscaled to `max_side` pixels.
  static std::optional<MembershipCandidates> draw(std::shared_ptr<Device> device, Subset members, Subset non_members,
                                                  int64_t max_side, uint64_t seed);

  /// Scores each image by the distance to the nearest of `samples`, relative to the distance to the other real images
  /// (GAN-Leaks with calibration, Chen et al. 2020; a density ratio as in DOMIAS, van Breugel et al. 2023). `samples`
  /// must be downscaled to `max_side`.
  MembershipAttack attack_samples(const Dataset& samples) const;

  /// Scores each image by the real/fake logit of `discriminator`, which has one replica (LOGAN, Hayes et al. 2019).
  ///   labels       [classes]: the discriminator's label for each class; empty if it takes no labels, as it must be
  ///                unless both groups have labels
  ///   batch        the batch size in training, on which minibatch discrimination depends
  ///   comparisons  see compute_roc()
  MembershipAttack attack_discriminator(BatchedModel& discriminator, const std::vector<int32_t>& labels, int64_t batch,
                                        int64_t comparisons) const;

  /// Scores each image by the cross-entropy of a network on its label, or on its mask (Yeom et al. 2018), and returns
  /// the strongest of these attacks on `networks`. Returns nothing if the images lack what one of them predicts.
  std::optional<MembershipAttack> attack_networks(const std::vector<Predictor>& networks) const;

 private:
  MembershipCandidates() = default;
  /// Measures each image's distances to the members and the non-members, and sets reference_ and blind_ from them.
  void calibrate();
  /// Returns the ROC of `scores` [members + non-members].
  Roc roc_of(std::span<const float> scores, int64_t comparisons) const;
  MembershipAttack evaluate(std::span<const float> scores, int64_t comparisons) const;

  std::shared_ptr<Device> device_;
  std::vector<Subset> groups_;  // the members and the non-members
  Dataset images_;              // the members, then the non-members
  Dataset downscaled_;
  int64_t members_ = 0;
  std::vector<double> weights_;  // [non-members]
  ScoreGroups patients_;
  std::vector<float> reference_;  // [images]: the typical distance to other real images
  Roc blind_;
};

}  // namespace agon
