// Tests compression and Byzantine-robust aggregation against double precision and hand calculations.
#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <numeric>

#include "engine/distributed/compression.h"
#include "engine/nn/graph/tensor.h"
#include "tests/kernels/guarded.h"

namespace agon {
namespace robust_test {

using namespace guarded;
using Codec = ops::Compress::Codec;
using Rule = ops::RobustMix::Rule;

double to_bf16(double x) {  // 8 significant bits, ties to even
  if (x == 0) return 0;
  const int exponent = std::max(std::ilogb(x), -126) - 7;
  return std::ldexp(std::nearbyint(std::ldexp(x, -exponent)), exponent);
}

std::vector<double> decoded(Codec codec, std::vector<double> row, int64_t keep) {
  if (codec == Codec::kBf16)
    for (double& x : row) x = to_bf16(x);
  if (codec == Codec::kInt8) {
    double largest = 0;
    for (double x : row) largest = std::max(largest, std::abs(x));
    for (double& x : row) x = largest > 0 ? std::nearbyint(x / (largest / 127)) * (largest / 127) : 0;
  }
  if (codec == Codec::kTopK) {
    std::vector<size_t> order(row.size());
    std::iota(order.begin(), order.end(), size_t{0});
    std::stable_sort(order.begin(), order.end(),
                     [&](size_t a, size_t b) { return std::abs(row[a]) > std::abs(row[b]); });
    for (size_t i = static_cast<size_t>(keep); i < order.size(); ++i) row[order[i]] = 0;
  }
  return row;
}

TEST(Compress, StochasticRoundingIsUnbiased) {
  constexpr int64_t kCount = 40'000;
  constexpr float kValue = 1.001f, kAbove = 1.0078125f;  // the next bfloat16 after 1
  const auto device = test_device(2);
  Buffer<float> x(device, 2 * kCount);
  x.set(std::vector<float>(2 * kCount, kValue));
  const auto send = [&](uint32_t draw) {
    device->run(ops::Compress{.codec = Codec::kBf16Stochastic,
                              .replicas = 2,
                              .rows = 1,
                              .cols = kCount,
                              .x = {x.data(), kCount},
                              .key = {.seed = 3, .draw = draw}});
  };
  send(1);
  const std::vector<float> sent = x.host();
  EXPECT_TRUE(std::equal(sent.begin(), sent.begin() + kCount, sent.begin() + kCount)) << "the same for all";
  const auto above = std::count(sent.begin(), sent.begin() + kCount, kAbove);
  EXPECT_EQ(above + std::count(sent.begin(), sent.begin() + kCount, 1.f), kCount);
  const double probability = (kValue - 1.) / (kAbove - 1.);
  EXPECT_NEAR(static_cast<double>(above) / kCount, probability, 5 * std::sqrt(probability / kCount));
  send(2);
  EXPECT_EQ(x.host(), sent) << "rounding is idempotent";
}

TEST(Compress, EqualsDoublePrecision) {
  struct Row {
    const char* name;
    Codec codec;
    int64_t R, rows, cols, keep;
  };
  for (const Row& row : {Row{"bf16", Codec::kBf16, 3, 5, 7, 0}, Row{"int8", Codec::kInt8, 3, 5, 33, 0},
                         Row{"top 3", Codec::kTopK, 3, 4, 17, 3}, Row{"top all", Codec::kTopK, 2, 2, 5, 5},
                         Row{"top 1", Codec::kTopK, 3, 2, 784, 1}}) {
    SCOPED_TRACE(row.name);
    Operands make(row.R, 5);
    run_check({.name = row.name,
               .replicas = row.R,
               .operands = {make.uniform(row.rows * row.cols)},
               .run =
                   [&](Device& device, const Blocks& b, bool) {
                     device.run(ops::Compress{.codec = row.codec,
                                              .replicas = row.R,
                                              .rows = row.rows,
                                              .cols = row.cols,
                                              .x = b[0],
                                              .keep = row.keep});
                   },
               .reference =
                   [&](Values& v, int64_t) {
                     for (int64_t i = 0; i < row.rows; ++i) {
                       const auto at = v[0].begin() + i * row.cols;
                       std::vector<double> wanted(at, at + row.cols);
                       const std::vector<double> got = decoded(row.codec, wanted, row.keep);
                       std::copy(got.begin(), got.end(), at);
                     }
                   },
               .tolerance = row.codec == Codec::kInt8 ? 4e-6 : 2e-6});
  }
}

TEST(Compress, PackedMessageEqualsRoundTrip) {
  const auto device = test_device();
  constexpr int64_t kRows = 6, kCols = 301;  // more values than a GPU block has threads
  std::vector<float> x(kRows * kCols);
  for (size_t i = 0; i < x.size(); ++i)
    x[i] = std::ldexp(std::sin(static_cast<float>(i) * 1.7f), static_cast<int>(i % 9) - 4);
  for (size_t i = 0; i < kCols; ++i) {
    x[kCols + i] = i % 2 ? 0.f : -0.f;                                        // all zeros
    x[2 * kCols + i] = (i % 2 ? 1e-42f : -1e-42f) * static_cast<float>(i);    // denormals
    x[3 * kCols + i] = i % 3 ? 0.5f : -0.5f;                                  // equal magnitudes
    x[4 * kCols + i] = (static_cast<float>(i) - 18.f) * 0.5f / 127.f * 18.f;  // rounding ties
  }
  x[5 * kCols] = 3e38f;
  using Kind = Compression::Kind;
  for (const Kind kind : {Kind::kNone, Kind::kBf16, Kind::kInt8, Kind::kTopK}) {
    SCOPED_TRACE(static_cast<int>(kind));
    const Compression compression{kind, 0.2};
    const auto bits = [](const std::vector<float>& values) {
      std::vector<uint32_t> words;
      for (const float value : values) words.push_back(std::bit_cast<uint32_t>(value));
      return words;
    };
    const auto buffer_of = [&](const std::vector<float>& values) {
      TensorBuffer buffer(device, 2, kRows / 2, {1, 1, kCols});
      buffer.set(values);
      return buffer;
    };
    const std::vector<float> ones(x.size(), 1.f);
    const TensorBuffer sent = buffer_of(x), source = buffer_of(x), arrived = buffer_of(ones);
    const Buffer<std::byte> storage(device, 1 + compression.bytes(kRows, kCols));
    std::byte* const message = storage.data() + 1;  // unaligned
    compression.round_trip(*device, sent.view());
    compression.pack(*device, source.view().data, kRows, kCols, message);
    compression.unpack(*device, message, kRows, kCols, arrived.view().data);
    EXPECT_EQ(bits(arrived.host()), bits(sent.host()));
    EXPECT_EQ(bits(source.host()), bits(x));
  }
}

TEST(Decompress, MarksTheRowForAnIndexOutsideIt) {
  const auto device = test_device();
  for (const int32_t index : {-1, 3, INT32_MAX}) {
    Buffer<int32_t> message(device, 2);
    message.set(std::vector{index, std::bit_cast<int32_t>(5.f)});
    const Buffer<float> x(device, 5);
    device->run(ops::Decompress{Codec::kTopK, 1, 3, reinterpret_cast<std::byte*>(message.data()), x.data() + 1, 1});
    std::vector<float> found = x.host();
    EXPECT_TRUE(std::isnan(std::exchange(found[3], 0.f))) << index;
    EXPECT_EQ(found, std::vector(5, 0.f)) << index;
  }
}

std::shared_ptr<const ops::Mix::Rows> rows_of(std::vector<std::vector<int64_t>> lists, float weight) {
  auto rows = std::make_shared<ops::Mix::Rows>();
  rows->begin = {0};
  for (const auto& list : lists) {
    for (int64_t column : list) rows->column.push_back(column), rows->weight.push_back(weight);
    rows->begin.push_back(static_cast<int64_t>(rows->column.size()));
  }
  return rows;
}

TEST(RobustMix, EqualsDoublePrecision) {
  struct Row {
    const char* name;
    Rule rule;
    int64_t tolerate;
  };
  const std::vector<std::vector<int64_t>> lists{{0, 2, 4, 5, 6}, {}, {1, 3}, {6}};
  const auto matrix = rows_of(lists, 0.5f);
  for (const Row& row : {Row{"median", Rule::kMedian, 0}, Row{"trimmed by 1", Rule::kTrimmedMean, 1},
                         Row{"trimmed by 2", Rule::kTrimmedMean, 2}, Row{"trimmed by 0", Rule::kTrimmedMean, 0}})
    for (const int64_t count : {1, 63, 3001}) {
      Operands make(1, 3);
      run_check({.name = fmt::format("{}, {} elements", row.name, count),
                 .replicas = 1,
                 .operands = {make.uniform(7 * count), make.uniform(4 * count)},
                 .run =
                     [&](Device& device, const Blocks& b, bool) {
                       device.run(ops::RobustMix{
                           row.rule, count, {b[0].data, count}, {b[1].data, count}, matrix, row.tolerate});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       for (size_t i = 0; i < lists.size(); ++i)
                         for (int64_t e = 0; e < count && !lists[i].empty(); ++e) {
                           std::vector<double> inputs;
                           for (int64_t column : lists[i]) inputs.push_back(v[0][column * count + e]);
                           std::sort(inputs.begin(), inputs.end());
                           const auto n = std::ssize(inputs);
                           const auto max = (n - 1) / 2;
                           const auto drop =
                               row.rule == Rule::kMedian ? max : std::min<std::ptrdiff_t>(row.tolerate, max);
                           double sum = 0;
                           for (auto k = drop; k < n - drop; ++k) sum += inputs[k];
                           v[1][i * static_cast<size_t>(count) + static_cast<size_t>(e)] =
                               0.5 * static_cast<double>(n) * sum / static_cast<double>(n - 2 * drop);
                         }
                     },
                 .tolerance = 2e-6});
    }
}

/// Returns the robust average of `inputs`, with equal weights.
std::vector<float> merged(Rule rule, int64_t tolerate, const std::vector<std::vector<float>>& inputs) {
  const auto device = test_device();
  const auto count = std::ssize(inputs[0]);
  Buffer<float> in(device, count * std::ssize(inputs)), out(device, count);
  std::vector<float> host;
  std::vector<int64_t> all;
  for (const auto& vector : inputs) {
    all.push_back(std::ssize(all));
    host.insert(host.end(), vector.begin(), vector.end());
  }
  in.set(host);
  device->run(ops::RobustMix{rule,
                             count,
                             {in.data(), count},
                             {out.data(), count},
                             rows_of({all}, 1.f / static_cast<float>(inputs.size())),
                             tolerate});
  return out.host();
}

TEST(RobustMix, KrumPicksTheRightOne) {
  // The third is nearest to its three nearest others; the last two lie together, far away.
  const std::vector<std::vector<float>> inputs{{1.2f, 1.f, 1.f}, {1.f, 1.1f, 1.f},  {1.f, 1.f, 1.01f}, {0.9f, 1.f, 1.f},
                                               {1.f, 0.8f, 1.f}, {-9.f, -9.f, 9.f}, {-9.f, -9.f, 9.f}};
  const std::vector<float> chosen = merged(Rule::kKrum, 2, inputs);
  for (size_t i = 0; i < 3; ++i) EXPECT_NEAR(chosen[i], inputs[2][i], 1e-6);
}

TEST(RobustMix, KrumPicksForEveryRow) {
  // Input j has the value j. Row i gets three neighbors and a distant input, so the middle neighbor wins.
  constexpr int64_t kRows = 300, kInputs = kRows + 10, kCount = 70;
  std::vector<std::vector<int64_t>> lists;
  std::vector<float> inputs, expected;
  for (int64_t j = 0; j < kInputs; ++j) inputs.insert(inputs.end(), kCount, static_cast<float>(j));
  for (int64_t i = 0; i < kRows; ++i) {
    lists.push_back({i, i + 1, i + 2, i + 10});
    expected.insert(expected.end(), kCount, static_cast<float>(i + 1));
  }
  const auto device = test_device();
  Buffer<float> in(device, kInputs * kCount), out(device, kRows * kCount);
  in.set(inputs);
  device->run(ops::RobustMix{Rule::kKrum, kCount, {in.data(), kCount}, {out.data(), kCount}, rows_of(lists, 0.25f), 0});
  EXPECT_EQ(out.host(), expected);
}

TEST(RobustMix, ToleratesByzantineNan) {
  constexpr float kNan = std::numeric_limits<float>::quiet_NaN();
  const std::vector<std::vector<float>> inputs{{1, 2}, {1, 2}, {1, 2}, {1, 2}, {kNan, kNan}};
  for (const auto rule : {Rule::kMedian, Rule::kTrimmedMean, Rule::kKrum}) {
    const std::vector<float> found = merged(rule, 1, inputs);
    EXPECT_FLOAT_EQ(found[0], 1) << static_cast<int>(rule);
    EXPECT_FLOAT_EQ(found[1], 2) << static_cast<int>(rule);
  }
}

}  // namespace robust_test
}  // namespace agon
