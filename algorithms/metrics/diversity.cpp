#include "algorithms/metrics/diversity.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>

#include "algorithms/metrics/extractor.h"

namespace agon {
namespace {

constexpr int64_t kDiversityPairs = 64;

/// Returns the root mean square difference within the pairs of `images` [pairs, 2, size].
double pair_difference(const std::vector<uint8_t>& images, int64_t size) {
  double sum = 0;
  for (int64_t first = 0; first < std::ssize(images); first += 2 * size)
    for (int64_t i = first; i < first + size; ++i) sum += std::pow(images[i] - images[i + size], 2);
  return std::sqrt(2 * sum / static_cast<double>(images.size()));
}

}  // namespace

double pixel_diversity(Generator& generator) {
  const int64_t classes = std::max<int64_t>(1, generator.spec().classes);
  std::vector<int32_t> labels;
  for (int64_t pair = 0; pair < kDiversityPairs; ++pair)
    labels.insert(labels.end(), 2, static_cast<int32_t>(pair * classes / kDiversityPairs));
  return pair_difference(generator.images(labels, 0, RandomStream::kEvaluation, 0), generator.spec().sample.size());
}

std::optional<double> pixel_diversity(const Dataset& data) {
  std::vector<int32_t> order(data.count());
  std::iota(order.begin(), order.end(), 0);
  HostRandom(0, RandomStream::kEvaluation).shuffle(order);
  std::vector<int32_t> pairs;
  std::map<int32_t, int32_t> unpaired;  // an image of each class that waits for a partner
  for (const int32_t index : order) {
    if (std::ssize(pairs) == 2 * kDiversityPairs) break;
    const auto [waiting, is_first] = unpaired.emplace(data.labels().empty() ? 0 : data.labels()[index], index);
    if (is_first) continue;
    pairs.insert(pairs.end(), {waiting->second, index});
    unpaired.erase(waiting);
  }
  if (pairs.empty()) return std::nullopt;
  return pair_difference(images_of(data, pairs), data.values_per_item());
}

}  // namespace agon
