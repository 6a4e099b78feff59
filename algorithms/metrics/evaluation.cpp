#include "algorithms/metrics/evaluation.h"

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <numeric>
#include <set>

#include "algorithms/metrics/metrics.h"
#include "algorithms/metrics/mixture_sampling.h"
#include "datasets/float_samples.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/nn/graph/model_limits.h"
#include "engine/random.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kNeighbors = 5;           // k of precision, recall, density and coverage
constexpr int64_t kPublishedNeighbors = 3;  // as in Kynkaanniemi et al. (2019)
// As in the literature, the Inception score is averaged over splits of 5,000 images and KID over subsets of 1,000.
constexpr int64_t kInceptionGroup = 5000, kKernelGroup = 1000;
constexpr int64_t kMaxModes = 1000;
constexpr int64_t kFolds = 10;                 // for the jackknife
constexpr int64_t kMaxQuadraticSamples = 500;  // samples in the jackknife of scores with quadratic cost

/// Returns the points at `indices` as [indices, channels].
std::vector<float> points_of(const Dataset& data, const std::vector<int32_t>& indices) {
  std::vector<float> points;
  for (int32_t index : indices)
    points.insert(points.end(), data.floats() + index * data.channels(), data.floats() + (index + 1) * data.channels());
  return points;
}

/// Appends row `i` of `rows` [n, width] to `to`, unless `rows` is empty.
template <class T>
void append_row(std::vector<T>& to, const std::vector<T>& rows, size_t i, int64_t width) {
  if (rows.empty()) return;
  const auto begin = rows.begin() + static_cast<std::ptrdiff_t>(i) * width;
  to.insert(to.end(), begin, begin + width);
}

/// Selects the rows whose index modulo `folds` is `remainder` or, if `complement`, all other rows.
struct Fold {
  int64_t remainder, folds = kFolds;
  bool complement = false;

  bool has(int64_t row) const { return (row % folds == remainder) != complement; }
};

/// Returns the logits and features of the images that `fold` selects.
FeatureExtractor::Output rows_of(const FeatureExtractor::Output& output, const Fold& fold) {
  FeatureExtractor::Output rows{.classes = output.classes, .width = output.width};
  for (int64_t i = 0; i < output.count; ++i) {
    if (!fold.has(i)) continue;
    append_row(rows.logits, output.logits, static_cast<size_t>(i), output.classes);
    append_row(rows.features, output.features, static_cast<size_t>(i), output.width);
    ++rows.count;
  }
  return rows;
}

/// Returns at most kMaxQuadraticSamples evenly spaced rows.
FeatureExtractor::Output subsample_rows(const FeatureExtractor::Output& output) {
  return rows_of(output, {.remainder = 0, .folds = (output.count + kMaxQuadraticSamples - 1) / kMaxQuadraticSamples});
}

/// Returns group g when `rows` [count, width] is split into `groups` contiguous groups.
std::span<const float> group_of(const std::vector<float>& rows, int64_t width, int64_t g, int64_t groups) {
  const int64_t count = std::ssize(rows) / width, first = g * count / groups;
  return std::span(rows).subspan(first * width, ((g + 1) * count / groups - first) * width);
}

/// Splits `count` images into groups of at least `min` and returns the mean of score(g, groups).
template <class Score>
double mean_over_groups(int64_t count, int64_t min, Score score) {
  const int64_t groups = std::max<int64_t>(1, count / min);
  double sum = 0;
  for (int64_t g = 0; g < groups; ++g) sum += score(g, groups);
  return sum / static_cast<double>(groups);
}

/// Holds the sufficient statistics of a feature extractor's output.
struct Statistics {
  explicit Statistics(const FeatureExtractor::Output& output)
      : features(feature_statistics(output.features, output.count, output.width)),
        logits(output.classes > 0 ? feature_statistics(output.logits, output.count, output.classes)
                                  : FeatureStatistics{}),
        classes(output.classes > 0 ? output.class_counts() : std::vector<int64_t>{}) {}

  FeatureStatistics features, logits;
  std::vector<int64_t> classes;  // [classes], histogram of the predictions
};

