// Perceptual hashes select a few training images for each held-out one. These are aligned with it, and their gradients
// are correlated, because most images of one kind, such as X-rays, agree in their coarse shapes.
#include "datasets/duplicates/near_duplicates.h"

#include <fmt/format.h>
#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <numbers>
#include <span>
#include <tuple>

#include "datasets/formats/parallel.h"

namespace agon {
namespace near_duplicates {
namespace {

constexpr int kSide = 32;   // of a thumbnail
constexpr int kPatch = 24;  // its center, which shifts and rotations keep
constexpr size_t kCandidates = 4;
constexpr float kMaxDistance = 0.08f;  // At most 2% of new digits, X-rays, faces and cells are that near to another.

using Thumbnail = std::array<float, kSide * kSide>;
using Patch = std::array<float, kPatch * kPatch>;

/// Returns an image as the sum of its channels, averaged over boxes that overlap if it is small.
Thumbnail thumbnail_of(const Dataset& data, int64_t index) {
  const int64_t H = data.height(), W = data.width();
  const auto box = [](int64_t i, int64_t size) {
    return std::pair(i * size / kSide, ((i + 1) * size + kSide - 1) / kSide);
  };
  Thumbnail thumbnail;
  std::vector<float> sums(W);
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
    for (int64_t c = 0; c < data.channels(); ++c)
      for (int64_t row = top, at = index * data.values_per_item() + (c * H + top) * W; row < bottom; ++row, at += W)
        data.is_float() ? add(data.floats() + at) : add(data.images() + at);
    for (int x = 0; x < kSide; ++x) {
      const auto [left, right] = box(x, W);
      float sum = 0;
      for (int64_t i = left; i < right; ++i) sum += sums[i];
      thumbnail[y * kSide + x] = sum / static_cast<float>((bottom - top) * (right - left));
    }
  }
  return thumbnail;
}

/// Describes where a patch lies in a thumbnail.
struct Pose {
  float angle = 0, zoom = 1, x = 0, y = 0;  // radians, and pixels
  float mirror = 1;
};
constexpr std::pair<float Pose::*, float> kSteps[] = {
    {&Pose::x, 2.f}, {&Pose::y, 2.f}, {&Pose::angle, 0.14f}, {&Pose::zoom, 0.12f}};

/// Samples a patch by bilinear interpolation.
Patch patch_of(const Thumbnail& from, const Pose& pose) {
  const float cos = pose.zoom * std::cos(pose.angle), sin = pose.zoom * std::sin(pose.angle);
  const auto inside = [](float offset) { return std::clamp(offset + (kSide - 1) / 2.f, 0.f, kSide - 1.001f); };
  Patch patch;
  for (int p = 0; p < kPatch * kPatch; ++p) {
    const float u = pose.mirror * (p % kPatch - (kPatch - 1) / 2.f), v = p / kPatch - (kPatch - 1) / 2.f;
    const float x = inside(cos * u - sin * v + pose.x), y = inside(sin * u + cos * v + pose.y);
    const int left = static_cast<int>(x), top = static_cast<int>(y);
    const float* at = &from[top * kSide + left];
    const float upper = at[0] + (x - left) * (at[1] - at[0]);
    const float lower = at[kSide] + (x - left) * (at[kSide + 1] - at[kSide]);
    patch[p] = upper + (y - top) * (lower - upper);
  }
  return patch;
}

/// Returns the difference hash of a patch whose rows are `stride` apart: whether each of 8 x 8 cells is brighter than
/// the next one to the right or, in turn, below.
uint64_t hash_of(const float* patch, int stride) {
  float cells[64] = {};
  for (int y = 0; y < kPatch; ++y)
    for (int x = 0; x < 8; ++x) {
      const float* at = patch + y * stride + 3 * x;
      cells[y / 3 * 8 + x] += at[0] + at[1] + at[2];
    }
  uint64_t hash = 0;
  for (int i = 0; i < 64; ++i) hash = 2 * hash + (cells[i] > 1.001f * cells[(i + ((i + i / 8) % 2 ? 1 : 8)) % 64]);
  return hash;
}

/// Returns 1 minus the correlation of the gradients of two patches, divided by the fraction of them that has gradients.
/// Simple shapes on a plain background agree by chance, and so must agree more closely.
float distance_of(const Patch& a, const Patch& b) {
  float ab = 0, aa = 0, bb = 0, magnitudes = 0, count = 0;
  for (int y = 0; y < kPatch - 2; ++y)
    for (int p = y * kPatch; p < (y + 1) * kPatch - 2; ++p)
      for (const auto& [from, to] : {std::pair{0, 2 * kPatch + 2}, {2, 2 * kPatch}}) {
        const float da = a[p + to] - a[p + from], db = b[p + to] - b[p + from];
        ab += da * db, aa += da * da, bb += db * db, magnitudes += std::abs(db), ++count;
      }
  if (!(aa > 0 && bb > 0)) return INFINITY;
  return (1 - ab / std::sqrt(aa) / std::sqrt(bb)) * count * bb / (magnitudes * magnitudes);
}

/// Returns the least distance_of() that coordinate descent from `pose` finds.
float aligned_distance(const Thumbnail& query, Pose pose, const Patch& original) {
  float best = distance_of(patch_of(query, pose), original);
  for (const float scale : {0.5f, 0.5f, 0.25f, 0.125f, 0.0625f}) {
    if (best > kMaxDistance + 1.6f * scale) break;  // too far for such small steps
    for (const auto& [member, step] : kSteps)
      for (const float sign : {-1.f, 1.f}) {
        Pose moved = pose;
        moved.*member += sign * scale * step;
        if (const float distance = distance_of(patch_of(query, moved), original); distance < best) {
          best = distance, pose = moved;
          break;
        }
      }
  }
  return best;
}

/// Returns the eight symmetries of a square, each also with one of kSteps to either side.
std::vector<Pose> hashed_poses() {
  std::vector<Pose> poses;
  for (int symmetry = 0; symmetry < 8; ++symmetry) {
    const Pose plain{.angle = symmetry / 2 * std::numbers::pi_v<float> / 2, .mirror = symmetry % 2 ? -1.f : 1.f};
    poses.push_back(plain);
    for (const auto& [member, step] : kSteps)
      for (const float sign : {-1.f, 1.f}) poses.emplace_back(plain).*member += sign * step;
  }
  return poses;
}

/// Holds the Hamming distance of a training image's hash to that of a pose, the image, and the pose.
using Candidate = std::tuple<int, int64_t, size_t>;

/// Returns the few of `images` that are nearest to any of `poses`, the nearest first.
#ifdef __x86_64__
[[gnu::target_clones("popcnt", "default")]]
#endif
std::vector<Candidate>
nearest_hashes(std::span<const uint64_t> poses, std::span<const uint64_t> images) {
  std::vector<Candidate> candidates;
  for (int64_t i = 0; i < std::ssize(images); ++i) {
    int nearest = candidates.size() < kCandidates ? 65 : std::get<0>(candidates.back());
    size_t pose = poses.size();
    for (size_t k = 0; k < poses.size(); ++k)
      if (const int bits = __builtin_popcountll(poses[k] ^ images[i]); bits < nearest) [[unlikely]]
        nearest = bits, pose = k;
    if (pose == poses.size()) continue;
    const Candidate found{nearest, i, pose};
    candidates.insert(std::ranges::upper_bound(candidates, found), found);
    if (candidates.size() > kCandidates) candidates.pop_back();
  }
  return candidates;
}

}  // namespace
}  // namespace near_duplicates

