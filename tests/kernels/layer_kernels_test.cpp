// Tests pooling, upsampling, transposition, embeddings and minibatch discrimination against loops in double precision.
#include <gtest/gtest.h>

#include "kernels/error.h"
#include "tests/kernels/guarded.h"

namespace agon {
namespace layer_kernels_test {

using namespace guarded;

struct PoolRow {
  int64_t R, batch, height, width, channels, kernel, stride, pad;
  int64_t out_height() const { return (height + 2 * pad - kernel) / stride + 1; }
  int64_t out_width() const { return (width + 2 * pad - kernel) / stride + 1; }
  int64_t in_size() const { return height * width * channels; }
  int64_t out_size() const { return out_height() * out_width() * channels; }
  std::string name() const {
    return fmt::format("{}x{}x{}x{}x{} k{} s{} p{}", R, batch, height, width, channels, kernel, stride, pad);
  }
};
const PoolRow kPools[] = {{3, 2, 5, 7, 3, 2, 2, 0},  {1, 5, 8, 8, 16, 2, 2, 0}, {2, 3, 5, 6, 1, 3, 2, 1},
                          {2, 1, 4, 4, 5, 3, 1, 1},  {1, 1, 3, 3, 2, 3, 3, 0},  {2, 2, 9, 4, 33, 3, 2, 0},
                          {2, 2, 5, 19, 1, 2, 1, 0}, {1, 3, 6, 5, 7, 3, 1, 0},  {2, 3, 7, 6, 24, 3, 2, 1},
                          {1, 2, 9, 8, 4, 2, 3, 0}};

constexpr ops::Pool::Kind kPoolKinds[] = {ops::Pool::Kind::kMax, ops::Pool::Kind::kAverage,
                                          ops::Pool::Kind::kPaddedAverage};

/// Calls visit(output index, input index) for every element of every window.
void each_pair(const PoolRow& p, auto visit) {
  for (int64_t b = 0; b < p.batch; ++b)
    for (int64_t i = 0; i < p.out_height(); ++i)
      for (int64_t j = 0; j < p.out_width(); ++j)
        for (int64_t c = 0; c < p.channels; ++c)
          for (int64_t u = 0; u < p.kernel; ++u)
            for (int64_t v = 0; v < p.kernel; ++v) {
              const int64_t row = i * p.stride - p.pad + u, col = j * p.stride - p.pad + v;
              if (row >= 0 && row < p.height && col >= 0 && col < p.width)
                visit(((b * p.out_height() + i) * p.out_width() + j) * p.channels + c,
                      ((b * p.height + row) * p.width + col) * p.channels + c);
            }
}

/// Holds, for each output, the index of its window's first maximum and the divisor of its average.
struct Windows {
  std::vector<int64_t> first_largest, size;
  Windows(const PoolRow& p, const std::vector<double>& x, ops::Pool::Kind kind = ops::Pool::Kind::kMax)
      : first_largest(static_cast<size_t>(p.batch * p.out_size()), -1), size(first_largest.size()) {
    each_pair(p, [&](int64_t out, int64_t in) {
      size[out] = kind == ops::Pool::Kind::kPaddedAverage ? p.kernel * p.kernel : size[out] + 1;
      if (first_largest[out] < 0 || x[in] > x[first_largest[out]]) first_largest[out] = in;
    });
  }
};

/// Quantizes values coarsely, so that windows have tied maxima.
Operand with_ties(Operand operand) {
  for (float& value : operand.values) value = std::round(value * 2) / 2;
  return operand;
}

struct BlurRow {
  int64_t R, batch, height, width, channels, order, pad, stride;
};
const BlurRow kBlurs[] = {{2, 3, 5, 7, 3, 1, 0, 1},    {1, 2, 6, 5, 17, 2, 0, 1}, {2, 2, 9, 9, 16, 3, 1, 1},
                          {3, 1, 4, 6, 1, 3, 2, 1},    {1, 3, 8, 8, 3, 3, 1, 2},  {2, 2, 7, 5, 33, 3, 1, 2},
                          {2, 1, 1, 1, 2, 3, 3, 2},    {1, 2, 5, 4, 2, 3, 0, 2},  {2, 2, 3, 6, 5, 2, 1, 2},
                          {2, 3, 17, 10, 24, 3, 1, 2}, {2, 2, 6, 7, 8, 1, 1, 2},  {1, 2, 11, 5, 12, 2, 2, 1}};

/// Calls visit(index of y, index of x, weight) for every tap of the filter that lies inside the image.
void each_tap(const ops::Blur& op, auto visit) {
  const std::vector<double> filters[] = {{1, 1}, {1, 2, 1}, {1, 3, 3, 1}};
  const std::vector<double>& f = filters[op.order - 1];
  int64_t out = 0;
  for (int64_t b = 0; b < op.batch; ++b)
    for (int64_t top = -op.pad; top + op.order < op.height + op.pad; top += op.stride)
      for (int64_t left = -op.pad; left + op.order < op.width + op.pad; left += op.stride)
        for (int64_t c = 0; c < op.channels; ++c, ++out)
          for (int64_t row = std::max<int64_t>(top, 0); row <= std::min(top + op.order, op.height - 1); ++row)
            for (int64_t col = std::max<int64_t>(left, 0); col <= std::min(left + op.order, op.width - 1); ++col)
              visit(out, ((b * op.height + row) * op.width + col) * op.channels + c,
                    op.scale * f[row - top] * f[col - left] / std::pow(4, op.order));
}

TEST(Blur, FiltersAndTransposes) {
  for (const BlurRow& p : kBlurs)
    for (const bool backwards : {false, true}) {
      const ops::Blur shape{p.R, p.batch, p.height,  p.width, p.channels, p.order, 1.5f,
                            {},  {},      backwards, false,   p.pad,      p.stride};
      const int64_t x_size = p.batch * p.height * p.width * p.channels,
                    y_size = p.batch * shape.blurred(p.height) * shape.blurred(p.width) * p.channels;
      const auto run = [&](Device& device, const Blocks& b, bool intra_op) {
        ops::Blur op = shape;
        op.x = b[backwards];
        op.y = b[!backwards];
        op.intra_op = intra_op;
        device.run(op);
      };
      const auto reference = [&](Values& v, int64_t) {
        v[1].assign(v[1].size(), 0.);
        each_tap(shape, [&](int64_t y, int64_t x, double weight) {
          v[1].at(backwards ? x : y) += weight * v[0].at(backwards ? y : x);
        });
      };
      Operands make(p.R, 1);
      run_check({.name = fmt::format("{}x{} order {} p{} s{}, backwards: {}", p.height, p.width, p.order, p.pad,
                                     p.stride, backwards),
                 .replicas = p.R,
                 .operands = {make.uniform(backwards ? y_size : x_size), make.output(backwards ? x_size : y_size)},
                 .run = run,
                 .reference = reference});
    }
}

TEST(Pool, MaximumKeepsNanWhereverItIsInTheWindow) {
  const std::shared_ptr<Device> device = test_device();
  for (size_t position = 0; position < 4; ++position) {
    std::vector<float> window{5, 3, 7, 1};
    window[position] = NAN;
    Buffer<float> x(device, 4), y(device, 1);
    x.set(window);
    device->run(ops::Pool{ops::Pool::Kind::kMax, 1, 1, 2, 2, 1, 1, 1, 2, 2, 0, {x.data(), 4}, {y.data(), 1}});
    EXPECT_TRUE(std::isnan(y.host()[0])) << position;
  }
}

TEST(Pool, TakesMaximumAndAverage) {
  for (const PoolRow& p : kPools)
    for (const auto kind : kPoolKinds) {
      Operands make(p.R, 1);
      run_check({.name = p.name(),
                 .replicas = p.R,
                 .operands = {make.uniform(p.batch * p.in_size()), make.output(p.batch * p.out_size())},
                 .run =
                     [&](Device& device, const Blocks& b, bool intra_op) {
                       device.run(ops::Pool{kind, p.R, p.batch, p.height, p.width, p.channels, p.out_height(),
                                            p.out_width(), p.kernel, p.stride, p.pad, b[0], b[1], intra_op});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       const Windows windows(p, v[0], kind);
                       v[1].assign(v[1].size(), 0.);
                       if (kind == ops::Pool::Kind::kMax) {
                         for (size_t i = 0; i < v[1].size(); ++i) v[1][i] = v[0][windows.first_largest[i]];
                       } else {
                         each_pair(p, [&](int64_t out, int64_t in) {
                           v[1][out] += v[0][in] / static_cast<double>(windows.size[out]);
                         });
                       }
                     }});
    }
}

TEST(Pool, TakesTheTangentAtTheFirstMaximum) {
  for (const PoolRow& p : kPools) {
    Operands make(p.R, 1);
    run_check({.name = p.name(),
               .replicas = p.R,
               .operands = {with_ties(make.uniform(p.batch * p.in_size())), make.output(p.batch * p.out_size()),
                            make.uniform(p.batch * p.in_size())},
               .run =
                   [&](Device& device, const Blocks& b, bool intra_op) {
                     device.run(ops::Pool{ops::Pool::Kind::kMax, p.R, p.batch, p.height, p.width, p.channels,
                                          p.out_height(), p.out_width(), p.kernel, p.stride, p.pad, b[0], b[1],
                                          intra_op, b[2]});
                   },
               .reference =
                   [&](Values& v, int64_t) {
                     const Windows windows(p, v[0]);
                     for (size_t i = 0; i < v[1].size(); ++i) v[1][i] = v[2][windows.first_largest[i]];
                   }});
  }
}

TEST(PoolGrad, GoesToTheFirstMaximumOrToAll) {
  for (const PoolRow& p : kPools)
    for (const auto kind : kPoolKinds) {
      Operands make(p.R, 2);
      const Operand x = with_ties(make.uniform(p.batch * p.in_size()));
      Operand y = make.uniform(p.batch * p.out_size());
      const int64_t in_all = p.batch * p.in_size(), out_all = p.batch * p.out_size();
      for (int64_t r = 0; r < p.R; ++r) {
        const std::vector<double> one(x.values.begin() + r * in_all, x.values.begin() + (r + 1) * in_all);
        const Windows windows(p, one);
        for (int64_t i = 0; i < out_all; ++i)
          y.values[r * out_all + i] = static_cast<float>(one[windows.first_largest[i]]);
      }
      run_check({.name = p.name(),
                 .replicas = p.R,
                 .operands = {x, y, make.uniform(out_all), make.output(in_all)},
                 .run =
                     [&](Device& device, const Blocks& b, bool intra_op) {
                       device.run(ops::PoolGrad{kind, p.R, p.batch, p.height, p.width, p.channels, p.out_height(),
                                                p.out_width(), p.kernel, p.stride, p.pad, b[0], b[1], b[2], b[3],
                                                intra_op});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       const Windows windows(p, v[0], kind);
                       v[3].assign(v[3].size(), 0.);
                       if (kind == ops::Pool::Kind::kMax) {
                         for (size_t i = 0; i < v[2].size(); ++i) v[3][windows.first_largest[i]] += v[2][i];
                       } else {
                         each_pair(p, [&](int64_t out, int64_t in) {
                           v[3][in] += v[2][out] / static_cast<double>(windows.size[out]);
                         });
                       }
                     }});
    }
}

TEST(Upsample, RepeatsAndItsGradientSums) {
  struct Row {
    int64_t R, batch, height, width, channels, factor;
  };
  for (const auto& [R, batch, height, width, channels, factor] :
       {Row{3, 2, 5, 7, 3, 2}, {1, 4, 4, 4, 16, 2}, {2, 3, 6, 7, 20, 2}, {2, 1, 2, 3, 1, 3}, {2, 2, 1, 1, 5, 1}}) {
    const int64_t in = batch * height * width * channels, out = in * factor * factor;
    const auto source = [&](int64_t i) {  // input index of output i
      const int64_t c = i % channels, col = i / channels % (width * factor);
      const int64_t row = i / channels / (width * factor) % (height * factor);
      const int64_t b = i / channels / (width * factor) / (height * factor);
      return ((b * height + row / factor) * width + col / factor) * channels + c;
    };
    Operands make(R, 3);
    run_check({.name = fmt::format("forward, factor {}", factor),
               .replicas = R,
               .operands = {make.uniform(in), make.output(out)},
               .run =
                   [&](Device& device, const Blocks& b, bool intra_op) {
                     device.run(ops::Upsample{R, batch, height, width, channels, factor, b[0], b[1], intra_op});
                   },
               .reference =
                   [&](Values& v, int64_t) {
                     for (int64_t i = 0; i < out; ++i) v[1][i] = v[0][source(i)];
                   },
               .tolerance = 0});
    run_check({.name = fmt::format("gradient, factor {}", factor),
               .replicas = R,
               .operands = {make.uniform(out), make.output(in)},
               .run =
                   [&](Device& device, const Blocks& b, bool intra_op) {
                     device.run(ops::UpsampleGrad{R, batch, height, width, channels, factor, b[0], b[1], intra_op});
                   },
               .reference =
                   [&](Values& v, int64_t) {
                     v[1].assign(in, 0.);
                     for (int64_t i = 0; i < out; ++i) v[1][source(i)] += v[0][i];
                   }});
  }
}

TEST(Transpose, ExchangesRowsAndColumns) {
  struct Row {
    int64_t R, batch, rows, cols;
  };
  for (const auto& [R, batch, rows, cols] :
       {Row{3, 2, 5, 7}, {1, 1, 1, 1}, {2, 20, 49, 32}, {1, 3, 17, 100}, {2, 1, 1, 9}}) {
    Operands make(R, 4);
    run_check({.name = fmt::format("{}x{}x{}x{}", R, batch, rows, cols),
               .replicas = R,
               .operands = {make.uniform(batch * rows * cols), make.output(batch * rows * cols)},
               .run =
                   [&](Device& device, const Blocks& b, bool intra_op) {
                     device.run(ops::Transpose{R, batch, rows, cols, b[0], b[1], intra_op});
                   },
               .reference =
                   [&](Values& v, int64_t) {
                     for (int64_t b = 0; b < batch; ++b)
                       for (int64_t i = 0; i < rows; ++i)
                         for (int64_t j = 0; j < cols; ++j)
                           v[1][(b * cols + j) * rows + i] = v[0][(b * rows + i) * cols + j];
                   },
               .tolerance = 0});
  }
}

struct EmbeddingRow {
  int64_t R, batch, cols;
  int classes;
};
const EmbeddingRow kEmbeddings[] = {{3, 5, 7, 3}, {1, 1, 1, 1}, {2, 40, 100, 10}};

TEST(Embedding, LooksUpAndMultiplies) {
  for (const auto& [R, batch, cols, classes] : kEmbeddings) {
    Operands make(R, 5);
    run_check({.name = fmt::format("{}x{}x{} of {}", R, batch, cols, classes),
               .replicas = R,
               .operands = {make.labels(batch, classes), make.parameters(classes * cols), make.uniform(batch * cols),
                            make.output(batch * cols)},
               .run =
                   [&](Device& device, const Blocks& b, bool intra_op) {
                     device.run(ops::Embedding{R, batch, cols, classes, b.ints(0), b[1], b[2], b[3], intra_op});
                   },
               .reference =
                   [&](Values& v, int64_t) {
                     for (int64_t i = 0; i < batch * cols; ++i)
                       v[3][i] = v[1][static_cast<int64_t>(v[0][i / cols]) * cols + i % cols] * v[2][i];
                   }});
  }
}

TEST(EmbeddingGrad, SumsOverTheSamplesOfALabel) {
  for (const auto& [R, batch, cols, classes] : kEmbeddings)
    for (const bool with_dx : {false, true}) {
      Operands make(R, 6);
      run_check({.name = fmt::format("{}x{}x{} of {}, dx {}", R, batch, cols, classes, with_dx),
                 .replicas = R,
                 .operands = {make.labels(batch, classes), make.parameters(classes * cols), make.uniform(batch * cols),
                              make.uniform(batch * cols), make.output(classes * cols),
                              with_dx ? make.output(batch * cols) : make.uniform(1)},
                 .run =
                     [&](Device& device, const Blocks& b, bool intra_op) {
                       device.run(ops::EmbeddingGrad{R, batch, cols, classes, b.ints(0), b[1], b[2], b[3], b[4],
                                                     with_dx ? b[5] : StridedPtr<float>{}, intra_op});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       v[4].assign(v[4].size(), 0.);
                       for (int64_t i = 0; i < batch * cols; ++i) {
                         const int64_t entry = static_cast<int64_t>(v[0][i / cols]) * cols + i % cols;
                         v[4][entry] += v[3][i] * v[2][i];
                         if (with_dx) v[5][i] = v[3][i] * v[1][entry];
                       }
                     }});
    }
}

TEST(Embedding, ScalesAndShiftsAllPixelsOfASample) {
  struct Row {
    int64_t R, samples, pixels, cols, classes;
  };
  for (const Row& s : {Row{2, 5, 49, 32, 3}, Row{1, 7, 300, 19, 4}, Row{3, 2, 3, 300, 2}}) {
    const int64_t batch = s.samples * s.pixels, count = batch * s.cols, table = s.classes * s.cols;
    const auto entry = [&](const Values& v, int64_t i) {
      return static_cast<int64_t>(v[0][i / s.cols / s.pixels]) * s.cols + i % s.cols;
    };
    Operands make(s.R, 8);
    run_check({.name = fmt::format("{}x{}x{}", s.samples, s.pixels, s.cols),
               .replicas = s.R,
               .operands = {make.labels(s.samples, s.classes), make.parameters(table), make.uniform(count),
                            make.output(count), make.parameters(table)},
               .run =
                   [&](Device& device, const Blocks& b, bool intra_op) {
                     device.run(ops::Embedding{s.R, batch, s.cols, s.classes, b.ints(0), b[1], b[2], b[3], intra_op,
                                               s.pixels, b[4]});
                   },
               .reference =
                   [&](Values& v, int64_t) {
                     for (int64_t i = 0; i < count; ++i) v[3][i] = v[1][entry(v, i)] * v[2][i] + v[4][entry(v, i)];
                   }});
    run_check({.name = fmt::format("{}x{}x{}, backward", s.samples, s.pixels, s.cols),
               .replicas = s.R,
               .operands = {make.labels(s.samples, s.classes), make.parameters(table), make.uniform(count),
                            make.uniform(count), make.output(table), make.output(count), make.output(table)},
               .run =
                   [&](Device& device, const Blocks& b, bool intra_op) {
                     device.run(ops::EmbeddingGrad{s.R, batch, s.cols, s.classes, b.ints(0), b[1], b[2], b[3], b[4],
                                                   b[5], intra_op, s.pixels, b[6]});
                   },
               .reference =
                   [&](Values& v, int64_t) {
                     v[4].assign(table, 0.);
                     v[6].assign(table, 0.);
                     for (int64_t i = 0; i < count; ++i) {
                       v[4][entry(v, i)] += v[3][i] * v[2][i];
                       v[5][i] = v[3][i] * v[1][entry(v, i)];
                       v[6][entry(v, i)] += v[3][i];
                     }
                   },
               .tolerance = 2e-5});
  }
}

/// In conditional_batch_norm each pixel is a row. A float accumulator would give 100,958.
TEST(EmbeddingGrad, AddsUpAMillionRows) {
  constexpr int64_t kRows = 1'000'000;
  const auto device = test_device(1);
  Buffer<int32_t> label(device, 1);
  Buffer<float> x(device, kRows), dy(device, kRows), sums(device, 2);
  label.set(std::vector<int32_t>(1));
  x.set(std::vector<float>(kRows, 1.f));
  dy.set(std::vector<float>(kRows, 0.1f));
  device->run(ops::EmbeddingGrad{.replicas = 1,
                                 .batch = kRows,
                                 .cols = 1,
                                 .classes = 1,
                                 .labels = {label.data(), 1},
                                 .x = {x.data(), kRows},
                                 .dy = {dy.data(), kRows},
                                 .dtable = {sums.data(), 1},
                                 .pixels = kRows,
                                 .dshift = {sums.data() + 1, 1}});
  for (const float sum : to_host(*device, sums.data(), 2)) EXPECT_NEAR(sum, 100'000, 1);
}

TEST(Projection, AddsSharedAndClassLogits) {
  for (const auto& [R, batch, cols, classes] : kEmbeddings) {
    const auto run = [&](bool backwards) {
      return [=](Device& device, const Blocks& b, bool) {
        device.run(ops::Projection{R, batch, classes, b.ints(0), b[1], b[2], backwards});
      };
    };
    const auto own = [](const Values& v, int64_t b) { return 1 + static_cast<int64_t>(v[0][b]); };
    const int64_t width = 1 + classes;
    Operands make(R, 9);
    run_check({.name = fmt::format("{} of {}", batch, classes),
               .replicas = R,
               .operands = {make.labels(batch, classes), make.uniform(batch * width), make.output(batch)},
               .run = run(false),
               .reference = [&](Values& v, int64_t) {
                 for (int64_t b = 0; b < batch; ++b) v[2][b] = v[1][b * width] + v[1][b * width + own(v, b)];
               }});
    run_check({.name = fmt::format("{} of {}, backwards", batch, classes),
               .replicas = R,
               .operands = {make.labels(batch, classes), make.output(batch * width), make.uniform(batch)},
               .run = run(true),
               .reference =
                   [&](Values& v, int64_t) {
                     v[1].assign(v[1].size(), 0.);
                     for (int64_t b = 0; b < batch; ++b) v[1][b * width] = v[1][b * width + own(v, b)] = v[2][b];
                   },
               .tolerance = 0});
  }
}

TEST(Embedding, RejectsAnOutOfRangeLabel) {
  const auto device = test_device(1);
  Buffer<float> table(device, 6), y(device, 2);
  Buffer<int32_t> label(device, 1);
  label.set(std::vector<int32_t>{-1});
  device->run(ops::Embedding{1, 1, 2, 3, {label.data(), 1}, {table.data(), 6}, {y.data(), 2}, {y.data(), 2}});
  EXPECT_THROW(device->synchronize(), Error);
}

struct DiscriminationRow {
  int64_t R, groups, batch, features, kernels, dims;
  int64_t m(int64_t g, int64_t i, int64_t k, int64_t d) const { return ((g * batch + i) * kernels + k) * dims + d; }
  int64_t y(int64_t g, int64_t i, int64_t col) const { return (g * batch + i) * (features + kernels) + col; }
  std::string name() const { return fmt::format("{}x{}x{} {}+{}x{}", R, groups, batch, features, kernels, dims); }
};
const DiscriminationRow kDiscriminations[] = {
    {3, 2, 5, 7, 3, 4}, {1, 1, 1, 2, 1, 1}, {2, 1, 10, 33, 50, 5}, {1, 3, 4, 1, 17, 2}};

/// Returns exp(-|m_ik - m_jk|_1), the similarity of samples i and j for kernel k.
double similarity(const DiscriminationRow& s, const std::vector<double>& m, int64_t g, int64_t i, int64_t j,
                  int64_t k) {
  double distance = 0;
  for (int64_t d = 0; d < s.dims; ++d) distance += std::abs(m[s.m(g, i, k, d)] - m[s.m(g, j, k, d)]);
  return std::exp(-distance);
}

TEST(MinibatchDiscrimination, SumsSimilarityToTheOthers) {
  for (const DiscriminationRow& s : kDiscriminations) {
    Operands make(s.R, 7);
    const int64_t samples = s.groups * s.batch;
    run_check({.name = s.name(),
               .replicas = s.R,
               .operands = {make.uniform(samples * s.features), make.uniform(samples * s.kernels * s.dims),
                            make.output(samples * (s.features + s.kernels))},
               .run =
                   [&](Device& device, const Blocks& b, bool intra_op) {
                     device.run(ops::MinibatchDiscrimination{s.R, s.groups, s.batch, s.features, s.kernels, s.dims,
                                                             b[0], b[1], b[2], intra_op});
                   },
               .reference =
                   [&](Values& v, int64_t) {
                     for (int64_t g = 0; g < s.groups; ++g)
                       for (int64_t i = 0; i < s.batch; ++i) {
                         for (int64_t f = 0; f < s.features; ++f)
                           v[2][s.y(g, i, f)] = v[0][(g * s.batch + i) * s.features + f];
                         for (int64_t k = 0; k < s.kernels; ++k) {
                           double& o = v[2][s.y(g, i, s.features + k)];
                           o = 0;
                           for (int64_t j = 0; j < s.batch; ++j)
                             if (j != i) o += similarity(s, v[1], g, i, j, k);
                         }
                       }
                   }});
  }
}

TEST(MinibatchDiscriminationGrad, EqualsCentralDifferences) {
  for (const DiscriminationRow& s : kDiscriminations)
    for (const bool with_dx : {true, false}) {
      Operands make(s.R, 8);
      const int64_t samples = s.groups * s.batch, cols = s.features + s.kernels;
      Operand m = make.uniform(samples * s.kernels * s.dims);
      // Each sample gets its own grid, so that a finite difference never changes the sign of m_ikd - m_jkd.
      for (size_t i = 0; i < m.values.size(); ++i) {
        const auto sample = static_cast<int64_t>(i) / (s.kernels * s.dims) % samples;
        m.values[i] = std::round(m.values[i] * 16) / 16 + static_cast<float>(sample) / 1024;
      }
      run_check({.name = s.name(),
                 .replicas = s.R,
                 .operands = {m, make.uniform(samples * cols), make.uniform(samples * cols),
                              make.output(samples * s.kernels * s.dims, 1),
                              with_dx ? make.output(samples * s.features) : make.uniform(1)},
                 .run =
                     [&](Device& device, const Blocks& b, bool intra_op) {
                       device.run(ops::MinibatchDiscriminationGrad{s.R, s.groups, s.batch, s.features, s.kernels,
                                                                   s.dims, b[0], b[1], b[2], b[3],
                                                                   with_dx ? b[4] : StridedPtr<float>{}, intra_op});
                     },
                 .reference =
                     [&](Values& v, int64_t) {
                       for (int64_t g = 0; g < s.groups; ++g)
                         for (int64_t i = 0; i < s.batch; ++i) {
                           for (int64_t f = 0; with_dx && f < s.features; ++f)
                             v[4][(g * s.batch + i) * s.features + f] = v[2][s.y(g, i, f)];
                           for (int64_t k = 0; k < s.kernels; ++k)
                             for (int64_t d = 0; d < s.dims; ++d) {
                               // The loss sum of dy * o depends on m_ikd through o_ik and through every o_jk.
                               double& moved = v[0][s.m(g, i, k, d)];
                               const auto loss = [&] {
                                 double sum = 0;
                                 for (int64_t j = 0; j < s.batch; ++j)
                                   if (j != i)
                                     sum += similarity(s, v[0], g, i, j, k) *
                                            (v[2][s.y(g, i, s.features + k)] + v[2][s.y(g, j, s.features + k)]);
                                 return sum;
                               };
                               const double before = moved, h = 1e-4;
                               moved = before + h;
                               const double above = loss();
                               moved = before - h;
                               const double below = loss();
                               moved = before;
                               v[3][s.m(g, i, k, d)] = (above - below) / (2 * h);
                             }
                         }
                     }});
    }
}

TEST(MinibatchDiscriminationGrad, IsZeroBetweenEqualSamples) {
  const auto device = test_device(1);
  Buffer<float> m(device, 4), y(device, 6), dy(device, 6), dm(device, 4);
  m.set(std::vector<float>{0.5f, 2.f, 0.5f, 2.f});  // two samples, one kernel of two dimensions
  dy.set(std::vector<float>(6, 1.f));
  dm.set(std::vector<float>(4, 7.f));
  device->run(
      ops::MinibatchDiscriminationGrad{1, 1, 2, 2, 1, 2, {m.data(), 4}, {y.data(), 6}, {dy.data(), 6}, {dm.data(), 4}});
  EXPECT_EQ(dm.host(), std::vector<float>(4, 0.f));
}

}  // namespace layer_kernels_test
}  // namespace agon