/// Holds the features of the real images, and their statistics. For the jackknife estimate of standard errors, it also
/// holds the statistics with each of kFolds folds left out in turn.
struct Reference {
  Reference() = default;
  Reference(FeatureExtractor::Output extracted, bool jackknife)
      : output(std::move(extracted)), all(Statistics(output)) {
    if (!jackknife || output.count < 2 * kFolds) return;
    for (int64_t g = 0; g < kFolds; ++g)
      leave_one_out.emplace_back(rows_of(output, {.remainder = g, .complement = true}));
  }

  FeatureExtractor::Output output;
  std::optional<Statistics> all;
  std::vector<Statistics> leave_one_out;
};

/// Returns the class names of the images at `indices`, or nothing without labels.
std::vector<std::string> class_names_at(const Dataset& data, const std::vector<int32_t>& indices) {
  std::vector<std::string> names;
  if (!data.labels().empty())
    for (const int32_t index : indices) names.push_back(data.class_name(data.labels()[index]));
  return names;
}

/// Returns the statistics of each class that has enough images. `names` [count] holds their classes.
std::map<std::string, FeatureStatistics> class_statistics(const FeatureExtractor::Output& output,
                                                          const std::vector<std::string>& names) {
  constexpr int64_t kMinPerClass = 10;
  std::map<std::string, std::vector<float>> features;
  for (size_t i = 0; i < names.size(); ++i) append_row(features[names[i]], output.features, i, output.width);
  std::map<std::string, FeatureStatistics> statistics;
  for (const auto& [name, rows] : features)
    if (const int64_t count = std::ssize(rows) / output.width; count >= kMinPerClass)
      statistics[name] = feature_statistics(rows, count, output.width);
  return statistics;
}

/// Degrades `count` images by replacing each with a weighted mean of itself and the next `others` images. The image
/// itself has the weight `times`, and each other image the weight 1.
std::vector<uint8_t> blend_images(std::span<const uint8_t> images, int64_t count, int times, int others) {
  const size_t size = images.size() / static_cast<size_t>(count);
  std::vector<uint8_t> result(images.size());
  for (size_t i = 0; i < result.size(); ++i) {
    int sum = times * images[i];
    for (int other = 1; other <= others; ++other)
      sum += images[(i + static_cast<size_t>(other) * size) % images.size()];
    result[i] = static_cast<uint8_t>(sum / (times + others));
  }
  return result;
}

/// Returns the number of images in `train` of each class of the generator. If the two have different classes, only
/// those that they share by name count. If they share none, all classes count once.
std::vector<int64_t> generator_class_counts(const GeneratorSpec& spec, const Dataset& train) {
  std::vector<int64_t> counts = train.class_counts_in_order(spec.class_names, spec.classes);
  if (!counts.empty()) return counts;
  const std::vector<int64_t> train_counts = train.class_counts();
  counts.assign(spec.classes, 0);
  for (int64_t label = 0; label < train.classes(); ++label)
    if (const auto found = std::ranges::find(spec.class_names, train.class_name(label));
        found != spec.class_names.end())
      counts[found - spec.class_names.begin()] = train_counts[label];
  if (std::ranges::count(counts, 0) == spec.classes) counts.assign(spec.classes, 1);
  return counts;
}

/// Draws `count` labels for the generator, with the class frequencies of `train`. They are 0 if it takes no labels.
std::vector<int32_t> draw_evaluation_labels(const GeneratorSpec& spec, const Dataset& train, int64_t count,
                                            HostRandom random) {
  std::vector<int32_t> labels(count, 0);
  if (spec.classes == 0) return labels;
  const std::vector<int64_t> class_counts = generator_class_counts(spec, train);
  const int64_t total = std::accumulate(class_counts.begin(), class_counts.end(), int64_t{0});
  for (int32_t& label : labels) {
    // Pick a random one of the `total` images, and find its class.
    int64_t position = random.randint(total);
    while (position >= class_counts[label]) {
      position -= class_counts[label];
      ++label;
    }
  }
  return labels;
}

using ClassNames = std::set<std::string>;

/// Returns the names of the classes that have images in `data`.
ClassNames classes_with_images(const Dataset& data) {
  ClassNames names;
  if (data.classes() == 0) return names;
  const std::vector<int64_t> counts = data.class_counts();
  for (int64_t label = 0; label < data.classes(); ++label)
    if (counts[label] > 0) names.insert(data.class_name(label));
  return names;
}

