#include "tools/audit/copy_search.h"

#include <algorithm>
#include <array>
#include <bitset>
#include <cmath>
#include <numbers>

#include "algorithms/linalg/linalg.h"

namespace agon {
namespace copy_search {
namespace {

// Images are aligned as planes: gray, smoothed copies of kSide x kSide pixels. A thumbnail is a plane at half the size,
// and a patch is the center of a thumbnail, which shifts and crops keep. A view is one affine transform of a query.
constexpr int kSide = 32;
constexpr int kArea = kSide * kSide;
constexpr float kCenter = (kSide - 1) / 2.f;
constexpr int kThumb = kSide / 2;
constexpr int kThumbArea = kThumb * kThumb;
constexpr int kPatch = 12;
constexpr int kPatchArea = kPatch * kPatch;
constexpr double kBlur = 1;          // standard deviation, in pixels of the plane or the image, whichever are larger
constexpr int kFeatures = 40;        // principal components of a patch
constexpr int kBasis = 7;            // basis vectors of an image's tangent space; see tangent_spaces()
constexpr int64_t kCellSize = 128;   // mean number of training images in a cell (a k-means cluster)
constexpr size_t kProbes = 8;        // cells that are searched for each view
constexpr int64_t kShortlist = 128;  // pairs of a view and an image that are ranked by tangent distance
constexpr int64_t kAligned = 8;      // training images that are aligned with each query
constexpr size_t kRealigned = 3;     // the best of these, which are aligned a second time
constexpr size_t kRunnersUp = 4;     // the next best matches, whose mean distance is the denominator of Match::ratio
// Bounds that denominator from below, so that duplicates among the training images do not hide a copy.
constexpr float kMinUsualDistance = 0.03f;

/// Maps coordinates in [-kCenter, kCenter] from one plane to another.
struct Affine {
  float xx = 1, xy = 0, x0 = 0, yx = 0, yy = 1, y0 = 0;

  float x(float u, float v) const { return xx * u + xy * v + x0; }
  float y(float u, float v) const { return yx * u + yy * v + y0; }
  /// Returns the map that applies `first`, and then this one.
  Affine after(const Affine& first) const {
    return {xx * first.xx + xy * first.yx, xx * first.xy + xy * first.yy, x(first.x0, first.y0),
            yx * first.xx + yy * first.yx, yx * first.xy + yy * first.yy, y(first.x0, first.y0)};
  }
  float determinant() const { return xx * yy - xy * yx; }
  Affine inverse() const {
    const float d = determinant();
    return {yy / d, -xy / d, (xy * y0 - yy * x0) / d, -yx / d, xx / d, (yx * x0 - xx * y0) / d};
  }
};

/// Returns the views for images shaped like `like`: a grid of zooms, shifts, rotations and mirrorings, each of which
/// maps a query to a training image. Alignment later finds the transforms between the points of this grid.
std::vector<Affine> views_of(const Dataset& like) {
  std::vector<Affine> views;
  constexpr float kShift = 0.05f * kSide;  // pixels between neighboring shifts
  for (const auto& [zoom, shifts] : {std::pair{1.f, 2}, {0.9f, 1}, {0.8f, 2}})
    for (int y = -shifts; y <= shifts; ++y)
      for (int x = -shifts; x <= shifts; ++x)
        views.push_back({.xx = zoom, .x0 = kShift * x, .yy = zoom, .y0 = kShift * y});
  // Small rotations. Planes are square, so the rotations are corrected for the images' aspect ratio.
  const float aspect = std::clamp(static_cast<float>(like.width()) / like.height(), 0.25f, 4.f);
  for (const float degrees : {-12.f, -6.f, 6.f, 12.f}) {
    const float angle = degrees * std::numbers::pi_v<float> / 180;
    const float cosine = std::cos(angle);
    const float sine = std::sin(angle);
    views.push_back({.xx = cosine, .xy = -sine / aspect, .yx = sine * aspect, .yy = cosine});
  }
  views.insert(views.end(), {{0, -1, 0, 1, 0, 0}, {-1, 0, 0, 0, -1, 0}, {0, 1, 0, -1, 0, 0}});  // quarter turns
  const Affine mirror{.xx = -1};
  const size_t unmirrored = views.size();
  for (size_t i = 0; i < unmirrored; ++i) views.push_back(views[i].after(mirror));
  return views;
}

/// Reduces images to planes: gray, smoothed, of 32 x 32 pixels, and stretched to the range from 0 to 255.
class PlaneMaker {
 public:
  explicit PlaneMaker(const Dataset& like)
      : like_(like), rows_(gaussian_taps(like.height())), columns_(gaussian_taps(like.width())) {}

