// Breaks an iteration down by operation or by layer, for `agon-bench iteration --parts` and `--layers`.
#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <utility>

#include "kernels/common/input_checks.h"
#include "kernels/runtime/forwarding_device.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

std::string shape_text(const ops::Gemm& op) {
  return fmt::format(" {}x{}x{}{}{}", op.m, op.n, op.k, op.transpose_a ? " t" : " n", op.transpose_b ? "t" : "n");
}
std::string shape_text(const ops::DenseStep& op) { return fmt::format(" {}x{}x{}", op.in, op.out, op.rows); }
std::string shape_text(const ops::Convolution& op) {
  const char* const directions[] = {" forward", " input grad", " weight grad"};
  return fmt::format("{} B{} {}x{}x{} to {}x{}x{} k{}", directions[static_cast<int>(op.direction)], op.batch, op.height,
                     op.width, op.in_channels, op.out_height, op.out_width, op.out_channels, text(op.kernel));
}
template <class Op>
std::string shape_text(const Op& op) {
  if constexpr (requires { op.rows* op.cols; })
    return fmt::format(" {}x{}", op.rows, op.cols);
  else if constexpr (requires { op.count; })
    return fmt::format(" {}", op.count);
  else
    return "";
}

/// Returns the product that an operation computes, if it is a pass of a linear layer or a convolution.
std::optional<Product> product_of(const ops::Convolution& op) {
  Product product{op};
  product.shape.epilogue = {};
  return product;
}
std::optional<Product> product_of(const ops::Gemm& op) {
  using enum ops::Convolution::Direction;
  const auto linear = [&](ops::Convolution::Direction direction, int64_t batch, int64_t in, int64_t out) {
    ops::Convolution shape{.direction = direction,
                           .replicas = op.replicas,
                           .batch = batch,
                           .height = 1,
                           .width = 1,
                           .in_channels = in,
                           .out_height = 1,
                           .out_width = 1,
                           .out_channels = out,
                           .kernel = 1,
                           .stride = 1,
                           .pad = 0};
    shape.precision = op.precision;
    shape.intra_op = op.intra_op;
    return Product{shape, true};
  };
  // The transposed operand tells the pass: dW = x^T dy, dx = dy W^T, or y = x W.
  if (op.transpose_a && op.transpose_b) return std::nullopt;
  if (op.transpose_a) return linear(kWeightGrad, op.k, op.m, op.n);
  return op.transpose_b ? linear(kInputGrad, op.m, op.n, op.k) : linear(kForward, op.m, op.k, op.n);
}
std::optional<Product> product_of(const ops::DenseStep& op) {
  return product_of(ops::Gemm{.replicas = op.replicas,
                              .m = op.in,
                              .n = op.out,
                              .k = op.rows,
                              .transpose_a = true,
                              .precision = op.precision,
                              .intra_op = op.intra_op});
}
std::optional<Product> product_of(const auto&) { return std::nullopt; }

/// Returns the fraction of a convolution's multiplications that meet a pixel, and not the padding.
double fraction_inside(const ops::Convolution& op) {
  const auto along = [&](int64_t size, int64_t windows, int64_t taps, int64_t pad) {
    int64_t inside = 0;
    for (int64_t i = 0, first = -pad; i < windows; ++i, first += op.stride)
      inside += std::clamp<int64_t>(first + taps, 0, size) - std::clamp<int64_t>(first, 0, size);
    return static_cast<double>(inside) / static_cast<double>(windows * taps);
  };
  return along(op.height, op.out_height, op.kernel.height, op.pad.height) *
         along(op.width, op.out_width, op.kernel.width, op.pad.width);
}

struct RecordedOp {
  std::string what;
  std::function<void()> replay;
  Work work;
  std::optional<Product> product = std::nullopt;
  std::string layer = "";
};

/// Wraps a device and records its operations.
class Recorder final : public ForwardingDevice<Recorder> {
 public:
  using ForwardingDevice::ForwardingDevice;
  std::vector<RecordedOp> take() { return std::exchange(list_, {}); }

