// Breaks an iteration down by operation: measured on a device (--parts), or estimated for an H200 (--estimate).
//
// The estimate counts graph nodes on the emulated GPU with computation turned off, and applies the analytical model
// below. The model has not been validated on a GPU.
#include <dlfcn.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <map>
#include <nlohmann/json.hpp>
#include <optional>
#include <span>

#include "kernels/common/input_checks.h"
#include "kernels/common/workspace.h"
#include "kernels/error.h"
#include "kernels/runtime/counting_device.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

// NVIDIA H200, from specifications and published measurements: copy bandwidth, SM count, clock in Hz.
constexpr double kBandwidth = 4.3e12;  // bytes/s, read and written
constexpr double kMultiprocessors = 132, kClock = 1.98e9;
// Assumed overheads: per kernel in a graph (launch, first loads, dependency on its end), and between two graphs.
constexpr double kNodeSeconds = 2e-6, kGraphGapSeconds = 4e-6;
constexpr double kMemoryLatency = 800;  // clock cycles

/// Describes a batched GEMM, or a convolution as an implicit GEMM: `batch` times [m, k] x [k, n].
struct GemmProblem {
  double batch, m, n, k;
  Precision precision;
  double instructions;      ///< Instructions per loaded element in the tile kernel, mostly index arithmetic.
  double im2col_bytes = 0;  ///< Size of a convolution's im2col buffer, if cuBLAS runs it.
};

/// Estimates agon's fp32 tile kernel (kernels/cuda/tile_gemm.cuh). It is bound by the instruction issue rate or, with
/// few blocks, by memory latency. Instruction counts come from the SASS for compute capability 9.0.
double tile_gemm_seconds(const GemmProblem& p) {
  constexpr double kStep = 16, kThreads = 256, kResident = 4, kIssueEfficiency = 0.7;
  const auto [rows, cols] = p.n <= 16   ? std::pair{128., 16.}
                            : p.m <= 32 ? std::pair{32., 64.}
                            : p.n <= 32 ? std::pair{64., 32.}
                                        : std::pair{64., 64.};
  const double tiles = std::ceil(p.m / rows) * std::ceil(p.n / cols);
  const double slices =
      std::max(1., std::floor(std::max(std::min(192 / tiles, p.k / 256), std::min(64 / tiles, p.k / 128))));
  const double steps = std::ceil(p.k / slices / kStep), blocks = p.batch * tiles * slices / kMultiprocessors;
  const double instructions = (1.2 * rows * cols + p.instructions * (rows + cols)) * kStep / kThreads;
  const double clocks = 2 * instructions;  // 8 warps on 4 warp schedulers.
  return steps / kClock *
         std::max(blocks * clocks / kIssueEfficiency, std::ceil(blocks / kResident) * (kMemoryLatency + clocks));
}

/// Estimates cuBLAS (after im2col for a convolution), at the rates assumed for unaligned operands with few rows.
double cublas_seconds(const GemmProblem& p) {
  struct LibraryRate {
    double flops;  // FLOP/s.
    double depth;  // Seconds per element of the reduction dimension k.
  };
  const auto [flops, depth] = p.precision == Precision::kFp32 ? LibraryRate{40e12, 10e-9} : LibraryRate{120e12, 5e-9};
  const auto padded = [](double size) { return std::ceil(size / 32) * 32; };
  return std::max(2 * p.batch * padded(p.m) * padded(p.n) * p.k / flops, depth * std::min(p.k, 2048.));
}

GemmProblem gemm_problem(const ops::Gemm& op) {
  return {double(op.replicas), double(op.m), double(op.n), double(op.k), op.precision, 13};
}

