// The operands are small integers, so that products are exact in tf32, and sums in fp32 whatever their order and
// rounding mode. Where the algorithms differ, the host computes the element in integers.
#include "kernels/cuda/runtime/algo_check.h"
#include "kernels/common/workspace.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <map>
#include <random>

#include "kernels/error.h"

namespace agon::cuda {
namespace {

using enum ops::Convolution::Direction;

constexpr int64_t kShift = 64;          // floats between the inputs of replicas, which overlap to save memory
constexpr int64_t kMaxTerms = 1 << 20;  // nonzero terms per sum; each is at most 9, and fp32 is exact up to 2^24
constexpr double kVariance = 5;         // of -3, -1, 1 and 3

/// Holds a test operand: a periodic, pseudo-random sequence of -3, -1, 1 and 3. Two operands with different prime
/// periods are independent at every offset.
class Operand {
 public:
  /// Draws one period. If a sum has more than kMaxTerms `terms`, some values are left zero, so that the sum stays
  /// exact.
  Operand(uint32_t period, int64_t terms) : values_(period) {
    const double density = std::sqrt(static_cast<double>(kMaxTerms) / static_cast<double>(terms));
    std::mt19937 random(period);
    for (float& value : values_)
      if (random() <= density * random.max()) value = 2 * static_cast<float>(random() % 4) - 3;
  }

  /// Returns element i of a replica.
  int64_t at(int64_t replica, int64_t i) const {
    return static_cast<int64_t>(values_[(replica * kShift + i) % values_.size()]);
  }
  /// Writes the first `count` elements to the device: uploads one period, and doubles it by copies on the device.
  void write(float* to, int64_t count, cudaStream_t stream) const {
    int64_t done = std::min(count, std::ssize(values_));
    upload_async(to, values_.data(), done * sizeof(float), stream);
    for (; done < count; done *= 2)
      check(cudaMemcpyAsync(to + done, to, std::min(done, count - done) * sizeof(float), cudaMemcpyDeviceToDevice,
                            stream),
            "autotuning");
  }

