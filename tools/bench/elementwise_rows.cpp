// Memory-bound operations: optimizers, activations, normalization, mixing, random numbers. GB/s counts each operand as
// often as it must be read or written. The row "copy" shows the attainable bandwidth.
#include <cmath>

#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

constexpr int64_t kDiscriminator = 670219;  // Parameters of the MD-GAN paper's MLP discriminator.

/// Adds a copy, each optimizer's step and a fill, on R replicas of a discriminator's weights.
void add_optimizers(const Bench& bench, int64_t R) {
  constexpr int64_t P = kDiscriminator;
  add_operation(bench, with_replicas("copy", R), 2 * R * P, [=](Arena& a) {
    return ops::Axpby{.replicas = R, .count = P, .x = a.floats(R, P), .y = a.floats(R, P), .a = 0.f, .b = 1.f};
  });
  add_adam(bench, R, P);
  using Kind = ops::Optimizer::Kind;
  for (const auto& [name, kind] : {std::pair{"sgd", Kind::kSgd}, {"rmsprop", Kind::kRmsProp}})
    add_operation(bench, with_replicas(name, R), 5 * R * P, [=, kind = kind](Arena& a) {
      return ops::Step{
          .replicas = R, .count = P, .g = a.floats(R, P), .optimizer = optimizer(a, kind, R, P), .intra_op = R == 1};
    });
  add_operation(bench, with_replicas("fill", R), R * P, [=](Arena& a) {
    return ops::Fill{R, P, a.floats(R, P), 0.5f};
  });
}

/// Returns an R x R mixing matrix. Each row averages `terms` consecutive replicas, starting at offset `first`.
std::shared_ptr<const ops::Mix::Rows> neighbors(int64_t R, int64_t first, int64_t terms, bool same_for_all) {
  auto matrix = std::make_shared<ops::Mix::Rows>();
  matrix->begin = {0};
  for (int64_t i = 0; i < R; ++i) {
    for (int64_t j = 0; j < terms; ++j) {
      matrix->column.push_back(((same_for_all ? 0 : i) + first + j) % R);
      matrix->weight.push_back(1.f / static_cast<float>(terms));
    }
    matrix->begin.push_back(static_cast<int64_t>(matrix->column.size()));
  }
  return matrix;
}

ops::Mix mix(Arena& arena, int64_t R, int64_t first, int64_t terms, bool same_for_all) {
  const StridedPtr<float> models = arena.floats(R, kDiscriminator);
  return {kDiscriminator, models, models, neighbors(R, first, terms, same_for_all)};
}

/// Adds the swap, the gossip step and the average of R discriminators, and a swap of labels.
void add_mixing(const Bench& bench, int64_t R) {
  const int64_t moved = 2 * R * kDiscriminator;
  add_operation(bench, with_replicas("mix/swap", R), moved, [=](Arena& a) { return mix(a, R, 1, 1, false); });
  add_operation(bench, with_replicas("mix/gossip", R), moved, [=](Arena& a) { return mix(a, R, 0, 2, false); });
  add_operation(bench, with_replicas("mix/average", R), moved, [=](Arena& a) { return mix(a, R, 0, R, true); });
  constexpr int64_t kLabels = 20;
  add_operation(bench, with_replicas("select", R), 2 * R * kLabels, [=](Arena& a) {
    return ops::Select{kLabels, a.ints(R, kLabels), a.ints(R, kLabels), neighbors(R, 1, 1, false)};
  });
}

/// Adds Byzantine-robust aggregation and compression of the feedback of R workers, on ten images each.
void add_feedback(const Bench& bench, int64_t R) {
  constexpr int64_t kRows = 10;
  constexpr int64_t kPixels = 784;
  using Rule = ops::RobustMix::Rule;
  for (const auto& [name, rule] : {std::pair{"median", Rule::kMedian}, std::pair{"trimmed_mean", Rule::kTrimmedMean},
                                   std::pair{"krum", Rule::kKrum}})
    add_operation(bench, with_replicas(std::string("robust_mix/") + name, R), (R + 1) * kRows * kPixels,
                  [R, rule = rule](Arena& a) {
                    auto average = std::make_shared<ops::Mix::Rows>();  // one output row over all workers
                    average->begin = {0, R};
                    for (int64_t r = 0; r < R; ++r) average->column.push_back(r);
                    average->weight.assign(R, 1.f / static_cast<float>(R));
                    return ops::RobustMix{.rule = rule,
                                          .count = kRows * kPixels,
                                          .in = a.floats(R, kRows * kPixels),
                                          .out = a.floats(1, kRows * kPixels),
                                          .matrix = average,
                                          .tolerate = 2};
                  });
  using Codec = ops::Compress::Codec;
  for (const auto& [name, codec] :
       {std::pair{"bf16", Codec::kBf16}, std::pair{"int8", Codec::kInt8}, std::pair{"top_k", Codec::kTopK}})
    add_operation(bench, with_replicas(std::string("compress/") + name, R), 2 * R * kRows * kPixels,
                  [R, codec = codec](Arena& a) {
                    return ops::Compress{.codec = codec,
                                         .replicas = R,
                                         .rows = kRows,
                                         .cols = kPixels,
                                         .x = a.floats(R, kRows * kPixels),
                                         .keep = kPixels / 10};
                  });
}

struct MatrixRow {
  std::string name;
  int64_t rows;
  int64_t cols;
  int64_t max_replicas = 100;
};
const MatrixRow kMatrices[] = {
    {"mlp D", 20, 512},           {"cnn D1", 20 * 14 * 14, 16},  {"cnn D3", 20 * 7 * 7, 64},
    {"mnist G", 20 * 28 * 28, 1}, {"cifar G", 20 * 16 * 16, 96}, {"64 MB", 32768, 512, 1},  // Exceeds the caches.
};