  /// Appends the plane of `image` [C, H, W] to `planes`.
  void append(const uint8_t* image, std::vector<uint8_t>& planes) const {
    const int64_t area = like_.height() * like_.width();
    std::vector<float> gray(area);
    float* const sum = gray.data();
    for (int64_t c = 0; c < like_.channels(); ++c)
      for (int64_t p = 0; p < area; ++p) sum[p] += *image++;
    const std::vector<float> plane = filter(filter(gray, like_.height(), columns_), kSide, rows_);
    const auto [low, high] = std::ranges::minmax(plane);
    const float scale = high - low > 0.01f ? 255 / (high - low) : 0;
    for (const float value : plane) planes.push_back(static_cast<uint8_t>((value - low) * scale + 0.5f));
  }

 private:
  /// Holds the filter weights of one output pixel, for the consecutive input pixels from index `first` on.
  struct Taps {
    int64_t first;
    std::vector<float> weights;
  };

  /// Returns the normalized Gaussian filter of each of the kSide pixels to which a line of `size` pixels is resampled.
  static std::vector<Taps> gaussian_taps(int64_t size) {
    const double step = static_cast<double>(size) / kSide, sigma = kBlur * std::max(1., step);
    std::vector<Taps> taps_by_pixel;
    for (int i = 0; i < kSide; ++i) {
      const double center = (i + 0.5) * step - 0.5;
      Taps& taps =
          taps_by_pixel.emplace_back(Taps{std::max<int64_t>(0, std::llround(std::ceil(center - 3 * sigma))), {}});
      float sum = 0;
      for (int64_t j = taps.first; j < size && j <= center + 3 * sigma; ++j) {
        taps.weights.emplace_back(std::exp(-0.5 * std::pow((j - center) / sigma, 2)));
        sum += taps.weights.back();
      }
      for (float& weight : taps.weights) weight /= sum;
    }
    return taps_by_pixel;
  }

  /// Resamples each row of `from` [rows, size], and returns the transposed result [32, rows].
  static std::vector<float> filter(const std::vector<float>& from, int64_t rows,
                                   const std::vector<Taps>& taps_by_pixel) {
    std::vector<float> result(kSide * rows);
    float* to = result.data();
    const int64_t size = std::ssize(from) / rows;
    for (const Taps& taps : taps_by_pixel) {
      const float* weights = taps.weights.data();
      const float* line = from.data() + taps.first;
      for (int64_t row = 0, count = std::ssize(taps.weights); row < rows; ++row, line += size) {
        float sum = 0;
        for (int64_t j = 0; j < count; ++j) sum += weights[j] * line[j];
        *to++ = sum;
      }
    }
    return result;
  }