/// Names the classes on the generated side of an evaluation. Both sets are empty without labels.
struct SampledClasses {
  ClassNames known;  ///< all classes of the generator, or of the samples
  ClassNames drawn;  ///< those that samples are drawn from
};

/// Returns the classes of a generator whose labels come from draw_evaluation_labels().
SampledClasses sampled_classes(const GeneratorSpec& spec, const Dataset& train) {
  SampledClasses classes;
  if (spec.classes == 0) return classes;
  const std::vector<int64_t> counts = generator_class_counts(spec, train);
  for (int64_t label = 0; label < spec.classes; ++label) {
    const std::string name = spec.class_names.empty() ? std::to_string(label) : spec.class_names[label];
    classes.known.insert(name);
    if (counts[label] > 0) classes.drawn.insert(name);
  }
  return classes;
}

/// Appends the images of `more` to `output`, which is empty or from the same feature extractor.
void append_extracted(FeatureExtractor::Output& output, const FeatureExtractor::Output& more) {
  output.count += more.count;
  output.classes = more.classes;
  output.width = more.width;
  output.logits.insert(output.logits.end(), more.logits.begin(), more.logits.end());
  output.features.insert(output.features.end(), more.features.begin(), more.features.end());
}

}  // namespace

std::vector<Settings::Option> evaluation_options() { return keys_of<EvaluationOptions>(); }

std::vector<int32_t> evaluation_indices(const Dataset& data, int64_t wanted) {
  std::vector<int32_t> indices(data.count());
  std::iota(indices.begin(), indices.end(), 0);
  HostRandom random(0, RandomStream::kEvaluation, kServerRandomId);
  random.shuffle(indices);
  indices.resize(std::min(wanted, data.count()));
  return indices;
}

void Scores::describe(const FeatureExtractor& source) {
  const ExtractorCard& card = source.card();
  if (card.inception)
    features = "Inception-v3";
  else if (card.pretrained)  // the model's name without its owner, and the input size, which affects the scores
    features = fmt::format("{} at {} px", card.source.substr(card.source.rfind('/', card.source.size() - 2) + 1),
                           card.input.height);
  else
    features = card.tested > 0 ? "CNN trained on " + card.source : "untrained CNN";
  extractor = card.source;
  extractor_hash = source.hash();
  pretrained = card.pretrained;
  inception = card.inception;
  if (inception)
    score_name = "is";
  else if (card.tested > 0)
    extractor_accuracy = card.accuracy;
}

void check_comparable(const Dataset& real, const Dataset& generated) {
  const auto kind = [](const Dataset& data) {
    if (data.is_points()) return "points";
    return data.is_float() ? "floats" : "images";
  };
  if (generated.is_points() != real.is_points() || generated.shape() != real.shape())
    fail(ErrorCode::kUsage, "expected {} of shape {} as in {}, got {} of shape {} in {}", kind(real),
         real.shape().text(), real.name(), kind(generated), generated.shape().text(), generated.name());
  if (generated.count() < 2)
    fail(ErrorCode::kData, "expected at least 2 samples in {} to score, got {}", generated.name(), generated.count());
}

void check_comparable(const Dataset& real, const GeneratorSpec& generator) {
  if (generator.sample != real.shape())
    fail(ErrorCode::kUsage,
         "the generator produces samples of shape {}, but those of {} have shape {}; pass the dataset that it was "
         "trained on{}",
         generator.sample.text(), real.name(), real.shape().text(),
         generator.sample.size() == real.shape().size() ? ", and end the generator with a reshape layer" : "");
}

FeatureExtractor open_extractor(std::shared_ptr<Device> device, const EvaluationOptions& options, const Shape& shape) {
  const std::string& choice = options.extractor;
  if (choice == "auto" || choice == "none")
    fail(ErrorCode::kUsage, "expected a model or a file as the feature extractor, got \"{}\"; pass --extractor",
         choice);
  if (choice == "random") return random_extractor(std::move(device), shape);
  std::error_code error;
  const bool is_missing = !is_model_name(choice) && !std::filesystem::exists(choice, error) && !error;
  if (is_missing && choice == "inception")
    fail(ErrorCode::kData,
         "agon does not ship the weights of Inception-v3. Download pt_inception-2015-12-05-6726825d.pth from "
         "https://github.com/mseitzer/pytorch-fid/releases/tag/fid_weights, follow what `agon data convert inception "
         "pt_inception-2015-12-05-6726825d.pth inception.safetensors` says, and use inception.safetensors instead");
  if (is_missing)
    fail(
        ErrorCode::kData,
        "cannot read {}: No such file or directory; expected the file of a feature extractor, a model's folder, or its "
        "name, such as {}",
        choice, kDinov2);
  FeatureExtractor extractor = is_model_name(choice) ? FeatureExtractor::pretrained(device, choice, options.size)
                                                     : FeatureExtractor::open(device, choice);
  extractor.set_image_shape(shape);
  return extractor;
}

