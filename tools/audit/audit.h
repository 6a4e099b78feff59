#pragma once

// Audits synthetic images before their release: are they useful, do they copy training images, and do they reveal which
// images were trained on? See docs/reference/metrics.md. Each part of an audit has its own file, a field of Audit and a
// key of its JSON.

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/generator/generator.h"
#include "algorithms/metrics/evaluation.h"
#include "tools/audit/membership_inference.h"
#include "tools/audit/memorization.h"
#include "tools/audit/utility.h"

namespace agon {

/// Explains to the user why copies cannot be detected when Memorization::is_blind is set, and what to do.
constexpr const char* kNearCopiesNote =
    "Many real images are themselves near copies of training images, as video frames and augmented copies are. Train "
    "on "
    "one image of each such set, and hold out whole sets.";

/// Sets a lower limit on the number of samples that an audit generates by default.
constexpr int64_t kMinAuditSamples = 2'000;

/// Holds the real images of an audit.
struct AuditData {
  Dataset train;                          ///< all available images that the generator was trained on
  std::optional<Dataset> test;            ///< images that it has not seen
  Partition workers;                      ///< each worker's indices into `train`; no shards if unknown
  std::vector<std::string> worker_names;  ///< [workers], or empty
  /// Explains why it is uncertain that the generator saw `train` and did not see `test`; empty if that is certain. If
  /// it is set, both splits are searched for copies, and membership inference needs `is_given_to_training`.
  std::string unknown = {};
  /// Says why samples may copy images that the audit does not have; empty if they cannot. Rules out Verdict::kPass.
  std::string incomplete = {};
  /// Says that, despite `unknown`, the training was given `train` and not `test`. Attacks then give lower bounds.
  bool is_given_to_training = false;

  /// Returns the name of a worker for display: "worker 3", or its site.
  std::string worker_name(int64_t worker) const;
};

/// Holds what the audit knows of the run that trained the generator.
struct AuditRun {
  /// Holds one trained discriminator.
  struct Discriminator {
    int64_t worker = 0;  ///< the worker that holds the discriminator; negative for the server
    std::string name;    ///< that participant's name, for display
    std::vector<float> weights;
    std::vector<float> state;
  };

  Generator* generator = nullptr;             ///< for its teacher; set by audit_generator()
  std::vector<Discriminator> discriminators;  ///< the targets of membership inference
  std::string note;                           ///< explains why some or all discriminators are missing
  bool own_shards = false;                 ///< a worker's discriminator has seen only its shard of AuditData::workers
  std::shared_ptr<const Network> network;  ///< of the discriminators
  int64_t batch = 1;                       ///< batch size in training
  int64_t classes = 0;                     ///< of the generator; 0: unconditional
  std::vector<std::string> class_names;    ///< [classes], or empty
};

/// Configures audit_samples() and audit_generator().
struct AuditOptions {
  int64_t samples = 0;     ///< samples to generate; 0: 20,000, or down to 2,000 if that takes more than 2 TFLOP
  uint64_t seed = 1;       ///< for the samples, and the images that are attacked
  UtilityOptions utility;  ///< the classifiers and U-Nets
  std::string extractor;   ///< a model of find_model() that scores the samples and finds copies; empty: none
  AuditRun run;            ///< empty if the run is unknown
  std::function<void(const std::string& stage, double fraction)> on_progress;  ///< optional
};

/// Holds the result of an audit.
struct Audit {
  /// Describes one class of the real data.
  struct Class {
    std::string name;
    int64_t train = 0;    ///< number of training images
    int64_t test = 0;     ///< number of test images
    int64_t samples = 0;  ///< number of samples with this label or, if they have none, with this prediction
  };

  /// Holds the attack on one discriminator.
  struct DiscriminatorAttack {
    std::string name;        ///< the worker or server that holds the discriminator
    bool own_shard = false;  ///< only that worker's shard counts as members, not all training images
    MembershipAttack attack;
  };

  /// Holds a reason for the verdict.
  struct Reason {
    Verdict verdict;
    std::string text;  ///< a sentence without names or paths
  };

  Verdict verdict = Verdict::kPass;  ///< the worst of `reasons`; about leaks only, not about utility
  std::vector<Reason> reasons;       ///< worst first; those with kPass say what a pass does not cover
  Verdict memorization_verdict = Verdict::kReview;

  AuditData data;         ///< as compared: downscaled to at most 64 x 64 pixels
  Dataset samples;        ///< downscaled likewise, with their own labels
  Dataset searched;       ///< the real images that were searched for copies, downscaled likewise
  std::string extractor;  ///< AuditOptions::extractor

  std::optional<Utility> utility;       ///< empty without labeled real images to train and test on
  std::string utility_note;             ///< explains why no classifier was trained on samples; otherwise empty
  std::vector<Class> classes;           ///< empty without `utility`
  int64_t test_images = 0;              ///< number of real images that the classifiers were tested on
  std::optional<Benefit> segmentation;  ///< Dice scores; empty unless the samples and held-out images have masks
  std::optional<Scores> scores;         ///< in the features of AuditOptions::extractor; empty without one
  Memorization memorization;            ///< its matches refer to `samples` and `searched`

  std::optional<MembershipAttack> sample_attack;           ///< empty without enough non-members
  std::optional<MembershipAttack> teacher_attack;          ///< on the generator's teacher, if it has one
  std::optional<MembershipAttack> soft_label_attack;       ///< on the samples' soft labels and masks, if they have any
  std::vector<DiscriminatorAttack> discriminator_attacks;  ///< strongest first
  std::string membership_note;                             ///< why attacks are missing, or are lower bounds

  std::vector<std::string> notes;  ///< caveats for the reader, as sentences without names or paths

  /// Inserts a reason into `reasons`, and sets `verdict` to the worst level among them.
  void add_reason(Verdict level, std::string text);
  /// Returns the object that `agon audit --json` prints. It contains no images.
  nlohmann::json to_json() const;
};

/// Throws Error(kUsage) unless `train` holds images and the samples are images of the same shape. `sample` is the shape
/// of one sample, and `points` is true if the samples are 2D points or vectors.
void check_auditable(const Dataset& train, const Shape& sample, bool points);

/// Returns `count` labels for a generator, in the class proportions of `train` and with a few of each class.
std::vector<int32_t> audit_labels(const GeneratorSpec& spec, const Dataset& train, int64_t count, uint64_t seed);

/// Audits all of `samples`, whose classes are matched with the real ones by name. Deterministic.
/// Throws Error(kUsage) for point data or samples of another shape, and Error(kData) for fewer than three different
/// training images.
Audit audit_samples(std::shared_ptr<Device> device, const Dataset& samples, const AuditData& data,
                    const AuditOptions& options = {});

/// Audits samples of `generator`, with labels in the class proportions of data.train. Checks the first 5,000 for
/// memorization, or all if options.samples is set. Throws like audit_samples(), and Error(kRun) for NaN pixels.
Audit audit_generator(std::shared_ptr<Device> device, Generator& generator, const AuditData& data,
                      const AuditOptions& options = {});

}  // namespace agon
