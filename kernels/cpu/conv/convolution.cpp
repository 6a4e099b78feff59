// Convolution dispatch: selects the kernel for a shape and partitions the work for intra-op parallelism.
#include <optional>

#include "kernels/common/composite.h"
#include "kernels/common/input_checks.h"
#include "kernels/cpu/conv/depthwise.h"
#include "kernels/cpu/conv/dnnl_conv.h"
#include "kernels/cpu/conv/tile_conv.h"
#include "kernels/cpu/gemm/skinny_gemm.h"
#include "kernels/cpu/operations.h"

namespace agon::cpu {
namespace {

using Direction = ops::Convolution::Direction;

/// Splits a convolution into chunks of samples or of output columns (see Columns). Depends only on the shape.
struct Partition {
  bool by_columns = false;
  int64_t size = 0, step = 1;  // samples, or vectors of columns
  int64_t chunks() const { return (size + step - 1) / step; }
  int64_t begin(int64_t chunk) const { return chunk * step; }
  int64_t end(int64_t chunk) const { return std::min(size, begin(chunk) + step); }
};

/// Decides how to split a convolution among threads: by samples or by output columns, and into how many chunks. Without
/// `intra_op`, there is a single chunk.
Partition make_partition(const ConvShape& s, bool intra_op) {
  const int64_t vectors = all_columns(s).end;
  const bool weight_grad = s.direction == Direction::kWeightGrad;
  constexpr int64_t kMaxChunks = 8;
  // When splitting by samples, every chunk packs all weights, or sums its own copy of their gradient. When splitting by
  // columns, every chunk reads the whole input. Choose the split that repeats less work.
  const int64_t activations = s.x_count() + s.y_count();
  const bool by_columns = weight_grad ? !intra_op || s.batch == 1 || kMaxChunks * s.w_count() > activations
                                      : has_tiles() && vectors >= 4 && s.w_count() > activations;
  const int64_t size = by_columns ? vectors : s.batch;
  constexpr int64_t kMinWork = 1 << 17;  // multiply-adds below which a second thread does not pay
  const bool tiny = has_tiles() && s.height * s.width == 1 && s.batch * s.w_count() < kMinWork;
  if (!intra_op || (tiny && (by_columns || !weight_grad))) return {by_columns, size, size};
  if (by_columns) {
    const int64_t narrowest = size >= 4 ? 2 : 1;  // narrow chunks are less efficient
    return {true, size, std::max(narrowest, (size + kMaxChunks - 1) / kMaxChunks)};
  }
  // Fewer chunks if they would be unequal, or too small to amortize their pass over the weights.
  constexpr int64_t kMinPixels = 256;
  int64_t chunks = kMaxChunks;
  while (chunks > 2 &&
         ((size % chunks != 0 && size < 8 * chunks) || size * s.out_height * s.out_width < chunks * kMinPixels))
    chunks /= 2;
  return {false, size, (size + chunks - 1) / chunks};
}

/// Runs one shape with the tiled kernels, or else with oneDNN.
struct Plan {
  ConvShape shape;
  std::shared_ptr<const DnnlConv> dnnl;  // only in builds without tiled kernels

  explicit Plan(const ConvShape& s) : shape(s), dnnl(has_tiles() ? nullptr : DnnlConv::get(s)) {}
  void run(Columns columns, float* x, float* w, float* y, const ReplicaEpilogue& epilogue = {}) const {
    if (has_tiles()) return tile_convolution(shape, columns, x, w, y, epilogue);
    dnnl->run(x, w, y);
    if (shape.direction == Direction::kForward)
      epilogue.matrix(y, shape.batch * shape.out_height * shape.out_width, shape.out_channels);
    if (shape.direction == Direction::kInputGrad)
      epilogue.matrix(x, shape.batch * shape.height * shape.width, shape.in_channels);
  }
};

/// Computes the weight gradient for a slice of the `channels` output channels, which starts at `begin` and has
/// plan.shape.out_channels channels. oneDNN needs contiguous operands, so the slices of y and w go through scratch
/// memory.
void run_slice(const Plan& plan, int64_t channels, int64_t begin, float* x, float* w, float* y) {
  const ConvShape& s = plan.shape;
  const int64_t pixels = s.batch * s.out_height * s.out_width, taps = s.kernel.area() * s.in_channels;
  float* const y_slice = scratch(kScratchE, s.y_count());
  float* const w_slice = scratch(kScratchF, s.w_count());
  for (int64_t i = 0; i < pixels; ++i)
    std::copy_n(y + i * channels + begin, s.out_channels, y_slice + i * s.out_channels);
  plan.run(all_columns(s), x, w_slice, y_slice);
  for (int64_t i = 0; i < taps; ++i)
    std::copy_n(w_slice + i * s.out_channels, s.out_channels, w + i * channels + begin);
}

/// Holds a contiguous copy of one group's channels: `count` elements taken from rows of `channels` elements.
struct GroupPart {
  float* const whole;
  const int64_t count, channels, group_channels;
  float* const packed;