NearDuplicates find_near_duplicates(const Dataset& train, const Dataset& test) {
  using namespace near_duplicates;
  constexpr int64_t kMinSide = 16, kPairs = 1 << 20;
  constexpr int kMargin = (kSide - kPatch) / 2;
  if (train.count() == 0 || std::min(train.height(), train.width()) < kMinSide ||
      std::tuple(train.channels(), train.height(), train.width()) !=
          std::tuple(test.channels(), test.height(), test.width()))
    return {};
  NearDuplicates result{.examined = std::min(test.count(), std::clamp<int64_t>(kPairs / train.count(), 64, 128))};
  ParallelPass pass("searching for near duplicates in " + train.name(), train.count() + result.examined);
  std::vector<uint64_t> hashes(train.count());
  pass.run(train.count(),
           [&](int64_t i) { hashes[i] = hash_of(&thumbnail_of(train, i)[kMargin * kSide + kMargin], kSide); });

  const std::vector<Pose> poses = hashed_poses();
  std::vector<int64_t> originals(result.examined, -1);
  const auto index_of = [&](int64_t query) { return query * test.count() / result.examined; };
  pass.run(result.examined, [&](int64_t q) {
    const Thumbnail query = thumbnail_of(test, index_of(q));
    std::vector<uint64_t> own;
    for (const Pose& pose : poses) own.push_back(hash_of(patch_of(query, pose).data(), kPatch));
    for (const auto& [bits, image, pose] : nearest_hashes(own, hashes))
      if (aligned_distance(query, poses[pose], patch_of(thumbnail_of(train, image), {})) < kMaxDistance) {
        originals[q] = image;
        break;
      }
  });
  for (int64_t q = 0; q < result.examined; ++q)
    if (originals[q] >= 0 && result.found++ == 0) result.test = index_of(q), result.train = originals[q];
  return result;
}

Findings near_duplicate_warnings(const Dataset& train, const Dataset& test) {
  const NearDuplicates near = find_near_duplicates(train, test);
  if (!near.are_many()) return {};
  return {
      {Finding::kSplitsOverlap,
       fmt::format(
           "{} of {} held-out images examined are near duplicates of training images, such as test[{}] of "
           "train[{}], so scores are too good and audits cannot pass; give the frames of a video, or the copies of an "
           "image, one group in the table of agon data index or in an array \"groups\"",
           near.found, near.examined, near.test, near.train)}};
}

}  // namespace agon
