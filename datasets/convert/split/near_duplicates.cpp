// Perceptual hashes select a few training images for each held-out one. These are aligned with it, and their gradients
// are correlated, because most images of one kind, such as X-rays, agree in their coarse shapes.
#include "datasets/convert/split/near_duplicates.h"

#include <fmt/format.h>
#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <map>
#include <numbers>
#include <numeric>
#include <span>
#include <tuple>
#include <unordered_map>
#include <utility>

#include "datasets/convert/split/hash_index.h"
#include "datasets/parallel.h"
#include "engine/io/checksum.h"

namespace agon {
namespace near_duplicates {
namespace {

constexpr int kSide = 32;   // side of a thumbnail, in pixels
constexpr int kPatch = 24;  // side of the central patch, which leaves a margin for small shifts and rotations
// The largest Distance between near duplicates. At most 2% of unrelated digits, X-rays, faces and cells are this close
// to another image.
constexpr float kMaxDistance = 0.08f;

/// Holds the parameters of a DuplicateSearch.
struct Effort {
  size_t candidates;  // images that are aligned with a query
  int shifts;         // in each direction, from -kMaxShift to kMaxShift
  bool mirrors;       // shifted and cropped poses are also mirrored
};
constexpr Effort kEfforts[] = {{4, 0, false}, {4, 5, false}, {12, 7, true}};
constexpr float kMaxShift = 3.3f;  // pixels of a thumbnail
constexpr float kCropZoom = 1.19f;

using Thumbnail = std::array<float, kSide * kSide>;
using Patch = std::array<float, kPatch * kPatch>;

/// Resizes image `index` of `data` to kSide x kSide with a box filter, and sums its channels.
Thumbnail thumbnail_of(const RawSplit& data, int64_t index) {
  const int64_t H = data.height, W = data.width;
  const auto image = std::make_unique_for_overwrite<uint8_t[]>(data.image_bytes());
  data.image(index, image.get());
  // Returns the range of source pixels that pixel `i` of the thumbnail covers, along an axis of `size` pixels.
  const auto box = [](int64_t i, int64_t size) {
    return std::pair(i * size / kSide, ((i + 1) * size + kSide - 1) / kSide);
  };
  int lefts[kSide], widths[kSide];
  for (int x = 0; x < kSide; ++x) {
    const auto [left, right] = box(x, W);
    lefts[x] = static_cast<int>(left);
    widths[x] = static_cast<int>(right - left);
  }
  Thumbnail thumbnail;
  float boxes[kSide];          // sums over the boxes of one thumbnail row
  std::vector<float> sums(W);  // column sums over the source rows of one thumbnail row
  for (int y = 0; y < kSide; ++y) {
    const auto [top, bottom] = box(y, H);
    std::ranges::fill(sums, 0.f);
    const auto add = [&, to = sums.data()]<class T>(const T* row) {
      int64_t x = 0;
      for (T block[16]; x + 16 <= W; x += 16) {  // -O2 vectorizes only fixed counts that cannot alias
        std::memcpy(block, row + x, sizeof block);
        for (int k = 0; k < 16; ++k) to[x + k] += block[k];
      }
      for (; x < W; ++x) to[x] += row[x];
    };
    for (int64_t c = 0; c < data.channels; ++c)
      for (int64_t row = top; row < bottom; ++row) {
        const int64_t offset = (c * H + row) * W;
        if (data.is_float())
          add(reinterpret_cast<const float*>(image.get()) + offset);
        else
          add(image.get() + offset);
      }
    for (int x = 0; x < kSide; ++x) {
      float sum = 0;
      for (int i = lefts[x]; i < lefts[x] + widths[x]; ++i) sum += sums[i];
      boxes[x] = sum;
    }
    const auto height = static_cast<int>(bottom - top);
    for (int x = 0; x < kSide; ++x) thumbnail[y * kSide + x] = boxes[x] / static_cast<float>(height * widths[x]);
  }
  return thumbnail;
}

/// Describes where a patch lies in a thumbnail.
struct Pose {
  float angle = 0;  // radians
  float zoom = 1;
  float x = 0;  // shift from the center, in pixels
  float y = 0;
  float mirror = 1;  // -1 flips from left to right
};
/// Lists the step size for each parameter of a Pose, when searching for the best alignment.
constexpr std::pair<float Pose::*, float> kSteps[] = {
    {&Pose::x, 2.f}, {&Pose::y, 2.f}, {&Pose::angle, 0.14f}, {&Pose::zoom, 0.12f}};

/// Samples the kPatch x kPatch patch at `pose` from a thumbnail, by bilinear interpolation.
Patch patch_of(const Thumbnail& from, const Pose& pose) {
  constexpr int kOne = 1 << 16;  // Positions are in 16.16 fixed point, because integers are faster to clamp.
  const float cos = pose.zoom * std::cos(pose.angle), sin = pose.zoom * std::sin(pose.angle);
  const auto fixed = [](float pixels) { return static_cast<int>(pixels * kOne); };
  const auto inside = [](int position) { return std::clamp(position, 0, (kSide - 1) * kOne - 1); };
  const auto fraction = [](int position) { return static_cast<float>(position & (kOne - 1)) * (1.f / kOne); };
  const int x_step = fixed(pose.mirror * cos), y_step = fixed(pose.mirror * sin);
  Patch patch;
  for (int row = 0; row < kPatch; ++row) {
    constexpr float kCenter = (kSide - 1) / 2.f, kFirst = -(kPatch - 1) / 2.f;
    const float u = pose.mirror * kFirst, v = kFirst + row;
    const int x_first = fixed(cos * u - sin * v + pose.x + kCenter);
    const int y_first = fixed(sin * u + cos * v + pose.y + kCenter);
    int x[kPatch], y[kPatch], corners[kPatch];
    for (int col = 0; col < kPatch; ++col) {
      x[col] = inside(x_first + col * x_step);
      y[col] = inside(y_first + col * y_step);
      corners[col] = (y[col] >> 16) * kSide + (x[col] >> 16);
    }
    // Gather the 2 x 2 neighbors in a loop of their own, so that the other two loops can be vectorized.
    float above[2 * kPatch], below[2 * kPatch];
    for (int col = 0; col < kPatch; ++col) {
      std::memcpy(&above[2 * col], &from[corners[col]], 2 * sizeof(float));
      std::memcpy(&below[2 * col], &from[corners[col] + kSide], 2 * sizeof(float));
    }
    for (int col = 0; col < kPatch; ++col) {
      const float upper = above[2 * col] + fraction(x[col]) * (above[2 * col + 1] - above[2 * col]);
      const float lower = below[2 * col] + fraction(x[col]) * (below[2 * col + 1] - below[2 * col]);
      patch[row * kPatch + col] = upper + fraction(y[col]) * (lower - upper);
    }
  }
  return patch;
}

/// Holds a patch downsampled to 8 x 8 cells, each the sum of 3 x 3 pixels.
using Cells = std::array<float, 64>;

/// Returns the cells of a patch whose rows are `stride` apart.
Cells cells_of(const float* patch, int stride) {
  Cells cells = {};
  for (int y = 0; y < kPatch; ++y)
    for (int x = 0; x < 8; ++x) {
      const float* at = patch + y * stride + 3 * x;
      cells[y / 3 * 8 + x] += at[0] + at[1] + at[2];
    }
  return cells;
}

/// Returns the cells rotated by 90 degrees, which corresponds to adding pi / 2 to Pose::angle.
Cells turned(const Cells& cells) {
  Cells result;
  for (int i = 0; i < 64; ++i) result[i] = cells[i % 8 * 8 + 7 - i / 8];
  return result;
}

/// Returns the cells of the mirrored patch.
Cells mirrored(Cells cells) {
  for (auto row = cells.begin(); row != cells.end(); row += 8) std::reverse(row, row + 8);
  return cells;
}

/// Returns the difference hash (dHash) of a patch. Each bit says whether a cell is brighter than its neighbor, which is
/// the next cell or the one below, in a checkerboard pattern.
uint64_t hash_of(const Cells& cells) {
  uint64_t hash = 0;
#pragma GCC unroll 64
  for (int i = 0; i < 64; ++i) {
    const int neighbor = (i + ((i + i / 8) % 2 ? 1 : 8)) % 64;
    hash = 2 * hash + (cells[i] > 1.001f * cells[neighbor]);
  }
  return hash;
}

constexpr int kGradients = 2 * (kPatch - 2) * (kPatch - 2);
/// Holds the differences along both diagonals of a patch.
using Gradients = std::array<float, kGradients>;

/// Computes the central differences along both diagonals, for each interior pixel of `patch`.
Gradients gradients_of(const Patch& patch) {
  Gradients gradients;
  float* to = gradients.data();
  for (int y = 0; y < kPatch - 2; ++y, to += 2 * (kPatch - 2))
#pragma GCC unroll 22
    for (int x = 0; x < kPatch - 2; ++x) {
      const float* const at = &patch[y * kPatch + x];
      to[x] = at[2 * kPatch + 2] - at[0];
      to[x + kPatch - 2] = at[2 * kPatch] - at[2];
    }
  return gradients;
}

/// Returns the inner product, from several partial sums, so that it can be vectorized.
float dot(const Gradients& a, const Gradients& b) {
  constexpr int kLanes = 8;
  static_assert(kGradients % kLanes == 0);
  float sums[kLanes] = {};
  for (int i = 0; i < kGradients; i += kLanes)
#pragma GCC unroll 8
    for (int lane = 0; lane < kLanes; ++lane) sums[lane] += a[i + lane] * b[i + lane];
  return std::accumulate(sums, sums + kLanes, 0.f);
}

/// Measures how far patches are from one `original`: 1 minus the correlation of their gradients, divided by the
/// fraction of the original that has gradients. Simple shapes on a plain background agree by chance, and so must agree
/// more closely.
class Distance {
 public:
  explicit Distance(const Patch& original) : gradients_(gradients_of(original)), squares_(dot(gradients_, gradients_)) {
    float magnitudes = 0;
    for (const float gradient : gradients_) magnitudes += std::abs(gradient);
    fraction_ = magnitudes * magnitudes / (kGradients * squares_);
  }
  float to(const Patch& patch) const {
    const Gradients other = gradients_of(patch);
    const float squares = dot(other, other);
    if (!(squares > 0 && squares_ > 0)) return INFINITY;
    return (1 - dot(other, gradients_) / std::sqrt(squares) / std::sqrt(squares_)) / fraction_;
  }

