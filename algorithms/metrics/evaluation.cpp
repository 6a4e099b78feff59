#include "algorithms/metrics/evaluation.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/metrics/metrics.h"
#include "algorithms/metrics/mixture_sampling.h"
#include "engine/random.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kNeighbors = 5;           // k of precision, recall, density and coverage
constexpr int64_t kInceptionNeighbors = 3;  // of Kynkaanniemi et al. (2019)
// As in the literature, an inception score of many images is a mean over groups of 5,000, and KID over groups of
// 1,000.
constexpr int64_t kInceptionGroup = 5000, kKernelGroup = 1000;
constexpr int64_t kMaxModes = 1000;
constexpr int64_t kParts = 10;  // of the samples, which are left out in turn to see how far they move a score
constexpr int64_t kFew = 500;   // enough to see it of a score that takes the square of their number

/// Up to `wanted` items in random order. The same for every run, whatever its seed, so that scores can be compared.
std::vector<int32_t> some_of(const Dataset& data, int64_t wanted) {
  std::vector<int32_t> indices(data.count());
  std::iota(indices.begin(), indices.end(), 0);
  HostRandom random(0, RandomStream::kEvaluation, kServerDraws);
  random.shuffle(indices);
  indices.resize(std::min(wanted, data.count()));
  return indices;
}

Shape shape_of(const Dataset& data) { return {data.height(), data.width(), data.channels()}; }

/// Points `indices` of a dataset of points [indices, channels].
std::vector<float> points_of(const Dataset& data, const std::vector<int32_t>& indices) {
  std::vector<float> points;
  for (int32_t index : indices)
    points.insert(points.end(), data.points() + index * data.channels(), data.points() + (index + 1) * data.channels());
  return points;
}

/// Appends row `i` of `width` values, if there are any rows.
template <class T>
void append_row(std::vector<T>& to, const std::vector<T>& rows, size_t i, int64_t width) {
  if (rows.empty()) return;
  const auto begin = rows.begin() + static_cast<std::ptrdiff_t>(i) * width;
  to.insert(to.end(), begin, begin + width);
}

/// Every row whose number leaves this remainder, or all others.
struct Part {
  int64_t remainder, of = kParts;
  bool left_out = false;

  bool has(int64_t row) const { return (row % of == remainder) != left_out; }
};

FeatureExtractor::View rows_of(const FeatureExtractor::View& view, const Part& part) {
  FeatureExtractor::View rows{.classes = view.classes, .width = view.width};
  for (int64_t i = 0; i < view.count; ++i) {
    if (!part.has(i)) continue;
    append_row(rows.logits, view.logits, static_cast<size_t>(i), view.classes);
    append_row(rows.features, view.features, static_cast<size_t>(i), view.width);
    ++rows.count;
  }
  return rows;
}

/// At most kFew rows, as far from each other as can be.
FeatureExtractor::View some_rows(const FeatureExtractor::View& view) {
  return rows_of(view, {.remainder = 0, .of = (view.count + kFew - 1) / kFew});
}

/// Rows [count, width] of group g, when they are dealt to so many.
std::span<const float> group_of(const std::vector<float>& rows, int64_t width, int64_t g, int64_t groups) {
  const int64_t count = std::ssize(rows) / width, first = g * count / groups;
  return std::span(rows).subspan(first * width, ((g + 1) * count / groups - first) * width);
}

/// The mean of score(g, groups) over groups of at least `least` of `count` images.
template <class Score>
double mean_over_groups(int64_t count, int64_t min, Score score) {
  const int64_t groups = std::max<int64_t>(1, count / min);
  double sum = 0;
  for (int64_t g = 0; g < groups; ++g) sum += score(g, groups);
  return sum / static_cast<double>(groups);
}

/// What scores need to know of images that a feature extractor has seen.
struct Statistics {
  explicit Statistics(const FeatureExtractor::View& view)
      : features(feature_statistics(view.features, view.count, view.width)),
        logits(feature_statistics(view.logits, view.count, view.classes)),
        classes(view.class_counts()) {}

  FeatureStatistics features, logits;
  std::vector<int64_t> classes;  // how many are recognized as each
};

/// Real images: all of them, and all without each part.
struct Reference {
  Reference() = default;
  Reference(FeatureExtractor::View seen, bool parts) : view(std::move(seen)), all(Statistics(view)) {
    if (!parts || view.count < 2 * kParts) return;
    for (int64_t g = 0; g < kParts; ++g) without.emplace_back(rows_of(view, {.remainder = g, .left_out = true}));
  }

