#include "tools/audit/covered_search.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <iterator>
#include <numeric>

namespace agon {
namespace covered_search {
namespace {

constexpr int64_t kMaxSide = 47;    // of a plane: a downscaled image in gray. Halving leaves at least 24 pixels.
constexpr int64_t kMaxWindows = 9;  // of one size, along each axis
constexpr int kBits = 12;           // of a word
constexpr size_t kCandidates = 24;  // training images that are compared with a query
constexpr size_t kUsualRank = 3;   // This many candidates may fit a cell better than usual, so that twins hide no copy.
constexpr size_t kRunnersUp = 4;   // the next best candidates, with which the best one is compared
constexpr float kNoise = 0.5f;     // squared gray levels; smaller residuals are no better evidence
constexpr float kMinEvidence = 4;  // is added to both sides of the ratio, so that a few cells cannot decide it

/// Refers to a gray image.
struct Plane {
  const uint8_t* pixels;  // [height, width]
  int64_t height, width;
};

/// Transforms the four values at `values` with this `stride` by the Walsh matrix, in the order of rising frequency.
void walsh_transform(int* values, int stride) {
  const int a = values[0], b = values[stride], c = values[2 * stride], d = values[3 * stride];
  values[0] = a + b + c + d;
  values[stride] = a + b - c - d;
  values[2 * stride] = a - b - c + d;
  values[3 * stride] = a - b + c - d;
}

/// Returns the word of the window of 4 x 4 blocks at (`top`, `left`): the signs of its lowest frequencies, which do not
/// depend on brightness or contrast. `block` is the side of a block, in pixels.
uint16_t word_at(const Plane& plane, int64_t top, int64_t left, int64_t block) {
  constexpr std::array<int, kBits> kFrequencies = {1, 4, 5, 2, 8, 6, 9, 10, 3, 12, 7, 13};
  std::array<int, 16> values = {};
  const uint8_t* corner = plane.pixels + top * plane.width + left;
  for (int64_t y = 0; y < block; ++y)
    for (int64_t x = 0; x < block; ++x)
      for (int i = 0; i < 16; ++i) values[i] += corner[(i / 4 * block + y) * plane.width + i % 4 * block + x];
  for (int i = 0; i < 4; ++i) walsh_transform(&values[4 * i], 1);
  for (int i = 0; i < 4; ++i) walsh_transform(&values[i], 4);
  uint16_t word = 0;
  for (const int frequency : kFrequencies) word = 2 * word + (values[frequency] > 0);
  return word;
}

/// Returns the words of two grids of overlapping windows, as far as these fit into the plane. The small windows are
/// more likely to miss a cover, and the large ones tolerate more noise.
std::vector<uint16_t> words_of(const Plane& plane) {
  std::vector<uint16_t> words;
  for (const int64_t block : {1, 2}) {
    const int64_t last_top = plane.height - 4 * block, last_left = plane.width - 4 * block;
    if (last_top < 0 || last_left < 0) break;
    const int64_t rows = std::min(kMaxWindows, last_top / block + 1);
    const int64_t columns = std::min(kMaxWindows, last_left / block + 1);
    for (int64_t row = 0; row < rows; ++row)
      for (int64_t column = 0; column < columns; ++column)
        words.push_back(word_at(plane, row * last_top / std::max<int64_t>(1, rows - 1),
                                column * last_left / std::max<int64_t>(1, columns - 1), block));
  }
  return words;
}

/// Holds the moments of the pixels of one cell, in the query (q) and in a training image (t).
struct Cell {
  float mean_q, mean_t, variance_q, variance_t, covariance;
};

/// Returns the moments of each square of kSide x kSide pixels, row by row.
template <int kSide>
std::vector<Cell> square_cells(const Plane& query, const uint8_t* image) {
  constexpr int kArea = kSide * kSide;
  std::vector<Cell> cells;
  cells.reserve(query.height * query.width / kArea);
  for (int64_t top = 0; top + kSide <= query.height; top += kSide)
    for (int64_t left = 0; left + kSide <= query.width; left += kSide) {
      int q = 0, t = 0, qq = 0, tt = 0, qt = 0;
#pragma GCC unroll 9
      for (int i = 0; i < kArea; ++i) {
        const int64_t p = (top + i / kSide) * query.width + left + i % kSide;
        const int a = query.pixels[p], b = image[p];
        q += a;
        t += b;
        qq += a * a;
        tt += b * b;
        qt += a * b;
      }
      constexpr float kScale = 1.f / kArea;
      cells.push_back({q * kScale, t * kScale, (kArea * qq - q * q) * kScale * kScale,
                       (kArea * tt - t * t) * kScale * kScale, (kArea * qt - q * t) * kScale * kScale});
    }
  return cells;
}

/// Returns the moments of `query` and `image` [height, width] in cells of a size that suits theirs.
std::vector<Cell> cells_of(const Plane& query, const uint8_t* image) {
  return std::min(query.height, query.width) >= 24 ? square_cells<3>(query, image) : square_cells<2>(query, image);
}

/// Returns the value at `rank` in ascending order. Reorders `values`.
float value_at_rank(std::vector<float>& values, size_t rank) {
  std::nth_element(values.begin(), values.begin() + rank, values.end());
  return values[rank];
}

/// Maps the gray levels of a training image to those of the query.
struct Levels {
  float gain = 1, offset = 0;