/// Adds activations, batch norm and dropout on R replicas of each of kMatrices.
void add_activations_and_norms(const Bench& bench, int64_t R) {
  const bool intra_op = R == 1;
  for (const MatrixRow& m : kMatrices) {
    if (R > m.max_replicas) continue;
    const int64_t n = m.rows * m.cols;
    const std::string shape = with_replicas(m.name, R);
    for (const auto& [name, activation] :
         {std::pair{"leaky relu/", Activation::kLeakyRelu}, std::pair{"tanh/", Activation::kTanh}}) {
      add_operation(bench, "bias + " + (name + shape), 2 * R * n, [=, activation = activation](Arena& a) {
        return ops::BiasActivation{.replicas = R,
                                   .rows = m.rows,
                                   .cols = m.cols,
                                   .y = a.floats(R, n),
                                   .epilogue = {a.floats(R, m.cols), activation, 0.2f},
                                   .intra_op = intra_op};
      });
      add_operation(bench, "bias grad + " + (name + shape), 3 * R * n, [=, activation = activation](Arena& a) {
        return ops::BiasActivationGrad{.replicas = R,
                                       .rows = m.rows,
                                       .cols = m.cols,
                                       .dy = a.decaying(R, n),
                                       .y = a.floats(R, n),
                                       .dbias = a.floats(R, m.cols),
                                       .activation = activation,
                                       .slope = 0.2f,
                                       .intra_op = intra_op};
      });
    }
    add_operation(bench, "batch norm/" + shape, 4 * R * n, [=](Arena& a) {
      ops::BatchNorm op{
          .replicas = R, .groups = 1, .rows = m.rows, .cols = m.cols, .x = a.floats(R, n), .y = a.floats(R, n)};
      op.gamma = a.floats(R, m.cols);
      op.beta = a.floats(R, m.cols);
      op.saved = a.floats(R, 2 * m.cols);
      op.running_mean = a.floats(R, m.cols);
      op.running_var = a.floats(R, m.cols);
      op.intra_op = intra_op;
      return op;
    });
    add_operation(bench, "batch norm grad/" + shape, 5 * R * n, [=](Arena& a) {
      ops::BatchNormGrad op{
          .replicas = R, .groups = 1, .rows = m.rows, .cols = m.cols, .x = a.floats(R, n), .dy = a.floats(R, n)};
      op.gamma = a.floats(R, m.cols);
      op.saved = a.floats(R, 2 * m.cols);
      op.dx = a.floats(R, n);
      op.dgamma = a.floats(R, m.cols);
      op.dbeta = a.floats(R, m.cols);
      op.intra_op = intra_op;
      return op;
    });
    add_operation(bench, "dropout/" + shape, 2 * R * n, [=](Arena& a) {
      return ops::Dropout{.replicas = R,
                          .count = n,
                          .x = a.floats(R, n),
                          .y = a.floats(R, n),
                          .rate = 0.3f,
                          .key = {},
                          .intra_op = intra_op};
    });
  }
}

void add_random(const Bench& bench) {
  constexpr int64_t kCount = 1 << 20;
  add_operation(bench, "random/normal", kCount,
                [](Arena& a) { return ops::RandomFill{.replicas = 1, .count = kCount, .y = a.floats(1, kCount)}; });
}

}  // namespace

void add_adam(const Bench& bench, int64_t R, int64_t count) {
  const std::string name = fmt::format("adam/R{}/count={}", R, count);
  const double bytes = 4. * double(R) * double(count);
  // A step reads the gradients, and reads and writes the weights and both moments: seven arrays.
  add_row(bench, name, {.bytes = 7 * bytes}, [=](Arena& a) {
    const ops::Step op{.replicas = R,
                       .count = count,
                       .g = a.floats(R, count),
                       .optimizer = optimizer(a, ops::Optimizer::Kind::kAdam, R, count),
                       .intra_op = R == 1};
    const auto run_and_check = [=, &a, o = op.optimizer] {
      const auto host = [&](const float* data) { return to_host(a.device(), data, R * count); };
      const auto g = host(op.g.data);
      const auto w = host(o.w.data);
      const auto m = host(o.m.data);
      const auto v = host(o.v.data);
      const double rate = to_host(a.device(), o.learning_rate.data, 1)[0];
      a.device().run(op);
      const auto found = host(o.w.data);
      for (size_t i = 0; i < found.size(); ++i) {  // with the bias correction of the first step
        const double mean = m[i] * o.beta1 / (1. - o.beta1) + g[i];
        const double square = v[i] * o.beta2 / (1. - o.beta2) + g[i] * g[i];
        if (const double expected = w[i] - rate * mean / (std::sqrt(square) + o.epsilon);
            !(std::abs(found[i] - expected) < 2e-5))
          fail(ErrorCode::kRun, "wrong output: expected {} as in double precision, found {}, in weight {}", expected,
               found[i], i);
      }
    };
    return Kernel{[&a, op] { a.device().run(op); }, run_and_check};
  });
}

void add_elementwise_rows(const Bench& bench) {
  for (const int64_t replicas : {1, 10, 100}) {
    add_optimizers(bench, replicas);
    if (replicas > 1) {
      add_mixing(bench, replicas);
      add_feedback(bench, replicas);
    }
    add_activations_and_norms(bench, replicas);
  }
  add_random(bench);
}

}  // namespace agon::bench