  FeatureExtractor::View view;
  std::optional<Statistics> all;
  std::vector<Statistics> without;
};

/// Images that are averages of each one, `times` over, and the `others` that follow it.
std::vector<uint8_t> averaged(std::span<const uint8_t> images, int64_t count, int times, int others) {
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

}  // namespace

std::vector<Settings::Option> evaluation_options() {
  return {
      {"eval.samples", "500", "generated samples per evaluation, against as many real ones"},
      {"eval.extractor", "\"auto\"",
       "classifier behind the scores: a file of `agon extractor` or Inception-v3's, auto (trained once, cached) or "
       "none"},
      {"eval.extended", "true", "also kid, precision, recall, density and coverage; slow for many samples"},
  };
}

void check_comparable(const Dataset& real, const Dataset& generated) {
  if (generated.is_points() != real.is_points() || shape_of(generated) != shape_of(real))
    fail(ErrorCode::kUsage, "expected {} of {} as in {}, found {} of {} in {}",
         real.is_points() ? "points" : "pictures", shape_of(real).text(), real.name(),
         generated.is_points() ? "points" : "pictures", shape_of(generated).text(), generated.name());
  if (generated.count() < 2)
    fail(ErrorCode::kData, "expected at least 2 samples in {} to score, found {}", generated.name(), generated.count());
}

void check_comparable(const Dataset& real, const GeneratorSpec& generator) {
  if (generator.sample != shape_of(real))
    fail(ErrorCode::kUsage, "the generator makes samples of {}, but those of {} are {}", generator.sample.text(),
         real.name(), shape_of(real).text());
}

struct Evaluator::Impl {
  std::shared_ptr<Device> device;
  int64_t samples;
  bool extended;
  Shape shape;   // of a sample
  Scores blank;  // what all scores of this evaluator say: split, feature extractor, note
  std::optional<FeatureExtractor> extractor;

  // The real side.
  Dataset real;
  Reference reference;                // at most `samples` images
  std::vector<int64_t> real_classes;  // [classes] how many of each class; empty: the reference tells
  FeatureStatistics training;         // features of training images, or training points themselves
  Dataset learnt;                     // the training data

  void look_at_real_images(const Dataset& train);
  std::vector<std::string> misleading_scores(std::span<const uint8_t> images);
  void choose_extractor(const std::string& choice, const DataSource& data, const ExtractorWatch& watch,
                        const std::string& folder);
  Scores compare(const FeatureExtractor::View& view, const Statistics& statistics,
                 const Statistics& real_statistics) const;
  Scores overlap_with(const FeatureExtractor::View& view, const FeatureExtractor::View& real_view) const;
  Scores score(const FeatureExtractor::View& view, const Reference& against) const;
  Scores score_images(std::span<const uint8_t> images, int64_t count);
  Scores score_points(std::span<const float> points, int64_t count) const;
  /// What a generator makes: images, or points.
  struct Samples {
    std::vector<uint8_t> images;
    std::vector<float> points;
  };
  Samples generate(Generator& generator, uint64_t seed, uint64_t iteration);
  Scores score(const Samples& made);
  Scores score(Generator& generator, uint64_t seed, uint64_t iteration);
};

void Evaluator::Impl::choose_extractor(const std::string& choice, const DataSource& data, const ExtractorWatch& watch,
                                       const std::string& folder) {
  if (choice == "none") {
    blank.note = "no scores: eval.extractor is \"none\"";
  } else if (choice != "auto") {
    extractor = FeatureExtractor::open(device, choice);
    extractor->expect(shape);
  } else {
    extractor = cached_extractor(device, data, watch, folder);
  }
}

void Evaluator::Impl::look_at_real_images(const Dataset& train) {
  std::vector<uint8_t> images;
  const auto look = [&](const Dataset& data) {
    const std::vector<int32_t> chosen = some_of(data, samples);
    images = images_of(data, chosen);
    return extractor->look(images, static_cast<int64_t>(chosen.size()));
  };
  FeatureExtractor::View view = look(train);
  training = feature_statistics(view.features, view.count, view.width);
  if (blank.split == "test") view = look(real);
  // Inception-v3's scores are taken as the literature has them, and their errors would take long.
  const bool inception = extractor->card().inception;
  reference = Reference(std::move(view), /*parts=*/!inception);
  if (inception) return;
  // A feature extractor of other classes than the data's says itself what the real images are.
  if (const ExtractorCard& card = extractor->card(); !card.unlabeled) {
    const bool own = card.checksum == learnt.checksum();  // whatever they were called then
    real_classes = real.class_counts_among(own ? std::vector<std::string>() : card.class_names, card.classes);
  }
  blank.unreliable = misleading_scores(images);
}

