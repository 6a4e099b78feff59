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

#include "algorithms/generator/generator.h"
#include "algorithms/metrics/extractor.h"
#include "algorithms/metrics/metrics.h"
#include "algorithms/metrics/scores.h"
#include "algorithms/metrics/train_distance.h"
#include "engine/config/settings.h"

namespace agon {

/// Returns the names of the scores that do not work on a dataset. The arguments are the scores of real images, of
/// slightly damaged images, and of several sets of bad images such as noise. A score fails this sanity check unless it
/// ranks the real images above all bad sets. It also fails if it prefers the damaged images to the real ones by more
/// than two standard errors.
std::vector<std::string> find_unreliable(const Scores& real, const Scores& damaged, const std::vector<Scores>& bad);

/// Averages the scores of several generators, and adds the sample standard deviation and best value of fd and score.
/// Throws Error(kUsage) if `each` is empty.
Scores mean_scores(const std::vector<Scores>& each);

/// Averages the scores of several mixtures and ranks the mixtures by selection_metric().
Scores ranked_scores(const std::vector<Scores>& each, std::span<const GeneratorMixture> mixtures);

/// Holds the `eval.*` keys.
struct EvaluationOptions {
  Keys keys;
  int64_t samples =
      keys.integer("eval.samples", 500, {2, 1'000'000},
                   "Number of generated samples per evaluation. They are compared with up to as many real samples.");
  std::string extractor =
      keys.text("eval.extractor", "auto",
                "Feature extractor for image scores: a pretrained model such as `facebook/dinov2-small` or its folder, "
                "a file written by `agon extractor` or `agon data convert "
                "inception`, `auto` to train one on the dataset and cache it, `random` for an untrained CNN (Frechet "
                "distance only), or `none` to disable image scores.");
  int64_t size = keys.integer("eval.size", 224, {14, 1024},
                              "Side in pixels to which images are resized for a pretrained model. 98 is five times as "
                              "fast as 224, which papers use.");
  bool extended = keys.flag("eval.extended", true,
                            "Whether to also compute KID, precision, recall, density and coverage. The cost of the "
                            "last four grows quadratically with the number of samples.");
};

/// Returns the declarations of the `eval.*` keys.
std::vector<Settings::Option> evaluation_options();

/// Returns the indices of up to `wanted` random items of `data`. They do not depend on the run's seed, which keeps
/// scores comparable.
std::vector<int32_t> evaluation_indices(const Dataset& data, int64_t wanted);

/// Checks that `data` has enough real samples to score against. Throws Error(kData) if it has only one.
void check_scorable(const Settings& settings, const DataSource& data);
/// Throws Error(kUsage) if `generated` and `real` differ in shape, and Error(kData) for fewer than 2 generated samples.
void check_comparable(const Dataset& real, const Dataset& generated);
/// Throws Error(kUsage) if the generator's samples and `real` differ in shape.
void check_comparable(const Dataset& real, const GeneratorSpec& generator);

/// Opens the feature extractor that `options` names, for images of `shape`. Throws Error(kUsage) if eval.extractor is
/// "auto" or "none", or if the extractor does not accept that shape.
FeatureExtractor open_extractor(std::shared_ptr<Device> device, const EvaluationOptions& options, const Shape& shape);

/// Holds the options of an Evaluator that `agon eval` and `agon audit` use, but training does not.
struct EvaluationScope {
  bool by_class = false;  ///< computes Scores::fd_by_class
  bool all_real = false;  ///< compares with all training and held-out images, without standard errors or a sanity check
};

/// Scores generators against real data, in the same way for every algorithm. Reported scores use the held-out split if
/// there is one; model selection uses only training data.
class Evaluator final : public TrainDistance {
 public:
  /// Reads the `eval.*` keys, loads or trains the feature extractor, computes the statistics of the real data and runs
  /// the sanity check of find_unreliable(). This is slow: construct one per run. `on_progress` and `fallback_folder`
  /// are as in cached_extractor().
  Evaluator(std::shared_ptr<Device> device, const Settings& settings, const DataSource& data,
            const ExtractorCallback& on_progress = {}, const std::string& fallback_folder = "",
            EvaluationScope scope = {});
  ~Evaluator() override;

  /// Scores `eval.samples` generated images (quantized to 8 bits) or points. Noise and labels depend only on `seed` and
  /// `iteration`; labels follow the class frequencies of the training data.
  Scores evaluate(Generator& generator, uint64_t seed, uint64_t iteration);
  /// Scores several `mixtures`, whose members are among `count` generators, and ranks them with ranked_scores().
  /// weights(i) returns the weights of generator i, which this function loads into `generator`. Each generator is
  /// sampled only once, from the same noise, and all mixtures draw from these samples.
  Scores evaluate(Generator& generator, int64_t count, const std::function<GeneratorWeights(int64_t index)>& weights,
                  std::span<const GeneratorMixture> mixtures, uint64_t seed, uint64_t iteration);
  /// Scores up to `eval.samples` items of an existing dataset, chosen in a fixed random order.
  Scores evaluate(const Dataset& generated);

  /// Returns true if train_distance() is available and reliable. features(), empty_features() and train_distance() may
  /// be called only in that case.
  bool has_train_distance() const;
  Features features(Generator& generator, uint64_t seed, uint64_t iteration) override;
  Features empty_features() const override;
  double train_distance(const Features& features) const override;

  /// Returns the statistics of the real features that `fd` compares with. Requires extractor().
  const FeatureStatistics& real_statistics() const;
  /// Returns the feature extractor, or null for point data and for eval.extractor = "none".
  const FeatureExtractor* extractor() const;

 private:
  struct Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace agon