  const Dataset& like_;
  std::vector<Taps> rows_, columns_;
};

/// Returns a [m, k] times the transpose of b [n, k], as [m, n].
std::vector<float> row_products(const std::shared_ptr<Device>& device, std::span<const float> a,
                                std::span<const float> b, int64_t k) {
  const int64_t m = std::ssize(a) / k, n = std::ssize(b) / k;
  Buffer<float> left(device, m * k), right(device, n * k), products(device, m * n);
  left.set(a);
  right.set(b);
  device->run(ops::Gemm{.replicas = 1,
                        .m = m,
                        .n = n,
                        .k = k,
                        .transpose_b = true,
                        .a = {left.data(), 0},
                        .b = {right.data(), 0},
                        .c = {products.data(), 0},
                        .intra_op = true});
  return products.host();
}

/// Scales each row of `rows` [..., size] to unit norm.
void normalize_rows(std::span<float> rows, int64_t size) {
  for (float *row = rows.data(), *end = row + rows.size(); row < end; row += size) {
    float squares = 1e-6f;
    for (int64_t i = 0; i < size; ++i) squares += row[i] * row[i];
    const float scale = 1 / std::sqrt(squares);
    for (int64_t i = 0; i < size; ++i) row[i] *= scale;
  }
}

/// Halves `planes` [count, 32, 32] by summing blocks of 2 x 2 pixels, and returns the central `side` x `side` pixels of
/// each, with zero mean and unit norm.
std::vector<float> thumbnails_of(std::span<const uint8_t> planes, int side) {
  const int area = side * side, border = kThumb - side;
  std::vector<float> thumbnails(planes.size() / kArea * area);
  float* to = thumbnails.data();
  for (const uint8_t *plane = planes.data(), *end = plane + planes.size(); plane < end; plane += kArea, to += area) {
    float sum = 0;
    for (int p = 0; p < area; ++p) {
      const int top = border + p / side * 2;
      const int left = border + p % side * 2;
      const uint8_t* block = plane + top * kSide + left;
      to[p] = static_cast<float>(block[0] + block[1] + block[kSide] + block[kSide + 1]);
      sum += to[p];
    }
    for (int p = 0; p < area; ++p) to[p] -= sum / area;
  }
  normalize_rows(thumbnails, area);
  return thumbnails;
}

/// Returns the PCA whitening [features, patch] of `patches` [count, patch]. It suppresses what all images have in
/// common, such as the outline of a chest.
std::vector<float> whitening_of(const std::shared_ptr<Device>& device, const std::vector<float>& patches) {
  constexpr int64_t kMaxPatches = 4096;  // enough for a covariance
  constexpr double kRidge = 5e-3;
  constexpr float kTaper = 0.15f;  // weight of the border, which a crop may have cut off
  const int64_t total = std::ssize(patches) / kPatchArea, count = std::min(total, kMaxPatches);
  std::vector<float> taper;                        // [patch]
  std::vector<float> columns(kPatchArea * count);  // [patch, count]: evenly spaced patches, tapered and transposed
  std::vector<float> whitening;
  const auto weight = [](int i) { return i == 0 || i == kPatch - 1 ? kTaper : 1; };
  for (int p = 0; p < kPatchArea; ++p) taper.push_back(weight(p % kPatch) * weight(p / kPatch));
  for (int64_t i = 0; i < count; ++i)
    for (int p = 0; p < kPatchArea; ++p)
      columns[p * count + i] = taper[p] * patches[i * total / count * kPatchArea + p];
  const std::vector<float> moments = row_products(device, columns, columns, count);
  const auto [values, vectors] =
      linalg::eigh(Eigen::Map<const Eigen::MatrixXf>(moments.data(), kPatchArea, kPatchArea).cast<double>());
  // The eigenvalues ascend, so the last kFeatures eigenvectors are the principal components.
  for (int k = kPatchArea - kFeatures; k < kPatchArea; ++k) {
    const double scale = 1 / std::sqrt(values[k] / count + kRidge);
    float sum = 0;
    for (int p = 0; p < kPatchArea; ++p) {
      whitening.emplace_back(vectors(p, k) * taper[p] * scale);
      sum += whitening.back();
    }
    // A component with zero mean does not respond to brightness.
    for (float& value : std::span(whitening).last(kPatchArea)) value -= sum / kPatchArea;
  }
  return whitening;
}

/// Returns the linear map [views, features, thumbnail] that undoes each view by bilinear interpolation, and whitens.
std::vector<float> projection_of(const std::vector<Affine>& views, const std::vector<float>& whitening) {
  std::vector<float> projection(views.size() * kFeatures * kThumbArea);
  for (size_t view = 0; view < views.size(); ++view) {
    const Affine to_query = views[view].inverse();
    for (int p = 0; p < kPatchArea; ++p) {
      // (u, v) is patch pixel p relative to the center, in pixels of a plane. (x, y) is its source in the thumbnail.
      const float u = p % kPatch * 2 - (kPatch - 1), v = p / kPatch * 2 - (kPatch - 1);
      const auto pixel = [](float position) { return std::clamp((position + kThumb - 1) / 2, 0.f, kThumb - 1.001f); };
      const float x = pixel(to_query.x(u, v)), y = pixel(to_query.y(u, v));
      const int left = static_cast<int>(x), top = static_cast<int>(y);
      const float fx = x - left, fy = y - top;
      float* to = &projection[view * kFeatures * kThumbArea + top * kThumb + left];
      for (int k = 0; k < kFeatures; ++k, to += kThumbArea) {
        const float weight = whitening[k * kPatchArea + p];
        to[0] += weight * (1 - fx) * (1 - fy);
        to[1] += weight * fx * (1 - fy);
        to[kThumb] += weight * (1 - fx) * fy;
        to[kThumb + 1] += weight * fx * fy;
      }
    }
  }
  return projection;
}

float feature_dot(const float* a, const float* b) {
  float sum = 0;
  for (int k = 0; k < kFeatures; ++k) sum += a[k] * b[k];
  return sum;
}

/// Returns for each of `planes` an orthonormal basis [7, features] of its features and their derivatives by the six
/// affine parameters, as in the tangent distance of Simard et al. (1993).
std::vector<float> tangent_spaces(const std::shared_ptr<Device>& device, std::span<const uint8_t> planes,
                                  const std::vector<float>& whitening) {
  // Stack the projection of the identity view and its central difference by each affine parameter.
  std::vector<float> projection = projection_of({{}}, whitening);
  for (const auto parameter : {&Affine::x0, &Affine::y0, &Affine::xx, &Affine::xy, &Affine::yx, &Affine::yy}) {
    const float step = parameter == &Affine::x0 || parameter == &Affine::y0 ? 1 : 0.05f;
    Affine increased, decreased;
    increased.*parameter += step;
    decreased.*parameter -= step;
    const std::vector<float> above = projection_of({increased}, whitening),
                             below = projection_of({decreased}, whitening);
    std::ranges::transform(above, below, std::back_inserter(projection), std::minus<>());
  }
  std::vector<float> bases = row_products(device, thumbnails_of(planes, kThumb), projection, kThumbArea);
  for (float *basis = bases.data(), *end = basis + bases.size(); basis < end; basis += kBasis * kFeatures)
    for (float* row = basis; row < basis + kBasis * kFeatures; row += kFeatures) {  // Gram-Schmidt
      for (const float* other = basis; other < row; other += kFeatures) {
        const float overlap = feature_dot(row, other);
        for (int k = 0; k < kFeatures; ++k) row[k] -= overlap * other[k];
      }
      normalize_rows({row, row + kFeatures}, kFeatures);
    }
  return bases;
}

/// Returns the rows of `features` [..., features] at `rows`.
std::vector<float> gather_rows(std::span<const float> features, const std::vector<int32_t>& rows) {
  std::vector<float> result(rows.size() * kFeatures);
  for (size_t i = 0; i < rows.size(); ++i)
    std::copy_n(&features[int64_t{rows[i]} * kFeatures], kFeatures, &result[i * kFeatures]);
  return result;
}

/// Holds a training image that may be the original of a query.
struct Candidate {
  int32_t image;         // into CopySearch::distinct()
  int32_t view;          // into views_of()
  float similarity;      // of the features, before alignment
  Affine to_image = {};  // maps the query to the training image
  float distance = 1;    // after alignment; see Match::distance
};

bool is_more_similar(const Candidate& a, const Candidate& b) { return a.similarity > b.similarity; }

/// Aligns training images with one query.
///
/// A step warps the training image, and fits it by least squares as a sum of terms made from the query: a constant, the
/// query, its derivatives by the six affine parameters, its square and cube (contrast curves), and its Laplacian
/// (blur).
class Aligner {
 public:
  /// Computes the terms of the fit at each pixel of the query's `plane` [32, 32].
  explicit Aligner(const uint8_t* plane) : terms_(kArea, kTerms), masked_(kArea, kTerms) {
    std::array<float, kArea> values;
    float sum = 0;
    for (int p = 0; p < kArea; ++p) sum += plane[p];
    for (int p = 0; p < kArea; ++p) values[p] = (plane[p] - sum / kArea) / 128;
    const float* query = values.data();
    float* terms = terms_.data();
    for (int p = 0; p < kArea; ++p) {
      const int x = p % kSide;
      const int y = p / kSide;
      // The four neighbors. At the border, the pixel itself stands in for a missing one.
      const float left = query[p - (x > 0)];
      const float right = query[p + (x < kSide - 1)];
      const float up = query[p - kSide * (y > 0)];
      const float down = query[p + kSide * (y < kSide - 1)];
      const float dx = (right - left) / 2;
      const float dy = (down - up) / 2;
      const float u = (x - kCenter) / kCenter;  // in [-1, 1], like v
      const float v = (y - kCenter) / kCenter;
      const float square = query[p] * query[p];
      const float laplacian = left + right + up + down - 4 * query[p];
      const float row[kTerms] = {1,      query[p],          dx * u,   dx * v, dx, dy * u, dy * v, dy,
                                 square, square * query[p], laplacian};
      for (int t = 0; t < kTerms; ++t) terms[t * kArea + p] = row[t];
    }
  }

