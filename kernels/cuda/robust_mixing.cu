// Byzantine-robust aggregation: coordinate-wise median, trimmed mean and Krum.
#include <cmath>

#include "kernels/cuda/block_sum.cuh"

namespace agon::cuda {
namespace {

using Rule = ops::RobustMix::Rule;

/// Returns true if a sorts before b. Ties are broken by index, and NaN sorts last.
__device__ bool before(float a, int64_t at_a, float b, int64_t at_b) {
  const bool less = std::isnan(b) ? !std::isnan(a) : a < b;
  const bool greater = std::isnan(a) ? !std::isnan(b) : b < a;
  return less || (!greater && at_a < at_b);
}

/// Returns the sum of a row's weights.
__device__ float weight_of(const DeviceMixing& m, int64_t row) {
  CompensatedSum weight;
  for (int32_t e = m.begin[row]; e < m.begin[row + 1]; ++e) weight += m.weight[e];
  return weight.value();
}

/// Computes the trimmed mean or median of one coordinate. Ranks values by counting instead of sorting.
struct TrimmedMean {
  ops::RobustMix::Rule rule;
  StridedPtr<const float> in;
  StridedPtr<float> out;
  int64_t tolerate;
  DeviceMixing m;

  __device__ void operator()(int64_t row, uint32_t i) const {
    const int64_t first = m.begin[row], n = m.begin[row + 1] - first, max_drop = (n - 1) / 2;
    // The `drop` smallest and largest of the n inputs are left out. Dropping as many as possible gives the median.
    const int64_t drop = rule == Rule::kMedian || tolerate > max_drop ? max_drop : tolerate;
    const auto value_of = [&](int64_t e) { return in.at(m.column[first + e])[i]; };
    CompensatedSum sum;
    for (int64_t e = 0; e < n; ++e) {
      int64_t rank = 0;
      for (int64_t other = 0; other < n; ++other) rank += before(value_of(other), other, value_of(e), e) ? 1 : 0;
      if (rank >= drop && rank < n - drop) sum += value_of(e);
    }
    out.at(m.target[row])[i] = weight_of(m, row) * (sum.value() / static_cast<float>(n - 2 * drop));
  }
};

/// Returns the row of the mixing matrix that contains entry number `term`.
__device__ int64_t row_of(const DeviceMixing& m, int64_t term) {
  int64_t row = 0;
  while (m.begin[row + 1] <= term) ++row;
  return row;
}

/// Computes distances[e][f], the squared distance between inputs e and f of the same row; one block per e.
__global__ void __launch_bounds__(kThreads)
    pairwise_distances(DeviceMixing m, StridedPtr<const float> in, int64_t count, float* distances) {
  const int64_t e = blockIdx.x, row = row_of(m, e);
  const float* a = in.at(m.column[e]);
  for (int64_t f = m.begin[row]; f < m.begin[row + 1]; ++f) {
    const float* b = in.at(m.column[f]);
    CompensatedSum sum;
    for (int64_t i = threadIdx.x; i < count; i += blockDim.x) sum += (a[i] - b[i]) * (a[i] - b[i]);
    const float distance = block_sum(sum.value());
    if (threadIdx.x == 0) distances[e * m.terms + f] = std::isnan(distance) ? INFINITY : distance;
  }
}

/// Computes Krum's scores[input], the sum of squared distances to the nearest neighbors; one thread per input.
struct Score {
  DeviceMixing m;
  const float* distances;
  int64_t tolerate;
  float* scores;

  __device__ void operator()(int64_t, uint32_t input) const {
    // The inputs [first, last) are those of the same row of the mixing matrix.
    const int64_t row = row_of(m, input);
    const int64_t first = m.begin[row];
    const int64_t last = m.begin[row + 1];
    const int64_t n = last - first;
    // Of n inputs, Krum counts the n - tolerate - 2 nearest neighbors, but at least one, and at most all n - 1 others.
    const int64_t wanted = n - tolerate - 2 < 1 ? 1 : n - tolerate - 2;
    const int64_t neighbors = wanted < n - 1 ? wanted : n - 1;
    const float* distance_to = distances + input * m.terms;
    CompensatedSum score;
    for (int64_t candidate = first; candidate < last; ++candidate) {
      int64_t nearer = 0;  // number of other inputs that are nearer than the candidate
      for (int64_t other = first; other < last; ++other)
        nearer += other != input && before(distance_to[other], other, distance_to[candidate], candidate) ? 1 : 0;
      if (candidate != input && nearer < neighbors) score += distance_to[candidate];
    }
    scores[input] = score.value();
  }
};

/// Computes chosen[row], the input with the lowest score, the first on ties; one thread per row.
struct Choose {
  DeviceMixing m;
  const float* scores;
  int32_t* chosen;

  __device__ void operator()(int64_t, uint32_t row) const {
    float min_score = INFINITY;
    chosen[row] = m.begin[row];
    for (int32_t e = m.begin[row]; e < m.begin[row + 1]; ++e)
      if (scores[e] < min_score) {
        min_score = scores[e];
        chosen[row] = e;
      }
  }
};

/// Copies the input that Krum has chosen for a row to its output, times the sum of the row's weights.
struct CopyChosen {
  StridedPtr<const float> in;
  StridedPtr<float> out;
  DeviceMixing m;
  const int32_t* chosen;

  __device__ void operator()(int64_t row, uint32_t i) const {
    out.at(m.target[row])[i] = weight_of(m, row) * in.at(m.column[chosen[row]])[i];
  }
};

}  // namespace

void launch(Context& context, const ops::RobustMix& op) {
  const DeviceMixing& m = context.mixing;
  if (m.route == Route::kNone) return;
  if (op.rule != Rule::kKrum)
    return launch_each_index(context, m.rows, op.count, TrimmedMean{op.rule, op.in, op.out, op.tolerate, m});
  // Krum takes four launches: the pairwise distances, each input's score, each row's best input, and the copy.
  float* distances = context.scratch_of<float>(m.terms * m.terms + m.terms + m.rows);
  float* scores = distances + m.terms * m.terms;
  auto* chosen = reinterpret_cast<int32_t*>(scores + m.terms);
  launch_kernel(context, pairwise_distances, dim3(static_cast<unsigned>(m.terms)), dim3(kThreads), m, op.in, op.count,
                distances);
  launch_each_index(context, 1, m.terms, Score{m, distances, op.tolerate, scores});
  launch_each_index(context, 1, m.rows, Choose{m, scores, chosen});
  launch_each_index(context, m.rows, op.count, CopyChosen{op.in, op.out, m, chosen});
}

}  // namespace agon::cuda
