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

constexpr int64_t kGrid = 8, kPixels = kGrid * kGrid, kMinImages = 32, kMaxImages = 512, kPerClass = 8;
constexpr double kMinDiversity = 0.4, kMaxDistance = 2, kMaxDistanceOfAllSites = 5;
constexpr double kMinPartOfShare = 1. / 8;  // of a site's share of the samples, which must have its look
constexpr double kMinShare = 1. / 16;       // Smaller sites would have too few such samples.

/// Returns the first `count` of `all`, or all if they are fewer.
Indices first(const Indices& all, int64_t count) {
  return {all.begin(), all.begin() + std::min(count, std::ssize(all))};
}

/// Returns `indices` by their class in `data`, or all under 0 unless `has_classes`.
std::map<int32_t, Indices> by_class(const Dataset& data, const Indices& indices, bool has_classes) {
  std::map<int32_t, Indices> classes;
  for (const int32_t i : indices) classes[has_classes ? data.labels()[i] : 0].push_back(i);
  return classes;
}

Indices all_indices(const Dataset& data) {
  const auto all = std::views::iota(0, static_cast<int32_t>(data.count()));
  return {all.begin(), all.end()};
}

/// Returns a value of an image in gray levels, 0 to 255.  offset: within [C, H, W]
double level(const Dataset& data, int32_t image, int64_t offset) {
  offset += image * data.values_per_item();
  return data.is_float() ? 127.5 * (data.floats()[offset] + 1) : data.images()[offset];
}