 private:
  Gradients gradients_;
  float squares_, fraction_;
};

/// Returns how well the fine texture (the mixed second differences) of two patches agrees, from -1 to 1. Each pixel has
/// the same weight, so that strong edges, which different objects of one kind share, do not dominate.
float texture_agreement(const Patch& a, const Patch& b) {
  float sum = 0;
  float count = 0;
  for (int y = 0; y < kPatch - 1; ++y)
    for (int p = y * kPatch; p < (y + 1) * kPatch - 1; ++p) {
      const auto detail = [p](const Patch& x) { return x[p] - x[p + 1] - x[p + kPatch] + x[p + kPatch + 1]; };
      const float u = detail(a);
      const float v = detail(b);
      const bool exceeds_rounding_error = u * u + v * v > 1e-8f * (a[p] * a[p] + b[p] * b[p]);
      if (exceeds_rounding_error) {
        sum += 2 * u * v / (u * u + v * v);
        ++count;
      }
    }
  return count > 0 ? sum / count : 1;
}

/// Returns true if `query` at `pose` differs from `original` only by noise and brightness, and not by a mark such as a
/// scratch.
bool differs_by_noise(const Thumbnail& query, const Pose& pose, const Thumbnail& original) {
  // Whole pixels are compared, because interpolation would blur thin marks.
  constexpr float kCenter = (kSide - 1) / 2.f;
  const float cos = std::round(std::cos(pose.angle)), sin = std::round(std::sin(pose.angle));
  std::vector<float> a, b;
  for (int p = 0; p < kSide * kSide; ++p) {
    const float u = pose.mirror * (p % kSide - kCenter), v = p / kSide - kCenter;
    const int64_t x = std::lround(cos * u - sin * v + pose.x + kCenter);
    const int64_t y = std::lround(sin * u + cos * v + pose.y + kCenter);
    if (x < 0 || x >= kSide || y < 0 || y >= kSide) continue;
    a.push_back(query[y * kSide + x]);
    b.push_back(original[p]);
  }
  // Normalize both to zero mean and unit length, which removes brightness and contrast.
  for (std::vector<float>* patch : {&a, &b}) {
    const float mean = std::reduce(patch->begin(), patch->end()) / patch->size();
    for (float& value : *patch) value -= mean;
    const float norm = std::sqrt(std::inner_product(patch->begin(), patch->end(), patch->begin(), 0.f));
    for (float& value : *patch) value /= norm;
  }
  // Sum the second and fourth powers of the residual a - b, and its autocorrelation at a lag of two pixels.
  float squares = 0;
  float fourths = 0;
  float lagged = 0;
  for (size_t p = 0; p < a.size(); ++p) {
    const float square = (a[p] - b[p]) * (a[p] - b[p]);
    squares += square;
    fourths += square * square;
    if (p > 1) lagged += (a[p] - b[p]) * (a[p - 2] - b[p - 2]);
  }
  // White Gaussian noise has a kurtosis of 3, and no autocorrelation.
  return fourths * a.size() < 4 * squares * squares && 5 * lagged < squares;
}

/// Aligns `query` with `original` by coordinate descent from `pose`. Returns the smallest Distance found, and sets
/// `pose` to where it was found.
float aligned_distance(const Thumbnail& query, Pose& pose, const Patch& original) {
  const Distance from_original(original);
  float best = from_original.to(patch_of(query, pose));
  for (const float scale : {0.5f, 0.5f, 0.25f, 0.125f, 0.0625f}) {
    if (best > kMaxDistance + 1.6f * scale) break;  // The remaining steps are too small to reach kMaxDistance.
    for (const auto& [member, step] : kSteps)
      for (const float sign : {-1.f, 1.f}) {
        Pose moved = pose;
        moved.*member += sign * scale * step;
        if (const float distance = from_original.to(patch_of(query, moved)); distance < best) {
          best = distance;
          pose = moved;
          break;
        }
      }
  }
  return best;
}

/// Gives the cells of upright patches of a thumbnail, from its summed-area table.
class SummedAreas {
 public:
  explicit SummedAreas(const Thumbnail& image) {
    // The image is extended by its edges, as in patch_of().
    const auto inside = [](int i) { return std::clamp(i - kBorder, 0, kSide - 1); };
    for (int y = 0; y + 1 < kSize; ++y) {
      double row = 0;
      for (int x = 0; x + 1 < kSize; ++x) {
        row += image[inside(y) * kSide + inside(x)];
        sums_[y + 1][x + 1] = sums_[y][x + 1] + row;
      }
    }
  }

