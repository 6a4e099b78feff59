// Linear layers and convolutions, beside oneDNN on the CPU, and beside cuBLAS or cuDNN on a GPU.
#include <array>
#include <cmath>
#include <limits>

#include "kernels/cpu/baseline.h"
#include "kernels/runtime/log.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

using Direction = ops::Convolution::Direction;

/// Returns the sizes of x, w and y in one replica, as doubles, which do not overflow.
std::array<double, 3> operand_sizes(const ops::Convolution& op) {
  return {1. * op.batch * op.height * op.width * op.in_channels,
          1. * op.kernel.area() * (op.in_channels / op.groups) * op.out_channels,
          1. * op.batch * op.out_height * op.out_width * op.out_channels};
}

ops::Convolution with_operands(ops::Convolution op, Arena& arena) {
  const auto [x, w, y] = operand_sizes(op);
  op.x = arena.floats(op.replicas, int64_t(x));
  op.w = arena.floats(op.replicas, int64_t(w));
  op.y = arena.floats(op.replicas, int64_t(y));
  return op;
}

/// Returns the GEMM of a linear layer's pass, which `op` describes as a convolution of 1 x 1 images.
ops::Gemm as_gemm(const ops::Convolution& op) {
  const int64_t B = op.batch;
  const int64_t in = op.in_channels;
  const int64_t out = op.out_channels;
  if (op.direction == Direction::kForward)  // y = x W
    return ops::Gemm{.replicas = op.replicas,
                     .m = B,
                     .n = out,
                     .k = in,
                     .a = op.x,
                     .b = op.w,
                     .c = op.y,
                     .precision = op.precision,
                     .intra_op = op.intra_op};
  if (op.direction == Direction::kInputGrad)  // dx = dy W^T
    return ops::Gemm{.replicas = op.replicas,
                     .m = B,
                     .n = in,
                     .k = out,
                     .transpose_b = true,
                     .a = op.y,
                     .b = op.w,
                     .c = op.x,
                     .precision = op.precision,
                     .intra_op = op.intra_op};
  // dW = x^T dy
  return ops::Gemm{.replicas = op.replicas,
                   .m = in,
                   .n = out,
                   .k = B,
                   .transpose_a = true,
                   .a = op.x,
                   .b = op.y,
                   .c = op.w,
                   .precision = op.precision,
                   .intra_op = op.intra_op};
}

/// Sums `values` [outer, signs, inner] over the middle axis, weighted by `signs`.
std::vector<double> project_channels(const std::vector<float>& values, const std::vector<double>& signs,
                                     size_t inner = 1) {
  std::vector<double> sums(values.size() / signs.size());
  const float* value = values.data();
  for (size_t first = 0; first < sums.size(); first += inner)
    for (const double sign : signs)
      for (size_t i = 0; i < inner; ++i) sums[first + i] += sign * *value++;
  return sums;
}

/// Returns the pixel of x that tap `t` of the kernel reads for pixel `q` of y, or -1 in the padding.
int64_t input_pixel(const ops::Convolution& op, int64_t q, int64_t t) {
  const int64_t row = q / op.out_width % op.out_height * op.stride + t / op.kernel.width - op.pad.height;
  const int64_t col = q % op.out_width * op.stride + t % op.kernel.width - op.pad.width;
  const bool is_padding = row < 0 || row >= op.height || col < 0 || col >= op.width;
  return is_padding ? -1 : (q / op.out_width / op.out_height * op.height + row) * op.width + col;
}

/// Computes `count` checksums of the output of `op` from the definition of a convolution, in double precision. `data`
/// is one of its two inputs: y for the input gradient, and otherwise x. `factor` is the other input, after
/// project_channels() has summed the channels of each group with random signs.
std::vector<double> checksums_by_definition(const ops::Convolution& op, const std::vector<float>& data,
                                            const std::vector<double>& factor, size_t count) {
  const int64_t G = op.groups;
  const int64_t in = op.in_channels / G;
  const int64_t out = op.out_channels / G;
  const int64_t channels = op.direction == Direction::kInputGrad ? out : in;  // of `data`, in one group
  std::vector<double> sums(count);
  for (int64_t q = 0; q < op.batch * op.out_height * op.out_width; ++q)  // q is a pixel of y, and p one of x
    for (int64_t t = 0; t < op.kernel.area(); ++t) {
      const int64_t p = input_pixel(op, q, t);
      if (p < 0) continue;
      for (int64_t g = 0; g < G; ++g)
        for (int64_t c = 0; c < channels; ++c)
          if (op.direction == Direction::kForward)
            sums[q * G + g] += data[(p * G + g) * in + c] * factor[(t * in + c) * G + g];
          else if (op.direction == Direction::kInputGrad)
            sums[p * G + g] += data[(q * G + g) * out + c] * factor[(t * G + g) * out + c];
          else
            sums[(t * in + c) * G + g] += data[(p * G + g) * in + c] * factor[q * G + g];
    }
  return sums;
}

