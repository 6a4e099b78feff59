// Shared declarations of agon-bench. A "row" is one microbenchmark: an operation at one shape on one device.
#pragma once

#include <benchmark/benchmark.h>

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "algorithms/train/speed.h"
#include "kernels/device.h"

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
  double flops_per_second[3] = {};  ///< Rate of a square GEMM, indexed by Precision.
  double launch_seconds = 0;        ///< Launch overhead of a CUDA graph; 0 on the CPU.

  /// Returns the lower bound max(bytes / bandwidth, FLOPs / GEMM rate), in seconds.
  double seconds(const Work& work) const;
  /// Returns the lower bound with one graph launch, max(bytes / bandwidth + launch, FLOPs / GEMM rate), in seconds.
  double seconds_launched(const Work& work) const;
};

/// Measures the peak rates of `device`. Allocates up to 768 MiB on it.
Roofline measure_roofline(Device& device);

/// Holds a device under test and its roofline.
struct Bench {
  std::shared_ptr<Device> device;
  Roofline roofline;

  /// Returns true if the device is the CPU.
  bool is_cpu() const { return device->name() == "cpu"; }
};

/// Allocates a row's operands and returns the function to time, which enqueues the work without synchronizing. Returns
/// null if the device does not support the row.
using RowFactory = std::function<std::function<void()>(const std::shared_ptr<Device>&)>;

/// Registers the row NAME/DEVICE with Google Benchmark. `make` is called only if the row is selected.
void add_row(const Bench& bench, const std::string& name, Work work, RowFactory make);

/// Owns the device buffers of one row.
class Arena {
 public:
  /// Creates an empty arena on `device`.
  explicit Arena(std::shared_ptr<Device> device) : device_(std::move(device)) {}
  /// Returns the device that holds the buffers.
  Device& device() const { return *device_; }

  /// Allocates [replicas, count] floats. The default is neither zero nor denormal, which could distort timings.
  StridedPtr<float> floats(int64_t replicas, int64_t count, float value = 0.5f) {
    floats_.emplace_back(device_, replicas * count);
    const StridedPtr<float> block{floats_.back().data(), count};
    device_->run(ops::Fill{replicas, count, block, value});
    return block;
  }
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
};

/// Allocates the state of an optimizer at its first step, for [replicas, count] weights.
inline ops::Optimizer optimizer(Arena& arena, ops::Optimizer::Kind kind, int64_t replicas, int64_t count) {
  using Kind = ops::Optimizer::Kind;
  return {.kind = kind,
          .w = arena.floats(replicas, count),
          .m = kind == Kind::kRmsProp ? StridedPtr<float>{} : arena.floats(replicas, count),
          .v = kind == Kind::kSgd ? StridedPtr<float>{} : arena.floats(replicas, count),
          .learning_rate = arena.floats(replicas, 1, 1e-3f),
          .steps = {arena.values(std::vector<int32_t>(replicas, 1)), 1}};
}

/// Registers a memory-bound row that reads or writes at least `floats` floats. make(arena) returns the operation.
template <class MakeOp>
void add_operation(const Bench& bench, const std::string& name, int64_t floats, MakeOp make) {
  add_row(bench, name, {.bytes = 4. * static_cast<double>(floats)},
          [make](const std::shared_ptr<Device>& device) -> std::function<void()> {
            const auto arena = std::make_shared<Arena>(device);
            return [arena, op = make(*arena)] { arena->device().run(op); };
          });
}

/// Appends the replica count to a row's name: "adam/R10".
inline std::string with_replicas(const std::string& name, int64_t replicas) {
  return name + "/R" + std::to_string(replicas);
}

/// Registers the GEMM and convolution rows, and their oneDNN, cuBLAS and cuDNN baselines.
void add_matrix_rows(const Bench& bench);
/// Registers the rows of optimizers, activations, batch normalization, mixing and random numbers.
void add_elementwise_rows(const Bench& bench);
/// Registers the rows of the remaining layers, losses and batch sampling.
void add_layer_rows(const Bench& bench);
/// Registers the row of dataset conversion, which runs on all CPU cores.
void add_data_rows(const Bench& bench);
/// Registers the rows of the collectives on `device` ("auto", "cpu" or "cuda") for each number of `ranks`; by default,
/// the powers of two up to the number of GPUs. Throws Error(kUsage) if there are more ranks than GPUs.
void add_collective_rows(const std::string& device, std::vector<int> ranks);

/// Holds the time that an iteration spends in one layer, or in one operation at one shape.
struct OpTiming {
  std::string what;     ///< The layer, or the operation's name and shape: "Gemm R10 20x512x784 nn".
  double times = 0;     ///< Operations per iteration.
  double seconds = 0;   ///< Total over these.
  double roofline = 0;  ///< Sum of their Roofline::seconds().
};

/// Runs a few iterations on `device`, and calls `after_each` after each one.
using IterationRunner =
    std::function<void(const std::shared_ptr<Device>& device, const std::function<void()>& after_each)>;

/// Times each operation of the iterations after the first in isolation. Returns their means by operation or `by_layer`,
/// sorted by decreasing time.
std::vector<OpTiming> time_operations(const Bench& bench, const IterationRunner& iterate, bool by_layer);

/// Holds the arguments of `agon-bench iteration`.
struct IterationOptions {
  std::string source;  ///< Preset or settings file.
  std::string device = "auto";
  std::vector<std::string> assignments;  ///< key=value overrides.
  int threads = 0;                       ///< CPU threads; 0 uses all cores.
  int iterations = 0;                    ///< Timed iterations; 0 runs for about three seconds.
  bool json = false;                     ///< Also print a JSON object.
  bool parts = false;                    ///< Also time each operation.
  bool layers = false;                   ///< Also time each layer.
};

/// Times training iterations on random data. Prints the time beside the roofline, and the memory beside the plan.
void run_iterations(const IterationOptions& run);

/// Prints the rows that differ by more than `percent` between two JSON files of Google Benchmark, worst regression
/// first. Returns the number of regressions. Throws Error(kData) for an invalid file.
int compare(const std::string& before, const std::string& after, double percent);

}  // namespace agon::bench
