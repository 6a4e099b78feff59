#pragma once

// A generic check for operations. It compares values with a double-precision reference, verifies guard words around
// every replica, requires bitwise identical results for any thread count and `intra_op`, and checks that NaN does not
// leak between replicas.

#include <fmt/format.h>
#include <gtest/gtest.h>

#include <bit>
#include <cmath>
#include <functional>
#include <limits>
#include <memory>
#include <random>
#include <string>
#include <vector>

#include "tests/support/devices.h"

namespace agon::guarded {

/// Holds the initial contents of one operand.
struct Operand {
  std::vector<float> values;  ///< [replicas, count], or [count] if shared
  bool integers = false;      ///< values are int32 bit patterns
  bool shared = false;        ///< one block for all replicas (stride 0)
  bool overwritten = false;   ///< filled with NaN, so that reading it is detected
  double scale = 0;           ///< errors are relative to |expected| + scale; 0 uses the RMS of the expected values
};

/// Creates random operands.
class Operands {
 public:
  Operands(int64_t replicas, uint32_t seed) : replicas_(replicas), random_(seed) {}

  /// Returns `count` uniform values in [low, high) per replica.
  Operand uniform(int64_t count, float low = -1.f, float high = 1.f, bool shared = false) {
    std::uniform_real_distribution<float> draw(low, high);
    Operand operand{std::vector<float>((shared ? 1 : replicas_) * count)};
    for (float& value : operand.values) value = draw(random_);
    operand.shared = shared;
    return operand;
  }
  /// Returns `count` uniform parameters. With two replicas they are shared (stride 0), as frozen parameters are.
  Operand parameters(int64_t count, float low = -1.f, float high = 1.f) {
    return uniform(count, low, high, replicas_ == 2);
  }
  /// Returns `count` labels in 0 .. classes - 1 per replica.
  Operand labels(int64_t count, int classes) {
    std::uniform_int_distribution<int32_t> draw(0, classes - 1);
    Operand operand{std::vector<float>(replicas_ * count)};
    for (float& value : operand.values) value = std::bit_cast<float>(draw(random_));
    operand.integers = true;
    return operand;
  }
  /// Returns an output of `count` elements per replica.
  Operand output(int64_t count, double scale = 0) const {
    constexpr float kNan = std::numeric_limits<float>::quiet_NaN();
    return {std::vector<float>(replicas_ * count, kNan), false, false, true, scale};
  }

 private:
  int64_t replicas_;
  std::mt19937 random_;
};

/// Holds the column and weight of an entry of a mixing matrix.
using MixingTerm = std::pair<int64_t, float>;

/// Returns the mixing matrix with these rows.
inline std::shared_ptr<const ops::Mix::Rows> matrix_of(const std::vector<std::vector<MixingTerm>>& rows) {
  ops::Mix::Rows matrix{.begin = {0}};
  for (const auto& row : rows) {
    for (const auto& [column, weight] : row) matrix.column.push_back(column), matrix.weight.push_back(weight);
    matrix.begin.push_back(std::ssize(matrix.column));
  }
  return std::make_shared<const ops::Mix::Rows>(std::move(matrix));
}

/// Holds the device pointers of the operands.
class Blocks {
 public:
  explicit Blocks(std::vector<StridedPtr<float>> blocks) : blocks_(std::move(blocks)) {}
  StridedPtr<float> operator[](size_t i) const { return blocks_[i]; }
  StridedPtr<int32_t> ints(size_t i) const { return {reinterpret_cast<int32_t*>(blocks_[i].data), blocks_[i].stride}; }

