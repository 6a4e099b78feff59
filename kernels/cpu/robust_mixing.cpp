// Byzantine-robust aggregation: coordinate-wise median, trimmed mean and Krum.
#include <algorithm>
#include <cmath>
#include <limits>
#include <vector>

#include "kernels/cpu/operations.h"

namespace agon::cpu {
namespace {

using Rule = ops::RobustMix::Rule;

/// Orders NaN last, so that NaN from a Byzantine worker is trimmed like any other outlier.
bool ascending(float a, float b) { return std::isnan(b) ? !std::isnan(a) : a < b; }

/// Returns the median of sorted values, or their mean without the `drop` smallest and largest.
float trimmed_mean(const std::vector<float>& sorted, Rule rule, int64_t drop) {
  const auto n = static_cast<int64_t>(sorted.size());
  if (rule == Rule::kMedian) drop = (n - 1) / 2;
  double sum = 0;
  for (int64_t i = drop; i < n - drop; ++i) sum += sorted[i];
  return static_cast<float>(sum / static_cast<double>(n - 2 * drop));
}

double squared_distance(const float* a, const float* b, int64_t count) {
  double sum = 0;
  for (int64_t i = 0; i < count; ++i) {
    const double difference = static_cast<double>(a[i]) - static_cast<double>(b[i]);
    sum += difference * difference;
  }
  return std::isnan(sum) ? std::numeric_limits<double>::infinity() : sum;
}

/// Returns the index of the input that Krum selects (Blanchard et al. 2017): the one with the smallest sum of squared
/// distances to its n - tolerate - 2 nearest neighbors, and the first on ties. Each input has `count` elements.
int64_t krum(const std::vector<const float*>& inputs, int64_t count, int64_t tolerate) {
  const auto n = static_cast<int64_t>(inputs.size());
  const int64_t neighbors = std::max<int64_t>(1, n - tolerate - 2);
  int64_t best = 0;
  double min_score = std::numeric_limits<double>::infinity();
  for (int64_t i = 0; i < n; ++i) {
    std::vector<double> distances;
    for (int64_t j = 0; j < n; ++j)
      if (j != i) distances.push_back(squared_distance(inputs[i], inputs[j], count));
    std::sort(distances.begin(), distances.end());
    double score = 0;
    for (int64_t j = 0; j < std::min(neighbors, n - 1); ++j) score += distances[j];
    if (score < min_score) {
      min_score = score;
      best = i;
    }
  }
  return best;
}

}  // namespace

void enqueue(Stream& stream, const ops::RobustMix& op) {
  constexpr int64_t kBlock = 1024;
  // Krum compares whole vectors, so each row is one work item. The other rules work on each coordinate separately.
  const bool is_krum = op.rule == Rule::kKrum;
  const int64_t chunks = is_krum ? 1 : (op.count + kBlock - 1) / kBlock;
  stream.add({op.matrix->rows(), chunks, /*cross_replica=*/true, [op, is_krum](int64_t row, int64_t chunk) {
                const auto first = static_cast<size_t>(op.matrix->begin[row]);
                const auto last = static_cast<size_t>(op.matrix->begin[row + 1]);
                if (first == last) return;
                std::vector<const float*> inputs;
                double weight = 0;
                for (size_t e = first; e < last; ++e) {
                  inputs.push_back(op.in.at(op.matrix->column[e]));
                  weight += static_cast<double>(op.matrix->weight[e]);
                }
                const float scale = static_cast<float>(weight);
                float* out = op.out.at(row);
                if (is_krum) {
                  const float* chosen = inputs[krum(inputs, op.count, op.tolerate)];
                  for (int64_t i = 0; i < op.count; ++i) out[i] = scale * chosen[i];
                  return;
                }
                const int64_t max_drop = (static_cast<int64_t>(inputs.size()) - 1) / 2;
                const int64_t drop = std::min(op.tolerate, max_drop);
                std::vector<float> values(inputs.size());
                for (int64_t i = chunk * kBlock; i < std::min(op.count, (chunk + 1) * kBlock); ++i) {
                  for (size_t n = 0; n < inputs.size(); ++n) values[n] = inputs[n][i];
                  std::sort(values.begin(), values.end(), ascending);
                  out[i] = scale * trimmed_mean(values, op.rule, drop);
                }
              }});
}

}  // namespace agon::cpu