  /// Returns about cells_of(patch_of(image, pose)), times a constant, for a pose without angle and mirroring.
  Cells cells_at(const Pose& pose) const {
    const auto edge = [&](float shift, int i) { return kBorder + kSide / 2.f + shift + 3 * pose.zoom * (i - 4); };
    double corners[9][9];
    for (int i = 0; i < 9; ++i)
      for (int j = 0; j < 9; ++j) corners[i][j] = sum_up_to(edge(pose.y, i), edge(pose.x, j));
    Cells cells;
    for (int i = 0; i < 8; ++i)
      for (int j = 0; j < 8; ++j)
        cells[i * 8 + j] =
            static_cast<float>(corners[i + 1][j + 1] - corners[i + 1][j] - corners[i][j + 1] + corners[i][j]);
    return cells;
  }

 private:
  static constexpr int kBorder = 4, kSize = kSide + 2 * kBorder + 1;

  double sum_up_to(float y, float x) const {
    const int row = static_cast<int>(y), column = static_cast<int>(x);
    const auto along_row = [&](const double* at) { return at[column] + (x - column) * (at[column + 1] - at[column]); };
    const double upper = along_row(sums_[row]);
    return upper + (y - row) * (along_row(sums_[row + 1]) - upper);
  }

  double sums_[kSize][kSize] = {};
};

/// Holds the hashes of an image in several poses.
struct PoseHashes {
  /// Hashes `image` in all eight rotations and reflections, both as it is and moved by each of kSteps in either
  /// direction. Then adds the larger shifts and the crops of `effort`.
  PoseHashes(const Thumbnail& image, const Effort& effort) {
    add_symmetries(image, {});
    for (const auto& [member, step] : kSteps)
      for (const float sign : {-1.f, 1.f}) {
        Pose moved;
        moved.*member += sign * step;
        add_symmetries(image, moved);
      }
    add_shifts_and_crops(image, effort);
  }
  void add_shifts_and_crops(const Thumbnail& image, const Effort& effort) {
    const SummedAreas areas(image);
    const auto shift = [&](int i) { return kMaxShift * (2.f * i / (effort.shifts - 1) - 1); };
    for (const float zoom : {1 / kCropZoom, 1.f, kCropZoom})
      for (int i = 0; i < effort.shifts * effort.shifts; ++i) {
        Pose pose{.zoom = zoom, .x = shift(i % effort.shifts), .y = shift(i / effort.shifts)};
        const Cells cells = areas.cells_at(pose);
        poses.push_back(pose);
        hashes.push_back(hash_of(cells));
        if (!effort.mirrors) continue;
        pose.mirror = -1;
        poses.push_back(pose);
        hashes.push_back(hash_of(mirrored(cells)));
      }
  }
  void add_symmetries(const Thumbnail& image, Pose pose) {
    Cells cells = cells_of(patch_of(image, pose).data(), kPatch);
    for (int turn = 0; turn < 4; ++turn) {
      for (const float mirror : {1.f, -1.f}) {
        pose.mirror = mirror;
        poses.push_back(pose);
        hashes.push_back(hash_of(mirror > 0 ? cells : mirrored(cells)));
      }
      cells = turned(cells);
      pose.angle += std::numbers::pi_v<float> / 2;
    }
  }