struct Evaluator::Impl {
  EvaluationScope scope;
  std::shared_ptr<Device> device;
  int64_t samples;
  bool extended;
  Shape shape;  // shape of one sample
  Scores base;  // fields common to all results: split, feature extractor, note
  std::optional<FeatureExtractor> extractor;

  // Real data.
  Dataset real;
  Reference reference;                // at most `samples` images
  std::vector<int64_t> real_classes;  // [classes], label histogram; if empty, predictions are used
  FeatureStatistics training;         // features of training images, or training points themselves
  std::map<std::string, FeatureStatistics> real_by_class;
  Dataset train_data;  // the training data

  /// Returns true if nothing can be scored. `base.note` then says why.
  bool scoring_is_off() const { return !base.note.empty(); }
  void prepare_reference(const Dataset& train);
  std::vector<std::string> run_sanity_check(std::span<const uint8_t> images);
  void choose_extractor(const EvaluationOptions& options, const DataSource& data, const ExtractorCallback& on_progress,
                        const std::string& folder);
  Scores moment_scores(const FeatureExtractor::Output& output, const Statistics& statistics,
                       const Statistics& real_statistics) const;
  Scores pairwise_scores(const FeatureExtractor::Output& output, const FeatureExtractor::Output& real_output) const;
  Scores score(const FeatureExtractor::Output& output, const Reference& target) const;
  Scores::Classes count_classes(const SampledClasses& sampled) const;
  Scores score_images(const FeatureExtractor::Output& output, const std::vector<std::string>& classes,
                      const SampledClasses& sampled);
  Scores score_points(std::span<const float> points, int64_t count) const;
  /// Holds generated images or points.
  struct Samples {
    std::vector<uint8_t> images;
    std::vector<float> points;
    std::vector<std::string> classes;  ///< names; may be empty
    SampledClasses sampled;
  };
  Samples generate(Generator& generator, uint64_t seed, uint64_t iteration);
  Scores score(const Samples& generated);
  Scores score(Generator& generator, uint64_t seed, uint64_t iteration);
};

/// Opens or trains the feature extractor that eval.extractor selects. For "none", notes why there are no scores.
void Evaluator::Impl::choose_extractor(const EvaluationOptions& options, const DataSource& data,
                                       const ExtractorCallback& on_progress, const std::string& folder) {
  if (options.extractor == "none")
    base.note = "no scores: eval.extractor is \"none\"";
  else if (options.extractor != "auto")
    extractor = open_extractor(device, options, shape);
  else if (shape.flat())  // vectors have no pretext task
    extractor = random_extractor(device, shape);
  else
    extractor = cached_extractor(device, data, on_progress, folder);
  if (extractor) extractor->watch(on_progress);
}

/// Computes the features and statistics of the real images, and runs the sanity check of the scores. The reference for
/// scoring is the test split if there is one, and otherwise `train`. With scope.all_real, it is both together.
void Evaluator::Impl::prepare_reference(const Dataset& train) {
  const auto choose_images = [&](const Dataset& data) {
    return evaluation_indices(data, scope.all_real ? data.count() : samples);
  };
  std::vector<int32_t> chosen = choose_images(train);  // in the end, the images of `real`
  FeatureExtractor::Output output = extractor->extract_cached(train, chosen);
  std::vector<std::string> names = class_names_at(train, chosen);
  training = feature_statistics(output.features, output.count, output.width);
  if (base.split == "test") {
    if (!scope.all_real) {  // Replace the training images by the test images.
      output = {};
      names.clear();
    }
    chosen = choose_images(real);
    append_extracted(output, extractor->extract_cached(real, chosen));
    std::ranges::copy(class_names_at(real, chosen), std::back_inserter(names));
  }
  if (scope.all_real) base.split = "all";
  if (scope.by_class) real_by_class = class_statistics(output, names);
  // With a published extractor or with all real images, report the scores as papers do: without the sanity check, and
  // without standard errors, which would be slow.
  const bool as_published = extractor->card().is_published() || scope.all_real;
  reference = Reference(std::move(output), /*jackknife=*/!as_published);
  if (as_published) return;
  // If the extractor's classes differ from the dataset's, real_classes stays empty and its predictions are used.
  if (const ExtractorCard& card = extractor->card(); !card.unlabeled) {
    const bool same_data = card.checksum == train_data.checksum();  // same data: match classes by index
    real_classes = real.class_counts_in_order(same_data ? std::vector<std::string>() : card.class_names, card.classes);
  }
  base.unreliable = run_sanity_check(images_of(real, chosen));
}

