// An iteration, operation by operation: what each takes on a device, and what an H200 is expected to take. For that,
// nodes are counted on the emulated GPU, which is given what a real one would be, but computes nothing; the rest is
// arithmetic with the numbers below.
#include <dlfcn.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <map>
#include <nlohmann/json.hpp>
#include <optional>

#include "kernels/common/input_checks.h"
#include "kernels/error.h"
#include "kernels/runtime/counting_device.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

// An H200. Published, or measured by others: bandwidth of large copies, processors, clock.
constexpr double kBandwidth = 4.3e12;  // bytes/s, read and written
constexpr double kProcessors = 132, kClock = 1.98e9;
// Estimated. What a kernel costs within a graph besides its work: its start, the way of its first operands from memory,
// and the wait of the next one for its end; and the pause between two graphs.
constexpr double kNode = 2e-6, kPause = 4e-6;
constexpr double kWayToMemory = 800;  // clocks until something that was loaded can be used

/// A matrix product, or a convolution as one: `batch` times [m, k] x [k, n].
struct Product {
  double batch, m, n, k;
  Precision precision;
  double instructions;  ///< of agon's tiles, to load an element: the more, the harder its place is to find
  double unfolded = 0;  ///< bytes of a convolution's patches, for libraries
};

/// By agon's tiles (kernels/cuda/tile_gemm.cuh), always in fp32: all that a multiprocessor can issue, or, with few
/// blocks, the steps of one after the other, which load and wait, then multiply. Counts of instructions are from the
/// machine code for compute capability 9.0.
double seconds_of_tiles(const Product& p) {
  constexpr double kStep = 16, kThreads = 256, kResident = 4, kIssued = 0.7;
  const auto [rows, cols] = p.n <= 16   ? std::pair{128., 16.}
                            : p.m <= 32 ? std::pair{32., 64.}
                            : p.n <= 32 ? std::pair{64., 32.}
                                        : std::pair{64., 64.};
  const double tiles = std::ceil(p.m / rows) * std::ceil(p.n / cols);
  const double slices = std::max(1., std::floor(std::min(64 / tiles, p.k / 128)));
  const double steps = std::ceil(p.k / slices / kStep), blocks = p.batch * tiles * slices / kProcessors;
  const double instructions = (1.2 * rows * cols + p.instructions * (rows + cols)) * kStep / kThreads;
  const double clocks = 2 * instructions;  // 8 warps, 4 of which are served at a time
  return steps / kClock * std::max(blocks * clocks / kIssued, std::ceil(blocks / kResident) * (kWayToMemory + clocks));
}

/// By cuBLAS, of a convolution over patches: rates that it reaches with operands at odd addresses and few rows.
double seconds_of_library(const Product& p) {
  struct Speed {
    double flops, depth;  // a second; seconds for each element of the common dimension
  };
  constexpr Speed kSpeeds[] = {{40e12, 10e-9}, {120e12, 5e-9}, {200e12, 3e-9}};
  const auto [flops, depth] = kSpeeds[static_cast<int>(p.precision)];
  const auto padded = [](double size) { return std::ceil(size / 32) * 32; };
  return std::max(2 * p.batch * padded(p.m) * padded(p.n) * p.k / flops, depth * std::min(p.k, 2048.));
}

Product product_of(const ops::Gemm& op) {
  return {double(op.replicas), double(op.m), double(op.n), double(op.k), op.precision, 22};
}

Product product_of(const ops::Convolution& op) {
  using Direction = ops::Convolution::Direction;
  const double R = double(op.replicas * op.groups), window = double(op.kernel.area()),
               stride = double(op.stride * op.stride);
  const double pixels = double(op.batch * op.out_height * op.out_width), in = double(op.in_channels / op.groups),
               out = double(op.out_channels / op.groups);
  const bool rounded = op.precision == Precision::kBf16 && op.direction != Direction::kInputGrad;
  const double patches = (rounded ? 2 : 4) * R * pixels * window * in;
  if (op.direction == Direction::kForward) return {R, pixels, out, window * in, op.precision, 47, patches};
  if (op.direction == Direction::kWeightGrad) return {R, window * in, out, pixels, op.precision, 47, patches};
  // The pixels of an image that lie alike in the grid of windows are a product of their own.
  const double image = double(op.batch * op.height * op.width);
  return {R * stride, image / stride, in, window / stride * out, op.precision, 75, patches};
}

std::string shape(const ops::Gemm& op) {
  return fmt::format(" {}x{}x{}{}{}", op.m, op.n, op.k, op.transpose_a ? " t" : " n", op.transpose_b ? "t" : "n");
}
std::string shape(const ops::DenseStep& op) { return fmt::format(" {}x{}x{}", op.in, op.out, op.rows); }
std::string shape(const ops::Convolution& op) {
  const char* const directions[] = {" forward", " input grad", " weight grad"};
  return fmt::format("{} B{} {}x{}x{} to {}x{}x{} k{}", directions[static_cast<int>(op.direction)], op.batch, op.height,
                     op.width, op.in_channels, op.out_height, op.out_width, op.out_channels, text(op.kernel));
}
template <class Op>
std::string shape(const Op& op) {
  if constexpr (requires { op.rows* op.cols; })
    return fmt::format(" {}x{}", op.rows, op.cols);
  else if constexpr (requires { op.count; })
    return fmt::format(" {}", op.count);
  else
    return "";
}

struct Recorded {
  std::string what;
  double bytes = 0;
  std::optional<Product> product;
  int64_t nodes = 0;
  std::function<void()> again;
};

/// A device, with a list of what it was asked for; `nodes` says how many nodes of graphs it has started so far.
class Recorder final : public Device {
 public:
  Recorder(std::shared_ptr<Device> device, std::function<int64_t()> nodes)
      : device_(std::move(device)), nodes_(std::move(nodes)) {}
  std::vector<Recorded> take() { return std::exchange(list_, {}); }