  void annotate(std::string_view layer) override { layer_ = layer; }
  void copy(void* to, const void* from, size_t bytes) override {
    record({fmt::format("Copy {}", bytes),
            [=, this] { inner().copy(to, from, bytes); },
            {.bytes = 2. * static_cast<double>(bytes)}});
  }
  template <class Op>
  void intercept(const char* name, const Op& op) {
    record({describe_op(name, op), [op, this] { inner().run(op); }, work_of(op), product_of(op)});
  }

 private:
  template <class Op>
  static std::string describe_op(const std::string& name, const Op& op) {
    std::string text = name;  // NOLINT(performance-unnecessary-copy-initialization): some ops append to it
    if constexpr (requires { op.replicas; }) text += fmt::format(" R{}", op.replicas);
    return text + shape_text(op);
  }
  template <class Op>
  static Work work_of(const Op& op) {
    Work work{cost(op).flops, cost(op).bytes};
    if constexpr (requires { op.precision; }) work.precision = op.precision;
    return work;
  }
  void record(RecordedOp recorded) {
    recorded.layer = layer_.empty() ? "outside the layers" : layer_;
    recorded.replay();
    flush();
    list_.push_back(std::move(recorded));
  }

  std::string layer_;
  std::vector<RecordedOp> list_;
};

/// Times one call of `op` in isolation. With `compares_with_dnnl`, also times its product alone, in agon and oneDNN.
OpTiming time_one_call(const Bench& bench, const RecordedOp& op, bool compares_with_dnnl) {
  OpTiming call;
  call.times = 1;
  call.seconds = best_seconds(*bench.device, op.replay, bench.is_cpu() ? 1 : 20);
  call.roofline = bench.roofline.seconds(op.work);
  call.flops = op.work.flops * (op.product ? fraction_inside(op.product->shape) : 1);
  if (compares_with_dnnl && op.product) call.products = time_product(bench, *op.product);
  return call;
}

/// Adds `factor` times each number of `part` to `sum`.
void add_scaled(OpTiming& sum, const OpTiming& part, double factor) {
  sum.times += factor * part.times;
  sum.seconds += factor * part.seconds;
  sum.roofline += factor * part.roofline;
  sum.flops += factor * part.flops;
  sum.products.agon += factor * part.products.agon;
  sum.products.dnnl += factor * part.products.dnnl;
  sum.products.dnnl_with_reorder += factor * part.products.dnnl_with_reorder;
}

}  // namespace

std::vector<OpTiming> time_operations(const Bench& bench, const IterationRunner& iterate, bool by_layer) {
  const auto recorder = std::make_shared<Recorder>(bench.device);
  const bool compares_with_dnnl = !by_layer && bench.is_cpu();
  std::map<std::string, OpTiming> calls;   // one call of each distinct operation
  std::map<std::string, OpTiming> totals;  // sums over the timed iterations, by layer or by operation
  bool is_first_iteration = true;
  double timed_iterations = 0;
  const auto after_each_iteration = [&] {
    const std::vector<RecordedOp> recorded = recorder->take();
    if (std::exchange(is_first_iteration, false)) return;  // It includes setup.
    ++timed_iterations;
    for (const RecordedOp& op : recorded) {
      const std::string key = fmt::format("{} {} {}", op.what, op.work.flops, op.work.bytes);
      if (!calls.contains(key)) calls.emplace(key, time_one_call(bench, op, compares_with_dnnl));
      add_scaled(totals[by_layer ? op.layer : op.what], calls.at(key), 1);
    }
  };
  iterate(recorder, after_each_iteration);
  std::vector<OpTiming> longest_first;
  for (const auto& [what, total] : totals)
    add_scaled(longest_first.emplace_back(OpTiming{what}), total, 1 / timed_iterations);
  std::ranges::sort(longest_first, std::greater(), &OpTiming::seconds);
  return longest_first;
}

}  // namespace agon::bench
