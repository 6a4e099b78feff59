// Tests batched GEMMs and convolutions against loops in double precision.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstring>

#include "tests/support/devices.h"

namespace agon {
namespace {

// Tolerances are relative to the sum of the products' magnitudes. tf32 keeps 10 mantissa bits, and tensor cores may
// truncate both operands instead of rounding them.
constexpr double kTolerance = 2e-6, kTf32Tolerance = 1. / (1 << 9);
constexpr int64_t kGuard = 16;  // floats between, before and after the replicas
constexpr float kGuardWord = 12345.678f;

/// Holds R blocks of `count` floats with guard words around each.
struct Operand {
  int64_t replicas, count;
  std::vector<float> host;
  bool shared = false;  ///< all replicas read block 0 (stride 0), as they do with frozen parameters

  Operand(int64_t replicas, int64_t count, uint32_t seed)
      : replicas(replicas), count(count), host(static_cast<size_t>(kGuard + replicas * stride()), kGuardWord) {
    for (int64_t r = 0; r < replicas; ++r)
      for (int64_t i = 0; i < count; ++i) {
        seed = 1664525 * seed + 1013904223;  // a fast generator, since the tests need billions of values
        at(r)[i] = static_cast<float>(static_cast<int32_t>(seed)) / 0x1p31f;
      }
  }
  int64_t stride() const { return count + kGuard; }
  float* at(int64_t r) { return host.data() + kGuard + r * stride(); }
  const float* at(int64_t r) const { return host.data() + kGuard + r * stride(); }
  void expect_guards() const {
    for (int64_t r = 0; r <= replicas; ++r)
      for (int64_t i = 0; i < kGuard; ++i)
        ASSERT_EQ(host[r * stride() + i], kGuardWord) << "before replica " << r << ", word " << i;
  }
};

/// Holds the expected result and the scale of its rounding errors.
struct Reference {
  std::vector<double> value, magnitude;
  explicit Reference(int64_t count) : value(static_cast<size_t>(count)), magnitude(static_cast<size_t>(count)) {}
  void add(int64_t i, double a, double b) {
    value[i] += a * b;
    magnitude[i] += std::abs(a * b);
  }
  /// Adds a * b[j] to element i + j, for j < count.
  void add(int64_t i, double a, const double* b, int64_t count) {
#pragma omp simd
    for (int64_t j = 0; j < count; ++j) add(i + j, a, b[j]);
  }
  /// Adds a[j] * b[j] to element i, for j < count.
  void add_dot(int64_t i, const double* a, const double* b, int64_t count) {
    double sum = 0, magnitudes = 0;
#pragma omp simd reduction(+ : sum, magnitudes)
    for (int64_t j = 0; j < count; ++j) {
      sum += a[j] * b[j];
      magnitudes += std::abs(a[j] * b[j]);
    }
    value[i] += sum;
    magnitude[i] += magnitudes;
  }
};

/// Returns the tolerance. The CPU computes tf32 in fp32.
double tolerance_of(Precision precision) {
  return precision == Precision::kTf32 && !testing_cpu() ? kTf32Tolerance : kTolerance;
}

void expect_close(const float* found, const Reference& expected, Precision precision) {
  ASSERT_FALSE(expected.value.empty());
  const double tolerance = tolerance_of(precision);
  for (size_t i = 0; i < expected.value.size(); ++i) {
    const double error = std::abs(found[i] - expected.value[i]);
    if (!(error <= tolerance * expected.magnitude[i] + 1e-30))  // also catches NaN
      FAIL() << "element " << i << ": expected " << expected.value[i] << ", found " << found[i];
  }
}

void expect_bitwise_equal(const Operand& a, const Operand& b) {
  ASSERT_FALSE(a.host.empty());
  ASSERT_EQ(a.host.size(), b.host.size());
  for (size_t i = 0; i < a.host.size(); ++i)
    if (std::isnan(a.host[i]) || std::memcmp(&a.host[i], &b.host[i], sizeof(float)) != 0)
      FAIL() << "word " << i << ": " << a.host[i] << " and " << b.host[i];
}

double operand_value(float value, Precision precision) {
  if (precision == Precision::kFp16) {  // 11 significant bits, and no steps below 2^-24
    const double step = std::ldexp(1., std::max(std::ilogb(value), -14) - 10);
    return std::nearbyint(value / step) * step;
  }
  if (precision != Precision::kBf16) return value;
  uint32_t bits;  // rounded to the nearest bfloat16, ties to even
  std::memcpy(&bits, &value, sizeof bits);
  bits = (bits + 0x7fff + (bits >> 16 & 1)) & 0xffff0000;
  std::memcpy(&value, &bits, sizeof value);
  return value;
}

/// Returns the rounded values [rows, columns] of a matrix, which is stored as [columns, rows] if `transposed`.
std::vector<double> matrix_values(const float* from, int64_t rows, int64_t columns, bool transposed,
                                  Precision precision) {
  std::vector<double> to(rows * columns);
  for (int64_t i = 0; i < rows; ++i)
    for (int64_t j = 0; j < columns; ++j)
      to[i * columns + j] = operand_value(from[transposed ? j * rows + i : i * columns + j], precision);
  return to;
}

/// Runs an operation on three operands. With GPU libraries it runs twice, so that the second run is a captured graph,
/// as in training.
template <class Run>
void on_device(int threads, std::initializer_list<Operand*> operands, Run run) {
  const auto device = test_device(threads);
  std::vector<Buffer<float>> buffers;
  std::vector<StridedPtr<float>> blocks;
  for (Operand* operand : operands) {
    buffers.emplace_back(device, static_cast<int64_t>(operand->host.size()));
    blocks.push_back({buffers.back().data() + kGuard, operand->shared ? 0 : operand->stride()});
  }
  const char* const algo = std::getenv("AGON_CUDA_ALGO");
  const bool replays = !device->reads_host_memory() && (!algo || std::string_view(algo) != "tiles");
  for (int times = replays ? 2 : 1; times > 0; --times) {
    size_t i = 0;
    for (const Operand* operand : operands) buffers[i++].set(operand->host);
    run(*device, blocks[0], blocks[1], blocks[2]);
    device->flush();
  }
  size_t i = 0;
  for (Operand* operand : operands) operand->host = buffers[i++].host();
}

struct GemmCase {
  std::string name;
  int64_t R, m, n, k;
  bool accumulate = false;
};

const GemmCase kGemmCases[] = {
    {"square", 3, 32, 32, 32},
    {"odd", 3, 5, 7, 9},
    {"one row", 3, 1, 33, 17},
    {"one column", 3, 33, 1, 65},
    {"one product", 2, 9, 8, 1},
    {"scalar", 2, 1, 1, 1},
    {"accumulate", 3, 21, 19, 40, 1},
    {"first layer", 2, 20, 512, 784},
    {"middle layer", 1, 10, 512, 512},
    {"head", 3, 20, 11, 512},
    {"wide", 1, 20, 1568, 100},
    {"tall", 1, 784, 64, 20, true},
    {"aligned edges", 2, 68, 72, 260, true},
    // Skinny GEMMs: few rows, or short reductions.
    {"1 row", 2, 1, 70, 83, true},
    {"1 column", 2, 70, 1, 83, true},
    {"sums of 1", 2, 9, 70, 1, true},
    {"2 rows", 2, 2, 23, 259, true},
    {"3 rows", 2, 3, 24, 300},
    {"4 rows", 2, 4, 25, 64, true},
    {"6 rows", 2, 6, 17, 257},
    {"7 rows", 2, 7, 31, 65, true},
    {"9 rows", 2, 9, 97, 129},
    {"11 rows", 2, 11, 33, 513, true},
    {"13 rows", 2, 13, 40, 71},
    {"19 rows", 2, 19, 47, 264, true},
    {"24 rows", 2, 24, 19, 300},
    {"97 rows", 2, 97, 47, 300, true},
    {"32 rows", 1, 32, 515, 2041},
    {"48 rows of many weights", 2, 48, 1030, 1025},
    {"48 rows", 2, 48, 101, 530},
    {"64 rows", 2, 64, 33, 530},
    {"27 rows", 2, 27, 139, 67},  // These fill the last vector of samples only partly.
    {"77 rows", 2, 77, 131, 70},
    {"233 rows", 1, 233, 241, 531},
    {"sums of 3", 2, 29, 37, 3},
    {"sums of 10", 2, 41, 19, 10, true},
    {"sums of 24", 2, 67, 33, 24},
    {"sums of 60", 1, 7, 1115, 60, true},
    // The blocked GEMM: several blocks of rows, of columns, and of the reduction.
    {"wide blocks", 1, 301, 4133, 9},
    {"deep blocks", 1, 263, 83, 777, true},
};

enum class Kind { kNN, kNT, kTN, kTT };
using GemmRow = std::tuple<GemmCase, Kind, Precision, bool>;

/// Selects whether the epilogue is omitted, fused, or run as a separate operation.
enum class EpilogueMode { kNone, kFused, kSeparate };

/// Returns an epilogue that uses the start of an operand as its bias.
Epilogue epilogue_of(StridedPtr<float> operand) { return {operand, Activation::kLeakyRelu, 0.3f}; }

struct GemmRun {
  Operand a, b, c;
  explicit GemmRun(const GemmCase& x) : a(x.R, x.m * x.k, 1), b(x.R, x.k * x.n, 2), c(x.R, x.m * x.n, 3) {}