  std::vector<Pose> poses;
  std::vector<uint64_t> hashes;  // one for each pose
};

/// Describes a near duplicate of a query.
struct Found {
  int64_t image;
  Pose pose;  // at which the query matches it

  bool is_shifted_or_cropped() const { return std::hypot(pose.x, pose.y) > 1.5f || std::abs(pose.zoom - 1) > 0.08f; }
};

/// Searches the images of a split for near duplicates of query images.
class Search {
 public:
  /// Hashes all `images`. `queries` is the expected number of calls to find().
  Search(const RawSplit& images, int64_t queries, DuplicateSearch search)
      : images_(images),
        effort_(kEfforts[std::to_underlying(search)]),
        checksums_(images.count),
        index_(hash_all(), queries) {}

  /// Returns the checksum of an image's thumbnail. Exact copies have the same one, and so the same near duplicates.
  uint64_t checksum(int64_t image) const { return checksums_[image]; }

  void in_parallel(int64_t count, const std::function<void(int64_t)>& work) const {
    ParallelPass("searching for near duplicates in " + images_.name, count).run(count, work);
  }

  /// Returns up to Effort::candidates near duplicates of `query`, ignoring the images for which `skips` is
  /// true. The candidates with the nearest hashes are aligned with `query`, and count if they differ only by noise or
  /// share its fine texture. With `is_lenient`, a larger distance suffices if the other candidates are much farther.
  std::vector<Found> find(const Thumbnail& query, bool is_lenient, const std::function<bool(int64_t)>& skips) const {
    const PoseHashes query_hashes(query, effort_);
    struct Undecided {
      Found match;
      float distance;
      float agreement;  // see texture_agreement()
    };
    std::vector<Undecided> undecided;  // They are judged once the farthest candidate is known.
    std::vector<Found> found;
    float farthest = 0;
    for (const auto& [bits, image, pose_index] : index_.nearest(query_hashes.hashes, effort_.candidates, skips)) {
      Pose pose = query_hashes.poses[pose_index];
      const Thumbnail whole = thumbnail_of(images_, image);
      const Patch original = patch_of(whole, {});
      const float distance = aligned_distance(query, pose, original);
      farthest = std::max(farthest, distance);
      if (distance > 3 * kMaxDistance) continue;
      if (differs_by_noise(query, pose, whole))
        found.push_back({image, pose});
      else
        undecided.push_back({{image, pose}, distance, texture_agreement(patch_of(query, pose), original)});
    }
    for (const auto& [match, distance, agreement] : undecided) {
      const bool is_close_match = distance < kMaxDistance && agreement > 0.15f + 4 * distance;
      const bool stands_out = agreement > 0.2f && 3 * distance < farthest;
      if (is_close_match || (is_lenient && stands_out)) found.push_back(match);
    }
    return found;
  }