  /// Refines candidate.to_image by two Gauss-Newton steps, and sets candidate.distance to the relative norm of the
  /// remaining residual. `plane` [32, 32] is that of the training image.
  void align(const uint8_t* plane, Candidate& candidate) {
    constexpr int kSteps = 2;
    constexpr float kMargin = 1.75f;  // pixels
    Affine& map = candidate.to_image;
    // The mask leaves out the query's border, and whatever was filled in around the training image.
    float mask[kArea], warped[kArea];
    int inside = 0;
    for (int p = 0; p < kArea; ++p) {
      const float u = p % kSide - kCenter, v = p / kSide - kCenter;
      const bool is_inside = std::max(std::abs(u), std::abs(v)) < kCenter &&
                             std::max(std::abs(map.x(u, v)), std::abs(map.y(u, v))) < kCenter - kMargin;
      mask[p] = is_inside;
      inside += is_inside;
    }
    candidate.distance = 1;
    if (5 * inside < 2 * kArea) return;  // An overlap of less than 40% would match too easily.
    // The normal equations are the same in both steps, so their matrix is inverted once.
    Eigen::MatrixXd gram(kTerms, kTerms);
    for (int s = 0; s < kTerms; ++s) {
      Row(masked_.data() + s * kArea) = Row(terms_.data() + s * kArea).cwiseProduct(Row(mask));
      for (int t = 0; t <= s; ++t) gram(s, t) = gram(t, s) = dot(masked_.data() + s * kArea, terms_.data() + t * kArea);
      gram(s, s) += 1e-3;  // flat images and stripes leave some terms undetermined
    }
    const Eigen::Matrix<double, kTerms, kTerms> inverse = linalg::inverse_spd(gram);
    Eigen::Matrix<double, kTerms, 1> fit;
    for (int step = 0; step < kSteps; ++step) {
      warp(plane, map, warped);
      for (int t = 0; t < kTerms; ++t) fit[t] = dot(masked_.data() + t * kArea, warped);
      // `slope` is the contrast of the training image relative to the query. Divided by it, the coefficients of the six
      // derivative terms (2 to 7) are the changes of the affine parameters.
      const double slope = (fit[1] - gram(0, 1) * fit[0] / inside) / (gram(1, 1) - gram(0, 1) * gram(0, 1) / inside);
      fit = inverse.lazyProduct(fit).eval();
      const auto change = [&](int t) { return static_cast<float>(fit[t] / slope); };
      const Affine update{1 + change(2) / kCenter, change(3) / kCenter,     change(4),
                          change(5) / kCenter,     1 + change(6) / kCenter, change(7)};
      const bool is_small_step =
          std::abs(update.determinant() - 1) < 0.5f && std::abs(update.x0) + std::abs(update.y0) < 8;
      if (!is_small_step) break;  // The fit has diverged, or is NaN.
      map = map.after(update.inverse());
    }
    const float mean = dot(mask, warped) / inside;
    float residual[kArea];
    Row{residual} = Row(warped);
    for (int t = 0; t < kTerms; ++t) Row{residual} -= static_cast<float>(fit[t]) * Row(terms_.data() + t * kArea);
    for (int p = 0; p < kArea; ++p) {
      residual[p] *= mask[p];
      warped[p] = (warped[p] - mean) * mask[p];
    }
    constexpr float kFlat = 1e-3f;  // keeps flat images from matching anything
    candidate.distance = std::min(1.f, std::sqrt((dot(residual, residual) + kFlat) / (dot(warped, warped) + kFlat)));
  }