/// Checks the output against the definition in double precision, by a random projection (Freivalds 1977): its channels
/// are summed with random signs, which covers every element at the cost of one channel per group.
void check_definition(Device& device, const ops::Convolution& op) {
  const int64_t in = op.in_channels / op.groups;
  const int64_t out = op.out_channels / op.groups;
  const int64_t taps = op.kernel.area();
  std::vector<double> signs(op.direction == Direction::kInputGrad ? in : out);
  std::mt19937 random;
  for (double& sign : signs) sign = random() % 2 ? 1 : -1;
  for (int64_t r = 0; r < op.replicas; ++r) {
    const auto host = [&](StridedPtr<float> operand) { return to_host(device, operand.at(r), operand.stride); };
    const std::vector<float> x = host(op.x);
    const std::vector<float> w = host(op.w);
    const std::vector<float> y = host(op.y);
    std::vector<double> found;
    std::vector<double> expected;
    if (op.direction == Direction::kForward) {
      found = project_channels(y, signs);
      expected = checksums_by_definition(op, x, project_channels(w, signs), found.size());
    } else if (op.direction == Direction::kInputGrad) {
      found = project_channels(x, signs);
      expected = checksums_by_definition(op, y, project_channels(w, signs, op.groups * out), found.size());
    } else {
      found = project_channels(w, signs);
      expected = checksums_by_definition(op, x, project_channels(y, signs), found.size());
    }
    // Rounding errors grow with the root of the number of products, each of which is at most 1.
    const double products = double(y.size()) * double(taps * in) / double(found.size());
    for (size_t i = 0; i < found.size(); ++i)
      if (!(std::abs(found[i] - expected[i]) <= tolerance(op.precision) * std::sqrt(products)))
        fail(ErrorCode::kRun,
             "wrong output: expected {} as in double precision, found {}, in checksum {} of replica {}", expected[i],
             found[i], i, r);
  }
}

/// Returns a timer for oneDNN. Its first call tries all of oneDNN's variants, and later calls time only the fastest.
LibraryTimer dnnl_timer(const Bench& bench, const ops::Convolution& shape) {
  const auto best = std::make_shared<std::optional<int>>();  // the fastest variant; it outlasts a call
  return [=](const std::optional<Arena>& reference, Counters& counters) {
    double fastest = 0;  // stays 0 if oneDNN has no kernel
    const std::optional<int> only_variant = *best;
    for (int variant = 0; variant < cpu::Baseline::kVariants; ++variant) {
      if (only_variant && variant != *only_variant) continue;
      Arena arena(bench.device);
      const cpu::Baseline baseline = cpu::dnnl_baseline(with_operands(shape, arena), bench.options->threads, variant);
      if (!baseline.run) continue;
      if (const double seconds = bench.time(*bench.device, baseline.run); fastest == 0 || seconds < fastest) {
        fastest = seconds;
        *best = variant;
        counters["oneDNN us"] = 1e6 * seconds;
        counters["reorder us"] = 1e6 * bench.time(*bench.device, baseline.reorder_weights, /*share=*/0.1);
      }
      baseline.finish();
      if (reference) arena.expect_equal(*reference, shape.precision, "oneDNN");
    }
    return fastest;
  };
}