  /// Returns the mean squared difference that remains in `cell`.
  float residual(const Cell& cell) const {
    const float bias = cell.mean_q - gain * cell.mean_t - offset;
    return std::max(0.f, bias * bias + cell.variance_q - 2 * gain * cell.covariance + gain * gain * cell.variance_t);
  }
  /// Returns a soft count of the `cells` that fit within the noise.
  float inliers(const std::vector<Cell>& cells) const {
    float count = 0;
    for (const Cell& cell : cells) count += kNoise / (kNoise + residual(cell));
    return count;
  }
};

/// Returns the median change of brightness and contrast in the `cells` that show the same pattern in both images, or no
/// change if that fits more cells. A mean of many training images shows each of them faintly, and is no copy, so the
/// contrast may fall only to kMinGain.
Levels levels_of(const std::vector<Cell>& cells) {
  constexpr float kMinSquaredCorrelation = 0.9f;
  constexpr float kMinGain = 1.f / 3;
  std::vector<Cell> alike;
  std::ranges::copy_if(cells, std::back_inserter(alike), [](const Cell& cell) {
    return cell.covariance > kNoise &&
           cell.covariance * cell.covariance > kMinSquaredCorrelation * cell.variance_q * cell.variance_t;
  });
  if (alike.empty()) return {};
  std::vector<float> values(alike.size());
  std::ranges::transform(alike, values.begin(), [](const Cell& cell) { return cell.covariance / cell.variance_t; });
  const float gain = value_at_rank(values, values.size() / 2);
  if (gain < kMinGain) return {};
  std::ranges::transform(alike, values.begin(), [&](const Cell& cell) { return cell.mean_q - gain * cell.mean_t; });
  const Levels changed{gain, value_at_rank(values, values.size() / 2)};
  return changed.inliers(cells) > Levels().inliers(cells) ? changed : Levels();
}

/// Returns Levels::residual() of each of `cells`, at the levels that fit best.
std::vector<float> residuals_of(const std::vector<Cell>& cells) {
  const Levels levels = levels_of(cells);
  std::vector<float> residuals(cells.size());
  std::ranges::transform(cells, residuals.begin(), [&](const Cell& cell) { return levels.residual(cell); });
  return residuals;
}

/// Holds a training image that may be the original of a query.
struct Candidate {
  int32_t image;  // into CoveredSearch::indices_
  bool mirrored;
  float votes;
  std::vector<float> residuals = {};  // [cells], squared
  float evidence = 0;
};

/// Sets the evidence of each candidate: the logarithm of the factor by which it fits a cell better than usual,
/// summed over the cells in which it does. Usual is the fit of the other candidates, or that of a flat image if it is
/// better, so a plain cover is no evidence. `cells` describe the query.
void weigh_evidence(std::vector<Candidate>& candidates, const std::vector<Cell>& cells) {
  std::vector<float> residuals(candidates.size());
  const size_t rank = std::min(kUsualRank, candidates.size() - 1);
  for (size_t cell = 0; cell < candidates.front().residuals.size(); ++cell) {
    std::ranges::transform(candidates, residuals.begin(), [&](const Candidate& c) { return c.residuals[cell]; });
    const float usual = std::min(value_at_rank(residuals, rank), cells[cell].variance_q);
    for (Candidate& candidate : candidates)
      if (const float residual = candidate.residuals[cell]; residual < usual)
        candidate.evidence += std::log((usual + kNoise) / (residual + kNoise)) / 2;
  }
}

/// Returns the `count` images with the most `votes` [images] for the query, and `mirrored_votes` for its mirror image.
std::vector<Candidate> most_voted(const std::vector<float>& votes, const std::vector<float>& mirrored_votes,
                                  size_t count) {
  std::vector<Candidate> best;  // in descending order
  float floor = -1;
  for (int32_t i = 0; i < std::ssize(votes); ++i) {
    const float most = std::max(votes[i], mirrored_votes[i]);
    if (most <= floor) continue;
    best.insert(std::ranges::upper_bound(best, most, std::greater<>(), &Candidate::votes),
                {.image = i, .mirrored = most > votes[i], .votes = most});
    if (best.size() > count) best.pop_back();
    if (best.size() == count) floor = best.back().votes;
  }
  return best;
}

/// Returns `pixels` [height, width] flipped from left to right.
std::vector<uint8_t> mirrored(std::vector<uint8_t> pixels, int64_t width) {
  for (auto row = pixels.begin(); row != pixels.end(); row += width) std::reverse(row, row + width);
  return pixels;
}

}  // namespace
}  // namespace covered_search

CoveredSearch::CoveredSearch(const Dataset& train, std::vector<int32_t> indices)
    : downscaler_(train, covered_search::kMaxSide), indices_(std::move(indices)) {
  using namespace covered_search;
  std::vector<std::vector<uint16_t>> words;  // [indices, windows]
  for (const int64_t index : indices_) {
    const std::vector<uint8_t> plane = plane_of(train.images() + index * train.values_per_item());
    planes_.insert(planes_.end(), plane.begin(), plane.end());
    words.push_back(words_of({plane.data(), downscaler_.height(), downscaler_.width()}));
  }
  postings_.resize(words.empty() ? 0 : words.front().size());
  for (size_t window = 0; window < postings_.size(); ++window) {  // a counting sort by word
    auto& [starts, images] = postings_[window];
    starts.resize((1 << kBits) + 1);
    for (const std::vector<uint16_t>& of_image : words) ++starts[of_image[window]];
    std::partial_sum(starts.begin(), starts.end(), starts.begin());
    images.resize(words.size());
    for (auto i = static_cast<int32_t>(words.size()) - 1; i >= 0; --i) images[--starts[words[i][window]]] = i;
  }
}

std::vector<uint8_t> CoveredSearch::plane_of(const uint8_t* image) const {
  std::vector<uint8_t> pixels(downscaler_.size());
  downscaler_.apply(image, pixels.data());
  const int64_t area = downscaler_.height() * downscaler_.width(), channels = downscaler_.size() / area;
  for (int64_t p = 0; channels > 1 && p < area; ++p) {
    int64_t sum = channels / 2;
    for (int64_t c = 0; c < channels; ++c) sum += pixels[c * area + p];
    pixels[p] = static_cast<uint8_t>(sum / channels);
  }
  pixels.resize(area);
  return pixels;
}

std::vector<float> CoveredSearch::votes_for(std::span<const uint16_t> words) const {
  constexpr size_t kMaxVoters = 2000;  // A more common word says little, and would take most of the time.
  std::vector<float> votes(indices_.size());
  for (size_t window = 0; window < words.size(); ++window) {
    const auto& [starts, images] = postings_[window];
    const std::span voters(images.begin() + starts[words[window]], images.begin() + starts[words[window] + 1]);
    if (voters.empty() || voters.size() > kMaxVoters) continue;
    const float weight = std::log(static_cast<float>(images.size()) / static_cast<float>(voters.size()));
    for (const int32_t image : voters) votes[image] += weight;
  }
  return votes;
}

Match CoveredSearch::search(const uint8_t* query, const std::function<bool(int32_t)>& skips) const {
  using namespace covered_search;
  const int64_t height = downscaler_.height(), width = downscaler_.width();
  const std::vector<uint8_t> pixels = plane_of(query);
  const Plane plane{pixels.data(), height, width};
  std::vector<Candidate> candidates = most_voted(
      votes_for(words_of(plane)), votes_for(words_of({mirrored(pixels, width).data(), height, width})), kCandidates);
  std::erase_if(candidates, [&](const Candidate& candidate) { return skips(indices_[candidate.image]); });
  if (postings_.empty() || candidates.size() < 2) return {};
  for (Candidate& candidate : candidates) {
    const auto first = planes_.begin() + candidate.image * height * width;
    std::vector<uint8_t> image(first, first + height * width);
    if (candidate.mirrored) image = mirrored(std::move(image), width);
    candidate.residuals = residuals_of(cells_of(plane, image.data()));
  }
  weigh_evidence(candidates, cells_of(plane, plane.pixels));
  std::ranges::stable_sort(candidates, std::greater<>(), &Candidate::evidence);
  const auto runners_up = std::span(candidates).subspan(1, std::min(kRunnersUp, candidates.size() - 1));
  float usual = 0;
  for (const Candidate& other : runners_up) usual += other.evidence / runners_up.size();
  return {.index = indices_[candidates.front().image],
          .ratio = (usual + kMinEvidence) / (candidates.front().evidence + kMinEvidence),
          .in_part = true};
}

}  // namespace agon