 private:
  static constexpr int kTerms = 11;
  using Row = Eigen::Map<Eigen::Matrix<float, kArea, 1>>;

  /// Sums in a fixed order, so that the result does not depend on the alignment of the arguments in memory.
  static float dot(const float* a, const float* b) {
    float s[8] = {};
    for (int p = 0; p < kArea; p += 8) {
#pragma GCC unroll 8
      for (int i = 0; i < 8; ++i) s[i] += a[p + i] * b[p + i];
    }
    return s[0] + s[1] + s[2] + s[3] + s[4] + s[5] + s[6] + s[7];
  }

  /// Samples `plane` bilinearly at the positions that `map` gives, into `to` [32, 32]. Divides the levels by 128.
  static void warp(const uint8_t* plane, const Affine& map, float* to) {
    constexpr float kLast = kSide - 1.001f;
    for (int row = 0; row < kSide; ++row) {
      float x = map.x(-kCenter, row - kCenter) + kCenter, y = map.y(-kCenter, row - kCenter) + kCenter;
      for (int column = 0; column < kSide; ++column, x += map.xx, y += map.yx) {
        const float clamped_x = x > 0 ? (x < kLast ? x : kLast) : 0;  // Unlike std::clamp, this maps NaN to 0.
        const float clamped_y = y > 0 ? (y < kLast ? y : kLast) : 0;
        const int left = static_cast<int>(clamped_x);
        const int top = static_cast<int>(clamped_y);
        const uint8_t* at = plane + top * kSide + left;
        const float fx = clamped_x - left;
        const float upper = at[0] + fx * (at[1] - at[0]);
        const float lower = at[kSide] + fx * (at[kSide + 1] - at[kSide]);
        *to++ = (upper + (clamped_y - top) * (lower - upper)) / 128;
      }
    }
  }