/// Returns the names of the scores that are unreliable on the real `images`. It takes the odd-numbered images as the
/// reference, and scores four sets of known quality against them: the even-numbered images, lightly and heavily blended
/// versions of those, and noise.
std::vector<std::string> Evaluator::Impl::run_sanity_check(std::span<const uint8_t> images) {
  const int64_t half = reference.output.count / 2, bytes = half * shape.size();
  // With too few images for the check, distrust the scores that blurred images often fool.
  if (half < 2 * kFolds) return {"precision", "recall", "density", "coverage"};
  const Reference others(rows_of(reference.output, {.remainder = 1, .folds = 2}), /*jackknife=*/true);
  std::vector<uint8_t> even, noise(static_cast<size_t>(bytes));
  for (int64_t i = 0; i < half; ++i) {
    const auto begin = images.begin() + 2 * i * shape.size();
    even.insert(even.end(), begin, begin + shape.size());
  }
  HostRandom random(0, RandomStream::kEvaluation, kServerRandomId);
  for (uint8_t& value : noise) value = static_cast<uint8_t>(random.randint(256));
  const auto score_of = [&](std::span<const uint8_t> generated) {
    return score(extractor->extract(generated, half), others);
  };
  const Scores unchanged = score_of(even);
  const Scores lightly_blended = score_of(blend_images(even, half, /*times=*/3, /*others=*/1));
  const Scores heavily_blended = score_of(blend_images(even, half, /*times=*/1, /*others=*/7));
  return find_unreliable(unchanged, /*damaged=*/lightly_blended, /*bad=*/{heavily_blended, score_of(noise)});
}

/// Computes the scores that need only summary statistics: the Frechet distances, the Inception score and the total
/// variation distance. `output` and `statistics` describe the generated images.
Scores Evaluator::Impl::moment_scores(const FeatureExtractor::Output& output, const Statistics& statistics,
                                      const Statistics& real_statistics) const {
  Scores s = base;
  s.fd = frechet_distance(statistics.features, real_statistics.features);
  if (extractor->card().unlabeled) return s;  // its classes are transforms, not image classes
  const int64_t group = extractor->card().inception ? kInceptionGroup : output.count;
  s.score = mean_over_groups(output.count, group, [&](int64_t g, int64_t groups) {
    const auto logits = group_of(output.logits, output.classes, g, groups);
    return inception_score(logits, std::ssize(logits) / output.classes, output.classes);
  });
  s.fd_logits = frechet_distance(statistics.logits, real_statistics.logits);
  s.tvd = total_variation(statistics.classes, real_classes.empty() ? real_statistics.classes : real_classes);
  return s;
}

/// Computes the scores that compare pairs of generated and real images: KID, precision, recall, density and coverage.
Scores Evaluator::Impl::pairwise_scores(const FeatureExtractor::Output& output,
                                        const FeatureExtractor::Output& real_output) const {
  Scores s = base;
  s.kid = mean_over_groups(std::min(output.count, real_output.count), kKernelGroup, [&](int64_t g, int64_t groups) {
    const auto x = group_of(real_output.features, output.width, g, groups);
    const auto y = group_of(output.features, output.width, g, groups);
    return kernel_distance(x, std::ssize(x) / output.width, y, std::ssize(y) / output.width, output.width);
  });
  const int64_t neighbors = extractor->card().is_published() ? kPublishedNeighbors : kNeighbors;
  if (std::min(output.count, real_output.count) <= neighbors) return s;
  const PrecisionRecall overlap =
      precision_recall(real_output.features, real_output.count, output.features, output.count, output.width, neighbors);
  s.precision = overlap.precision;
  s.recall = overlap.recall;
  s.density = overlap.density;
  s.coverage = overlap.coverage;
  return s;
}

