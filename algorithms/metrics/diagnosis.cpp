#include "algorithms/metrics/diagnosis.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <ranges>

#include "algorithms/linalg/linalg.h"
#include "engine/text.h"

namespace agon {
namespace {

using linalg::MatrixXd, linalg::VectorXd;
using Indices = std::vector<int32_t>;

constexpr int64_t kGrid = 8;                // side of a thumbnail
constexpr int64_t kPixels = kGrid * kGrid;  // pixels of a thumbnail
constexpr int64_t kMinImages = 32;          // A site with fewer images is not compared with the samples.
constexpr int64_t kMaxImages = 512;         // most real or generated images in a comparison
constexpr int64_t kPerClass = 8;            // samples of each class in the test for collapse
// A class has collapsed if its samples have less than this fraction of the diversity() of its real images.
constexpr double kMinDiversity = 0.4;
// An image resembles a set of images if its distance from the set, as measured by distances(), is below this.
constexpr double kMaxDistance = 2;
// The samples lack variety if the images of every site are farther from them than this.
constexpr double kMaxDistanceOfAllSites = 5;
// SiteReport::distance is a percentage of this distance, and larger ones are cut off.
constexpr double kMaxReportedDistance = 10;
// A site or a cluster is missing from the samples if it gets less than this fraction of its fair share of them.
constexpr double kMinPartOfShare = 1. / 8;
// A site with a smaller fraction of the training images is never reported as missing: too few samples would show
// it.
constexpr double kMinShare = 1. / 16;

/// Returns the first `count` elements of `indices`, or all of them if there are fewer.
Indices first(const Indices& indices, int64_t count) {
  return {indices.begin(), indices.begin() + std::min(count, std::ssize(indices))};
}

/// Groups `indices` by their class in `data`. If `has_classes` is false, all of them are in class 0.
std::map<int32_t, Indices> by_class(const Dataset& data, const Indices& indices, bool has_classes) {
  std::map<int32_t, Indices> classes;
  for (const int32_t i : indices) classes[has_classes ? data.labels()[i] : 0].push_back(i);
  return classes;
}

Indices all_indices(const Dataset& data) {
  const auto all = std::views::iota(0, static_cast<int32_t>(data.count()));
  return {all.begin(), all.end()};
}

/// Returns the value at `offset` in the flattened [C, H, W] `image`, scaled to the range 0 to 255.
double level(const Dataset& data, int32_t image, int64_t offset) {
  offset += image * data.values_per_item();
  return data.is_float() ? 127.5 * (data.floats()[offset] + 1) : data.images()[offset];
}

/// Returns the images at `indices`, averaged down to 8 x 8 pixels and at most 3 colors: [images * kPixels, colors].
MatrixXd thumbnails(const Dataset& data, const Indices& indices) {
  const int64_t H = data.height(), W = data.width(), colors = std::min<int64_t>(data.channels(), 3);
  // Splits [0, size) into `parts` ranges, and returns the begin and end of range i. No range is empty.
  const auto part = [](int64_t i, int64_t parts, int64_t size) {
    return std::pair(i * size / parts, std::max(i * size / parts + 1, (i + 1) * size / parts));
  };
  MatrixXd result(std::ssize(indices) * kPixels, colors);
  for (int64_t row = 0; row < result.rows(); ++row)
    for (int64_t color = 0; color < colors; ++color) {
      const auto [c0, c1] = part(color, colors, data.channels());
      const auto [y0, y1] = part(row % kPixels / kGrid, kGrid, H);
      const auto [x0, x1] = part(row % kGrid, kGrid, W);
      double sum = 0;
      for (int64_t c = c0; c < c1; ++c)
        for (int64_t y = y0; y < y1; ++y)
          for (int64_t x = x0; x < x1; ++x) sum += level(data, indices[row / kPixels], (c * H + y) * W + x);
      result(row, color) = sum / static_cast<double>((c1 - c0) * (y1 - y0) * (x1 - x0));
    }
  return result;
}

/// Measures how varied the images at `indices` are, as the mean RMS difference of all pairs of their thumbnails, in
/// gray levels. A difference in mean color counts only a tenth, so that tinted copies do not count as varied.
double diversity(const Dataset& data, const Indices& indices) {
  const MatrixXd images = thumbnails(data, first(indices, 2 * kPerClass));
  double sum = 0, pairs = 0;
  for (int64_t a = 0; a < images.rows(); a += kPixels)
    for (int64_t b = 0; b < a; b += kPixels, ++pairs) {
      const MatrixXd difference = images.middleRows(a, kPixels) - images.middleRows(b, kPixels);
      sum += std::sqrt((difference.rowwise() - 0.9 * difference.colwise().mean()).array().square().mean());
    }
  return sum / std::max(pairs, 1.0);
}

/// Returns quantile `q` in [0, 1] of `values`, without interpolation.
double quantile(VectorXd values, double q) {
  std::sort(values.begin(), values.end());
  return values[static_cast<int64_t>(q * static_cast<double>(values.size() - 1))];
}

/// Returns how far each image in `queries` is from the distribution of the `reference` images. Both are results of
/// thumbnails(), [images * kPixels, colors]. For each principal component of the reference colors, it fits a Gaussian
/// to the first half of `reference`, and computes the Mahalanobis distance. It divides that by quantile `q` of the
/// distances of the second half, so that 1 is an ordinary distance. An image's result is its maximum over the
/// components.
VectorXd distances(const MatrixXd& queries, const MatrixXd& reference, double q) {
  const MatrixXd centered = reference.rowwise() - reference.colwise().mean();
  const MatrixXd color_axes = linalg::eigh(linalg::matmul_tn(centered, centered)).vectors;
  VectorXd largest = VectorXd::Zero(queries.rows() / kPixels);
  for (int64_t c = 0; c < color_axes.cols(); ++c) {
    const auto project_on_axis = [&](const MatrixXd& images) -> MatrixXd {  // [kPixels, images]
      return linalg::matmul(images, color_axes.col(c)).reshaped(kPixels, images.rows() / kPixels);
    };
    const MatrixXd projected = project_on_axis(reference);
    const MatrixXd first_half = projected.leftCols(projected.cols() / 2);
    const VectorXd mean = first_half.rowwise().mean();
    const MatrixXd deviations = (first_half.colwise() - mean).transpose();
    MatrixXd covariance = linalg::matmul_tn(deviations, deviations) / static_cast<double>(deviations.rows());
    // Tolerate small errors where the reference does not vary, as in a black border.
    const double contrast = std::sqrt((first_half.array() - first_half.mean()).square().mean());
    const double tolerated_noise = 1 + 0.1 * contrast;  // in gray levels
    covariance.diagonal().array() += std::pow(tolerated_noise, 2);
    const MatrixXd precision = linalg::inverse_spd(covariance);
    const auto distance = [&](MatrixXd x) -> VectorXd {
      x.colwise() -= mean;
      return x.cwiseProduct(linalg::matmul(precision, x)).colwise().mean().cwiseSqrt().transpose();
    };
    const double unit = std::max(0.5, quantile(distance(projected.rightCols(projected.cols() / 2)), q));
    largest = largest.cwiseMax(distance(project_on_axis(queries)) / unit);
  }
  return largest;
}

/// Returns `part` as a percentage of `whole`, rounded up. Returns -1 unless `whole` is positive.
int32_t percent(double part, double whole) {
  return whole > 0 ? static_cast<int32_t>(std::ceil(100 * part / whole)) : -1;
}

/// Returns the fraction of the `real` images that the `fake` images do not cover. Like the NDB score (Richardson and
/// Weiss 2018), it clusters the real images with k-means, and counts the fake images in each cluster. A cluster is
/// uncovered if it gets less than kMinPartOfShare of the expected count.
///   fake, real: results of thumbnails()
///   share: the fraction of the fake images that should resemble `real`
double uncovered_fraction(const MatrixXd& fake, const MatrixXd& real, double share) {
  constexpr int kClusters = 8;
  constexpr int kRounds = 20;
  constexpr int kMinExpected = 12;  // If fewer samples are expected in the uncovered clusters, the gap may be chance.
  const auto as_columns = [](const MatrixXd& images) -> MatrixXd {
    return images.transpose().reshaped(kPixels * images.cols(), images.rows() / kPixels);
  };
  // The first half of the real images places the centers, and the second half measures the sizes of the clusters.
  const MatrixXd real_columns = as_columns(real);
  const MatrixXd fit = real_columns.leftCols(real_columns.cols() / 2);
  MatrixXd centers = fit.leftCols(kClusters);
  const auto assign = [&](const MatrixXd& x) {  // one-hot [images, clusters]
    const MatrixXd closeness = linalg::matmul_tn(x, centers).rowwise() - centers.colwise().squaredNorm() / 2;
    MatrixXd members = MatrixXd::Zero(x.cols(), kClusters);
    for (int64_t i = 0; i < x.cols(); ++i) {
      int64_t nearest = 0;
      closeness.row(i).maxCoeff(&nearest);
      members(i, nearest) = 1;
    }
    return members;
  };
  for (int round = 0; round < kRounds; ++round) {
    const MatrixXd members = assign(fit), sums = linalg::matmul(fit, members);
    for (int k = 0; k < kClusters; ++k)
      if (const double size = members.col(k).sum(); size > 0) centers.col(k) = sums.col(k) / size;
  }
  const VectorXd shares = assign(real_columns.rightCols(real_columns.cols() / 2)).colwise().mean();
  const VectorXd counts = assign(as_columns(fake)).colwise().sum();
  double uncovered = 0;
  for (int k = 0; k < kClusters; ++k)
    uncovered += counts[k] < kMinPartOfShare * shares[k] * share * counts.sum() ? shares[k] : 0;
  return uncovered * share * counts.sum() < kMinExpected ? 0 : uncovered;
}

/// Returns the teacher's logits for the images of `data` at `indices`.
auto teacher_logits(Teacher& teacher, const Dataset& data, const Indices& indices) {
  const int64_t C = data.channels(), pixels = data.height() * data.width();
  std::vector<float> images;  // [images, H, W, C] in [-1, 1]
  for (const int32_t i : indices)
    for (int64_t p = 0; p < pixels; ++p)
      for (int64_t c = 0; c < C; ++c) images.push_back(static_cast<float>(level(data, i, c * pixels + p) / 127.5 - 1));
  return teacher.logits(images);
}

/// Returns the median foreground area of the masks that `teacher` gives to `samples`, as a percentage of that of the
/// real masks, and at most 100. Ignores empty masks. Returns -1 if too few real masks have any foreground.
int32_t compare_mask_areas(Teacher& teacher, const Dataset& samples, const Dataset& real, const Indices& indices) {
  constexpr size_t kMinMasks = 16;
  const int64_t pixels = real.height() * real.width(), M = teacher.task().mask_channels;
  std::vector<double> real_areas;
  std::vector<double> sample_areas;
  for (const int32_t i : first(indices, samples.count()))
    real_areas.push_back(
        std::ranges::count_if(std::span(*real.annotations().masks).subspan(i * pixels, pixels),
                              [&](uint8_t value) { return value > 0 && !real.annotations().ignores(value); }));
  std::erase(real_areas, 0);
  if (real_areas.size() < kMinMasks) return -1;
  for (const int32_t i : all_indices(samples)) {
    const std::vector<float> logits = teacher_logits(teacher, samples, {i}).masks;
    double area = 0;  // A pixel is foreground if any of its M logits is positive.
    for (auto row = logits.begin(); row != logits.end(); row += M) area += *std::max_element(row, row + M) > 0;
    if (area > 0) sample_areas.push_back(area);
  }
  const auto median = [](const std::vector<double>& areas) {
    return quantile(VectorXd::Map(areas.data(), areas.size()), 0.5);
  };
  return sample_areas.empty() ? 0 : std::min(100, percent(median(sample_areas), median(real_areas)));
}

/// Describes what is missing from the samples: some kinds of real images, or foreground in their masks. Weights each
/// site's report by its share of the data. Returns "" if nothing is missing.
std::string missing_content(const std::vector<DiagnosedSite>& sites) {
  constexpr double kMaxUncovered = 10, kMinMaskArea = 50;  // percent
  double uncovered = 0, area = 0, with_masks = 0;
  for (const auto& [name, share, counts, report] : sites) {
    uncovered += share * std::max(0, report.uncovered);
    if (report.mask_area >= 0) {
      area += share * report.mask_area;
      with_masks += share;
    }
  }
  std::vector<std::string> lacks;
  if (uncovered > kMaxUncovered)
    lacks.push_back(
        fmt::format("{:.0f}% of the real images are of kinds, by color and layout, that hardly any sample has (as "
                    "classes, they would get their share)",
                    uncovered));
  if (area < kMinMaskArea * with_masks)
    lacks.push_back(
        fmt::format("the foreground in the samples' masks has only {:.0f}% of its real area", area / with_masks));
  return format_list(lacks);
}

/// Returns the teacher's recall in percent, averaged over the classes of the real images at `indices`. Tests about
/// `count` images, equally many of each class.
int32_t teacher_class_recall(Teacher& teacher, const Dataset& real, const Indices& indices, int64_t count) {
  const int64_t logits_per_image = teacher.task().classes;
  const std::map<int32_t, Indices> classes = by_class(real, indices, /*has_classes=*/true);
  double recall_sum = 0;
  for (const auto& [label, members] : classes) {
    const Indices tested = first(members, 1 + count / std::ssize(classes));  // at least one
    const std::vector<float> logits = teacher_logits(teacher, real, tested).classes;
    for (auto row = logits.begin(); row != logits.end(); row += logits_per_image) {
      const auto predicted = std::max_element(row, row + logits_per_image) - row;
      recall_sum += (predicted == label) / static_cast<double>(tested.size());
    }
  }
  return percent(recall_sum, static_cast<double>(classes.size()));
}

/// Tests the teacher's masks on at most `count` of the real images at `indices`, and sets report.foreground_recall and
/// report.background_recall.
void measure_mask_recalls(Teacher& teacher, const Dataset& real, Indices indices, int64_t count, SiteReport& report) {
  const int64_t pixels = real.height() * real.width(), logits_per_pixel = teacher.task().mask_channels;
  const auto mask = [&](int32_t i) { return std::span(*real.annotations().masks).subspan(i * pixels, pixels); };
  // Prefer masks with more than one value, because they test both foreground and background.
  std::ranges::stable_partition(indices,
                                [&](int32_t i) { return std::ranges::min(mask(i)) < std::ranges::max(mask(i)); });
  indices = first(indices, count);
  const std::vector<float> logits = teacher_logits(teacher, real, indices).masks;
  struct PixelCounts {
    double correct = 0, total = 0;
  };
  PixelCounts foreground, background;
  for (auto row = logits.begin(); const int32_t i : indices)
    for (const uint8_t value : mask(i)) {
      const bool predicts_foreground = *std::max_element(row, row + logits_per_pixel) > 0;
      row += logits_per_pixel;
      if (real.annotations().ignores(value)) continue;
      const bool is_foreground = value > 0;
      PixelCounts& counts = is_foreground ? foreground : background;
      counts.total += 1;
      counts.correct += predicts_foreground == is_foreground;
    }
  report.background_recall = percent(background.correct, background.total);
  report.foreground_recall = percent(foreground.correct, foreground.total);
}

/// Returns the class whose `samples` vary least compared with its real images at `indices`, if that ratio is below
/// kMinDiversity. Returns -1 if no class has collapsed.
int32_t find_collapsed_class(const Dataset& samples, const Dataset& real, const Indices& indices) {
  const bool has_classes = samples.classes() > 0;
  std::map<int32_t, Indices> real_classes = by_class(real, indices, has_classes);
  int32_t collapsed = -1;
  double lowest_ratio = kMinDiversity;
  for (const auto& [y, generated] : by_class(samples, all_indices(samples), has_classes)) {
    const double expected = diversity(real, real_classes[y]);
    const double found = diversity(samples, generated);
    if (std::ssize(generated) < kPerClass || expected < 1) continue;  // too few samples, or identical real images
    if (found >= lowest_ratio * expected) continue;
    lowest_ratio = found / expected;
    collapsed = y;
  }
  return collapsed;
}

/// Compares the thumbnails of `samples` with those of a site's real images at `indices`, and sets report.near_samples,
/// report.distance and report.uncovered. `share` is the site's fraction of all training images.
void compare_thumbnails(const Dataset& samples, const Dataset& real, const Indices& indices, double share,
                        SiteReport& report) {
  const MatrixXd fake = thumbnails(samples, all_indices(samples));
  const MatrixXd site_images = thumbnails(real, first(indices, kMaxImages));
  const double near_samples = (distances(fake, site_images, 0.5).array() < kMaxDistance).cast<double>().sum();
  report.near_samples = percent(near_samples, static_cast<double>(samples.count()));
  // A small site may look like only a few of the samples, so its distance is relative to the most unusual ones.
  const double unusual_quantile = 1 - kMinPartOfShare * share;
  const double median_distance = quantile(distances(site_images, fake, unusual_quantile), 0.5);
  report.distance = percent(std::min(kMaxReportedDistance, median_distance), kMaxReportedDistance);
  report.uncovered = percent(uncovered_fraction(fake, site_images, share), 1);
}

/// Returns the first class that one of the `sites` credibly reports as collapsed, or -1. A report is credible if the
/// site has at least half as many images of that class as any other site: a few images may be unusually varied, and so
/// make the samples look collapsed.
int32_t credibly_collapsed_class(const std::vector<DiagnosedSite>& sites, const GeneratorSpec& spec) {
  for (const DiagnosedSite& site : sites) {
    const int32_t y = site.report.collapsed_class;
    const bool is_valid_class = y >= 0 && y < std::max<int64_t>(1, spec.classes);  // Unlabeled samples are class 0.
    const auto held = [&](const DiagnosedSite& by) { return spec.classes > 0 ? by.class_counts[y] : by.share; };
    if (is_valid_class && 2 * held(site) >= held(std::ranges::max(sites, {}, held))) return y;
  }
  return -1;
}

/// Generates one 8-bit image for each of `labels`, and returns the images as a dataset.
Dataset draw(Generator& generator, const std::vector<int32_t>& labels, uint64_t seed) {
  constexpr size_t kChunk = 16;  // A site's memory is limited.
  const auto [H, W, C] = generator.spec().sample;
  const auto planes = std::make_shared<std::vector<uint8_t>>();
  for (size_t i = 0; i < labels.size(); i += kChunk) {
    const auto part = std::span(labels).subspan(i, std::min(kChunk, labels.size() - i));
    const std::vector<uint8_t> images =
        generator.images({part.begin(), part.end()}, seed, RandomStream::kEvaluation, i);
    // Convert from [images, H, W, C] to [images, C, H, W].
    for (int64_t image = 0; image < std::ssize(part); ++image)
      for (int64_t c = 0; c < C; ++c)
        for (int64_t p = 0; p < H * W; ++p) planes->push_back(images[(image * H * W + p) * C + c]);
  }
  return Dataset({.name = "samples",
                  .count = std::ssize(labels),
                  .channels = C,
                  .height = H,
                  .width = W,
                  .images = planes->data(),
                  .labels = generator.spec().classes > 0 ? labels : Indices(),
                  .storage = planes});
}

}  // namespace

DiagnosticSamples diagnostic_samples(Generator& generator) {
  const GeneratorSpec& spec = generator.spec();
  constexpr int64_t kValueBudget = 1 << 23;  // Draw fewer samples if they are large, to limit the memory.
  const int64_t count = std::clamp<int64_t>(kValueBudget / spec.sample.size(), kMaxImages / 4, kMaxImages);
  const Dataset typical = draw(generator, spec.typical_labels(count), 0);
  // Draw extra samples of each class, so that rare classes are tested for collapse too. Classes that agon has derived
  // from masks matter only if they are common, so they need no extra samples.
  if (spec.classes < 2 || spec.has_foreground_classes()) return {typical, typical};
  Indices labels;
  for (int32_t y = 0; y < std::min(spec.classes, count / 4); ++y) labels.insert(labels.end(), kPerClass, y);
  return {typical, draw(generator, labels, 1)};
}

SiteReport inspect_site(const DiagnosticSamples& samples, Teacher* teacher, const Dataset& real, Indices indices,
                        double share, bool compares_looks) {
  if (indices.empty()) indices = all_indices(real);
  HostRandom(0, RandomStream::kEvaluation).shuffle(indices);
  SiteReport report;
  report.collapsed_class = find_collapsed_class(samples.by_class, real, indices);
  const bool predicts_classes = teacher && teacher->task().classes > 0;
  const bool tests_masks = teacher && teacher->task().mask_channels > 0 && real.annotations().masks;
  if (compares_looks && std::ssize(indices) >= kMinImages) {
    compare_thumbnails(samples.typical, real, indices, share, report);
    if (tests_masks) report.mask_area = compare_mask_areas(*teacher, samples.typical, real, indices);
  }
  // All sites together test the teacher on about half as many images as there are samples, which bounds the time.
  const auto sample_count = static_cast<double>(samples.typical.count());
  const int64_t class_tests = std::max<int64_t>(kMinImages, std::llround(sample_count * share / 2));
  const int64_t mask_tests = class_tests / 2;  // Fewer images suffice, because each of their pixels is a test.
  if (predicts_classes) report.class_recall = teacher_class_recall(*teacher, real, indices, class_tests);
  if (tests_masks) measure_mask_recalls(*teacher, real, indices, mask_tests, report);
  return report;
}

Diagnosis diagnose_generator(const std::vector<DiagnosedSite>& sites, const GeneratorSpec& spec) {
  constexpr const char* kRetry = "try another --seed or lower learning rates";
  if (const int32_t y = credibly_collapsed_class(sites, spec); y >= 0) {
    const std::string name = y < std::ssize(spec.class_names) ? spec.class_names[y] : std::to_string(y);
    const std::string symptom = spec.classes < 2 ? "its samples are nearly the same; "
                                                 : "its samples of the class \"" + name +
                                                       "\" are nearly the same; add images if it is rare, or ";
    return {Diagnosis::kCollapsed, "the generator has collapsed: " + symptom + kRetry};
  }
  const auto distance_of = [](const SiteReport& report) { return report.distance / (100 / kMaxReportedDistance); };
  double closest = kMaxReportedDistance;  // the least distance of a site from the samples
  for (const DiagnosedSite& site : sites)
    if (site.report.distance >= 0) closest = std::min(closest, distance_of(site.report));
  double near = 0;                   // fraction of the samples that resemble a site's images
  double compared = 0;               // fraction of the real images whose sites were compared with the samples
  std::vector<std::string> missing;  // sites whose look the samples lack
  for (const DiagnosedSite& site : sites) {
    const SiteReport& report = site.report;
    if (report.near_samples < 0) continue;  // not measured
    near += report.near_samples / 100.;
    compared += site.share;
    const bool has_too_few_samples = report.near_samples / 100. < kMinPartOfShare * site.share;
    const bool is_far_from_samples = distance_of(report) > kMaxDistance * std::max(1., closest);
    if (site.share >= kMinShare && (has_too_few_samples || is_far_from_samples)) missing.push_back(site.name);
  }
  if (near < compared / 4)
    return {Diagnosis::kPoorFit, fmt::format("the samples are far from the data: only {:.0f}% resemble real images in "
                                             "color and layout; train longer, or {}",
                                             100 * near, kRetry)};
  if (compared > 0 && closest > kMaxDistanceOfAllSites)
    return {Diagnosis::kPoorFit,
            fmt::format("the samples lack most of the data's variety; train longer, or {}", kRetry)};
  if (const std::string lacks = missing_content(sites); missing.empty() && !lacks.empty())
    return {Diagnosis::kPoorFit,
            "the samples lack part of the data: " + lacks + "; compare them with agon data preview, and train longer"};
  if (missing.empty()) return {};
  return {Diagnosis::kPoorFit,
          fmt::format(
              "the samples lack the look of the images of site {}; check that all sites prepare their images alike, or "
              "train longer",
              format_list(missing))};
}

std::string diagnose_teacher(const std::vector<DiagnosedSite>& sites) {
  // The best recalls of mask pixels at any site, in percent; -1 if no site has such pixels.
  int32_t foreground = -1;
  int32_t background = -1;
  // The teacher is tested on each pair of a site and one of its classes.
  double tested = 0;    // number of such pairs
  double recall = 0;    // sum of the teacher's recalls
  double constant = 0;  // the same sum for the best baseline that always predicts one class
  std::map<size_t, double> sites_with_class;
  for (const auto& [name, share, counts, report] : sites) {
    foreground = std::max(foreground, report.foreground_recall);
    background = std::max(background, report.background_recall);
    for (size_t y = 0; y < counts.size() && report.class_recall >= 0; ++y) {
      if (counts[y] == 0) continue;
      recall += report.class_recall / 100.;
      ++tested;
      ++sites_with_class[y];
      constant = std::max(constant, sites_with_class[y]);
    }
  }
  constexpr const char* kAdvice = "raise teacher.steps, or pass --no-teacher to agon sample";
  // The teacher must close at least a tenth of the gap between the baseline and a perfect score.
  if (constant < tested && recall < constant + 0.1 * (tested - constant))
    return fmt::format(
        "the teacher is hardly better than guessing: it has a balanced accuracy of {:.0f}%, "
        "and guessing {:.0f}%; check the labels, {}",
        100 * recall / tested, 100 * constant / tested, kAdvice);
  if ((foreground < 0) != (background < 0))
    return fmt::format(
        "all masks are {}, so the teacher has nothing to learn; check them with agon data preview, or pass --masks "
        "none",
        foreground < 0 ? "empty" : "full");
  constexpr int32_t kUselessRecall = 5;  // percent
  if (foreground < 0 || std::min(foreground, background) > kUselessRecall) return "";
  return fmt::format("the teacher marks almost {} as foreground in its own training images; check the masks, {}",
                     foreground < background ? "nothing" : "everything", kAdvice);
}

}  // namespace agon