/// Scores are tried on images of known quality: half of the real ones, the same slightly damaged, blurs and noise,
/// all against the other half.
std::vector<std::string> Evaluator::Impl::misleading_scores(std::span<const uint8_t> images) {
  const int64_t half = reference.view.count / 2, bytes = half * shape.size();
  if (half < 2 * kParts) return {"precision", "recall", "density", "coverage"};  // untried, blurs often mislead them
  const Reference others(rows_of(reference.view, {.remainder = 1, .of = 2}), /*parts=*/true);
  std::vector<uint8_t> even, noise(static_cast<size_t>(bytes));
  for (int64_t i = 0; i < half; ++i) {
    const auto begin = images.begin() + 2 * i * shape.size();
    even.insert(even.end(), begin, begin + shape.size());
  }
  HostRandom random(0, RandomStream::kEvaluation, kServerDraws);
  for (uint8_t& value : noise) value = static_cast<uint8_t>(random.below(256));
  const auto score_of = [&](std::span<const uint8_t> made) { return score(extractor->look(made, half), others); };
  return misleading(score_of(even), score_of(averaged(even, half, 3, 1)),
                    {score_of(averaged(even, half, 1, 7)), score_of(noise)});
}

Scores Evaluator::Impl::compare(const FeatureExtractor::View& view, const Statistics& statistics,
                                const Statistics& real_statistics) const {
  Scores s = blank;
  s.fd = frechet_distance(statistics.features, real_statistics.features);
  if (extractor->card().unlabeled) return s;  // its classes are not those of the images
  const int64_t group = extractor->card().inception ? kInceptionGroup : view.count;
  s.score = mean_over_groups(view.count, group, [&](int64_t g, int64_t groups) {
    const auto logits = group_of(view.logits, view.classes, g, groups);
    return inception_score(logits, std::ssize(logits) / view.classes, view.classes);
  });
  s.fd_logits = frechet_distance(statistics.logits, real_statistics.logits);
  s.tvd = total_variation(statistics.classes, real_classes.empty() ? real_statistics.classes : real_classes);
  return s;
}

Scores Evaluator::Impl::overlap_with(const FeatureExtractor::View& view,
                                     const FeatureExtractor::View& real_view) const {
  Scores s = blank;
  s.kid = mean_over_groups(std::min(view.count, real_view.count), kKernelGroup, [&](int64_t g, int64_t groups) {
    const auto x = group_of(real_view.features, view.width, g, groups),
               y = group_of(view.features, view.width, g, groups);
    return kernel_distance(x, std::ssize(x) / view.width, y, std::ssize(y) / view.width, view.width);
  });
  const int64_t neighbors = extractor->card().inception ? kInceptionNeighbors : kNeighbors;
  if (std::min(view.count, real_view.count) <= neighbors) return s;
  const Overlap o = overlap(real_view.features, real_view.count, view.features, view.count, view.width, neighbors);
  s.precision = o.precision, s.recall = o.recall, s.density = o.density, s.coverage = o.coverage;
  return s;
}

Scores Evaluator::Impl::score(const FeatureExtractor::View& view, const Reference& against) const {
  Scores s = extended ? overlap_with(view, against.view) : blank;
  const Statistics all(view);
  const Scores main = compare(view, all, *against.all);
  s.fd = main.fd, s.score = main.score, s.fd_logits = main.fd_logits, s.tvd = main.tvd;
  if (blank.split == "test") s.fd_train = frechet_distance(all.features, training);
  s.samples = view.count, s.real_samples = against.view.count;
  if (view.count < 2 * kParts || against.without.empty()) return s;
  std::vector<Scores> without, overlaps;
  const FeatureExtractor::View some = some_rows(view), some_real = some_rows(against.view);
  for (int64_t g = 0; g < kParts; ++g) {
    const Part others{.remainder = g, .left_out = true};
    const FeatureExtractor::View rest = rows_of(view, others);
    without.push_back(compare(rest, Statistics(rest), against.without[g]));
    if (extended) overlaps.push_back(overlap_with(rows_of(some, others), rows_of(some_real, others)));
  }
  s.find_errors(without);
  s.find_errors(overlaps, static_cast<double>(some.count) / static_cast<double>(view.count));
  s.standard_error.erase("precision");  // one real image far from others can decide it, so that parts tell nothing
  if (const auto error = s.standard_error.find("tvd"); error != s.standard_error.end() && !real_classes.empty())
    error->second = std::hypot(error->second, variation_error(all.classes, real_classes));
  return s;
}