/// Scores the generated images whose features are `output` against the real images of `target`, with standard errors.
Scores Evaluator::Impl::score(const FeatureExtractor::Output& output, const Reference& target) const {
  Scores s = extended ? pairwise_scores(output, target.output) : base;
  const Statistics all(output);
  const Scores main = moment_scores(output, all, *target.all);
  s.fd = main.fd;
  s.score = main.score;
  s.fd_logits = main.fd_logits;
  s.tvd = main.tvd;
  if (base.split == "test") s.fd_train = frechet_distance(all.features, training);
  s.samples = output.count;
  s.real_samples = target.output.count;
  if (output.count < 2 * kFolds || target.leave_one_out.empty()) return s;

  // Estimate the standard errors by the jackknife: compute the scores again with each fold left out. The scores that
  // compare all pairs of images use only a subset, to limit their quadratic cost.
  std::vector<Scores> leave_one_out, overlaps;
  const FeatureExtractor::Output subset = subsample_rows(output), real_subset = subsample_rows(target.output);
  for (int64_t g = 0; g < kFolds; ++g) {
    const Fold kept{.remainder = g, .complement = true};
    const FeatureExtractor::Output rest = rows_of(output, kept);
    leave_one_out.push_back(moment_scores(rest, Statistics(rest), target.leave_one_out[g]));
    if (extended) overlaps.push_back(pairwise_scores(rows_of(subset, kept), rows_of(real_subset, kept)));
  }
  s.estimate_standard_errors(leave_one_out);
  s.estimate_standard_errors(overlaps, static_cast<double>(subset.count) / static_cast<double>(output.count));
  s.standard_error.erase("precision");  // a single real outlier can dominate it, which breaks the jackknife
  // The jackknife does not vary the real class frequencies, so add their sampling error to that of tvd.
  if (const auto error = s.standard_error.find("tvd"); error != s.standard_error.end() && !real_classes.empty())
    error->second = std::hypot(error->second, total_variation_stderr(all.classes, real_classes));
  return s;
}

/// Counts the classes that the samples and the real images cover. Samples that share no name of a class with the real
/// data count as unlabeled.
Scores::Classes Evaluator::Impl::count_classes(const SampledClasses& sampled) const {
  ClassNames all = classes_with_images(real);
  if (all.empty()) return {};
  const int64_t in_split = std::ssize(all);
  all.merge(classes_with_images(train_data));
  const int64_t compared = scope.all_real ? std::ssize(all) : in_split;
  if (std::ranges::none_of(sampled.known, [&](const std::string& name) { return all.contains(name); }))
    return {.total = std::ssize(all), .generated = std::ssize(all), .real = compared};
  all.insert(sampled.known.begin(), sampled.known.end());
  return {.total = std::ssize(all), .generated = std::ssize(sampled.drawn), .real = compared};
}

/// Scores generated images, adds the Frechet distance within each class, and hides the unreliable scores. `classes`
/// holds the class name of each image, and may be empty.
Scores Evaluator::Impl::score_images(const FeatureExtractor::Output& output, const std::vector<std::string>& classes,
                                     const SampledClasses& sampled) {
  Scores s = score(output, reference);
  s.classes = count_classes(sampled);
  if (!real_by_class.empty()) {
    std::vector<double> distances;
    for (const auto& [name, statistics] : class_statistics(output, classes)) {
      if (!real_by_class.contains(name)) continue;
      const double distance = frechet_distance(statistics, real_by_class.at(name));
      s.fd_by_class[name] = distance;
      distances.push_back(distance);
    }
    if (distances.size() > 1) s.intra_fd = mean_of(distances);
  }
  s.mark_unreliable(base.unreliable);
  return s;
}