  std::string name() const override { return device_->name(); }
  std::string description() const override { return device_->description(); }
  void* allocate(size_t bytes) override { return device_->allocate(bytes); }
  void release(void* memory) noexcept override { device_->release(memory); }
  void upload(void* to, const void* from, size_t bytes) override { device_->upload(to, from, bytes); }
  void download(void* to, const void* from, size_t bytes) override { device_->download(to, from, bytes); }
  bool reads_host_memory() const override { return device_->reads_host_memory(); }
  void flush() override { device_->flush(); }
  void synchronize() override { device_->synchronize(); }
  void copy(void* to, const void* from, size_t bytes) override {
    record({.what = "Copy", .bytes = 2. * double(bytes), .again = [=, this] { device_->copy(to, from, bytes); }});
  }
#define AGON_RECORD(Name)                              \
  void run(const ops::Name& op) override {             \
    Recorded recorded = described(#Name, op);          \
    recorded.again = [op, this] { device_->run(op); }; \
    record(std::move(recorded));                       \
  }
  AGON_OPERATIONS(AGON_RECORD)
#undef AGON_RECORD

 private:
  template <class Op>
  static Recorded described(const char* name, const Op& op) {
    Recorded recorded{.what = name, .bytes = cost(op).bytes};
    if constexpr (requires { op.replicas; }) recorded.what += fmt::format(" R{}", op.replicas);
    recorded.what += shape(op);
    if constexpr (requires { product_of(op); }) recorded.product = product_of(op);
    return recorded;
  }
  void record(Recorded recorded) {
    device_->flush();
    const int64_t before = nodes_();
    recorded.again();
    device_->flush();
    recorded.nodes = nodes_() - before;
    list_.push_back(std::move(recorded));
  }

  std::shared_ptr<Device> device_;
  std::function<int64_t()> nodes_;
  std::vector<Recorded> list_;
};

/// Operations of one iteration on the emulated GPU, with products `way`.
std::vector<Recorded> count(const char* way, const IterateOn& iterate) {
  setenv("CUDA_EMULATION_COMPUTES", "0", 1);
  setenv("AGON_CUDA_GRAPHS", "0", 1);
  setenv("AGON_CUDA_ALGO", way, 1);
  const std::shared_ptr<Device> emulated = open_device("cuda-emulated");
  void* plugin = dlopen("libagon_cuda_emulated.so", RTLD_NOW | RTLD_NOLOAD);
  auto* nodes = plugin ? reinterpret_cast<int64_t (*)()>(dlsym(plugin, "cuda_emulation_nodes")) : nullptr;
  if (!nodes)
    fail(ErrorCode::kUsage, "the emulated GPU of this build does not count; build agon-bench and it together");
  const auto recorder = std::make_shared<Recorder>(emulated, nodes);
  std::vector<Recorded> list;
  iterate(recorder, [&] { list = recorder->take(); });  // the last one is kept: the first makes work space, too
  return list;
}

/// Parts by what they are.
class Parts {
 public:
  Part& add(const std::string& what) {
    Part& part = parts_[what];
    part.what = what, ++part.times;
    return part;
  }
  std::vector<Part> longest_first() const {
    std::vector<Part> list;
    for (const auto& [what, part] : parts_) list.push_back(part);
    std::sort(list.begin(), list.end(), [](const Part& a, const Part& b) { return a.seconds > b.seconds; });
    return list;
  }

 private:
  std::map<std::string, Part> parts_;
};

}  // namespace

std::vector<Part> time_parts(const std::shared_ptr<Device>& device, const IterateOn& iterate) {
  const auto recorder = std::make_shared<Recorder>(device, [] { return 0; });
  const int queued = device->name() == "cpu" ? 1 : 20;
  Parts parts;
  bool first = true;
  iterate(recorder, [&] {
    const std::vector<Recorded> list = recorder->take();
    if (std::exchange(first, false)) return;  // it does more than the others
    std::map<std::string, double> seconds;
    for (const Recorded& op : list) {
      if (!seconds.contains(op.what)) seconds[op.what] = best_seconds(*device, op.again, queued);
      parts.add(op.what).seconds += seconds[op.what];
    }
  });
  return parts.longest_first();
}

Estimate estimate(const IterateOn& iterate) {
  const std::vector<Recorded> by_tiles = count("tiles", iterate), by_library = count("unfolded", iterate);
  Estimate sum{.seconds = kPause};
  Parts parts;
  for (size_t i = 0; i < by_tiles.size(); ++i) {
    const Recorded& op = by_tiles[i];
    double seconds = op.bytes / kBandwidth;
    int64_t nodes = op.nodes;
    if (op.product && nodes > 0) {
      constexpr double kMaxUnfolded = 1 << 30;
      const Product& p = *op.product;
      // Patches are written and read again; with bf16 operands are read and written once more, half as wide.
      const double moved = op.bytes * (p.precision == Precision::kBf16 ? 2 : 1) + 2 * p.unfolded;
      const double own = std::max(seconds, seconds_of_tiles(p)),
                   other = std::max(moved / kBandwidth, seconds_of_library(p));
      const int64_t others = by_library[i].nodes;
      const bool library = p.unfolded < kMaxUnfolded && other + kNode * double(others) < own + kNode * double(nodes);
      seconds = library ? other : own;
      if (library) nodes = others;
    }
    seconds += kNode * double(nodes);
    sum.seconds += seconds, sum.nodes += nodes, sum.bytes += op.bytes;
    parts.add(op.what).seconds += seconds;
  }
  sum.parts = parts.longest_first();
  return sum;
}

}  // namespace agon::bench