 private:
  std::vector<float> values_;
};

/// Holds the sizes of a product c of a and b: the floats per replica of each array, and the mean number of terms in an
/// element of c.
struct Extent {
  int64_t a, b, c, terms;
};

/// Points `op` at the inputs a and b and the output c, and removes its epilogue. Returns the sizes of the three arrays.
Extent rebind(ops::Gemm& op, StridedPtr<float> a, StridedPtr<float> b, StridedPtr<float> c) {
  op = {op.replicas, op.m, op.n, op.k, op.transpose_a, op.transpose_b, a, b, c, /*accumulate=*/false, op.precision};
  return {op.m * op.k, op.k * op.n, op.m * op.n, op.k};
}

/// Works like the overload above. The inputs a and b are x and w in the forward pass, y and w in the input gradient,
/// and x and y in the weight gradient.
Extent rebind(ops::Convolution& op, StridedPtr<float> a, StridedPtr<float> b, StridedPtr<float> c) {
  const int64_t taps = op.kernel.area() * op.in_channels / op.groups,
                outputs = op.batch * op.out_height * op.out_width * op.out_channels;
  std::array operands{std::pair{&op.x, op.batch * op.height * op.width * op.in_channels},
                      std::pair{&op.w, taps * op.out_channels}, std::pair{&op.y, outputs}};
  // Move the output to the end of the list (x, w, y).
  if (op.direction == kInputGrad) std::swap(operands[2], operands[0]);
  if (op.direction == kWeightGrad) std::swap(operands[2], operands[1]);
  *operands[0].first = a;
  *operands[1].first = b;
  *operands[2].first = c;
  op.epilogue = {};
  return {operands[0].second, operands[1].second, operands[2].second, outputs * taps / operands[2].second};
}

/// Calls term(index in a, index in b) for each term of element `index` of c.
template <class Term>
void for_each_term(const ops::Gemm& op, int64_t index, const Term& term) {
  const int64_t i = index / op.n, j = index % op.n;
  for (int64_t l = 0; l < op.k; ++l)
    term(op.transpose_a ? l * op.m + i : i * op.k + l, op.transpose_b ? j * op.k + l : l * op.n + j);
}

/// Calls term(index in a, index in b) for each product that contributes to element `index` of a convolution's output. a
/// and b are the inputs as rebind() assigns them.
template <class Term>
void for_each_term(const ops::Convolution& op, int64_t index, const Term& term) {
  const int64_t Cin = op.in_channels, Cout = op.out_channels, group_in = Cin / op.groups, group_out = Cout / op.groups;
  // Returns the pixel of x that a pixel of y reads through a tap, or -1 in the padding.
  const auto source = [&](int64_t pixel, int64_t tap) {
    const int64_t row = pixel / op.out_width % op.out_height * op.stride - op.pad.height + tap / op.kernel.width,
                  col = pixel % op.out_width * op.stride - op.pad.width + tap % op.kernel.width;
    const bool is_inside = row >= 0 && row < op.height && col >= 0 && col < op.width;
    return is_inside ? (pixel / (op.out_height * op.out_width) * op.height + row) * op.width + col : -1;
  };
  if (op.direction == kForward) {
    // `index` is in y [pixels, Cout]. Sum over the taps, and over the input channels of the group.
    const int64_t out = index % Cout, first = out / group_out * group_in;
    for (int64_t tap = 0; tap < op.kernel.area(); ++tap)
      if (const int64_t from = source(index / Cout, tap); from >= 0)
        for (int64_t c = 0; c < group_in; ++c) term(from * Cin + first + c, (tap * group_in + c) * Cout + out);
  } else if (op.direction == kInputGrad) {
    // `index` is in x [pixels, Cin]. Sum over the pixels (i, j) of y that read this pixel, and over the group's
    // outputs.
    const int64_t from = index / Cin, in = index % Cin, first = in / group_in * group_out;
    const int64_t sample = from / (op.height * op.width), row = from / op.width % op.height, col = from % op.width;
    for (int64_t tap = 0; tap < op.kernel.area(); ++tap) {
      const int64_t i = (row + op.pad.height - tap / op.kernel.width) / op.stride,
                    j = (col + op.pad.width - tap % op.kernel.width) / op.stride,
                    pixel = (sample * op.out_height + i) * op.out_width + j;
      if (i < 0 || i >= op.out_height || j < 0 || j >= op.out_width || source(pixel, tap) != from) continue;
      for (int64_t out = first; out < first + group_out; ++out)
        term(pixel * Cout + out, (tap * group_in + in % group_in) * Cout + out);
    }
  } else {
    // `index` is in w [taps, Cin / groups, Cout]. Sum over all pixels of y.
    const int64_t out = index % Cout, in = out / group_out * group_in + index / Cout % group_in;
    for (int64_t pixel = 0; pixel < op.batch * op.out_height * op.out_width; ++pixel)
      if (const int64_t from = source(pixel, index / Cout / group_in); from >= 0)
        term(from * Cin + in, pixel * Cout + out);
  }
}

/// Selects which of `count` output floats are downloaded and compared: all of them up to 2^20, and otherwise 64 evenly
/// spaced windows of 2^14 floats.
class Windows {
 public:
  explicit Windows(int64_t count) : count_(count), size_(count > 1 << 20 ? 1 << 14 : count) {}

  /// Returns the index of the i-th selected float.
  int64_t index(int64_t i) const { return i / size_ * (count_ - size_) / (kWindows - 1) + i % size_; }
  /// Downloads the selected floats.
  std::vector<float> read(const float* from, cudaStream_t stream) const {
    std::vector<float> values(size_ < count_ ? kWindows * size_ : count_);
    for (int64_t i = 0; i < std::ssize(values); i += size_) {
      check(cudaMemcpyAsync(&values[i], from + index(i), size_ * sizeof(float), cudaMemcpyDeviceToHost, stream),
            "autotuning");
      check(cudaStreamSynchronize(stream), "autotuning");
    }
    return values;
  }