/// Scores `count` generated points by how well they cover the modes of the data, with jackknife standard errors.
Scores Evaluator::Impl::score_points(std::span<const float> points, int64_t count) const {
  const int64_t width = shape.channels, modes = std::ssize(real.centers()) / width;
  const auto covered = [&](std::span<const float> subset) {
    Scores s = base;
    const ModeCoverage m =
        mode_coverage(subset, std::ssize(subset) / width, real.centers(), modes, width, real.spread());
    s.modes = m.covered;
    s.modes_total = m.modes;
    s.high_quality = m.high_quality;
    return s;
  };
  Scores s = covered(points);
  s.samples = count;
  if (count < 2 * kFolds) return s;
  std::vector<Scores> leave_one_out;
  for (int64_t g = 0; g < kFolds; ++g) {
    const Fold rest{.remainder = g, .complement = true};
    std::vector<float> subset;
    for (int64_t i = 0; i < count; ++i)
      if (rest.has(i)) subset.insert(subset.end(), points.begin() + i * width, points.begin() + (i + 1) * width);
    leave_one_out.push_back(covered(subset));
  }
  s.estimate_standard_errors(leave_one_out);
  return s;
}

/// Generates the images or points for one evaluation.
Evaluator::Impl::Samples Evaluator::Impl::generate(Generator& generator, uint64_t seed, uint64_t iteration) {
  const GeneratorSpec& spec = generator.spec();
  check_comparable(real, spec);
  const std::vector<int32_t> labels = draw_evaluation_labels(
      spec, train_data, samples, HostRandom(seed, RandomStream::kEvaluation, kServerRandomId, iteration));

  Samples generated{.sampled = sampled_classes(spec, train_data)};
  if (scope.by_class && spec.classes > 0)
    for (const int32_t label : labels)
      generated.classes.push_back(spec.class_names.empty() ? std::to_string(label) : spec.class_names[label]);
  if (!real.is_points()) {
    generated.images = generator.images(labels, seed, RandomStream::kEvaluation, iteration);
  } else {
    const int64_t chunk = affordable_batch(*spec.network, samples);
    for (int64_t first = 0; first < samples; first += chunk) {
      const Tensor x = generator.sample({labels.begin() + first, labels.begin() + std::min(samples, first + chunk)},
                                        seed, RandomStream::kEvaluation, iteration, first);
      std::ranges::copy(to_host<float>(generator.device(), x.data, x.size_per_replica()),
                        std::back_inserter(generated.points));
    }
  }
  return generated;
}

Scores Evaluator::Impl::score(const Samples& generated) {
  return real.is_points()
             ? score_points(generated.points, samples)
             : score_images(extractor->extract(generated.images, samples), generated.classes, generated.sampled);
}

Scores Evaluator::Impl::score(Generator& generator, uint64_t seed, uint64_t iteration) {
  // If scoring is off, skip the sampling. A generator of the wrong shape still goes on to generate(), which throws.
  if (scoring_is_off() && generator.spec().sample == shape) return base;
  return score(generate(generator, seed, iteration));
}

void check_scorable(const Settings& settings, const DataSource& data) {
  const Dataset& real = data.test ? *data.test : data.train;
  const bool points = real.is_points();  // point scores also use the training split
  const bool has_single_item = real.count() == 1 || (points && data.train.count() == 1);
  if (has_single_item && (points || settings.get<EvaluationOptions>().extractor != "none"))
    fail(ErrorCode::kData, "expected at least 2 real {} in {} to score against, got 1", points ? "points" : "images",
         (real.count() == 1 ? real : data.train).name());
}

Evaluator::Evaluator(std::shared_ptr<Device> device, const Settings& settings, const DataSource& source,
                     const ExtractorCallback& on_progress, const std::string& fallback_folder, EvaluationScope scope)
    : impl_(std::make_unique<Impl>()) {
  const DataSource data = quantize(source);
  check_scorable(settings, data);
  Impl& e = *impl_;
  e.scope = scope;
  e.device = std::move(device);
  e.samples = settings.get<EvaluationOptions>().samples;
  e.extended = settings.get<EvaluationOptions>().extended;
  const bool test = data.test.has_value();
  e.real = test ? *data.test : data.train;
  e.base.split = test ? "test" : "train";
  e.shape = e.real.shape();
  e.train_data = data.train;
  if (e.real.count() == 0) {  // all data are at the sites
    e.base.note = "no scores: the server has no evaluation data; pass some with --data";
    return;
  }
  if (e.real.is_points()) {
    const auto modes = static_cast<int64_t>(e.real.centers().size()) / e.shape.channels;
    if (modes < 1) e.base.note = fmt::format("no scores: {} holds points without known centers", e.real.name());
    if (modes > kMaxModes)
      fail(ErrorCode::kData, "expected at most {} modes in {}, got {}", kMaxModes, e.real.name(), modes);
    e.training = feature_statistics(points_of(data.train, evaluation_indices(data.train, e.samples)),
                                    std::min(e.samples, data.train.count()), e.shape.channels);
    return;
  }
  // On MNIST-like data, the Inception score is called the MNIST score.
  e.base.score_name = e.shape == Shape{28, 28, 1} && data.train.classes() == 10 ? "ms" : "is";
  e.choose_extractor(settings.get<EvaluationOptions>(), data, on_progress, fallback_folder);
  if (!e.extractor) return;
  e.base.describe(*e.extractor);
  e.prepare_reference(data.train);
}