  Eigen::MatrixXf terms_, masked_;  // [pixels, terms], column by column
};

std::string_view pixels_of(const Dataset& data, int64_t index) {
  return {reinterpret_cast<const char*>(data.images()) + index * data.values_per_item(),
          static_cast<size_t>(data.values_per_item())};
}

/// Returns true if no pixel of `query` [rows, width] differs from `image` by more than one level, or none does after
/// mirroring or inverting it.
bool is_exact_copy(const uint8_t* query, const uint8_t* image, int64_t size, int64_t width) {
  const auto equals = [&](bool mirrored, int inversion) {
    for (int64_t p = 0; p < size; ++p)
      if (std::abs((query[mirrored ? p + width - 1 - p % width * 2 : p] ^ inversion) - image[p]) > 1) return false;
    return true;
  };
  return equals(false, 0) || equals(true, 0) || equals(false, 255) || equals(true, 255);
}

/// Returns true if `query` [H, W] looks like `image` warped by `map` with nearest-neighbor interpolation: at least 6 of
/// 7 pixels outside flat areas equal one of the four pixels around their source. Pillow and torchvision rotate this way
/// by default, and in small images the jagged edges would hide such a copy from the Aligner.
bool repeats_values(const uint8_t* query, const uint8_t* image, int64_t height, int64_t width, const Affine& map) {
  constexpr size_t kMinLevels = 12;  // fewer could agree by chance
  const float scale_x = static_cast<float>(width) / kSide, scale_y = static_cast<float>(height) / kSide;
  const float center_x = (width - 1) / 2.f, center_y = (height - 1) / 2.f;
  std::bitset<256> levels;
  int64_t repeated = 0, mismatched = 0;
  // Give up early once the mismatches clearly outnumber the repeated values.
  for (int64_t row = 1; row < height - 1 && mismatched < repeated + 32; ++row)
    for (int64_t column = 1; column < width - 1; ++column) {
      const uint8_t* at = query + row * width + column;
      if (*at == at[-1] || *at == at[1] || *at == at[-width] || *at == at[width]) continue;  // flat areas tell nothing
      const float u = (column - center_x) / scale_x, v = (row - center_y) / scale_y;
      const float x = map.x(u, v) * scale_x + center_x, y = map.y(u, v) * scale_y + center_y;
      if (!(x >= 0 && y >= 0 && x < width - 1 && y < height - 1)) continue;
      const uint8_t* from = image + static_cast<int64_t>(y) * width + static_cast<int64_t>(x);
      const bool found = *at == from[0] || *at == from[1] || *at == from[width] || *at == from[width + 1];
      if (found) {
        ++repeated;
        levels.set(*at);
      } else {
        ++mismatched;
      }
    }
  return levels.count() >= kMinLevels && repeated >= 6 * mismatched;
}

/// Returns the squared norm of the projection of `features` onto a tangent space with `basis` [7, features].
float tangent_similarity(const float* features, const float* basis) {
  float squares = 0;
  for (int j = 0; j < kBasis; ++j) {
    const float coordinate = feature_dot(features, basis + j * kFeatures);
    squares += coordinate * coordinate;
  }
  return squares;
}

}  // namespace
}  // namespace copy_search

/// Keeps the most similar pairs of a view and a training image for one query.
class CopySearch::Shortlist {
 public:
  /// Returns the similarity that a candidate must exceed.
  float floor() const { return floor_; }

  /// Adds a candidate. Once there are 2 * kShortlist, keeps the more similar half and raises floor() to its worst.
  void add(const copy_search::Candidate& candidate) {
    using namespace copy_search;
    candidates.push_back(candidate);
    if (std::ssize(candidates) < 2 * kShortlist) return;
    std::nth_element(candidates.begin(), candidates.begin() + kShortlist - 1, candidates.end(), is_more_similar);
    candidates.resize(kShortlist);
    floor_ = candidates.back().similarity;
  }

  /// Keeps the `count` most similar training images, each with its best view.
  void keep_best_images(size_t count) {
    using namespace copy_search;
    std::ranges::stable_sort(candidates, is_more_similar);
    std::vector<Candidate> best;
    for (const Candidate& candidate : candidates)
      if (best.size() < count && std::ranges::count(best, candidate.image, &Candidate::image) == 0)
        best.push_back(candidate);
    candidates = std::move(best);
  }

  std::vector<copy_search::Candidate> candidates;