Scores Evaluator::Impl::score_images(std::span<const uint8_t> images, int64_t count) {
  Scores s = score(extractor->look(images, count), reference);
  s.mark_unreliable(blank.unreliable);
  return s;
}

Scores Evaluator::Impl::score_points(std::span<const float> points, int64_t count) const {
  const int64_t width = shape.channels, modes = std::ssize(real.centers()) / width;
  const auto covered = [&](std::span<const float> some) {
    Scores s = blank;
    const ModeCoverage m =
        mode_coverage(some, std::ssize(some) / width, real.centers(), modes, width, real.is_distributed());
    s.modes = m.covered, s.modes_total = m.modes, s.high_quality = m.high_quality;
    return s;
  };
  Scores s = covered(points);
  s.samples = count;
  if (count < 2 * kParts) return s;
  std::vector<Scores> without;
  for (int64_t g = 0; g < kParts; ++g) {
    const Part rest{.remainder = g, .left_out = true};
    std::vector<float> some;
    for (int64_t i = 0; i < count; ++i)
      if (rest.has(i)) some.insert(some.end(), points.begin() + i * width, points.begin() + (i + 1) * width);
    without.push_back(covered(some));
  }
  s.find_errors(without);
  return s;
}

Evaluator::Impl::Samples Evaluator::Impl::generate(Generator& generator, uint64_t seed, uint64_t iteration) {
  const GeneratorSpec& spec = generator.spec();
  check_comparable(real, spec);
  // Random classes, as often as they are in the training data; the samples' noise is drawn apart from them.
  std::vector<int32_t> labels(samples);
  HostRandom random(seed, RandomStream::kEvaluation, kServerDraws, iteration);
  std::vector<int64_t> wanted = learnt.class_counts_among(spec.class_names, spec.classes);
  if (wanted.empty()) wanted.assign(spec.classes, 1);
  const int64_t all = std::accumulate(wanted.begin(), wanted.end(), int64_t{0});
  if (spec.classes > 0)
    for (int32_t& label : labels)
      for (int64_t at = random.below(all); at >= wanted[label]; ++label) at -= wanted[label];

  Samples made;
  if (!real.is_points()) {
    made.images = generator.images(labels, seed, RandomStream::kEvaluation, iteration);
  } else {
    const Tensor x = generator.sample(labels, seed, RandomStream::kEvaluation, iteration);
    made.points = to_host<float>(generator.device(), x.data, x.size_per_replica());
  }
  return made;
}

Scores Evaluator::Impl::score(const Samples& made) {
  return real.is_points() ? score_points(made.points, samples) : score_images(made.images, samples);
}

Scores Evaluator::Impl::score(Generator& generator, uint64_t seed, uint64_t iteration) {
  if (!blank.note.empty() && generator.spec().sample == shape) return blank;
  return score(generate(generator, seed, iteration));
}

void check_scorable(const Settings& settings, const DataSource& data) {
  settings.integer("eval.samples", 2, 1'000'000);
  const Dataset& real = data.test ? *data.test : data.train;
  const bool points = real.is_points();  // whose training data are looked at, too
  if ((real.count() == 1 || (points && data.train.count() == 1)) &&
      (points || settings.text("eval.extractor") != "none"))
    fail(ErrorCode::kData, "expected at least 2 real {} in {} to score against, found 1",
         points ? "points" : "pictures", (real.count() == 1 ? real : data.train).name());
}

