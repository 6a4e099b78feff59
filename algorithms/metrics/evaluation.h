#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/metrics/extractor.h"
#include "engine/config/settings.h"
#include "engine/nn/generator.h"

namespace agon {

/// How good a generator is. Every score is optional (not every dataset allows it); `note` says in a sentence why there
/// is none. Lower is better for fd, fd_logits, tvd and kid; higher for the others.
struct Scores {
  std::optional<double> fd;        ///< Frechet distance on the feature extractor's features: the score to trust
  std::optional<double> fd_train;  ///< the same from training data, by which generators are chosen
  std::string score_name = "ms";   ///< of `score`: "ms" for 28x28 gray images of 10 classes (MNIST score), else "is"
  std::optional<double> score;     ///< exp of the mean KL(p||q) on the feature extractor's classes
  std::optional<double>
      fd_logits;  ///< Frechet distance on the feature extractor's raw logits, as MD-GAN's authors computed it
  std::optional<double> tvd;  ///< total variation distance of the recognized classes from the real shares
  std::optional<double> kid;  ///< kernel distance on the features
  std::optional<double> precision, recall, density, coverage;  ///< on the features; k = 5, or 3 for Inception-v3
  std::optional<int64_t> modes, modes_total;                   ///< ring, grid: Gaussians that were hit
  std::optional<double> high_quality;  ///< share of points within 3 standard deviations of a center

  /// Standard errors of the scores above, by their keys in JSON: how far other samples, generated and real ones, would
  /// have moved them.
  std::map<std::string, double> standard_error;
  /// Keys of scores that are not shown, because they do not rank real images first on these data; and their values.
  std::vector<std::string> unreliable;
  std::map<std::string, double> unreliable_values;

  int64_t samples = 0, real_samples = 0;
  std::string split;                      ///< of the real samples: "test" or "train"
  std::string extractor, extractor_hash;  ///< data that the feature extractor learnt from; hash of its weights
  std::optional<double> extractor_accuracy;
  bool inception = false;  ///< the feature extractor is Inception-v3, and so `fd` is what the literature calls FID
  std::string note;        ///< why there are no scores; empty when there are

  /// Scores of several generators (FL-GAN's workers, gossip): the fields above are means, these the rest.
  int64_t generators = 1;
  std::optional<double> fd_deviation, fd_best, score_deviation, score_best;

  /// Mixtures, the best first, each with some of the scores above.
  struct Ranked {
    int64_t holder = 0;
    std::optional<double> fd, fd_train, score, fd_logits, tvd, high_quality;
    std::optional<int64_t> modes;
    std::optional<std::pair<double, double>> selection_metric;
    std::map<std::string, double> standard_error;
  };
  std::vector<Ranked> ranking;

  /// {"fd": 40.1, "ms": 8.9, "fd_logits": 4.2, "tvd": 0.1, "samples": 500, ...}; absent scores are left out.
  nlohmann::json to_json() const;
  /// With the withheld scores, for programs that look for them.
  nlohmann::json complete_json() const;
  /// For a progress line: "FD 40.1 ± 1.2  MS 8.91 ± 0.04", "modes 7/8  quality 93%"; empty without scores.
  std::string text() const;
  /// Too few real images to try scores on, and to say how far they are off.
  bool few() const { return real_samples > 0 && real_samples < 40; }
  /// Why there are no scores, or only rough ones, or which are withheld, as a sentence; empty if there is nothing to
  /// say.
  std::string remark() const;
  /// What chooses between generators, the higher the better: of images the distance from training data, of points
  /// the modes covered and then their quality. Nothing without scores.
  std::optional<std::pair<double, double>> selection_metric() const;

  /// Sets the uncertainty of each score that these have, too: the scores without each of several equal parts of the
  /// samples (a jackknife), or of a `share` of them.
  void find_errors(const std::vector<Scores>& without, double share = 1);
  /// Takes back the scores of these keys.
  void mark_unreliable(const std::vector<std::string>& keys);
};

/// Keys of the scores that do not put real samples before all of these `bad` ones, or put slightly `damaged` ones
/// before real ones by more than their uncertainties explain.
std::vector<std::string> misleading(const Scores& real, const Scores& damaged, const std::vector<Scores>& bad);

/// Means of the scores of several generators, with the deviation (unbiased) and the best of fd and score.
Scores mean_scores(const std::vector<Scores>& each);

/// Means of the scores of several mixtures, with their ranking by selection_metric().
Scores ranked_scores(const std::vector<Scores>& each, std::span<const GeneratorMixture> mixtures);

/// The keys score.* of a run.
std::vector<Settings::Option> evaluation_options();

/// Throws Error if no run can be scored by these settings and data.
void check_scorable(const Settings& settings, const DataSource& data);
/// Throws Error unless samples from elsewhere, or those of a generator, can be scored against the real ones.
void check_comparable(const Dataset& real, const Dataset& generated);
void check_comparable(const Dataset& real, const GeneratorSpec& generator);

/// Scores generators against real data, the same way for every algorithm: held-out data if there are any; what chooses
/// generators looks at training data alone. Made once per run: the feature extractor is opened (or trained, or taken
/// from the cache), and the real side's statistics are computed, when it is constructed. Scores that would put noise,
/// blurs or damaged images before real ones are found then, too, and left out.
class Evaluator {
 public:
  /// Reads eval.samples, eval.extractor and eval.extended. `watch` is called while a feature extractor is trained;
  /// `fallback_folder` is where it is kept if no cache folder can be written.
  Evaluator(std::shared_ptr<Device> device, const Settings& settings, const DataSource& data,
            const ExtractorWatch& watch = {}, const std::string& fallback_folder = "");
  ~Evaluator();

  /// eval.samples generated images (8 bits a channel) or points. Noise and, if conditional, labels, as frequent as
  /// in the training data, are keyed by (seed, kEvaluation, iteration).
  Scores evaluate(Generator& generator, uint64_t seed, uint64_t iteration);
  /// Means over mixtures of `count` generators of the same architecture, and their ranking. Each generator's samples
  /// are made once, with the same noise; mixtures share them. `generator` provides the network.
  Scores evaluate(Generator& generator, int64_t count, const std::function<GeneratorWeights(int64_t index)>& weights,
                  std::span<const GeneratorMixture> mixtures, uint64_t seed, uint64_t iteration);

  /// What decides between mixtures while they evolve: rows of numbers for eval.samples samples of a generator (the
  /// feature extractor's features, or the points themselves), and the Frechet distance of such rows from training data
  /// (NaN where it cannot be computed, because samples have diverged). Only if calibration_momentum().
  bool calibration_momentum() const;
  struct Rows {
    int64_t count = 0, width = 0;
    std::vector<float> values;
  };
  Rows look(Generator& generator, uint64_t seed, uint64_t iteration);
  Rows blank() const;  ///< count and width of all such rows, without values
  double distance(const Rows& rows) const;

  /// Scores images (or points) that came from elsewhere: the first eval.samples of them, in a fixed random order.
  Scores evaluate(const Dataset& generated);

  /// Null when there is none: points, or eval.extractor = "none".
  const FeatureExtractor* extractor() const;

 private:
  struct Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace agon