GemmProblem gemm_problem(const ops::Convolution& op) {
  using Direction = ops::Convolution::Direction;
  const double R = double(op.replicas * op.groups), window = double(op.kernel.area()),
               stride = double(op.stride * op.stride);
  const double pixels = double(op.batch * op.out_height * op.out_width), in = double(op.in_channels / op.groups),
               out = double(op.out_channels / op.groups);
  const double patches = 4 * R * pixels * window * in;
  // Channels in multiples of four share their index arithmetic in a 16-byte load.
  const double x_load = std::fmod(in, 4) == 0 ? 18 : 41, y_load = std::fmod(out, 4) == 0 ? 22 : 60;
  if (op.direction == Direction::kForward) return {R, pixels, out, window * in, op.precision, x_load, patches};
  if (op.direction == Direction::kWeightGrad) return {R, window * in, out, pixels, op.precision, x_load, patches};
  // The input gradient is one GEMM per stride phase.
  const double image = double(op.batch * op.height * op.width);
  return {R * stride, image / stride, in, window / stride * out, op.precision, y_load, patches};
}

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

struct RecordedOp {
  std::string what;
  double bytes = 0;
  std::optional<GemmProblem> gemm;
  int64_t nodes = 0;  ///< 0 if the operation is fused into the previous one.
  std::function<void()> replay;
};

/// Wraps a device and records its operations.
class Recorder final : public Device {
 public:
  explicit Recorder(std::shared_ptr<Device> device) : device_(std::move(device)) {}
  std::vector<RecordedOp> take() { return std::exchange(list_, {}); }

  std::string name() const override { return device_->name(); }
  std::string description() const override { return device_->description(); }
  DeviceProperties properties() const override { return device_->properties(); }
  void* allocate(size_t bytes) override { return device_->allocate(bytes); }
  void release(void* memory) noexcept override { device_->release(memory); }
  void upload(void* to, const void* from, size_t bytes) override { device_->upload(to, from, bytes); }
  void download(void* to, const void* from, size_t bytes) override { device_->download(to, from, bytes); }
  bool reads_host_memory() const override { return device_->reads_host_memory(); }
  void flush() override { device_->flush(); }
  void synchronize() override { device_->synchronize(); }
  void copy(void* to, const void* from, size_t bytes) override {
    record({.what = "Copy", .bytes = 2. * double(bytes), .replay = [=, this] { device_->copy(to, from, bytes); }});
  }
#define AGON_RECORD(Name)                               \
  void run(const ops::Name& op) override {              \
    RecordedOp recorded = describe_op(#Name, op);       \
    recorded.replay = [op, this] { device_->run(op); }; \
    record(std::move(recorded));                        \
  }
  AGON_OPERATIONS(AGON_RECORD)
#undef AGON_RECORD

 private:
  template <class Op>
  static RecordedOp describe_op(const char* name, const Op& op) {
    RecordedOp recorded{.what = name, .bytes = cost(op).bytes};
    if constexpr (requires { op.replicas; }) recorded.what += fmt::format(" R{}", op.replicas);
    recorded.what += shape_text(op);
    if constexpr (requires { gemm_problem(op); }) recorded.gemm = gemm_problem(op);
    return recorded;
  }
  void record(RecordedOp recorded) {
    recorded.replay();
    device_->flush();
    list_.push_back(std::move(recorded));
  }

  std::shared_ptr<Device> device_;

  std::vector<RecordedOp> list_;
};

/// Records the operations of one iteration on the emulated GPU, with the GEMM algorithm `algo`.
std::vector<RecordedOp> record_iteration(const char* algo, const IterationRunner& iterate) {
  setenv("CUDA_EMULATION_COMPUTES", "0", 1);
  setenv("AGON_CUDA_GRAPHS", "0", 1);
  setenv("AGON_CUDA_ALGO", algo, 1);
  const std::shared_ptr<Device> emulated = open_device("cuda-emulated");
  void* plugin = dlopen("libagon_cuda_emulated.so", RTLD_NOW | RTLD_NOLOAD);
  auto* nodes = plugin ? reinterpret_cast<int64_t (*)()>(dlsym(plugin, "cuda_emulation_nodes")) : nullptr;
  if (!nodes)
    fail(ErrorCode::kUsage,
         "the emulated GPU plugin does not export cuda_emulation_nodes; rebuild it together with agon-bench");
  const auto nodes_of = [&](std::span<const RecordedOp> ops) {
    const int64_t before = nodes();
    for (const RecordedOp& op : ops) op.replay();
    emulated->flush();
    return nodes() - before;
  };
  const auto recorder = std::make_shared<Recorder>(emulated);
  std::vector<RecordedOp> list;
  iterate(recorder, [&] {  // Keep the last; the first includes setup.
    list = recorder->take();
    for (size_t i = 0; i < list.size(); ++i) {  // The backend fuses pairs of operations.
      const auto pair = std::span(list).first(i + 1).last(i > 0 ? 2 : 1);
      list[i].nodes = nodes_of(pair) - nodes_of(pair.first(pair.size() - 1));
    }
  });
  return list;
}

/// Accumulates timings by operation and shape.
class OpTimings {
 public:
  OpTiming& add(const std::string& what) {
    OpTiming& part = parts_[what];
    part.what = what;
    ++part.times;
    return part;
  }
  std::vector<OpTiming> longest_first() const {
    std::vector<OpTiming> list;
    for (const auto& [what, part] : parts_) list.push_back(part);
    std::sort(list.begin(), list.end(), [](const OpTiming& a, const OpTiming& b) { return a.seconds > b.seconds; });
    return list;
  }

