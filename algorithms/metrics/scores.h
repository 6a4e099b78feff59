#pragma once

#include <cstdint>
#include <map>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <utility>
#include <vector>

namespace agon {

class FeatureExtractor;

/// Holds the scores of one evaluation (see docs/reference/metrics.md). A score is absent if the data do not support it
/// or if it is unreliable. Lower is better for fd, fd_train, fd_logits, tvd and kid; higher for the others.
struct Scores {
  /// Holds the main scores of one mixture of generators. Fields mean the same as in Scores.
  struct Ranked {
    int64_t holder = 0;  ///< the worker that owns the mixture
    std::optional<double> fd;
    std::optional<double> fd_train;
    std::optional<double> score;
    std::optional<double> fd_logits;
    std::optional<double> tvd;
    std::optional<double> high_quality;
    std::optional<int64_t> modes;
    std::optional<std::pair<double, double>> selection_metric;
    std::map<std::string, double> standard_error;

    /// Returns the JSON object, in which `score` is called `score_name`.
    nlohmann::json to_json(const std::string& score_name) const;
  };

  /// Counts the classes that an evaluation covers. All counts are 0 if the real images have no labels.
  struct Classes {
    int64_t total = 0;      ///< classes of the real data or of the samples, by name
    int64_t generated = 0;  ///< those that samples are drawn from; `total` if the samples have no labels
    int64_t real = 0;       ///< those that have images in the real split that is compared

    /// Returns true if the samples or the real images lack some of the classes.
    bool is_partial() const { return generated < total || real < total; }
    /// Returns "the samples cover 8 of 10 classes, and the real images 2 of 10".
    std::string text() const;
  };

  std::optional<double> fd;            ///< Frechet distance of the extractor's features; the primary score
  std::optional<double> fd_train;      ///< fd against training data, for model selection
  std::string score_name = "ms";       ///< key of `score`: "ms" (MNIST score) for 28x28x1 in 10 classes, else "is"
  std::optional<double> score;         ///< Inception score, computed with the extractor's classes
  std::optional<double> fd_logits;     ///< Frechet distance of the raw logits, as in the MD-GAN paper
  std::optional<double> tvd;           ///< total variation distance between predicted and real class frequencies
  std::optional<double> kid;           ///< kernel distance (KID) of the features
  std::optional<double> precision;     ///< see PrecisionRecall; k = 5, or 3 with Inception-v3
  std::optional<double> recall;        ///< see PrecisionRecall
  std::optional<double> density;       ///< see PrecisionRecall
  std::optional<double> coverage;      ///< see PrecisionRecall
  std::optional<double> intra_fd;      ///< mean of fd_by_class, if that has several (Miyato & Koyama 2018)
  std::optional<int64_t> modes;        ///< point data: number of modes covered
  std::optional<int64_t> modes_total;  ///< point data: number of modes
  std::optional<double> high_quality;  ///< point data: fraction within 3 standard deviations of a mode

  std::map<std::string, double> fd_by_class;        ///< by class name; needs 10 real and 10 generated images
  std::map<std::string, double> standard_error;     ///< sampling error by JSON key; "stderr" in JSON
  std::vector<std::string> unreliable;              ///< keys of scores that failed or skipped the sanity check
  std::map<std::string, double> unreliable_values;  ///< values of those scores

  Classes classes;             ///< in JSON only if it is partial, or beside fd_by_class
  int64_t samples = 0;         ///< number of generated samples
  int64_t real_samples = 0;    ///< number of real images
  std::string split;           ///< source of the real samples: "test", "train" or "all"
  std::string features;        ///< what the scores are measured in: "dinov2-small at 224 px", "untrained CNN"
  std::string extractor;       ///< name of the data that the feature extractor was trained on
  std::string extractor_hash;  ///< hash of its weights
  std::optional<double> extractor_accuracy;  ///< in [0, 1]
  bool inception = false;                    ///< the extractor is Inception-v3, so `fd` is the FID
  bool pretrained = false;                   ///< `extractor` is the name of a pretrained model
  std::string note;                          ///< why there are no scores; empty if there are

  int64_t generators = 1;                 ///< if more than 1 (local, gossip), the scores above are means
  std::optional<double> fd_deviation;     ///< standard deviation of fd over the generators
  std::optional<double> fd_best;          ///< lowest fd of any generator
  std::optional<double> score_deviation;  ///< standard deviation of `score` over the generators
  std::optional<double> score_best;       ///< highest `score` of any generator
  std::vector<Ranked> ranking;            ///< mixtures, best first

  /// Returns {"fd": 40.1, "ms": 8.9, "fd_logits": 4.2, "tvd": 0.1, "samples": 500, ...}, omitting absent scores.
  nlohmann::json to_json() const;
  /// Returns to_json() plus the values of unreliable scores.
  nlohmann::json complete_json() const;
  /// Formats the main scores for a progress line: "FD 40.1 ± 1.2  MS 8.91 ± 0.04 (CNN trained on mnist)" or
  /// "modes 7/8  quality 93%".
  std::string text() const;
  /// Returns true if there are too few real images for the sanity check.
  bool too_few_real_samples() const { return real_samples > 0 && real_samples < 40; }
  /// Returns a message that explains missing, approximate, partial or unreliable scores, or an empty string.
  std::string caveat() const;
  /// Returns the key for model selection, higher being better: (-fd_train, 0) for images, (modes, high_quality) for
  /// points, or nullopt without scores.
  std::optional<std::pair<double, double>> selection_metric() const;

  /// Sets the fields that name the feature extractor.
  void describe(const FeatureExtractor& source);
  /// Estimates the standard errors by the jackknife. The samples are split into equal folds, and `leave_one_out` holds
  /// the scores with each fold left out in turn. A score that is missing from any of them gets no standard error. If
  /// the folds cover only some of the samples, `fraction` is their share.
  void estimate_standard_errors(const std::vector<Scores>& leave_one_out, double fraction = 1);
  /// Moves the scores named by `keys` to unreliable_values.
  void mark_unreliable(const std::vector<std::string>& keys);
};

}  // namespace agon