 private:
  /// Returns the perceptual hash of each image, and fills `checksums_`.
  std::vector<uint64_t> hash_all() {
    constexpr int kMargin = (kSide - kPatch) / 2;
    std::vector<uint64_t> hashes(images_.count);
    in_parallel(images_.count, [&](int64_t i) {
      const Thumbnail thumbnail = thumbnail_of(images_, i);
      hashes[i] = hash_of(cells_of(&thumbnail[kMargin * kSide + kMargin], kSide));
      checksums_[i] = checksum64(thumbnail.data(), sizeof thumbnail);
    });
    return hashes;
  }

  const RawSplit& images_;
  const Effort effort_;
  std::vector<uint64_t> checksums_;
  const HashIndex index_;
};

}  // namespace
}  // namespace near_duplicates

NearDuplicates find_near_duplicates(const RawSplit& train, const RawSplit& test, DuplicateSearch kind) {
  using namespace near_duplicates;
  constexpr int64_t kMinSide = 16, kPairs = 1 << 20;
  const bool have_same_shape =
      std::tie(train.channels, train.height, train.width) == std::tie(test.channels, test.height, test.width);
  if (train.count == 0 || std::min(train.height, train.width) < kMinSide || !have_same_shape) return {};
  // Examine 64 to 128 evenly spaced test images: the fewer, the more training images there are to compare with.
  NearDuplicates result{.examined = std::min(test.count, std::clamp<int64_t>(kPairs / train.count, 64, 128))};
  const Search search(train, result.examined, kind);
  std::vector<std::vector<Found>> originals(result.examined);
  const auto index_of = [&](int64_t query) { return query * test.count / result.examined; };
  search.in_parallel(result.examined, [&](int64_t q) {
    originals[q] = search.find(thumbnail_of(test, index_of(q)), /*is_lenient=*/false, [](int64_t) { return false; });
  });
  for (int64_t q = 0; q < result.examined; ++q) {
    if (originals[q].empty()) continue;
    if (result.found == 0) {  // The first pair is the example for the warning.
      result.test = index_of(q);
      result.train = originals[q][0].image;
    }
    ++result.found;
    result.crowded += originals[q].size() >= 4;
    result.shifted += std::ranges::any_of(originals[q], &Found::is_shifted_or_cropped);
    result.relabeled += !train.labels.empty() && !test.labels.empty() &&
                        train.labels[originals[q][0].image] != test.labels[index_of(q)];
  }
  return result;
}

Findings NearDuplicates::warnings() const {
  if (!are_many()) return {};
  return {{Finding::kSplitsOverlap,
           fmt::format("{} of {} held-out images examined are near duplicates of training images, such as test[{}] of "
                       "train[{}], so scores are too good, and an audit needs --unseen; put the frames of a video, or "
                       "the copies of an "
                       "image, into one split, as in the table of agon data index",
                       found, examined, test, train)}};
}

std::vector<bool> keep_near_duplicates_together(const RawSplit& all, const std::vector<uint64_t>& keys,
                                                const std::function<bool(uint64_t key)>& holds_out,
                                                DuplicateSearch kind) {
  using namespace near_duplicates;
  const Search search(all, std::ranges::count_if(keys, holds_out), kind);
  std::vector<int64_t> parents;  // a union-find forest, whose roots have the smallest keys
  std::unordered_map<uint64_t, int64_t> first_with_key;
  for (const uint64_t key : keys) parents.push_back(first_with_key.try_emplace(key, parents.size()).first->second);
  const auto root = [&](int64_t i) {
    while (parents[i] != i) i = parents[i];
    return i;
  };
  std::vector<bool> held(all.count);
  std::vector<bool> is_done(all.count);  // The image has no near duplicate outside its component.
  // Search for near duplicates of the held-out images and merge their components, until no more are found.
  while (true) {
    std::vector<int64_t> queries;
    // Exact copies in one component share a query, because each of them would find the same images.
    std::map<std::pair<int64_t, uint64_t>, size_t> query_of_copies;
    std::vector<std::pair<int64_t, size_t>> open;  // an image, and the index of its query
    for (int64_t i = 0; i < all.count; ++i) {
      parents[i] = root(i);
      held[i] = holds_out(keys[parents[i]]);
      if (!held[i] || is_done[i]) continue;
      const auto [query, is_new] = query_of_copies.try_emplace({parents[i], search.checksum(i)}, queries.size());
      if (is_new) queries.push_back(i);
      open.emplace_back(i, query->second);
    }
    if (queries.empty()) return held;
    std::vector<std::vector<Found>> found(queries.size());
    search.in_parallel(std::ssize(queries), [&](int64_t q) {
      found[q] = search.find(thumbnail_of(all, queries[q]), /*is_lenient=*/true,
                             [&](int64_t i) { return parents[i] == parents[queries[q]]; });
    });
    for (const auto& [image, q] : open) {
      is_done[image] = found[q].empty();
      for (const Found& other : found[q]) {
        const int64_t a = root(image), b = root(other.image);
        parents[a] = parents[b] = keys[a] < keys[b] ? a : b;
      }
    }
  }
}

}  // namespace agon