  void execute(const GemmRow& row, int threads = 2, EpilogueMode mode = EpilogueMode::kNone) {
    const auto& [x, kind, precision, intra_op] = row;
    on_device(threads, {&a, &b, &c},
              [&](Device& device, StridedPtr<float> a, StridedPtr<float> b, StridedPtr<float> c) {
                device.run(ops::Gemm{.replicas = this->a.replicas,
                                     .m = x.m,
                                     .n = x.n,
                                     .k = x.k,
                                     .transpose_a = kind == Kind::kTN || kind == Kind::kTT,
                                     .transpose_b = kind == Kind::kNT || kind == Kind::kTT,
                                     .a = a,
                                     .b = b,
                                     .c = c,
                                     .accumulate = x.accumulate,
                                     .precision = precision,
                                     .intra_op = intra_op,
                                     .epilogue = mode == EpilogueMode::kFused ? epilogue_of(b) : Epilogue{}});
                if (mode == EpilogueMode::kSeparate)
                  device.run(ops::BiasActivation{this->a.replicas, x.m, x.n, c, epilogue_of(b), intra_op});
              });
  }
};

class GemmTest : public testing::TestWithParam<GemmRow> {};
class GemmInTf32Test : public GemmTest {};

void expect_gemm(const GemmRow& row, bool shared = false) {
  const auto& [x, kind, precision, intra_op] = row;
  GemmRun run(x);
  run.b.shared = shared;
  const GemmRun before = run;
  run.execute(row);
  const bool ta = kind == Kind::kTN || kind == Kind::kTT, tb = kind == Kind::kNT || kind == Kind::kTT;
  for (int64_t r = 0; r < x.R; ++r) {
    Reference expected(x.m * x.n);
    const std::vector<double> a = matrix_values(before.a.at(r), x.m, x.k, ta, precision);
    const std::vector<double> b = matrix_values(before.b.at(shared ? 0 : r), x.n, x.k, !tb, precision);
    for (int64_t j = 0; j < x.n; ++j)
      for (int64_t i = 0; i < x.m; ++i) {
        if (x.accumulate) expected.add(i * x.n + j, before.c.at(r)[i * x.n + j], 1);
        expected.add_dot(i * x.n + j, &a[i * x.k], &b[j * x.k], x.k);
      }
    expect_close(run.c.at(r), expected, precision);
  }
  run.c.expect_guards();
  expect_bitwise_equal(run.a, before.a);
  expect_bitwise_equal(run.b, before.b);
}
TEST_P(GemmTest, EqualsLoops) {
  expect_gemm(GetParam());
  if (std::get<0>(GetParam()).R > 1) expect_gemm(GetParam(), true);
}
TEST_P(GemmInTf32Test, EqualsLoops) { expect_gemm(GetParam()); }

TEST_P(GemmTest, FusedEpilogueEqualsSeparateOperation) {
  GemmRun fused(std::get<0>(GetParam())), separate = fused;
  fused.execute(GetParam(), 2, EpilogueMode::kFused);
  separate.execute(GetParam(), 2, EpilogueMode::kSeparate);
  expect_bitwise_equal(fused.c, separate.c);
}

TEST_P(GemmTest, DoesNotDependOnThreadsOrNeighbors) {
  const GemmCase& x = std::get<0>(GetParam());
  const GemmRun all(x);
  GemmRun one = all, three = all;
  one.execute(GetParam(), 1);
  three.execute(GetParam(), 3);
  expect_bitwise_equal(one.c, three.c);

  GemmRun poisoned = all;
  std::fill_n(poisoned.a.at(0), poisoned.a.count, std::nanf(""));
  poisoned.execute(GetParam(), 2);
  GemmCase last_case = x;
  last_case.R = 1;
  GemmRun last(last_case);
  std::copy_n(all.a.at(x.R - 1), last.a.count, last.a.at(0));
  std::copy_n(all.b.at(x.R - 1), last.b.count, last.b.at(0));
  std::copy_n(all.c.at(x.R - 1), last.c.count, last.c.at(0));
  last.execute(GetParam(), 2);
  for (int64_t r = 1; r < x.R; ++r)
    ASSERT_EQ(std::memcmp(poisoned.c.at(r), one.c.at(r), static_cast<size_t>(one.c.count) * sizeof(float)), 0);
  ASSERT_EQ(std::memcmp(last.c.at(0), one.c.at(x.R - 1), static_cast<size_t>(one.c.count) * sizeof(float)), 0);
}

// The CPU splits its own GEMMs into as many strips as it has threads. These shapes reach each kernel, with strips
// of rows and of columns. "small weights" is oneDNN's, whose AVX-512 kernels round it differently in narrow strips.
TEST(Gemm, IsBitwiseIdenticalForAnyNumberOfThreads) {
  const GemmCase cases[] = {{"tiny batch", 1, 7, 1301, 523, true},    {"small batch", 1, 20, 523, 784},
                            {"whole vectors", 1, 32, 1030, 1025},     {"tall", 1, 499, 61, 200, true},
                            {"tall batch", 1, 64, 63, 600},           {"one column", 1, 11003, 1, 250},
                            {"large batch", 1, 83, 618, 1110},        {"one row", 1, 1, 1301, 900},
                            {"small weights", 1, 83, 318, 1110},      {"partial vectors", 1, 109, 333, 601},
                            {"tall partial vectors", 1, 61, 35, 2000}};
  for (const GemmCase& x : cases) {
    const GemmRun before(x);
    for (const Kind kind : {Kind::kNN, Kind::kNT, Kind::kTN}) {
      const GemmRow row{x, kind, Precision::kFp32, true};
      GemmRun one = before;
      one.execute(row, 1, EpilogueMode::kFused);
      for (const int threads : {2, 16}) {
        SCOPED_TRACE(testing::Message() << x.name << ", kind " << static_cast<int>(kind) << ", threads " << threads);
        GemmRun several = before;
        several.execute(row, threads, EpilogueMode::kFused);
        expect_bitwise_equal(one.c, several.c);
      }
    }
  }
}

TEST(BatchedGemm, EqualsLoops) {
  struct Case {
    int64_t R, B, m, n, k;
    bool accumulate;
  };
  for (const Case& x : {Case{3, 2, 5, 7, 9, false}, Case{2, 5, 33, 33, 16, true}, Case{1, 3, 17, 8, 260, true},
                        Case{2, 1, 1, 1, 1, false}, Case{1, 2, 130, 129, 64, false}})
    for (const int variant : {0, 1, 2, 3}) {
      const bool ta = variant & 1, tb = variant & 2;
      const Precision precision = x.m == 33 && tb && testing_cpu() ? Precision::kBf16 : Precision::kFp32;
      SCOPED_TRACE(testing::Message() << x.m << " x " << x.n << " x " << x.k << ", transposed " << ta << tb);
      Operand a(x.R, x.B * x.m * x.k, 1), b(x.R, x.B * x.k * x.n, 2);
      const Operand before(x.R, x.B * x.m * x.n, 3);
      b.shared = x.R == 3 && ta;
      const auto multiply = [&](int threads, bool intra_op) {
        Operand c = before;
        on_device(threads, {&a, &b, &c}, [&](Device& device, auto a, auto b, auto c) {
          device.run(ops::BatchedGemm{x.R, x.B, x.m, x.n, x.k, ta, tb, a, b, c, x.accumulate, precision, intra_op});
        });
        return c;
      };
      const Operand c = multiply(1, ta == tb);
      if (testing_cpu()) expect_bitwise_equal(c, multiply(3, ta == tb));
      c.expect_guards();
      for (int64_t r = 0; r < x.R; ++r) {
        Reference expected(c.count);
        for (int64_t e = 0; e < c.count; ++e) {
          const int64_t sample = e / (x.m * x.n), i = e / x.n % x.m, j = e % x.n;
          const float *left = a.at(r) + sample * x.m * x.k, *right = b.at(b.shared ? 0 : r) + sample * x.k * x.n;
          if (x.accumulate) expected.add(e, before.at(r)[e], 1);
          for (int64_t l = 0; l < x.k; ++l)
            expected.add(e, operand_value(left[ta ? l * x.m + i : i * x.k + l], precision),
                         operand_value(right[tb ? j * x.k + l : l * x.n + j], precision));
        }
        expect_close(c.at(r), expected, precision);
      }
    }
}

struct ConvCase {
  std::string name;
  int64_t R, B, H, W, in, out;
  Size2d kernel;
  int64_t stride;
  Size2d pad;
  int64_t groups = 1;
  int64_t out_height() const { return (H + 2 * pad.height - kernel.height) / stride + 1; }
  int64_t out_width() const { return (W + 2 * pad.width - kernel.width) / stride + 1; }
  int64_t w_count() const { return kernel.area() * in / groups * out; }
};

const ConvCase kConvCases[] = {
    {"5x7 k3", 3, 2, 5, 7, 3, 5, 3, 1, 1},
    {"5x7 k4 s2", 3, 2, 5, 7, 5, 3, 4, 2, 1},
    {"5x7 k3 s2", 3, 3, 5, 7, 16, 33, 3, 2, 1},
    {"5x7 k5 s2", 2, 2, 5, 7, 33, 16, 5, 2, 2},
    {"5x7 k3 s3 no pad", 2, 5, 5, 7, 16, 16, 3, 3, 0},
    {"k1", 3, 2, 6, 6, 16, 32, 1, 1, 0},
    {"k1 s2", 2, 2, 7, 5, 16, 32, 1, 2, 0},
    {"one channel to one", 3, 2, 8, 8, 1, 1, 3, 1, 1},
    {"one pixel", 2, 3, 1, 1, 16, 16, 3, 1, 1},
    {"k2 s2", 2, 2, 6, 8, 32, 48, 2, 2, 0},
    {"k4 s2 dcgan", 1, 2, 8, 8, 64, 128, 4, 2, 1},
    {"k4 s1 to one pixel", 1, 2, 4, 4, 64, 1, 4, 1, 0},
    {"33 to 3", 2, 2, 5, 7, 33, 3, 3, 1, 1},
    {"40 to 2 k3x5", 1, 3, 6, 9, 40, 2, {3, 5}, 1, {0, 2}},
    {"odd batch", 2, 5, 7, 7, 64, 64, 3, 1, 1},
    {"48 to 80", 2, 3, 6, 6, 48, 80, 3, 1, 1},
    {"several blocks of images", 1, 9, 16, 16, 8, 64, 3, 1, 1},
    {"many images", 1, 40, 64, 64, 1, 16, 3, 1, 1},
    {"17 to 130", 2, 2, 6, 6, 17, 130, 3, 2, 1},
    {"mnist 1", 2, 4, 28, 28, 1, 16, 3, 2, 1},
    {"mnist 2", 2, 4, 14, 14, 16, 32, 3, 1, 1},
    {"mnist 3", 2, 4, 14, 14, 32, 64, 3, 2, 1},
    {"mnist 4", 1, 4, 7, 7, 64, 128, 3, 1, 1},
    {"mnist 5", 1, 4, 7, 7, 128, 256, 3, 2, 1},
    {"mnist 6", 1, 2, 4, 4, 256, 512, 3, 1, 1},
    {"cifar 1", 2, 4, 32, 32, 3, 16, 3, 2, 1},
    {"mnist up 1", 1, 3, 14, 14, 32, 128, 5, 2, 2},
    {"mnist up 2", 1, 3, 28, 28, 1, 32, 5, 2, 2},
    {"cifar up 1", 1, 2, 8, 8, 192, 384, 5, 2, 2},
    {"cifar up 3", 1, 2, 32, 32, 3, 96, 5, 2, 2},
    {"1x7", 2, 2, 9, 8, 16, 17, {1, 7}, 1, {0, 3}},
    {"7x1 s2", 2, 3, 9, 8, 5, 16, {7, 1}, 2, {3, 0}},
    {"3x3 wide border", 1, 2, 6, 6, 16, 16, 3, 1, {1, 2}},
    {"17x15 k4 s2", 2, 2, 17, 15, 40, 35, 4, 2, 1},
    {"15x17 k5 s2", 1, 2, 15, 17, 35, 40, 5, 2, 2},
    {"k6 s2", 1, 2, 16, 18, 16, 17, 6, 2, {1, 2}},
    {"k4 s2 no pad", 1, 2, 18, 18, 17, 16, 4, 2, 0},
    {"k2", 2, 2, 8, 9, 16, 24, 2, 1, 0},
    {"narrow first", 2, 3, 28, 28, 1, 16, 4, 2, 1},
    {"narrow first odd", 2, 3, 19, 37, 1, 21, 4, 2, 1},
    {"narrow first rgb", 1, 3, 18, 22, 3, 32, 4, 2, 1},
    {"8 to 8", 2, 3, 9, 14, 8, 8, 4, 2, 1},
    {"narrow middle", 1, 25, 14, 14, 16, 32, 4, 2, 1},
    {"narrow middle large", 1, 3, 32, 32, 32, 64, 4, 2, 1},
    {"narrow last k3", 1, 3, 12, 20, 16, 1, 3, 1, 1},
    {"2 to 70 k7x2 s3", 2, 3, 12, 10, 2, 70, {7, 2}, 3, {4, 1}},
    {"15 to 7 k2 s3", 2, 3, 10, 9, 15, 7, 2, 3, 0},
    {"3 to 7 k2 s3", 2, 3, 10, 9, 3, 7, 2, 3, 0},
    {"64 to 24 many samples", 1, 21, 10, 10, 64, 24, 3, 2, 1},
    {"3 to 16 k3 s2 no pad", 2, 2, 15, 19, 3, 16, 3, 2, 0},
    {"3 to 16 k3 s2 bands", 1, 1, 130, 128, 3, 16, 3, 2, 1},
    {"16 to 24 k3 bands", 1, 1, 93, 90, 16, 24, 3, 1, 1},
    {"3 to 3 k1", 2, 2, 9, 7, 3, 3, 1, 1, 0},
    {"depthwise wide", 1, 2, 2, 3, 120, 120, 5, 1, 2, 120},
    {"3 groups", 2, 2, 5, 7, 6, 9, 3, 2, 1, 3},
    {"4 groups of 16", 2, 2, 8, 8, 64, 64, 3, 1, 1, 4},
    {"3x1 by channel", 2, 2, 6, 5, 19, 19, {3, 1}, 1, {1, 0}, 19},
    {"depthwise k3", 2, 2, 9, 11, 40, 40, 3, 1, 1, 40},
    {"depthwise k3 s2", 2, 3, 15, 14, 24, 24, 3, 2, 1, 24},
    {"depthwise k5 s2", 1, 2, 7, 9, 35, 35, 5, 2, 2, 35},
    {"depthwise k7 beyond the image", 2, 2, 3, 4, 5, 5, 7, 1, 3, 5},
    {"depthwise k2 s3 wide border", 2, 2, 10, 9, 16, 16, 2, 3, {3, 0}, 16},
    {"depthwise bands", 1, 2, 23, 60, 96, 96, 3, 2, 1, 96},
};

using Direction = ops::Convolution::Direction;
using ConvRow = std::tuple<ConvCase, Direction, Precision, bool>;

struct ConvRun {
  Operand x, w, y;
  bool has_bias = true;
  Activation activation = Activation::kLeakyRelu;
  explicit ConvRun(const ConvCase& c)
      : x(c.R, c.B * c.H * c.W * c.in, 1),
        w(c.R, c.w_count(), 2),
        y(c.R, c.B * c.out_height() * c.out_width() * c.out, 3) {}