 private:
  std::map<std::string, OpTiming> parts_;
};

}  // namespace

std::vector<OpTiming> time_operations(const std::shared_ptr<Device>& device, const IterationRunner& iterate) {
  const auto recorder = std::make_shared<Recorder>(device);
  const int queued = device->name() == "cpu" ? 1 : 20;
  OpTimings parts;
  bool first = true;
  iterate(recorder, [&] {
    const std::vector<RecordedOp> list = recorder->take();
    if (std::exchange(first, false)) return;  // The first iteration includes setup.
    std::map<std::string, double> seconds;
    for (const RecordedOp& op : list) {
      if (!seconds.contains(op.what)) seconds[op.what] = best_seconds(*device, op.replay, queued);
      parts.add(op.what).seconds += seconds[op.what];
    }
  });
  return parts.longest_first();
}

Estimate estimate(const IterationRunner& iterate) {
  const std::vector<RecordedOp> by_tiles = record_iteration("tiles", iterate),
                                by_library = record_iteration("im2col", iterate);
  Estimate sum{.seconds = kGraphGapSeconds};
  OpTimings parts;
  for (size_t i = 0; i < by_tiles.size(); ++i) {
    const RecordedOp& op = by_tiles[i];
    double seconds = op.bytes / kBandwidth;
    int64_t nodes = op.nodes;
    if (op.gemm && nodes > 0) {
      const GemmProblem& p = *op.gemm;
      // The im2col buffer is written and read once.
      const double moved = op.bytes + 2 * p.im2col_bytes;
      const double own = std::max(seconds, tile_gemm_seconds(p)),
                   other = std::max(moved / kBandwidth, cublas_seconds(p));
      const bool next_is_fused = i + 1 < by_tiles.size() && by_tiles[i + 1].nodes == 0;
      const int64_t others = by_library[i].nodes + (next_is_fused ? by_library[i + 1].nodes : 0);
      const bool library = p.im2col_bytes <= double(workspace::kMaxBytes) &&
                           other + kNodeSeconds * double(others) < own + kNodeSeconds * double(nodes);
      seconds = library ? other : own;
      if (library) nodes = others;
    }
    seconds += kNodeSeconds * double(nodes);
    sum.seconds += seconds;
    sum.nodes += nodes;
    sum.bytes += op.bytes;
    parts.add(op.what).seconds += seconds;
  }
  sum.parts = parts.longest_first();
  return sum;
}

}  // namespace agon::bench