 private:
  std::vector<StridedPtr<float>> blocks_;
};

/// Holds one replica's operands in double precision.
using Values = std::vector<std::vector<double>>;

/// Describes one test case.
struct Check {
  std::string name;                                                ///< shown on failure
  int64_t replicas;                                                ///< R
  std::vector<Operand> operands;                                   ///< inputs and outputs
  std::function<void(Device&, const Blocks&, bool intra_op)> run;  ///< queues the operation
  std::function<void(Values&, int64_t replica)> reference;         ///< computes the expected operands in place
  double tolerance = 2e-6;                                         ///< relative (see Operand::scale)
  bool mixes = false;                                              ///< replicas read each other, so NaN may spread
};

namespace detail {

inline constexpr float kGuardWord = 12345.678f;

inline int64_t count_of(const Check& check, const Operand& operand) {
  return static_cast<int64_t>(operand.values.size()) / (operand.shared ? 1 : check.replicas);
}

/// Runs the operation with guard words around each block, and returns the operands afterwards.
inline std::vector<std::vector<float>> run(const Check& check, const std::vector<Operand>& operands, int threads,
                                           bool intra_op) {
  const auto device = test_device(threads);
  // GPUs ignore `intra_op`, so there it selects aligned blocks instead, which allow 16-byte accesses. Otherwise
  // neighboring operands differ in alignment, which forces the scalar kernels.
  const auto guard_of = [&](size_t operand) -> int64_t {
    return testing_cpu() ? 19 : intra_op ? 20 : 19 - operand % 2;
  };
  std::vector<Buffer<float>> buffers;
  std::vector<StridedPtr<float>> blocks;
  for (const Operand& operand : operands) {
    const int64_t guard = guard_of(buffers.size());
    const int64_t sets = operand.shared ? 1 : check.replicas, count = count_of(check, operand);
    std::vector<float> image(guard + sets * (count + guard), kGuardWord);
    for (int64_t r = 0; r < sets; ++r)
      std::copy_n(operand.values.begin() + r * count, count, image.begin() + guard + r * (count + guard));
    buffers.emplace_back(device, static_cast<int64_t>(image.size()));
    buffers.back().set(image);
    blocks.push_back({buffers.back().data() + guard, operand.shared ? 0 : count + guard});
  }
  check.run(*device, Blocks(blocks), intra_op);

  std::vector<std::vector<float>> results;
  for (size_t o = 0; o < operands.size(); ++o) {
    const std::vector<float> image = buffers[o].host();
    const int64_t guard = guard_of(o);
    const int64_t sets = operands[o].shared ? 1 : check.replicas, count = count_of(check, operands[o]);
    std::vector<float>& result = results.emplace_back();
    for (int64_t i = 0; i < static_cast<int64_t>(image.size()); ++i) {
      const int64_t offset = i % (count + guard);
      if (offset >= guard) {
        result.push_back(image[i]);
      } else {
        EXPECT_EQ(image[i], kGuardWord) << "operand " << o << ": guard word " << offset << " before replica "
                                        << i / (count + guard) << " of " << sets << " was overwritten";
      }
    }
  }
  return results;
}

inline Values values_of(const Check& check, const std::vector<std::vector<float>>& floats, int64_t replica) {
  Values values;
  for (size_t o = 0; o < floats.size(); ++o) {
    const int64_t count = count_of(check, check.operands[o]), first = check.operands[o].shared ? 0 : replica * count;
    std::vector<double>& one = values.emplace_back();
    for (int64_t i = first; i < first + count; ++i) {
      const float value = floats[o][i];
      one.push_back(check.operands[o].integers ? std::bit_cast<int32_t>(value) : static_cast<double>(value));
    }
  }
  return values;
}

inline void expect_reference(const Check& check, const std::vector<std::vector<float>>& results) {
  std::vector<std::vector<float>> before;
  for (const Operand& operand : check.operands) before.push_back(operand.values);
  for (int64_t r = 0; r < check.replicas; ++r) {
    Values expected = values_of(check, before, r);
    const Values found = values_of(check, results, r);
    check.reference(expected, r);
    for (size_t o = 0; o < expected.size(); ++o) {
      ASSERT_FALSE(expected[o].empty()) << "operand " << o;
      ASSERT_EQ(expected[o].size(), found[o].size()) << "operand " << o;
      double squares = 0;
      for (double value : expected[o]) squares += value * value;
      const double mean_square = squares / static_cast<double>(expected[o].size());
      const double scale = check.operands[o].scale > 0 ? check.operands[o].scale : std::sqrt(mean_square);
      for (size_t i = 0; i < expected[o].size(); ++i) {
        ASSERT_TRUE(std::isfinite(expected[o][i])) << "reference of operand " << o << ", element " << i;
        ASSERT_TRUE(std::isfinite(found[o][i])) << "operand " << o << ", replica " << r << ", element " << i << ": "
                                                << found[o][i] << ", expected " << expected[o][i];
        ASSERT_LE(std::abs(found[o][i] - expected[o][i]), check.tolerance * (std::abs(expected[o][i]) + scale))
            << "operand " << o << ", replica " << r << ", element " << i << ": " << found[o][i] << ", expected "
            << expected[o][i];
      }
    }
  }
}

/// Expects bitwise identical results in every replica but `except`.
inline void expect_bitwise_equal(const Check& check, const std::vector<std::vector<float>>& a,
                                 const std::vector<std::vector<float>>& b, int64_t except, const std::string& when) {
  ASSERT_EQ(a.size(), b.size());
  for (size_t o = 0; o < a.size(); ++o) {
    ASSERT_FALSE(a[o].empty());
    ASSERT_EQ(a[o].size(), b[o].size());
    const int64_t count = count_of(check, check.operands[o]);
    for (size_t i = 0; i < a[o].size(); ++i) {
      if (!check.operands[o].shared && static_cast<int64_t>(i) / count == except) continue;
      ASSERT_EQ(std::bit_cast<uint32_t>(a[o][i]), std::bit_cast<uint32_t>(b[o][i]))
          << when << ": operand " << o << ", element " << i << ": " << a[o][i] << " and " << b[o][i];
    }
  }
}

}  // namespace detail

/// Runs all checks on a test case.
inline void run_check(const Check& check) {
  SCOPED_TRACE(check.name);
  ASSERT_FALSE(check.operands.empty());
  const auto first = detail::run(check, check.operands, 1, false);
  ASSERT_NO_FATAL_FAILURE(detail::expect_reference(check, first));
  for (const int threads : testing_cpu() ? std::vector{1, 3} : std::vector{1})
    for (const bool intra_op : {false, true}) {
      const auto again = detail::run(check, check.operands, threads, intra_op);
      ASSERT_NO_FATAL_FAILURE(detail::expect_bitwise_equal(check, first, again, -1, intra_op ? "split" : "on threads"));
    }
  if (check.replicas < 2 || check.mixes) return;
  std::vector<Operand> poisoned = check.operands;
  const int64_t victim = check.replicas / 2;
  for (Operand& operand : poisoned) {
    if (operand.shared || operand.integers) continue;
    const int64_t count = detail::count_of(check, operand);
    std::fill_n(operand.values.begin() + victim * count, count, std::numeric_limits<float>::quiet_NaN());
  }
  const auto beside_nan = detail::run(check, poisoned, 2, false);
  detail::expect_bitwise_equal(check, first, beside_nan, victim, "beside NaN");
}

}  // namespace agon::guarded