  Operand& output(Direction direction) {
    return direction == Direction::kForward ? y : direction == Direction::kInputGrad ? x : w;
  }
  Operand& input(Direction direction) { return direction == Direction::kForward ? x : y; }

  Epilogue epilogue(StridedPtr<float> w) const {
    Epilogue result = epilogue_of(has_bias ? w : StridedPtr<float>{});
    result.activation = activation;
    return result;
  }

  void execute(const ConvRow& row, int threads = 2, EpilogueMode mode = EpilogueMode::kNone) {
    const auto& [c, direction, precision, intra_op] = row;
    on_device(threads, {&x, &w, &y},
              [&](Device& device, StridedPtr<float> x, StridedPtr<float> w, StridedPtr<float> y) {
                device.run(ops::Convolution{.direction = direction,
                                            .replicas = this->x.replicas,
                                            .batch = c.B,
                                            .height = c.H,
                                            .width = c.W,
                                            .in_channels = c.in,
                                            .out_height = c.out_height(),
                                            .out_width = c.out_width(),
                                            .out_channels = c.out,
                                            .kernel = c.kernel,
                                            .stride = c.stride,
                                            .pad = c.pad,
                                            .x = x,
                                            .w = w,
                                            .y = y,
                                            .precision = precision,
                                            .intra_op = intra_op,
                                            .epilogue = mode == EpilogueMode::kFused ? epilogue(w) : Epilogue{},
                                            .groups = c.groups});
                if (mode != EpilogueMode::kSeparate) return;
                const bool forward = direction == Direction::kForward;
                const int64_t pixels = c.B * (forward ? c.out_height() * c.out_width() : c.H * c.W);
                device.run(ops::BiasActivation{this->x.replicas, pixels, forward ? c.out : c.in, forward ? y : x,
                                               epilogue(w), intra_op});
              });
  }
};

Reference loops(const ConvCase& c, Direction direction, Precision precision, const float* x, const float* w,
                const float* y) {
  const int64_t x_count = c.B * c.H * c.W * c.in, w_count = c.w_count();
  const int64_t OH = c.out_height(), OW = c.out_width(), in = c.in / c.groups, out = c.out / c.groups;
  Reference result(direction == Direction::kForward     ? c.B * OH * OW * c.out
                   : direction == Direction::kInputGrad ? x_count
                                                        : w_count);
  const auto round = [&](const float* from, int64_t count) { return matrix_values(from, 1, count, false, precision); };
  const std::vector<double> xs = round(x, x_count), ws = round(w, w_count), ys = round(y, c.B * OH * OW * c.out);
  for (int64_t b = 0; b < c.B; ++b)
    for (int64_t i = 0; i < OH; ++i)
      for (int64_t j = 0; j < OW; ++j)
        for (int64_t kh = 0; kh < c.kernel.height; ++kh)
          for (int64_t kw = 0; kw < c.kernel.width; ++kw) {
            const int64_t h = i * c.stride - c.pad.height + kh, v = j * c.stride - c.pad.width + kw;
            if (h < 0 || h >= c.H || v < 0 || v >= c.W) continue;
            for (int64_t ci = 0; ci < c.in; ++ci) {  // and all outputs of its group
              const int64_t xi = ((b * c.H + h) * c.W + v) * c.in + ci;
              const int64_t wi = ((kh * c.kernel.width + kw) * in + ci % in) * c.out + ci / in * out;
              const int64_t yi = ((b * OH + i) * OW + j) * c.out + ci / in * out;
              if (direction == Direction::kForward)
                result.add(yi, xs[xi], &ws[wi], out);
              else if (direction == Direction::kWeightGrad)
                result.add(wi, xs[xi], &ys[yi], out);
              else
                result.add_dot(xi, &ys[yi], &ws[wi], out);
            }
          }
  return result;
}

class ConvolutionTest : public testing::TestWithParam<ConvRow> {};
class ConvolutionInTf32Test : public ConvolutionTest {};

void expect_convolution(const ConvRow& row, bool shared = false) {
  const auto& [c, direction, precision, intra_op] = row;
  ConvRun run(c);
  run.w.shared = shared;
  const ConvRun before = run;
  run.execute(row);
  for (int64_t r = 0; r < c.R; ++r)
    expect_close(run.output(direction).at(r),
                 loops(c, direction, precision, before.x.at(r), before.w.at(shared ? 0 : r), before.y.at(r)),
                 precision);
  run.output(direction).expect_guards();
  if (direction != Direction::kInputGrad) expect_bitwise_equal(run.x, before.x);
  if (direction != Direction::kWeightGrad) expect_bitwise_equal(run.w, before.w);
  if (direction != Direction::kForward) expect_bitwise_equal(run.y, before.y);
}
TEST_P(ConvolutionTest, EqualsLoops) {
  const auto& [c, direction, precision, intra_op] = GetParam();
  expect_convolution(GetParam());
  if (c.R > 1 && direction != Direction::kWeightGrad) expect_convolution(GetParam(), true);
}
TEST_P(ConvolutionInTf32Test, EqualsLoops) { expect_convolution(GetParam()); }

// Where an algorithm declines a shape, the rows above fall back to another one, and would pass even if it declined all.
TEST(Convolution, TheNamedAlgorithmAcceptsAnOrdinaryShape) {
  const std::string algo = testing_cpu() || !std::getenv("AGON_CUDA_ALGO") ? "" : std::getenv("AGON_CUDA_ALGO");
  const bool is_named = algo.starts_with("cudnn") || algo == "im2col";
  if (is_named) setenv("AGON_CUDA_ALGO", (algo + (algo.ends_with('!') ? "" : "!")).c_str(), 1);
  const auto device = open_device(test_device_name());
  if (is_named) setenv("AGON_CUDA_ALGO", algo.c_str(), 1);
  constexpr int64_t kX = 8 * 8 * 16, kW = 4 * 4 * 16 * 16, kY = 4 * 4 * 16;
  Buffer<float> x(device, 2 * kX), w(device, 2 * kW), y(device, 2 * kY);
  for (const Direction direction : {Direction::kForward, Direction::kInputGrad, Direction::kWeightGrad}) {
    for (Buffer<float>* operand : {&x, &w, &y}) operand->set(std::vector(operand->size(), 1.f));
    device->run(
        ops::Convolution{direction, 2, 1, 8, 8, 16, 4, 4, 16, 4, 2, 1, {x.data(), kX}, {w.data(), kW}, {y.data(), kY}});
    // The last element is in a corner, where the window has 3 x 3 pixels, or meets one output pixel.
    const float last = (direction == Direction::kForward     ? y
                        : direction == Direction::kInputGrad ? x
                                                             : w)
                           .host()
                           .back();
    EXPECT_NEAR(last, direction == Direction::kForward ? 9 * 16 : direction == Direction::kInputGrad ? 16 : 9, 1e-3);
  }
}

TEST_P(ConvolutionTest, FusedEpilogueEqualsSeparateOperation) {
  const auto& [c, direction, precision, intra_op] = GetParam();
  if (direction == Direction::kWeightGrad) return;  // has no epilogue
  // The CPU applies ReLU and leaky ReLU in registers, and other activations afterwards.
  std::vector<std::pair<Activation, bool>> epilogues{{Activation::kLeakyRelu, true}};
  if (testing_cpu()) epilogues.insert(epilogues.end(), {{Activation::kRelu, false}, {Activation::kTanh, true}});
  for (const auto& [activation, has_bias] : epilogues) {
    ConvRun fused(c);
    fused.activation = activation;
    fused.has_bias = has_bias;
    ConvRun separate = fused;
    fused.execute(GetParam(), 2, EpilogueMode::kFused);
    separate.execute(GetParam(), 2, EpilogueMode::kSeparate);
    expect_bitwise_equal(fused.output(direction), separate.output(direction));
  }
}

TEST_P(ConvolutionTest, DoesNotDependOnThreadsOrNeighbors) {
  const auto& [c, direction, precision, intra_op] = GetParam();
  const ConvRun all(c);
  ConvRun one = all, three = all;
  one.execute(GetParam(), 1);
  three.execute(GetParam(), 3);
  expect_bitwise_equal(one.output(direction), three.output(direction));

  ConvRun poisoned = all;
  std::fill_n(poisoned.input(direction).at(0), poisoned.input(direction).count, std::nanf(""));
  poisoned.execute(GetParam(), 2);
  const size_t bytes = static_cast<size_t>(one.output(direction).count) * sizeof(float);
  for (int64_t r = 1; r < c.R; ++r)
    ASSERT_EQ(std::memcmp(poisoned.output(direction).at(r), one.output(direction).at(r), bytes), 0) << "replica " << r;

  ConvCase single = c;
  single.R = 1;
  ConvRun last(single);
  std::copy_n(all.x.at(c.R - 1), all.x.count, last.x.at(0));
  std::copy_n(all.w.at(c.R - 1), all.w.count, last.w.at(0));
  std::copy_n(all.y.at(c.R - 1), all.y.count, last.y.at(0));
  ConvRow row = GetParam();
  std::get<0>(row) = single;
  last.execute(row, 2);
  ASSERT_EQ(std::memcmp(last.output(direction).at(0), one.output(direction).at(c.R - 1), bytes), 0);
}

TEST(Tf32, IsFp32OnTheCpu) {
  if (!testing_cpu()) GTEST_SKIP() << "needs another device: GPUs have tf32 tensor cores";
  const GemmCase gemm{"odd", 3, 5, 7, 9};
  GemmRun fp32(gemm), tf32(gemm);
  fp32.execute({gemm, Kind::kNN, Precision::kFp32, false});
  tf32.execute({gemm, Kind::kNN, Precision::kTf32, false});
  expect_bitwise_equal(fp32.c, tf32.c);
  const ConvCase convolution{"5x7 k3", 3, 2, 5, 7, 3, 5, 3, 1, 1};
  for (const Direction direction : {Direction::kForward, Direction::kInputGrad, Direction::kWeightGrad}) {
    ConvRun one(convolution), other(convolution);
    one.execute({convolution, direction, Precision::kFp32, false});
    other.execute({convolution, direction, Precision::kTf32, false});
    expect_bitwise_equal(one.output(direction), other.output(direction));
  }
}

/// Names a row. Rows with many multiply-adds end in "_large", and are left out of the slow PTX interpreter.
std::string row_name(std::string name, const std::string& kind, Precision precision, bool intra_op, int64_t products) {
  constexpr int64_t kLarge = 2'000'000;
  std::replace(name.begin(), name.end(), ' ', '_');
  const char* const precisions[] = {"_fp32", "_tf32", "_bf16", "_fp16"};
  return name + "_" + kind + precisions[static_cast<int>(precision)] + (intra_op ? "_split" : "") +
         (products > kLarge ? "_large" : "");
}

std::string gemm_name(const testing::TestParamInfo<GemmRow>& info) {
  const auto& [c, kind, precision, intra_op] = info.param;
  const char* const kinds[] = {"NN", "NT", "TN", "TT"};
  return row_name(c.name, kinds[static_cast<int>(kind)], precision, intra_op, c.R * c.m * c.n * c.k);
}

std::string convolution_name(const testing::TestParamInfo<ConvRow>& info) {
  const auto& [c, direction, precision, intra_op] = info.param;
  const char* const directions[] = {"forward", "input_grad", "weight_grad"};
  return row_name(c.name, directions[static_cast<int>(direction)], precision, intra_op,
                  c.R * c.B * c.out_height() * c.out_width() * c.w_count());
}

// `intra_op` affects only the CPU.
const auto kSplits = testing::ValuesIn(testing_cpu() ? std::vector<bool>{false, true} : std::vector<bool>{false});
const auto kPrecisions = testing::ValuesIn(  // On a GPU, only some algorithms round to 16 bits.
    testing_cpu() ? std::vector{Precision::kFp32, Precision::kBf16, Precision::kFp16} : std::vector{Precision::kFp32});
const auto kKinds = testing::Values(Kind::kNN, Kind::kNT, Kind::kTN, Kind::kTT);
const auto kDirections = testing::Values(Direction::kForward, Direction::kInputGrad, Direction::kWeightGrad);

INSTANTIATE_TEST_SUITE_P(Rows, GemmTest, testing::Combine(testing::ValuesIn(kGemmCases), kKinds, kPrecisions, kSplits),
                         gemm_name);
INSTANTIATE_TEST_SUITE_P(Rows, ConvolutionTest,
                         testing::Combine(testing::ValuesIn(kConvCases), kDirections, kPrecisions, kSplits),
                         convolution_name);

const auto kInTf32 = testing::Values(Precision::kTf32);
INSTANTIATE_TEST_SUITE_P(Rows, GemmInTf32Test,
                         testing::Combine(testing::ValuesIn(kGemmCases), kKinds, kInTf32, kSplits), gemm_name);
INSTANTIATE_TEST_SUITE_P(Rows, ConvolutionInTf32Test,
                         testing::Combine(testing::ValuesIn(kConvCases), kDirections, kInTf32, kSplits),
                         convolution_name);

}  // namespace
}  // namespace agon
