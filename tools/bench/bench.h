// Shared declarations of agon-bench. A "row" is one microbenchmark: an operation at one shape on one device.
#pragma once

#include <benchmark/benchmark.h>

#include <chrono>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <random>
#include <string>
#include <vector>

#include "algorithms/train/speed.h"
#include "engine/comm/communicator.h"
#include "kernels/device.h"
#include "tools/bench/shapes.h"

namespace agon {
class Settings;
}

namespace agon::bench {

/// Describes the minimum cost of one execution of a row.
struct Work {
  double flops = 0;
  double bytes = 0;                        ///< Bytes that must be read or written.
  Precision precision = Precision::kFp32;  ///< Precision of the GEMMs.
};

/// Holds the measured peak rates of a device, for the roofline model (Williams, Waterman and Patterson 2009).
struct Roofline {
  double bytes_per_second = 0;      ///< Memory bandwidth on a buffer that exceeds the caches.
  double flops_per_second[4] = {};  ///< Rate of a square GEMM, indexed by Precision.
  double launch_seconds = 0;        ///< Launch overhead of a CUDA graph; 0 on the CPU.

  /// Returns the lower bound max(bytes / bandwidth, FLOPs / GEMM rate), in seconds.
  double seconds(const Work& work) const;
  /// Returns the lower bound with one graph launch, max(bytes / bandwidth + launch, FLOPs / GEMM rate), in seconds.
  double seconds_launched(const Work& work) const;
};

/// Measures the peak rates of `device`. Allocates up to 768 MiB on it.
Roofline measure_roofline(Device& device);

/// Returns the seconds on a monotonic clock.
inline double now() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}
/// Returns the seconds for which the threads of this process have waited for a core; 0 if Linux does not record them.
double seconds_waiting();
/// Returns the quantile `q` of `values`, which must not be empty; by default, the median.
double quantile(std::vector<double> values, double q = 0.5);
/// Returns the interquartile range divided by the median.
double noise(const std::vector<double>& times);
/// Returns the error that a check allows, relative to the magnitude of the output.
inline double tolerance(Precision precision) { return precision == Precision::kFp32 ? 2e-4 : 2e-2; }
/// Throws Error(kUsage) if `what` needs more memory than the device or the machine has.
void require_memory(const Device& device, const std::string& what, double device_bytes, double host_bytes);

/// Holds the command-line flags that all benchmarks share, and collects their failures.
struct RowOptions {
  int threads = 0;        ///< CPU threads of both agon and oneDNN.
  double seconds = 0.02;  ///< Duration of a repetition.
  bool cold = false;      ///< Evict the caches before each call.
  bool check = true;      ///< Check the outputs.
  std::shared_ptr<Communicator> processes = local_communicator();
  std::map<std::string, std::string> failures;  ///< Error messages by row.
  int withheld_speedups = 0;                    ///< Repetitions whose threads waited too long for a speedup.
};

/// Holds a device under test and its roofline.
struct Bench {
  std::shared_ptr<Device> device;
  Roofline roofline;
  RowOptions* options = nullptr;
  std::shared_ptr<Device> cublas;           ///< The same GPU, restricted to cuBLAS.
  std::shared_ptr<Device> cudnn;            ///< The same GPU, restricted to cuDNN.
  std::shared_ptr<Buffer<float>> eviction;  ///< Overwritten to evict the caches; null without --cold.

  /// Returns true if the device is the CPU.
  bool is_cpu() const { return device->name() == "cpu"; }
  /// Returns the median time of one call of `run`, in seconds. `run` queues work on the device `on`, and is repeated
  /// for `share` times RowOptions::seconds.
  double time(Device& on, const std::function<void()>& run, double share = 1) const;
};

/// Owns the device buffers of one row.
class Arena {
 public:
  /// Creates an empty arena on `device`.
  explicit Arena(std::shared_ptr<Device> device) : device_(std::move(device)) {}
  /// Returns the device that holds the buffers.
  Device& device() const { return *device_; }