  GroupPart(int slot, float* operand, int64_t count, int64_t channels, int64_t group_channels, int64_t group)
      : whole(operand + group * group_channels),
        count(count),
        channels(channels),
        group_channels(group_channels),
        packed(scratch(slot, count)) {}
  void read() const {
    for (int64_t i = 0; i < count / group_channels; ++i)
      std::copy_n(whole + i * channels, group_channels, packed + i * group_channels);
  }
  void write() const {
    for (int64_t i = 0; i < count / group_channels; ++i)
      std::copy_n(packed + i * group_channels, group_channels, whole + i * channels);
  }
};

/// Queues a grouped convolution as one independent convolution per group.
void enqueue_groups(Stream& stream, const ops::Convolution& op) {
  ConvShape s = ConvShape::of(op);
  s.in_channels /= op.groups;
  s.out_channels /= op.groups;
  const Plan plan(s);
  // Copies a group's channels of the two inputs to contiguous memory, convolves them, and copies the result back.
  const auto convolve = [=](int64_t r, int64_t group) {
    const GroupPart x(kGroupX, op.x.at(r), s.x_count(), op.in_channels, s.in_channels, group),
        w(kGroupW, op.w.at(r), s.w_count(), op.out_channels, s.out_channels, group),
        y(kGroupY, op.y.at(r), s.y_count(), op.out_channels, s.out_channels, group);
    const GroupPart& result = s.direction == Direction::kForward ? y : s.direction == Direction::kInputGrad ? x : w;
    for (const GroupPart* part : {&x, &w, &y})
      if (part != &result) part->read();
    plan.run(all_columns(s), x.packed, w.packed, y.packed);
    result.write();
  };
  each_item(stream, op.replicas, op.groups, op.intra_op, convolve);
  enqueue(stream, epilogue_of(op));
}

/// Returns the equivalent GEMM if `op` is a 1 x 1 convolution of few pixels that the skinny GEMM can compute, or else
/// nothing. The skinny GEMM reads the weights in place; with so few pixels, packing them would take longer than
/// multiplying.
std::optional<ops::Gemm> as_skinny_gemm(const ops::Convolution& op) {
  constexpr int64_t kMaxPixels = 32;
  const bool forward = op.direction == Direction::kForward;
  const ops::Gemm gemm{.replicas = op.replicas,
                       .m = op.batch * op.height * op.width,
                       .n = forward ? op.out_channels : op.in_channels,
                       .k = forward ? op.in_channels : op.out_channels,
                       .transpose_b = !forward,
                       .a = forward ? op.x : op.y,
                       .b = op.w,
                       .c = forward ? op.y : op.x,
                       .precision = op.precision,
                       .intra_op = op.intra_op,
                       .epilogue = op.epilogue};
  const bool is_pointwise = op.kernel.area() == 1 && op.stride == 1 && op.pad == Size2d(0, 0);
  if (!is_pointwise || op.direction == Direction::kWeightGrad || gemm.m > kMaxPixels || !is_skinny(gemm))
    return std::nullopt;
  return gemm;
}

}  // namespace

void enqueue(Stream& stream, const ops::Convolution& op) {
  check_output_size(op);
#if AGON_TILES
  if (is_depthwise(op)) return enqueue_depthwise(stream, op);
#endif
  if (op.groups > 1) return enqueue_groups(stream, op);
  if (const std::optional<ops::Gemm> gemm = as_skinny_gemm(op)) return enqueue(stream, *gemm);
  ConvShape whole = ConvShape::of(op);
  if (has_tiles() && op.w_lifetime == WeightLifetime::kConstant && op.precision == Precision::kFp32)
    whole.packed = &stream.packed_weights();
  const Partition partition = make_partition(whole, op.intra_op);
  const bool tiles = has_tiles(), selects_columns = tiles && partition.by_columns;
  // The tiled kernels take the whole shape and a range of columns (in units of 16). oneDNN needs the shape of the
  // slice.
  const auto shape_of_chunk = [&](int64_t chunk) {
    ConvShape s = whole;
    if (!partition.by_columns)
      s.batch = partition.end(chunk) - partition.begin(chunk);
    else if (!tiles)
      s.out_channels = std::min(s.out_channels, partition.end(chunk) * 16) - partition.begin(chunk) * 16;
    return s;
  };
  // All chunks but the last have the same shape.
  const Plan first(shape_of_chunk(0)), last(shape_of_chunk(partition.chunks() - 1));
  // If a weight gradient is split by samples, each chunk computes a partial sum, and these are added at the end.
  const bool sums_chunks = op.direction == Direction::kWeightGrad && !partition.by_columns;
  const PartialSums sums(op.w, op.replicas, sums_chunks ? partition.chunks() : 1, whole.w_count());

  stream.add({op.replicas, partition.chunks(), /*cross_replica=*/false, [=](int64_t r, int64_t chunk) {
                const Plan& plan = chunk == partition.chunks() - 1 ? last : first;
                float *const x = op.x.at(r), *const y = op.y.at(r);
                float* const w = sums.of(r, sums_chunks ? chunk : 0);
                const int64_t begin = partition.begin(chunk);
                const ReplicaEpilogue epilogue(op.epilogue, epilogue_of(op).y, r);
                if (selects_columns)
                  plan.run({begin, partition.end(chunk)}, x, w, y, epilogue);
                else if (!partition.by_columns)
                  plan.run(all_columns(plan.shape), x + begin * (whole.x_count() / whole.batch), w,
                           y + begin * (whole.y_count() / whole.batch), epilogue);
                else if (partition.chunks() == 1)
                  plan.run(all_columns(plan.shape), x, w, y);
                else
                  run_slice(plan, whole.out_channels, begin * 16, x, w, y);
              }});
  sums.enqueue_sum(stream, op.intra_op);
}

}  // namespace agon::cpu