Evaluator::~Evaluator() = default;

const FeatureStatistics& Evaluator::real_statistics() const { return impl_->reference.all->features; }

const FeatureExtractor* Evaluator::extractor() const { return impl_->extractor ? &*impl_->extractor : nullptr; }

Scores Evaluator::evaluate(Generator& generator, uint64_t seed, uint64_t iteration) {
  return impl_->score(generator, seed, iteration);
}

Scores Evaluator::evaluate(Generator& generator, int64_t count,
                           const std::function<GeneratorWeights(int64_t index)>& weights,
                           std::span<const GeneratorMixture> mixtures, uint64_t seed, uint64_t iteration) {
  Impl& e = *impl_;
  std::vector<Impl::Samples> generated;
  for (int64_t i = 0; i < count; ++i) {
    generator.set(weights(i));  // weights() may be a collective, so call it even without scores
    if (!e.scoring_is_off()) generated.push_back(e.generate(generator, seed, iteration));
  }
  if (e.scoring_is_off()) return e.base;
  std::vector<Scores> each;
  for (const GeneratorMixture& mixture : mixtures) {
    const HostRandom random(seed, RandomStream::kEvaluation, kServerRandomId, iteration, /*draw=*/1);
    const std::vector<size_t> from = sampled_members(mixture, e.samples, random);
    Impl::Samples mixed;  // Sample i comes from the mixture's member from[i].
    mixed.sampled = generated.front().sampled;
    for (size_t i = 0; i < from.size(); ++i) {
      const Impl::Samples& source = generated[mixture.members[from[i]]];
      append_row(mixed.images, source.images, i, e.shape.size());
      append_row(mixed.points, source.points, i, e.shape.size());
    }
    each.push_back(e.score(mixed));
  }
  return ranked_scores(each, mixtures);
}

bool Evaluator::has_train_distance() const {
  const Scores& base = impl_->base;
  if (impl_->real.is_points()) return !impl_->scoring_is_off();
  return impl_->extractor && !std::ranges::contains(base.unreliable, "fd");
}

Evaluator::Features Evaluator::features(Generator& generator, uint64_t seed, uint64_t iteration) {
  Impl& e = *impl_;
  Impl::Samples generated = e.generate(generator, seed, iteration);
  Features rows = empty_features();
  rows.values = e.real.is_points() ? std::move(generated.points)
                                   : std::move(e.extractor->extract(generated.images, e.samples).features);
  return rows;
}

Evaluator::Features Evaluator::empty_features() const {
  const Impl& e = *impl_;
  return {e.samples, e.real.is_points() ? e.shape.size() : e.reference.output.width, {}};
}

double Evaluator::train_distance(const Features& rows) const {
  if (std::any_of(rows.values.begin(), rows.values.end(), [](float v) { return !std::isfinite(v); })) return NAN;
  return frechet_distance(feature_statistics(rows.values, rows.count, rows.width), impl_->training);
}

Scores Evaluator::evaluate(const Dataset& samples) {
  Impl& e = *impl_;
  const Dataset generated = quantize(samples);
  check_comparable(e.real, generated);
  if (e.scoring_is_off()) return e.base;
  const std::vector<int32_t> chosen = evaluation_indices(generated, e.samples);
  if (generated.is_points()) return e.score_points(points_of(generated, chosen), std::ssize(chosen));
  const ClassNames classes = classes_with_images(generated);
  return e.score_images(e.extractor->extract(generated, chosen), class_names_at(generated, chosen), {classes, classes});
}

}  // namespace agon