/// Returns the images at `indices`, averaged down to 8 x 8 pixels and at most 3 colors: [images * kPixels, colors].
MatrixXd thumbnails(const Dataset& data, const Indices& indices) {
  const int64_t H = data.height(), W = data.width(), colors = std::min<int64_t>(data.channels(), 3);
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

/// Returns the mean RMS difference between two of the images, in gray levels. Mean colors count a tenth.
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

double quantile(VectorXd values, double q) {
  std::sort(values.begin(), values.end());
  return values[static_cast<int64_t>(q * static_cast<double>(values.size() - 1))];
}

/// Returns the Mahalanobis distance of each of `queries` from the first half of `reference`, in the principal color in
/// which it is largest. The unit is quantile `q` of the distances of the second half. Both are thumbnails().
VectorXd distances(const MatrixXd& queries, const MatrixXd& reference, double q) {
  const MatrixXd centered = reference.rowwise() - reference.colwise().mean();
  const MatrixXd colors = linalg::eigh(linalg::matmul_tn(centered, centered)).vectors;
  VectorXd largest = VectorXd::Zero(queries.rows() / kPixels);
  for (int64_t c = 0; c < colors.cols(); ++c) {
    const auto in_color = [&](const MatrixXd& images) -> MatrixXd {  // [kPixels, images]
      return linalg::matmul(images, colors.col(c)).reshaped(kPixels, images.rows() / kPixels);
    };
    const MatrixXd own = in_color(reference), fit = own.leftCols(own.cols() / 2);
    const VectorXd mean = fit.rowwise().mean();
    const MatrixXd rows = (fit.colwise() - mean).transpose();
    MatrixXd covariance = linalg::matmul_tn(rows, rows) / static_cast<double>(rows.rows());
    // Tolerates small errors where the reference does not vary, as in a black border.
    covariance.diagonal().array() += std::pow(1 + 0.1 * std::sqrt((fit.array() - fit.mean()).square().mean()), 2);
    const MatrixXd precision = linalg::inverse_spd(covariance);
    const auto distance = [&](MatrixXd x) -> VectorXd {
      x.colwise() -= mean;
      return x.cwiseProduct(linalg::matmul(precision, x)).colwise().mean().cwiseSqrt().transpose();
    };
    const double unit = std::max(0.5, quantile(distance(own.rightCols(own.cols() / 2)), q));
    largest = largest.cwiseMax(distance(in_color(queries)) / unit);
  }
  return largest;
}

/// Returns `part` of `whole` in percent, rounded up, or -1 of nothing.
int32_t percent(double part, double whole) {
  return whole > 0 ? static_cast<int32_t>(std::ceil(100 * part / whole)) : -1;
}

/// Returns the fraction of the `real` images whose k-means cluster has under kMinPartOfShare of its due among the
/// `fake` ones, as NDB counts bins (Richardson and Weiss 2018). Both are thumbnails(), and `share` of the samples
/// should be like `real`.
double uncovered_fraction(const MatrixXd& fake, const MatrixXd& real, double share) {
  constexpr int kClusters = 8, kRounds = 20, kMinDue = 12;
  const auto as_columns = [](const MatrixXd& images) -> MatrixXd {
    return images.transpose().reshaped(kPixels * images.cols(), images.rows() / kPixels);
  };
  // The shares are those of images that did not place the centers.
  const MatrixXd all = as_columns(real), fit = all.leftCols(all.cols() / 2);
  MatrixXd centers = fit.leftCols(kClusters);
  const auto assign = [&](const MatrixXd& x) {  // one-hot [images, clusters]
    const MatrixXd closeness = linalg::matmul_tn(x, centers).rowwise() - centers.colwise().squaredNorm() / 2;
    MatrixXd members = MatrixXd::Zero(x.cols(), kClusters);
    for (int64_t i = 0, k; i < x.cols(); ++i) closeness.row(i).maxCoeff(&k), members(i, k) = 1;
    return members;
  };
  for (int round = 0; round < kRounds; ++round) {
    const MatrixXd members = assign(fit), sums = linalg::matmul(fit, members);
    for (int k = 0; k < kClusters; ++k)
      if (const double size = members.col(k).sum(); size > 0) centers.col(k) = sums.col(k) / size;
  }
  const VectorXd shares = assign(all.rightCols(all.cols() / 2)).colwise().mean(),
                 counts = assign(as_columns(fake)).colwise().sum();
  double uncovered = 0;
  for (int k = 0; k < kClusters; ++k)
    uncovered += counts[k] < kMinPartOfShare * shares[k] * share * counts.sum() ? shares[k] : 0;
  return uncovered * share * counts.sum() < kMinDue ? 0 : uncovered;
}

/// Returns the teacher's logits for the images of `data` at `indices`.
auto teacher_logits(Teacher& teacher, const Dataset& data, const Indices& indices) {
  const int64_t C = data.channels(), pixels = data.height() * data.width();
  std::vector<float> images;
  for (const int32_t i : indices)
    for (int64_t v = 0; v < pixels * C; ++v)
      images.push_back(static_cast<float>(level(data, i, v % C * pixels + v / C) / 127.5 - 1));
  return teacher.logits(images);
}

/// Returns SiteReport::mask_area, or -1 if too few images should have foreground.
int32_t compare_mask_areas(Teacher& teacher, const Dataset& samples, const Dataset& real, const Indices& indices) {
  constexpr size_t kMinMasks = 16;
  const int64_t pixels = real.height() * real.width(), M = teacher.task().mask_channels;
  std::vector<double> own, drawn;
  for (const int32_t i : first(indices, samples.count()))
    own.push_back(
        std::ranges::count_if(std::span(*real.annotations().masks).subspan(i * pixels, pixels),
                              [&](uint8_t value) { return value > 0 && !real.annotations().ignores(value); }));
  std::erase(own, 0);
  if (own.size() < kMinMasks) return -1;
  for (const int32_t i : all_indices(samples)) {
    const std::vector<float> logits = teacher_logits(teacher, samples, {i}).masks;
    double area = 0;
    for (auto row = logits.begin(); row != logits.end(); row += M) area += *std::max_element(row, row + M) > 0;
    if (area > 0) drawn.push_back(area);
  }
  const auto median = [](const std::vector<double>& areas) {
    return quantile(VectorXd::Map(areas.data(), areas.size()), 0.5);
  };
  return drawn.empty() ? 0 : std::min(100, percent(median(drawn), median(own)));
}

/// Returns what the samples lack although they resemble the data, or "".
std::string missing_content(const std::vector<DiagnosedSite>& sites) {
  constexpr double kMaxUncovered = 10, kMinMaskArea = 50;  // percent
  double uncovered = 0, area = 0, with_masks = 0;
  for (const auto& [name, share, counts, report] : sites) {
    uncovered += share * std::max(0, report.uncovered);
    if (report.mask_area >= 0) area += share * report.mask_area, with_masks += share;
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

/// Measures the teacher's recalls on about `count` images.
void test_teacher(Teacher& teacher, const Dataset& real, Indices indices, int64_t count, SiteReport& report) {
  const SupervisedTask& task = teacher.task();
  const int64_t pixels = real.height() * real.width(), M = task.mask_channels;
  if (task.classes > 0) {
    const std::map<int32_t, Indices> classes = by_class(real, indices, /*has_classes=*/true);
    double sum = 0;
    for (const auto& [label, all] : classes) {
      const Indices own = first(all, 1 + count / std::ssize(classes));
      const std::vector<float> logits = teacher_logits(teacher, real, own).classes;
      for (auto row = logits.begin(); row != logits.end(); row += task.classes)
        sum += (std::max_element(row, row + task.classes) - row == label) / static_cast<double>(own.size());
    }
    report.class_recall = percent(sum, static_cast<double>(classes.size()));
  }
  if (M == 0) return;
  const auto mask = [&](int32_t i) { return std::span(*real.annotations().masks).subspan(i * pixels, pixels); };
  std::ranges::stable_partition(indices,
                                [&](int32_t i) { return std::ranges::min(mask(i)) < std::ranges::max(mask(i)); });
  indices = first(indices, count / 2);  // Masks that have a boundary come first.
  const std::vector<float> logits = teacher_logits(teacher, real, indices).masks;
  double right[2] = {}, total[2] = {};  // pixels of the background and the foreground
  for (auto row = logits.begin(); const int32_t i : indices)
    for (const uint8_t value : mask(i)) {
      const bool counts = !real.annotations().ignores(value);
      total[value > 0] += counts;
      right[value > 0] += counts && (*std::max_element(row, row + M) > 0) == (value > 0);
      row += M;
    }
  report.background_recall = percent(right[0], total[0]);
  report.foreground_recall = percent(right[1], total[1]);
}

Dataset draw(Generator& generator, const std::vector<int32_t>& labels, uint64_t seed) {
  constexpr size_t kChunk = 16;  // A site's memory is limited.
  const auto [H, W, C] = generator.spec().sample;
  const auto planes = std::make_shared<std::vector<uint8_t>>();
  for (size_t i = 0; i < labels.size(); i += kChunk) {
    const auto part = std::span(labels).subspan(i, std::min(kChunk, labels.size() - i));
    const std::vector<uint8_t> images =
        generator.images({part.begin(), part.end()}, seed, RandomStream::kEvaluation, i);
    for (int64_t plane = 0; plane < std::ssize(part) * C; ++plane)
      for (int64_t p = 0; p < H * W; ++p) planes->push_back(images[(plane / C * H * W + p) * C + plane % C]);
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
  const int64_t count = std::clamp<int64_t>((1 << 23) / spec.sample.size(), kMaxImages / 4, kMaxImages);
  const Dataset typical = draw(generator, spec.typical_labels(count), 0);
  // A class that agon has derived from masks matters only if it is common.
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
  const bool has_classes = samples.by_class.classes() > 0;
  std::map<int32_t, Indices> real_classes = by_class(real, indices, has_classes);
  for (double lowest = kMinDiversity;
       const auto& [y, own] : by_class(samples.by_class, all_indices(samples.by_class), has_classes)) {
    const double expected = diversity(real, real_classes[y]), found = diversity(samples.by_class, own);
    if (std::ssize(own) < kPerClass || expected < 1 || found >= lowest * expected) continue;
    lowest = found / expected;
    report.collapsed_class = y;
  }
  const auto count = static_cast<double>(samples.typical.count());
  if (compares_looks && std::ssize(indices) >= kMinImages) {
    const MatrixXd fake = thumbnails(samples.typical, all_indices(samples.typical));
    const MatrixXd own = thumbnails(real, first(indices, kMaxImages));
    report.near_samples = percent((distances(fake, own, 0.5).array() < kMaxDistance).cast<double>().sum(), count);
    report.distance = percent(std::min(10., quantile(distances(own, fake, 1 - kMinPartOfShare * share), 0.5)), 10);
    report.uncovered = percent(uncovered_fraction(fake, own, share), 1);
    if (teacher && teacher->task().mask_channels > 0)
      report.mask_area = compare_mask_areas(*teacher, samples.typical, real, indices);
  }
  if (teacher)
    test_teacher(*teacher, real, indices, std::max<int64_t>(kMinImages, std::llround(count * share / 2)), report);
  return report;
}

Diagnosis diagnose_generator(const std::vector<DiagnosedSite>& sites, const GeneratorSpec& spec) {
  constexpr const char* kRetry = "try another --seed or lower learning rates";
  double near = 0, compared = 0;  // fractions of the samples, and of the real images
  double closest = 10;            // the least distance of a site from the samples
  for (const DiagnosedSite& site : sites)
    if (site.report.distance >= 0) closest = std::min(closest, site.report.distance / 10.);
  std::vector<std::string> missing;
  for (const DiagnosedSite& site : sites) {
    const SiteReport& report = site.report;
    // A site with few images of a class does not speak for it: they may be more varied than the others.
    const int32_t y = report.collapsed_class;
    const auto held = [&](const DiagnosedSite& by) { return spec.classes > 0 ? by.class_counts[y] : by.share; };
    if (y >= 0 && y < std::max<int64_t>(1, spec.classes) && 2 * held(site) >= held(std::ranges::max(sites, {}, held))) {
      const std::string name = y < std::ssize(spec.class_names) ? spec.class_names[y] : std::to_string(y);
      return {Diagnosis::kCollapsed,
              "the generator has collapsed: " +
                  (spec.classes < 2 ? "its samples are nearly the same; "
                                    : "its samples of the class \"" + name +
                                          "\" are nearly the same; add images if it is rare, or ") +
                  kRetry};
    }
    if (report.near_samples < 0) continue;
    near += report.near_samples / 100.;
    compared += site.share;
    if (site.share >= kMinShare && (report.near_samples / 100. < kMinPartOfShare * site.share ||
                                    report.distance / 10. > kMaxDistance * std::max(1., closest)))
      missing.push_back(site.name);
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
  int32_t foreground = -1, background = -1;
  double recall = 0, tested = 0, constant = 0;  // sums over the classes of all sites
  std::map<size_t, double> sites_with_class;
  for (const auto& [name, share, counts, report] : sites) {
    foreground = std::max(foreground, report.foreground_recall);
    background = std::max(background, report.background_recall);
    for (size_t y = 0; y < counts.size() && report.class_recall >= 0; ++y) {
      if (counts[y] == 0) continue;
      recall += report.class_recall / 100.;
      ++tested;
      constant = std::max(constant, ++sites_with_class[y]);  // of a teacher that always names one class
    }
  }
  constexpr const char* kAdvice = "raise teacher.steps, or pass --no-teacher to agon sample";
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
  if (foreground < 0 || std::min(foreground, background) > 5) return "";
  return fmt::format("the teacher marks almost {} as foreground in its own training images; check the masks, {}",
                     foreground < background ? "nothing" : "everything", kAdvice);
}

}  // namespace agon