Evaluator::Evaluator(std::shared_ptr<Device> device, const Settings& settings, const DataSource& data,
                     const ExtractorWatch& watch, const std::string& fallback_folder)
    : impl_(std::make_unique<Impl>()) {
  check_scorable(settings, data);
  Impl& e = *impl_;
  e.device = std::move(device);
  e.samples = settings.integer("eval.samples");
  e.extended = settings.flag("eval.extended");
  const bool test = data.test.has_value();
  e.real = test ? *data.test : data.train;
  e.blank.split = test ? "test" : "train";
  e.shape = shape_of(e.real);
  e.learnt = data.train;
  if (e.real.count() == 0) {  // they are at sites
    e.blank.note = "no scores: there are no data to score with; give some with --data";
    return;
  }
  if (e.real.is_points()) {
    const auto modes = static_cast<int64_t>(e.real.centers().size()) / e.shape.channels;
    if (modes < 1) e.blank.note = fmt::format("no scores: {} holds points without known centers", e.real.name());
    if (modes > kMaxModes)
      fail(ErrorCode::kData, "expected at most {} modes in {}, found {}", kMaxModes, e.real.name(), modes);
    e.training = feature_statistics(points_of(data.train, some_of(data.train, e.samples)),
                                    std::min(e.samples, data.train.count()), e.shape.channels);
    return;
  }
  e.blank.score_name = e.shape == Shape{28, 28, 1} && data.train.classes() == 10 ? "ms" : "is";
  e.choose_extractor(settings.text("eval.extractor"), data, watch, fallback_folder);
  if (!e.extractor) return;
  e.blank.extractor = e.extractor->card().source;
  e.blank.extractor_hash = e.extractor->hash();
  if (e.extractor->card().inception)
    e.blank.inception = true, e.blank.score_name = "is";
  else
    e.blank.extractor_accuracy = e.extractor->card().accuracy;
  e.look_at_real_images(data.train);
}

Evaluator::~Evaluator() = default;

const FeatureExtractor* Evaluator::extractor() const { return impl_->extractor ? &*impl_->extractor : nullptr; }

Scores Evaluator::evaluate(Generator& generator, uint64_t seed, uint64_t iteration) {
  return impl_->score(generator, seed, iteration);
}

Scores Evaluator::evaluate(Generator& generator, int64_t count,
                           const std::function<GeneratorWeights(int64_t index)>& weights,
                           std::span<const GeneratorMixture> mixtures, uint64_t seed, uint64_t iteration) {
  Impl& e = *impl_;
  std::vector<Impl::Samples> made;
  for (int64_t i = 0; i < count; ++i) {
    generator.set(weights(i));  // even if there are no scores: it may come from another process
    if (e.blank.note.empty()) made.push_back(e.generate(generator, seed, iteration));
  }
  if (!e.blank.note.empty()) return e.blank;
  std::vector<Scores> each;
  for (const GeneratorMixture& mixture : mixtures) {
    const HostRandom random(seed, RandomStream::kEvaluation, kServerDraws, iteration, /*draw=*/1);
    const std::vector<size_t> from = sampled_members(mixture, e.samples, random);
    Impl::Samples mixed;
    for (size_t i = 0; i < from.size(); ++i) {
      const Impl::Samples& source = made[mixture.members[from[i]]];
      append_row(mixed.images, source.images, i, e.shape.size());
      append_row(mixed.points, source.points, i, e.shape.size());
    }
    each.push_back(e.score(mixed));
  }
  return ranked_scores(each, mixtures);
}

bool Evaluator::calibration_momentum() const {
  const Scores& blank = impl_->blank;
  if (impl_->real.is_points()) return blank.note.empty();
  return impl_->extractor && std::ranges::find(blank.unreliable, "fd") == blank.unreliable.end();
}

Evaluator::Rows Evaluator::look(Generator& generator, uint64_t seed, uint64_t iteration) {
  Impl& e = *impl_;
  Impl::Samples made = e.generate(generator, seed, iteration);
  Rows rows = blank();
  rows.values =
      e.real.is_points() ? std::move(made.points) : std::move(e.extractor->look(made.images, e.samples).features);
  return rows;
}

Evaluator::Rows Evaluator::blank() const {
  const Impl& e = *impl_;
  return {e.samples, e.real.is_points() ? e.shape.size() : e.reference.view.width, {}};
}

double Evaluator::distance(const Rows& rows) const {
  if (std::any_of(rows.values.begin(), rows.values.end(), [](float v) { return !std::isfinite(v); })) return NAN;
  return frechet_distance(feature_statistics(rows.values, rows.count, rows.width), impl_->training);
}

Scores Evaluator::evaluate(const Dataset& generated) {
  Impl& e = *impl_;
  check_comparable(e.real, generated);
  if (!e.blank.note.empty()) return e.blank;
  const std::vector<int32_t> chosen = some_of(generated, e.samples);
  const auto count = static_cast<int64_t>(chosen.size());
  if (!generated.is_points()) return e.score_images(images_of(generated, chosen), count);
  return e.score_points(points_of(generated, chosen), count);
}

}  // namespace agon
