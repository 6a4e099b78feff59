// The CUDA backend's implementation of Device, and the plugin's entry point.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <array>
#include <utility>

#include "kernels/common/deferred_error.h"
#include "kernels/common/input_checks.h"
#include "kernels/cuda/runtime/event.h"
#include "kernels/cuda/runtime/graph_cache.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"
#include "kernels/runtime/plugin.h"

#ifndef AGON_CUDA_ARCHITECTURES  // the emulators run on no real architecture
#define AGON_CUDA_ARCHITECTURES 70
#endif

namespace agon::cuda {
namespace {

constexpr std::array kArchitectures{AGON_CUDA_ARCHITECTURES};  // ascending; 75 is compute capability 7.5

std::string description_of(int index) {
  cudaDeviceProp properties{};
  int runtime = 0;
  check(cudaGetDeviceProperties(&properties, index), "querying the device properties");
  check(cudaRuntimeGetVersion(&runtime), "querying the CUDA version");
  return fmt::format("{}, {:.0f} GiB, compute capability {}.{}, CUDA {}.{}", properties.name,
                     static_cast<double>(properties.totalGlobalMem) / (1 << 30), properties.major, properties.minor,
                     runtime / 1000, runtime / 10 % 100);
}

/// Collects operations until the next flush, then submits them as one list to the GraphCache.
class CudaDevice final : public Device {
 public:
  explicit CudaDevice(int index)
      : index_(index), name_(fmt::format("{}:{}", AGON_CUDA_KIND, index)), context_(index, name_), graphs_(context_) {
    cudaDeviceProp gpu{};
    check(cudaGetDeviceProperties(&gpu, index), "querying the device properties");
    properties_ = {gpu.multiProcessorCount, 10 * gpu.major + gpu.minor, static_cast<int64_t>(gpu.totalGlobalMem),
                   context_.autotuner().is_deterministic()};
  }

  ~CudaDevice() override {
    (void)cudaSetDevice(index_);  // the members free their resources on this device
    if (cudaStreamSynchronize(context_.stream()) == cudaSuccess) deferred_.run([&] { check_device_error(); });
  }

  std::string name() const override { return name_; }
  std::string description() const override { return description_of(index_); }
  DeviceProperties properties() const override { return properties_; }

  void* allocate(size_t bytes) override {
    flush();
    void* memory = context_.memory().allocate(bytes);
    check(cudaMemsetAsync(memory, 0, bytes, context_.stream()), "clearing memory");
    return memory;
  }
  void release(void* memory) noexcept override {
    deferred_.run([&] { flush(); });  // queued operations may still use it
    context_.memory().release(memory);
  }

  std::shared_ptr<const void> map_dataset(std::shared_ptr<const void> samples, int64_t count,
                                          size_t sample_bytes) override {
    if (count * sample_bytes == 0) return nullptr;
    return {context_.datasets().add({std::move(samples), count, sample_bytes}), [this](const MappedDataset* dataset) {
              release(nullptr);                                // submits the operations that still read it
              (void)cudaStreamSynchronize(context_.stream());  // Its errors are sticky.
              context_.datasets().remove(dataset);
            }};
  }

  void upload(void* to, const void* from_host, size_t bytes) override {
    flush();
    if (bytes == 0) return;
    upload_async(to, from_host, bytes, context_.stream());
  }
  void download(void* to_host, const void* from, size_t bytes) override {
    flush();
    if (bytes > 0)
      check(cudaMemcpyAsync(to_host, from, bytes, cudaMemcpyDeviceToHost, context_.stream()), "copying to the host");
    wait();
  }
  void copy(void* to, const void* from, size_t bytes) override {
    deferred_.rethrow();
    if (bytes > 0) add(Copy{to, from, bytes});
  }