  /// Allocates [replicas, count] uniform random floats. All arenas draw the same sequence.
  StridedPtr<float> floats(int64_t replicas, int64_t count, float low = -1, float high = 1);
  /// Works like floats(), for an operand that repeated calls would shrink to denormals, which distort timings.
  StridedPtr<float> decaying(int64_t replicas, int64_t count) {
    return decaying_.emplace_back(ops::Fill{replicas, count, floats(replicas, count), 0.f}).y;
  }
  /// Zeroes the operands from decaying().
  void zero_decaying() {
    for (const ops::Fill& fill : decaying_) device_->run(fill);
  }
  /// Throws Error(kRun), naming `who`, unless all floats() and ints() match the reference's within tolerance().
  void expect_equal(const Arena& reference, Precision precision, const std::string& who) const;
  /// Allocates [replicas, count] zeros, for labels, step counts or indices.
  StridedPtr<int32_t> ints(int64_t replicas, int64_t count = 1) {
    ints_.emplace_back(device_, replicas * count);
    return {ints_.back().data(), count};
  }
  /// Copies `host` to the device.
  template <class T>
  T* values(const std::vector<T>& host) {
    auto buffer = std::make_shared<Buffer<T>>(device_, static_cast<int64_t>(host.size()));
    buffer->set(host);
    others_.push_back(buffer);
    return buffer->data();
  }

 private:
  std::shared_ptr<Device> device_;
  std::vector<Buffer<float>> floats_;
  std::vector<Buffer<int32_t>> ints_;
  std::vector<std::shared_ptr<void>> others_;
  std::vector<ops::Fill> decaying_;
  std::linear_congruential_engine<uint64_t, 6364136223846793005u, 1442695040888963407u, 0> random_;  // Knuth's MMIX
};

/// Holds the functions of a row whose operands are allocated.
struct Kernel {
  std::function<void()> run;            ///< Queues the work.
  std::function<void()> run_and_check;  ///< Runs once, and throws unless the output fits its definition. Optional.
};
/// Allocates a row's operands. It is called only if the row is selected.
using RowFactory = std::function<Kernel(Arena&)>;
/// Holds the columns of a row, by name.
using Counters = benchmark::UserCounters;
/// Times the same work with the vendor's library, and returns the seconds, or 0 if the library has no kernel for it.
/// Checks the library's output against `reference` if that is given.
using LibraryTimer = std::function<double(const std::optional<Arena>& reference, Counters&)>;

/// Registers a row with Google Benchmark. `measure` returns the seconds of one repetition, or throws.
void register_row(RowOptions& options, const std::string& name, const std::function<double(Counters&)>& measure);
/// Registers the row NAME/DEVICE. Before it is timed, all its operands are compared with those on another CPU device.
void add_row(const Bench& bench, const std::string& name, Work work, const RowFactory& make,
             const LibraryTimer& library = {});
/// Runs the selected rows, and prints them as a table or in --benchmark_format. Throws Error(kRun) if any failed.
void run_rows(const RowOptions& options, bool as_table);

/// Allocates the state of an optimizer at its first step, for [replicas, count] weights.
inline ops::Optimizer optimizer(Arena& arena, ops::Optimizer::Kind kind, int64_t replicas, int64_t count) {
  using Kind = ops::Optimizer::Kind;
  return {.kind = kind,
          .w = arena.floats(replicas, count),
          .m = kind == Kind::kRmsProp ? StridedPtr<float>{} : arena.floats(replicas, count),
          .v = kind == Kind::kSgd ? StridedPtr<float>{} : arena.floats(replicas, count, 0.1f, 1),
          .learning_rate = arena.floats(replicas, 1, 0.1f, 0.1f),
          .steps = {arena.values(std::vector<int32_t>(replicas, 1)), 1}};
}

/// Registers a benchmark of the operation that make(arena) returns. `floats` is the minimum number of floats that it
/// reads and writes. The operation's sizes are appended to `name`.
template <class MakeOp>
void add_operation(const Bench& bench, const std::string& name, int64_t floats, const MakeOp& make, double flops = 0) {
  // Build the operation without memory, only to read whichever of the size fields below it has.
  Arena dry(meta_device());
  [[maybe_unused]] const auto sizes = make(dry);
  std::string shape;
#define AGON_AXIS(axis) \
  if constexpr (requires { int64_t{sizes.axis}; }) shape += " " #axis "=" + std::to_string(sizes.axis)
  AGON_AXIS(batch);
  AGON_AXIS(rows);
  AGON_AXIS(cols);
  AGON_AXIS(height);
  AGON_AXIS(width);
  AGON_AXIS(pixels);
  AGON_AXIS(channels);
  AGON_AXIS(features);
  AGON_AXIS(classes);
  AGON_AXIS(count);
  AGON_AXIS(size);
  AGON_AXIS(in);
  AGON_AXIS(out);
#undef AGON_AXIS
  if (!shape.empty()) shape[0] = '/';
  add_row(bench, name + shape, {flops, 4. * static_cast<double>(floats)},
          [make](Arena& arena) { return Kernel{[&arena, op = make(arena)] { arena.device().run(op); }}; });
}

/// Appends the replica count to a row's name: "adam/R10".
inline std::string with_replicas(const std::string& name, int64_t replicas) {
  return name + "/R" + std::to_string(replicas);
}