 private:
  static constexpr int64_t kWindows = 64;
  int64_t count_, size_;
};

/// Returns the positions at which to compare `results` with the exact value: the first, the middle and the last, and
/// for each pair of algorithms the position of their largest difference. Skips positions for which is_output() is
/// false.
std::set<size_t> positions_to_judge(const std::map<std::string, std::vector<float>>& results,
                                    const std::function<bool(size_t)>& is_output) {
  const size_t count = results.begin()->second.size();
  std::set<size_t> positions{0, count / 2, count - 1};
  for (auto left = results.begin(); left != results.end(); ++left)
    for (auto right = std::next(left); right != results.end(); ++right) {
      size_t worst = 0;
      float largest = 0;
      for (size_t i = 0; i < count && !std::isnan(largest); ++i) {
        const float difference = std::abs(left->second[i] - right->second[i]);
        const bool is_larger_or_nan = !(difference <= largest);
        if (is_larger_or_nan && is_output(i)) {
          worst = i;
          largest = difference;
        }
      }
      positions.insert(worst);
    }
  std::erase_if(positions, std::not_fn(is_output));
  return positions;
}

/// Returns the absolute error that an algorithm may have in a sum of `terms` products. It is 0 except for cuDNN, whose
/// Winograd and FFT engines round when they transform the operands. Their error is proportional to the standard
/// deviation of the sum: in a simulation of F(4x4, 3x3), at most 0.00004 times that deviation in fp32, and 0.04 times
/// in tf32.
double tolerance(const std::string& algo, Precision precision, int64_t terms) {
  if (!algo.starts_with("cudnn")) return 0;
  const double deviation = kVariance * std::sqrt(static_cast<double>(std::clamp<int64_t>(terms, 1, kMaxTerms)));
  return (precision == Precision::kFp32 ? 0.01 : 0.25) * deviation;
}

/// Allocates the `bytes` of the test operands. They bypass the allocator, which would keep a block of every size.
std::shared_ptr<float> allocate_operands(size_t bytes, Context& context) {
  void* memory = nullptr;
  const auto allocate = [&] {
    if (cudaMalloc(&memory, bytes) == cudaSuccess) return true;
    (void)cudaGetLastError();  // clears the error
    return false;
  };
  if (!allocate()) {
    context.memory().trim();
    if (!allocate())
      fail(ErrorCode::kRun,
           "self-check failed: out of memory for the {} MiB on which the autotuner checks its algorithms; use fewer "
           "workers or a smaller batch, or set AGON_CUDA_ALGO=tiles to compute with agon's own kernels only",
           (bytes >> 20) + 1);
  }
  return {static_cast<float*>(memory), cudaFree};
}

}  // namespace

template <class Op>
RejectedAlgos check_algos(Op op, std::vector<Algo> (*algos_of)(Context&, const Op&), Context& context) {
  bool shares_b = false;  // The algorithms then take other paths.
  if constexpr (requires { workspace::shares_weights(op); }) shares_b = workspace::shares_weights(op);
  const Extent extent = rebind(op, {}, {}, {});
  if (op.replicas * extent.c == 0) return {};
  // Allocate the two inputs and the output in one block, and fill the inputs with small integers.
  const auto floats_of = [&](int64_t input) { return (input / kShift + op.replicas) * kShift; };
  const int64_t a_floats = floats_of(extent.a), b_floats = floats_of(extent.b), stride = (extent.c + 3) / 4 * 4,
                c_floats = (op.replicas - 1) * stride + extent.c;
  const std::shared_ptr<float> operands = allocate_operands((a_floats + b_floats + c_floats) * sizeof(float), context);
  float* const c = operands.get() + a_floats + b_floats;
  rebind(op, {operands.get(), kShift}, {operands.get() + a_floats, shares_b ? 0 : kShift}, {c, stride});
  const Operand a(65521, std::max<int64_t>(1, extent.terms)), b(65519, std::max<int64_t>(1, extent.terms));
  a.write(operands.get(), a_floats, context.stream());
  b.write(operands.get() + a_floats, b_floats, context.stream());

  // Run each algorithm on an output that is filled with NaN, and download its result.
  const Windows windows(c_floats);
  std::map<std::string, std::vector<float>> results;
  RejectedAlgos rejected;
  for (const Algo& algo : algos_of(context, op)) try {
      check(cudaMemsetAsync(c, 0xff, c_floats * sizeof(float), context.stream()), "autotuning");  // NaN
      algo.run();
      results[algo.name] = windows.read(c, context.stream());
    } catch (const Error& error) {
      check(cudaStreamSynchronize(context.stream()), "autotuning");  // throws again if the GPU was lost
      rejected.unchecked[algo.name] = error.what();
    }
  if (results.empty()) return rejected;

  // Compare the results with exact integer sums at a few positions.
  for (const size_t i : positions_to_judge(results, [&](size_t at) { return windows.index(at) % stride < extent.c; })) {
    const int64_t replica = windows.index(i) / stride;
    int64_t sum = 0;
    for_each_term(op, windows.index(i) % stride,
                  [&](int64_t in_a, int64_t in_b) { sum += a.at(replica, in_a) * b.at(shares_b ? 0 : replica, in_b); });
    for (const auto& [name, found] : results)
      if (!(std::abs(found[i] - static_cast<double>(sum)) <= tolerance(name, op.precision, extent.terms)))
        rejected.wrong.insert(name);
  }
  return rejected;
}
template RejectedAlgos check_algos(ops::Gemm, decltype(&gemm_algos), Context&);
template RejectedAlgos check_algos(ops::Convolution, decltype(&convolution_algos), Context&);

}  // namespace agon::cuda