  void flush() override {
    deferred_.rethrow();
    chains_.finish([&](const auto& due) { queue_.emplace_back(due); });
    std::vector<Operation> operations = std::exchange(queue_, {});
    check(cudaSetDevice(index_), "selecting the device");  // the calling thread may have another current device
    if (operations.empty()) return;
    graphs_.run(std::move(operations));
    throttle();
  }
  void synchronize() override {
    flush();
    wait();
  }
  size_t memory_bytes() const override { return context_.memory().reserved(); }
  NativeQueue queue() const { return {index_, context_.stream()}; }

#define AGON_DEFINE(Name) \
  void run(const ops::Name& operation) override { add(operation); }
  AGON_OPERATIONS(AGON_DEFINE)
#undef AGON_DEFINE

 private:
  /// Validates an operation and appends it to the queue. `Op` is any type of operation, so each `if constexpr` tests
  /// whether that type has the member to be checked.
  template <class Op>
  void add(const Op& op) {
    deferred_.rethrow();
    if constexpr (requires { op.key; }) check_key(op.key);
    if constexpr (requires { op.derivative; }) check_derivative(op);
    if constexpr (requires { op.cuda; })
      if (!op.cuda)
        fail(ErrorCode::kUsage, "a custom kernel has no function cuda(), which {} needs; add one, or use the CPU",
             name_);
    if constexpr (std::is_same_v<Op, ops::LoadBatch>) place_dataset(op);
    chains_.add(op, [&](const auto& due) { queue_.emplace_back(due); });
  }

  /// Uploads the dataset that `op` reads, or prepares to stream it, if this is its first use.
  void place_dataset(const ops::LoadBatch& op) {
    MappedDataset* dataset = context_.datasets().find(op);
    if (!dataset || dataset->is_placed()) return;
    flush();
    context_.datasets().place(*dataset, context_.stream());
  }

  /// Keeps the host at most four flushes ahead of the GPU, so that a request to stop takes effect promptly.
  void throttle() {
    const Event& event = events_[lists_++ % std::size(events_)];
    check(cudaEventSynchronize(event), "synchronizing");  // waits for the last list that used this event
    check(cudaEventRecord(event, context_.stream()), "recording an event");
  }

  void wait() {
    check(cudaStreamSynchronize(context_.stream()), "synchronizing");
    check_device_error();
  }

  /// Throws the error that a kernel has reported about invalid data, if any, and clears it.
  void check_device_error() {
    if (context_.device_error()->kind == DeviceError::kNone) return;
    const DeviceError device_error = std::exchange(*context_.device_error(), DeviceError{});
    switch (device_error.kind) {
      case DeviceError::kHeadLabel:
        fail_label("class head", device_error.value, device_error.limit);
      case DeviceError::kEmbeddingLabel:
        fail_label("embedding", device_error.value, device_error.limit);
      default:
        fail_empty_shard(device_error.value);
    }
  }