 private:
  float floor_ = -1;
};

CopySearch::CopySearch(std::shared_ptr<Device> device, const Dataset& train)
    : device_(std::move(device)), train_(train) {
  using namespace copy_search;
  const PlaneMaker maker(train_);
  for (int32_t i = 0; i < train_.count(); ++i) {
    if (!by_pixels_.emplace(pixels_of(train_, i), i).second) continue;
    distinct_.push_back(i);
    maker.append(train_.images() + i * train_.values_per_item(), planes_);
  }
  covered_.emplace(train_, distinct_);
  const std::vector<float> patches = thumbnails_of(planes_, kPatch), whitening = whitening_of(device_, patches);
  projection_ = projection_of(views_of(train_), whitening);
  tangents_ = tangent_spaces(device_, planes_, whitening);
  std::vector<float> features = row_products(device_, patches, whitening, kPatchArea);
  normalize_rows(features, kFeatures);

  // Cluster the features into cells by spherical k-means. A vector and its negative (the inverted image) count as
  // equal.
  constexpr int kRounds = 2;
  const int64_t count = std::ssize(distinct_), cells = std::max<int64_t>(1, count / kCellSize);
  std::vector<int32_t> seeds;
  for (int64_t c = 0; c < cells; ++c) seeds.push_back(static_cast<int32_t>(c * count / cells));
  centroids_ = gather_rows(features, seeds);
  for (int round = 0; round < kRounds; ++round) {
    std::vector<float> sums(centroids_.size());
    const std::vector<std::vector<int32_t>> members = assign(features, 1);
    for (int64_t c = 0; c < cells; ++c)
      for (const int64_t member : members[c]) {
        const float* row = &features[member * kFeatures];
        const float sign = feature_dot(row, &centroids_[c * kFeatures]) < 0 ? -1 : 1;
        for (int k = 0; k < kFeatures; ++k) sums[c * kFeatures + k] += sign * row[k];
      }
    normalize_rows(sums, kFeatures);
    centroids_ = std::move(sums);
  }
  for (const std::vector<int32_t>& members : assign(features, 1))
    cells_.push_back({members, gather_rows(features, members)});
}

std::vector<std::vector<int32_t>> CopySearch::assign(std::span<const float> features, size_t probes) const {
  using namespace copy_search;
  constexpr int64_t kBlock = 512;  // rows per GEMM
  const int64_t rows = std::ssize(features) / kFeatures, cells = std::ssize(centroids_) / kFeatures;
  probes = std::min<size_t>(probes, cells);
  std::vector<std::vector<int32_t>> result(cells);
  for (int64_t first = 0; first < rows; first += kBlock) {
    const int64_t count = std::min(kBlock, rows - first);
    const std::vector<float> products =
        row_products(device_, features.subspan(first * kFeatures, count * kFeatures), centroids_, kFeatures);
    for (int64_t i = 0; i < count; ++i) {
      // Keep the `probes` cells with the highest absolute cosine, by insertion sort.
      const float* row = &products[i * cells];
      float best[kProbes];  // in descending order
      int64_t nearest[kProbes] = {};
      std::fill_n(best, probes, -1.f);
      for (int64_t c = 0; c < cells; ++c) {
        const float similarity = std::fabs(row[c]);
        size_t at = probes - 1;
        if (similarity <= best[at]) continue;
        for (; at > 0 && best[at - 1] < similarity; --at) {
          best[at] = best[at - 1];
          nearest[at] = nearest[at - 1];
        }
        best[at] = similarity;
        nearest[at] = c;
      }
      for (size_t j = 0; j < probes; ++j) result[nearest[j]].push_back(static_cast<int32_t>(first + i));
    }
  }
  return result;
}

std::vector<CopySearch::Shortlist> CopySearch::shortlists(std::span<const uint8_t> planes) const {
  using namespace copy_search;
  constexpr size_t kMaxProducts = 1 << 18;  // per GEMM
  const auto views = static_cast<int32_t>(projection_.size() / (kFeatures * kThumbArea));
  std::vector<float> features =  // [queries, views, features]
      row_products(device_, thumbnails_of(planes, kThumb), projection_, kThumbArea);
  normalize_rows(features, kFeatures);
  std::vector<Shortlist> lists(planes.size() / kArea);
  // Compare each row (one view of one query) with the training images in its nearest cells.
  const std::vector<std::vector<int32_t>> rows_by_cell = assign(features, kProbes);
  for (size_t c = 0; c < cells_.size(); ++c) {
    const size_t cell_size = cells_[c].members.size();
    const size_t block = 1 + kMaxProducts / (cell_size + 1);  // rows per GEMM
    for (size_t first = 0; cell_size > 0 && first < rows_by_cell[c].size(); first += block) {
      const std::vector<int32_t> rows(rows_by_cell[c].begin() + first,
                                      rows_by_cell[c].begin() + std::min(first + block, rows_by_cell[c].size()));
      const std::vector<float> products =
          row_products(device_, gather_rows(features, rows), cells_[c].features, kFeatures);
      const float* product = products.data();
      for (const int32_t row : rows) {
        Shortlist& list = lists[row / views];
        float floor = list.floor();
        for (size_t j = 0; j < cell_size; ++j, ++product)
          if (std::fabs(*product) > floor) {
            list.add({.image = cells_[c].members[j], .view = row % views, .similarity = std::fabs(*product)});
            floor = list.floor();
          }
      }
    }
  }
  // Rerank by the squared norm of the projection onto each image's tangent space. Unlike the cosine, it is not lowered
  // by the small transforms between two views.
  for (size_t i = 0; i < lists.size(); ++i) {
    for (Candidate& candidate : lists[i].candidates) {
      const float* view = &features[(i * views + candidate.view) * kFeatures];
      const float* basis = &tangents_[int64_t{candidate.image} * kBasis * kFeatures];
      candidate.similarity = tangent_similarity(view, basis);
    }
    lists[i].keep_best_images(kAligned + 1);  // One is spare, in case search() drops the query itself.
  }
  return lists;
}

Match CopySearch::best_match(const uint8_t* query, const uint8_t* plane, Shortlist& list) const {
  using namespace copy_search;
  std::vector<Candidate>& candidates = list.candidates;
  if (candidates.empty()) return {};
  const int64_t size = train_.values_per_item();
  const auto image_of = [&](const Candidate& candidate) { return train_.images() + distinct_[candidate.image] * size; };
  for (const Candidate& candidate : candidates)
    if (is_exact_copy(query, image_of(candidate), size, train_.width()))
      return {.index = distinct_[candidate.image], .distance = 0, .ratio = 0, .exact = true};

  // Align all candidates, and then the best few a second time.
  Aligner aligner(plane);
  for (const size_t count : {candidates.size(), std::min(kRealigned, candidates.size())}) {
    for (Candidate& candidate : std::span(candidates).first(count))
      aligner.align(&planes_[int64_t{candidate.image} * kArea], candidate);
    std::ranges::stable_sort(candidates, {}, &Candidate::distance);
  }
  for (const Candidate& candidate : candidates)
    if (repeats_values(query, image_of(candidate), train_.height(), train_.width(), candidate.to_image))
      return {.index = distinct_[candidate.image], .distance = 0, .ratio = 0};

  const Candidate& best = candidates.front();
  const auto runners_up = std::span(candidates).subspan(1, std::min(kRunnersUp, candidates.size() - 1));
  float usual_distance = runners_up.empty() ? 1 : 0;
  for (const Candidate& other : runners_up) usual_distance += other.distance / runners_up.size();
  return {.index = distinct_[best.image],
          .distance = best.distance,
          .ratio = best.distance / std::max(usual_distance, kMinUsualDistance)};
}

std::optional<Match> CopySearch::covered_match(const uint8_t* query, bool leave_one_out) const {
  const int64_t size = train_.values_per_item();
  const Match match = covered_->search(query, [&](int32_t index) {
    return leave_one_out && copy_search::is_exact_copy(query, train_.images() + index * size, size, train_.width());
  });
  return match.ratio < kDuplicateRatio ? std::optional(match) : std::nullopt;
}

std::vector<Match> CopySearch::search(const Dataset& queries, std::span<const int32_t> indices, bool leave_one_out,
                                      const Callback& on_progress) const {
  using namespace copy_search;
  constexpr size_t kBatch = 256;
  const PlaneMaker maker(train_);
  const std::vector<Affine> views = views_of(train_);
  const int64_t size = train_.values_per_item();
  std::vector<Match> matches;
  for (size_t first = 0; first < indices.size(); first += kBatch) {
    const auto batch = indices.subspan(first, std::min(kBatch, indices.size() - first));
    std::vector<uint8_t> planes;
    for (const int32_t query : batch) maker.append(queries.images() + query * queries.values_per_item(), planes);
    std::vector<Shortlist> lists = shortlists(planes);
    for (size_t i = 0; i < batch.size(); ++i) {
      const uint8_t* const query = queries.images() + batch[i] * size;
      std::vector<Candidate>& candidates = lists[i].candidates;
      if (leave_one_out) {  // The query is a training image, and must not match itself.
        std::erase_if(candidates, [&](const Candidate& c) {
          return is_exact_copy(query, train_.images() + distinct_[c.image] * size, size, train_.width());
        });
      } else if (const auto identical = by_pixels_.find(pixels_of(queries, batch[i])); identical != by_pixels_.end()) {
        matches.push_back({.index = identical->second, .distance = 0, .ratio = 0, .exact = true});
        continue;
      }
      // The shortlist has a spare candidate, which replaces the query itself under leave_one_out. Drop it if unused.
      if (std::ssize(candidates) > kAligned) candidates.pop_back();
      for (Candidate& candidate : candidates) candidate.to_image = views[candidate.view];
      const Match whole = best_match(query, &planes[i * kArea], lists[i]);
      matches.push_back(whole.ratio < kDuplicateRatio ? whole : covered_match(query, leave_one_out).value_or(whole));
    }
    if (on_progress) on_progress(std::ssize(matches));
  }
  return matches;
}

}  // namespace agon