/// Times a row on a device that uses only cuBLAS or cuDNN. That includes permuting the weights to cuDNN's layout.
LibraryTimer cuda_timer(const Bench& bench, bool linear, Precision precision, const RowFactory& make) {
  return [=](const std::optional<Arena>& reference, Counters& counters) {
    const std::string library = linear ? "cuBLAS" : "cuDNN";
    Arena arena(linear ? bench.cublas : bench.cudnn);
    const Kernel kernel = make(arena);
    try {
      kernel.run();
      arena.device().synchronize();
    } catch (const Error& error) {
      if (reference) log_warning("no baseline by {}: {}", library, error.what());
      return 0.;
    }
    if (reference) arena.expect_equal(*reference, precision, library);
    const double seconds = bench.time(arena.device(), kernel.run);
    counters[library + " us"] = 1e6 * seconds;
    return seconds;
  };
}

/// Returns the height and width of a layer's output, as in PyTorch's Conv2d and ConvTranspose2d.
Size2d layer_output_size(const LayerShape& s) {
  const auto side = [&](int64_t size, int64_t kernel, int64_t pad) {
    return s.kind == "conv_transpose2d" ? (size - 1) * s.stride + kernel - 2 * pad + s.output_pad
                                        : (size + 2 * pad - kernel + s.stride) / s.stride;
  };
  return Size2d(side(s.size.height, s.kernel.height, s.pad.height), side(s.size.width, s.kernel.width, s.pad.width));
}

/// Returns how the names of a layer's rows begin, such as "linear/mlp D1/20x784 to 512".
std::string layer_row_name(const NamedLayer& layer) {
  const LayerShape& s = layer.shape;
  const std::string prefix = s.kind + "/" + (layer.name.empty() ? "" : layer.name + "/");
  if (s.kind == "linear") return prefix + fmt::format("{}x{} to {}", s.batch, s.in, s.out);
  const Size2d output = layer_output_size(s);
  return prefix + fmt::format("{}x{}x{}x{} to {}x{}x{} k{}x{} s{} p{}x{} g{}", s.batch, s.size.height, s.size.width,
                              s.in, output.height, output.width, s.out, s.kernel.height, s.kernel.width, s.stride,
                              s.pad.height, s.pad.width, s.groups);
}

/// Throws Error(kUsage), which names the flags to change, if the layer called `name` has an invalid shape.
void check_layer_shape(const LayerShape& s, const std::string& name) {
  const auto expect = [&](bool valid, const char* what, const char* flags) {
    if (!valid) fail(ErrorCode::kUsage, "expected {}, found {}; change {}", what, name, flags);
  };
  const Size2d output = layer_output_size(s);
  expect(output.height > 0 && output.width > 0, "an output of at least one pixel", "--size, --kernel or --pad");
  expect(s.pad.height < s.kernel.height && s.pad.width < s.kernel.width, "padding smaller than the kernel", "--pad");
  expect(s.in % s.groups == 0 && s.out % s.groups == 0, "groups that divide the channels", "--groups");
  expect(s.output_pad < s.stride, "output padding smaller than the stride", "--output-pad");
}

/// Describes R replicas of a layer as a convolution, without a direction and operands. A transposed convolution is the
/// input gradient of the convolution from its output to its input.
ops::Convolution layer_as_convolution(const LayerShape& s, int64_t R, const std::string& precision) {
  const bool transposed = s.kind == "conv_transpose2d";
  const Size2d x_size = transposed ? layer_output_size(s) : s.size;
  const Size2d y_size = transposed ? s.size : layer_output_size(s);
  ops::Convolution shape{.direction = {},
                         .replicas = R,
                         .batch = s.batch,
                         .height = x_size.height,
                         .width = x_size.width,
                         .in_channels = transposed ? s.out : s.in,
                         .out_height = y_size.height,
                         .out_width = y_size.width,
                         .out_channels = transposed ? s.in : s.out,
                         .kernel = s.kernel,
                         .stride = s.stride,
                         .pad = s.pad};
  shape.precision = Precision::kFp32;
  if (precision == "tf32") shape.precision = Precision::kTf32;
  if (precision == "bf16") shape.precision = Precision::kBf16;
  if (precision == "fp16") shape.precision = Precision::kFp16;
  shape.intra_op = R == 1;
  shape.groups = s.groups;
  return shape;
}

/// Returns the factory of the row for one pass of a layer. A `linear` layer runs as a GEMM.
RowFactory layer_pass_factory(const ops::Convolution& shape, bool linear) {
  return [shape, linear](Arena& arena) {
    const ops::Convolution op = with_operands(shape, arena);
    const auto run = [=, &arena, gemm = as_gemm(op)] {
      if (linear)
        arena.device().run(gemm);
      else
        arena.device().run(op);
    };
    const auto run_and_check = [=, &arena] {
      run();
      check_definition(arena.device(), op);
    };
    return Kernel{run, run_and_check};
  };
}