/// Registers the three passes of a layer. Throws Error(kUsage) if its shape is invalid or too large.
void add_layer(const Bench& bench, const NamedLayer& layer, int64_t replicas, const std::string& precision);
/// Registers an Adam step on [replicas, count] weights.
void add_adam(const Bench& bench, int64_t replicas, int64_t count);
/// Registers the rows of preset_layers().
void add_matrix_rows(const Bench& bench, const std::vector<int64_t>& replicas,
                     const std::vector<std::string>& precisions);
/// Registers the rows of optimizers, activations, batch normalization, mixing and random numbers.
void add_elementwise_rows(const Bench& bench);
/// Registers the rows of the remaining layers, losses and batch sampling.
void add_layer_rows(const Bench& bench);
/// Registers the row of dataset conversion, which runs on all CPU cores.
void add_data_rows(const Bench& bench);
/// Registers benchmarks of the collectives, for each message size in `sizes` (bytes). They run between the launched
/// processes or, in a single process, between threads, once for each thread count in `ranks`. Collective. Throws
/// Error(kUsage) if there are more threads than GPUs.
void add_collective_rows(RowOptions& options, const std::string& device, std::vector<int> ranks,
                         const std::vector<size_t>& sizes);

/// Describes a matrix product or a convolution alone, without a fused bias, activation or optimizer step.
struct Product {
  ops::Convolution shape;  ///< Its operands are ignored.
  bool linear = false;     ///< True for a linear layer, described as a convolution of 1 x 1 images.
};

/// Holds the time that matrix products or convolutions take in agon and in oneDNN, in seconds.
struct ProductTiming {
  double agon = 0;
  double dnnl = 0;               ///< oneDNN's fastest variant, if its weights are already in its own layout.
  double dnnl_with_reorder = 0;  ///< Its fastest variant, if it must also convert the weights or their gradient.
};

/// Times a product on the CPU, on random operands. Returns zeros if oneDNN has no optimized kernel for it.
ProductTiming time_product(const Bench& bench, const Product& product);

/// Holds the time that an iteration spends in one layer, or in one operation at one shape.
struct OpTiming {
  std::string what;        ///< The layer, or the operation's name and shape: "Gemm R10 20x512x784 nn".
  double times = 0;        ///< Operations per iteration.
  double seconds = 0;      ///< Total time of these operations.
  double roofline = 0;     ///< Sum of their Roofline::seconds().
  double flops = 0;        ///< FLOPs of their products, without multiplications by padding.
  ProductTiming products;  ///< Zeros unless the operations of the CPU are compared with oneDNN.
};

/// Runs a few iterations on `device`, and calls `after_each` after each one.
using IterationRunner =
    std::function<void(const std::shared_ptr<Device>& device, const std::function<void()>& after_each)>;

/// Records the operations of each iteration after the first, and times each in isolation. Returns the mean time per
/// iteration for each operation, or for each layer with `by_layer`, the longest first. Without `by_layer`, a CPU's
/// matrix products and convolutions are also timed with oneDNN.
std::vector<OpTiming> time_operations(const Bench& bench, const IterationRunner& iterate, bool by_layer);

/// Holds the arguments of `agon-bench iteration` and `agon-bench forecast`.
struct IterationOptions {
  std::string source;  ///< Preset or settings file.
  std::string device = "auto";
  std::string gpu = "A100";              ///< One of gpu_names(), for the forecast.
  std::vector<std::string> assignments;  ///< key=value overrides.
  int threads = 0;                       ///< CPU threads; 0 uses all cores.
  int iterations = 0;                    ///< Timed iterations; 0 runs for about three seconds.
  bool json = false;                     ///< Also print a JSON object.
  bool parts = false;                    ///< Also time each operation.
  bool layers = false;                   ///< Also time each layer.
};

/// Times training iterations on random data. Prints the time beside the roofline, and the memory beside the plan.
void run_iterations(const IterationOptions& run, RowOptions options);

/// Returns the GPUs whose rates the forecast knows.
std::vector<std::string> gpu_names();
/// Prints the nodes, FLOPs, bytes and forecast time of a mean iteration on a GPU by operation, and its planned memory.
void run_forecast(const IterationOptions& run);

/// Lets the feature discriminators train from the first iteration, unless they never do, so that all iterations do the
/// same work.
void start_feature_discriminators(Settings& settings);

/// Prints the rows that differ by more than 5% between two result files. Returns the number that are broken, missing,
/// or slower beyond the spread of their repetitions. Throws Error(kData) for an invalid file.
int compare(const std::string& before, const std::string& after);

}  // namespace agon::bench