  int index_;
  std::string name_;
  Context context_;
  GraphCache graphs_;
  DeviceProperties properties_;
  ChainBuilder chains_;
  std::vector<Operation> queue_;
  DeferredError deferred_;
  std::array<Event, 4> events_{Event(cudaEventDisableTiming), Event(cudaEventDisableTiming),
                               Event(cudaEventDisableTiming), Event(cudaEventDisableTiming)};
  size_t lists_ = 0;
};

/// Returns the number of GPUs. If there are none, sets `reason` to an explanation for the user.
int count(std::string& reason) {
  check_algo_variable();
  int devices = 0;
  const cudaError_t error = cudaGetDeviceCount(&devices);
  if (error == cudaSuccess && devices > 0) return devices;
  int driver = 0, runtime = 0;
  (void)cudaDriverGetVersion(&driver);
  (void)cudaRuntimeGetVersion(&runtime);
  (void)cudaGetLastError();
  if (error == cudaErrorInsufficientDriver && driver == 0)
    reason = "this machine has no NVIDIA driver, or libcuda.so.1 is not the driver's";
  else if (error == cudaErrorInsufficientDriver)
    reason = fmt::format("the NVIDIA driver is for CUDA {}.{}, expected one for {}.0 or newer; update the driver{}",
                         driver / 1000, driver / 10 % 100, runtime / 1000,
                         driver >= 12000 ? ", or build with CUDA 12: AGON_CONDA=1 tools/quickstart" : "");
  else if (error == cudaSuccess || error == cudaErrorNoDevice)
    reason = "there is no NVIDIA GPU in this machine, or none is visible to this process";
  else
    reason = fmt::format("the NVIDIA driver reports: {}", cudaGetErrorString(error));
  return 0;
}

/// Throws Error(kUsage) for a GPU whose architecture the plugin was not compiled for, with the command that rebuilds
/// it.
[[noreturn]] void fail_without_code(int index, int architecture, const std::string& reason) {
  const bool needs_cuda_12 = CUDART_VERSION >= 13000 && architecture < 75;
  fail(ErrorCode::kUsage,
       "{}:{} needs code for sm_{}, but the CUDA plugin was compiled for sm_{} ({}); rebuild with `{}`, or use "
       "the device \"cpu\"",
       AGON_CUDA_KIND, index, architecture, fmt::join(kArchitectures, ", sm_"), reason,
       needs_cuda_12
           ? "AGON_CONDA=1 tools/quickstart"
           : fmt::format("cmake --preset default -DAGON_CUDA_ARCHITECTURES={} && tools/quickstart", architecture));
}

/// Opens GPU number `index`. Throws Error(kUsage) if it is full, cannot be opened, or has no code in this plugin.
std::shared_ptr<Device> open(int index) {
  constexpr size_t kMinFreeBytes = size_t{512} << 20;  // needed by the driver and the libraries alone
  size_t available = 0, total = 0;
  cudaError_t error = cudaSetDevice(index);  // creates the CUDA context, which needs memory
  if (error == cudaSuccess) error = cudaMemGetInfo(&available, &total);
  (void)cudaGetLastError();
  if (error == cudaErrorMemoryAllocation || (error == cudaSuccess && available < kMinFreeBytes))
    fail(ErrorCode::kUsage,
         "{}:{} is full: {} MiB are free, expected at least {}; see nvidia-smi for the processes that use it, or "
         "choose another GPU or the device \"cpu\"",
         AGON_CUDA_KIND, index, available >> 20, kMinFreeBytes >> 20);
  if (error != cudaSuccess)
    fail(ErrorCode::kUsage, "{}:{} cannot be opened: {} ({}); choose another GPU or the device \"cpu\"", AGON_CUDA_KIND,
         index, cudaGetErrorString(error), cudaGetErrorName(error));
  cudaDeviceProp properties{};
  check(cudaGetDeviceProperties(&properties, index), "querying the device properties");
  const int architecture = 10 * properties.major + properties.minor;
  if (architecture < kArchitectures.front())  // cuBLAS might fail first, with a vaguer message
    fail_without_code(index, architecture, "the GPU is older");
  auto device = std::make_shared<CudaDevice>(index);
  // Launch a trivial kernel, which fails if the plugin has no code that this GPU can run.
  const Buffer<float> probe(device, 1);
  try {
    device->run(ops::Fill{1, 1, {probe.data(), 0}});
    device->flush();
  } catch (const Error& failure) {
    if (failure.code() != ErrorCode::kUsage) throw;
    fail_without_code(index, architecture, failure.what());
  }
  return device;
}

std::string libraries() {
  int runtime = 0;
  (void)cudaRuntimeGetVersion(&runtime);
  return fmt::format("CUDA {}.{}, {}, code for sm_{}", runtime / 1000, runtime / 10 % 100, Cudnn::version(),
                     fmt::join(kArchitectures, ", sm_"));
}

NativeQueue queue(Device& device) { return static_cast<CudaDevice&>(device).queue(); }

}  // namespace
}  // namespace agon::cuda

extern "C" __attribute__((visibility("default"))) const void* agon_device_plugin() {
  static const agon::DevicePlugin plugin{AGON_PLUGIN_ABI,  agon::cuda::count, agon::cuda::description_of,
                                         agon::cuda::open, agon::cuda::queue, agon::cuda::libraries};
  return &plugin;
}