/// Adds the fused weight gradient and Adam step of a linear layer.
void add_dense_step(const Bench& bench, const NamedLayer& layer, int64_t R) {
  const int64_t B = layer.shape.batch;
  const int64_t in = layer.shape.in;
  const int64_t out = layer.shape.out;
  add_operation(
      bench, with_replicas("dense step/" + layer.name, R), R * (B * (in + out) + 6 * in * out),
      [=](Arena& a) {
        return ops::DenseStep{.replicas = R,
                              .rows = B,
                              .in = in,
                              .out = out,
                              .x = a.floats(R, B * in),
                              .dy = a.floats(R, B * out),
                              .optimizer = optimizer(a, ops::Optimizer::Kind::kAdam, R, in * out),
                              .intra_op = R == 1};
      },
      2. * double(R * B * in * out));
}

}  // namespace

ProductTiming time_product(const Bench& bench, const Product& product) {
  constexpr int kRounds = 3;  // agon and oneDNN alternate, so that a slow period affects both.
  constexpr double kNever = std::numeric_limits<double>::infinity();
  Device& device = *bench.device;
  Arena arena(bench.device);
  const ops::Convolution op = with_operands(product.shape, arena);
  const auto run = [&, gemm = as_gemm(op)] {
    if (product.linear)
      device.run(gemm);
    else
      device.run(op);
  };
  ProductTiming best{kNever, kNever, kNever};
  for (int round = 0; round < kRounds; ++round) {
    best.agon = std::min(best.agon, bench.time(device, run));
    for (int variant = 0; variant < cpu::Baseline::kVariants; ++variant) {
      const cpu::Baseline baseline = cpu::dnnl_baseline(op, bench.options->threads, variant);
      if (!baseline.run) continue;
      const double seconds = bench.time(device, baseline.run);
      const double reorder = bench.time(device, baseline.reorder_weights, /*share=*/0.1);
      baseline.finish();
      best.dnnl = std::min(best.dnnl, seconds);
      best.dnnl_with_reorder = std::min(best.dnnl_with_reorder, seconds + reorder);
    }
  }
  return best.dnnl == kNever ? ProductTiming{} : best;
}

void add_layer(const Bench& bench, const NamedLayer& layer, int64_t R, const std::string& precision) {
  const bool linear = layer.shape.kind == "linear";
  const bool transposed = layer.shape.kind == "conv_transpose2d";
  const std::string name = layer_row_name(layer);
  check_layer_shape(layer.shape, name);
  ops::Convolution shape = layer_as_convolution(layer.shape, R, precision);
  const auto [x, w, y] = operand_sizes(shape);
  const Work work{2. * R * w * y / shape.out_channels, 4. * R * (x + w + y), shape.precision};
  const bool user_chose_size = layer.name.empty() || R > 1;  // One replica of a preset's layer is small.
  if (user_chose_size) require_memory(*bench.device, with_replicas(name, R), 3 * work.bytes, 3 * work.bytes);

  const auto add_pass = [&](const char* pass, Direction direction) {
    shape.direction = direction;
    const RowFactory make = layer_pass_factory(shape, linear);
    add_row(bench, fmt::format("{}/{}/{}/R{}", name, pass, precision, R), work, make,
            bench.is_cpu() ? dnnl_timer(bench, shape) : cuda_timer(bench, linear, shape.precision, make));
  };
  add_pass("forward", transposed ? Direction::kInputGrad : Direction::kForward);
  add_pass("input grad", transposed ? Direction::kForward : Direction::kInputGrad);
  add_pass("weight grad", Direction::kWeightGrad);
}

void add_matrix_rows(const Bench& bench, const std::vector<int64_t>& replicas,
                     const std::vector<std::string>& precisions) {
  for (const NamedLayer& layer : preset_layers())
    for (const int64_t R : replicas) {
      for (const std::string& precision : precisions) add_layer(bench, layer, R, precision);
      if (layer.shape.kind == "linear") add_dense_step(bench, layer, R);
    }
}

}  // namespace agon::bench
