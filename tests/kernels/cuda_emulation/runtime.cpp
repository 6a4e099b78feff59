// Streams, events, graphs and memory of the emulated devices. One lock serializes all calls and all queued work.
#include "cuda_runtime.h"

#include <sys/mman.h>
#include <unistd.h>

#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <thread>
#include <tuple>
#include <vector>

#include "control.h"

using cuda_emulation::Allocation;
using cuda_emulation::Control;
using Work = std::function<void()>;

uint3 threadIdx, blockIdx;
dim3 blockDim, gridDim;

/// Holds captured work, in an order that respects the streams' dependencies.
struct CUgraph_st {
  std::vector<Work> nodes;
  bool invalidated = false;  // by an illegal call during the capture
};
struct CUgraphExec_st {
  std::shared_ptr<const std::vector<Work>> nodes;
  int device;
};
struct CUstream_st {
  struct Item {
    Work work;
    std::function<bool()> ready;  // empty means always ready
  };
  int device = 0;
  bool is_blocking = false;  // synchronizes with the default stream
  std::deque<Item> queue;
  uint64_t added = 0, done = 0;
  uint64_t awaited = 0;  // end of the work that other ranks wait for
  CUgraph_st* capture = nullptr;
  CUstream_st* origin = nullptr;  // stream that began the capture that this one joined
  uint64_t captured = 0, joined = 0;
  std::set<CUstream_st*> branches;
};
struct CUevent_st {
  int device = 0;
  CUstream_st* stream = nullptr;
  uint64_t position = 0;  // in the stream's queue, or in its captured nodes
  CUgraph_st* capture = nullptr;
  // Shared with the queued work that sets it, since an event may be destroyed before it completes.
  std::shared_ptr<std::chrono::steady_clock::time_point> time =
      std::make_shared<std::chrono::steady_clock::time_point>();
};

namespace {

[[noreturn]] void die(const char* what) {
  std::fprintf(stderr, "cuda_emulation: %s\n", what);
  std::abort();
}

Control& control() {
  static Control state = [] {
    Control fresh;
    if (const char* devices = std::getenv("CUDA_EMULATION_DEVICES")) fresh.devices = std::atoi(devices);
    if (const char* launches = std::getenv("CUDA_EMULATION_LOSE_AFTER")) fresh.lose_after = std::atoll(launches);
    if (const char* computes = std::getenv("CUDA_EMULATION_COMPUTES"); computes && std::atoi(computes) == 0)
      fresh.computes = false, fresh.memory = size_t{141'000'000'000};
    fresh.nccl_delivers = !std::getenv("CUDA_EMULATION_NCCL_HANGS");
    if (const char* name = std::getenv("CUDA_EMULATION_GPU")) {
      using Gpu = std::tuple<int, int, size_t>;
      const std::map<std::string, Gpu> gpus = {{"T4", {40, 75, size_t{15} << 30}},
                                               {"4090", {128, 89, size_t{24} << 30}},
                                               {"H100", {132, 90, size_t{80} << 30}}};
      if (!gpus.contains(name)) die("CUDA_EMULATION_GPU must be T4, 4090 or H100");
      std::tie(fresh.multiprocessors, fresh.compute_capability, fresh.memory) = gpus.at(name);
    }
    return fresh;
  }();
  return state;
}

constexpr size_t kMaxSmall = 1 << 20;  // bytes that are copied or cleared even if kernels do not compute
constexpr size_t kNodeBytes = 10'000;  // of a graph; NVIDIA's estimate in CCCL #3768
constexpr size_t kGuard = 256;
constexpr unsigned char kGuardByte = 0xA5;

/// Emulates the memory of one device as a mapping that is accessible only while that device runs or copies. Uses memory
/// protection keys where available, and mprotect() otherwise.
class Memory {
 public:
  Memory()
      : base_(static_cast<std::byte*>(
            mmap(nullptr, kReserved, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0))) {
    if (base_ == MAP_FAILED) die("no address space for the device's memory");
  }
  void open(bool accessible) {
    if (key_ >= 0) pkey_set(key_, accessible ? 0 : PKEY_DISABLE_ACCESS);
    accessible_ = accessible;
    // mprotect() visits every page, which takes too long for the gigabytes of a device that computes nothing.
    const bool is_mapped = accessible || !control().computes;
    if (key_ < 0 && is_mapped != std::exchange(is_mapped_, is_mapped))
      mprotect(base_, mapped_, is_mapped ? PROT_READ | PROT_WRITE : PROT_NONE);
  }
  /// Counts `bytes` as used, or returns false if they do not fit.
  bool reserve(size_t bytes) {
    if (used_ + control().used_by_others + bytes > control().memory) return false;
    control().peak_memory = std::max(control().peak_memory, used_ += bytes);
    return true;
  }
  void unreserve(size_t bytes) { used_ -= bytes; }
  void* allocate(size_t bytes) {
    if (!reserve(bytes)) return nullptr;
    const size_t size = (bytes + kGuard - 1) / kGuard * kGuard + kGuard;
    const bool was = accessible_;
    open(true);
    size_t offset;
    if (const auto old = free_.find(size); old != free_.end()) {
      offset = old->second;
      free_.erase(old);
    } else {
      offset = end_;
      end_ += (size + 4095) / 4096 * 4096;
      if (end_ > kReserved) die("out of address space");
      if (end_ > mapped_) grow();
    }
    constexpr size_t kLarge = 4 << 20;  // filling larger blocks would dominate the tests' run time
    if (bytes <= kLarge && control().computes) std::memset(base_ + offset, 0xff, bytes);  // NaN as a float
    std::memset(base_ + offset + bytes, kGuardByte, size - bytes);
    blocks_[offset] = {bytes, size};
    open(was);
    return base_ + offset;
  }
  bool release(void* memory) {
    const auto found = blocks_.find(static_cast<size_t>(static_cast<std::byte*>(memory) - base_));
    if (found == blocks_.end()) return false;
    const auto [bytes, size] = found->second;
    const bool was = accessible_;
    open(true);
    for (size_t i = bytes; i < size; ++i)
      if (static_cast<unsigned char>(base_[found->first + i]) != kGuardByte)
        die("a kernel wrote beyond the end of its memory");
    open(was);
    used_ -= bytes;
    free_.emplace(size, found->first);
    blocks_.erase(found);
    return true;
  }
  /// Returns the live allocation that contains `address`, or an empty one.
  Allocation find(const void* address) const {
    const auto* byte = static_cast<const std::byte*>(address);
    if (byte < base_ || byte >= base_ + end_) return {};
    const auto next = blocks_.upper_bound(static_cast<size_t>(byte - base_));
    if (next == blocks_.begin()) return {};
    const auto& [offset, block] = *std::prev(next);
    return byte < base_ + offset + block.bytes ? Allocation{base_ + offset, block.bytes} : Allocation{};
  }
  /// Returns true if the range lies within one live allocation.
  bool holds(const void* from, size_t bytes) const {
    const Allocation block = find(from);
    return block.data && static_cast<const std::byte*>(from) + bytes <= block.data + block.bytes;
  }
  size_t used() const { return used_; }

 private:
  /// Maps the memory up to `end_`, in huge pages if it will be used, which makes open() faster.
  void grow() {
    constexpr size_t kHugePage = 2 << 20;
    const size_t bytes = (end_ - mapped_ + kHugePage - 1) / kHugePage * kHugePage;
    pkey_mprotect(base_ + mapped_, bytes, PROT_READ | PROT_WRITE, key_);  // plain mprotect() if key_ is -1
    if (control().computes) madvise(base_ + mapped_, bytes, MADV_HUGEPAGE);
    mapped_ += bytes;
  }

  static constexpr size_t kReserved = size_t{1} << 38;
  struct Block {
    size_t bytes, size;
  };
  std::byte* base_;
  const int key_ = pkey_alloc(0, PKEY_DISABLE_ACCESS);  // -1 if unsupported
  size_t end_ = 0, mapped_ = 0, used_ = 0;
  bool accessible_ = false, is_mapped_ = false;
  std::map<size_t, Block> blocks_;
  std::multimap<size_t, size_t> free_;
};

/// Holds the state of all devices.
struct Machine {
  std::mutex mutex;
  std::map<int, Memory> memories;            // by device
  std::map<std::byte*, size_t> host_blocks;  // from cudaHostAlloc()
  std::set<CUstream_st*> streams;
  Memory* running = nullptr;  // memory of the device that is running work
};

Machine& machine() {
  static Machine* const state = new Machine;  // never destroyed
  return *state;
}
Memory& memory(int device) { return machine().memories[device]; }

bool lost = false;
thread_local int current_device = 0;
thread_local CUgraph_st* current_capture = nullptr;
thread_local cudaError_t last_error = cudaSuccess;  // only of launches and captures

/// Counts a launch towards Control::lose_after.
void count_launch() {
  if (control().lose_after == 0) lost = true;
  if (control().lose_after > 0) --control().lose_after;
}

/// Makes `next` the only accessible device memory, and returns the previous one. Either may be null.
Memory* switch_memory(Memory* next) {
  Memory* const previous = std::exchange(machine().running, next);
  if (previous) previous->open(false);
  if (next) next->open(true);
  return previous;
}

/// Runs a stream's work before position `end`. Returns false if it stopped at work that is not ready.
bool advance(CUstream_st* stream, uint64_t end) {
  if (stream->done >= end) return true;
  Memory* const previous = switch_memory(&memory(stream->device));
  while (stream->done < end) {
    if (const auto& ready = stream->queue.front().ready; ready && !ready()) break;
    const Work work = std::move(stream->queue.front().work);
    stream->queue.pop_front();
    ++stream->done;
    work();
  }
  switch_memory(previous);
  return stream->done >= end;
}

/// Runs a stream's work before position `end`, and lets other threads in while it is not ready. May block forever.
void drain(std::unique_lock<std::mutex>& lock, CUstream_st* stream, uint64_t end) {
  while (!advance(stream, end)) {
    lock.unlock();
    std::this_thread::sleep_for(std::chrono::microseconds(200));
    lock.lock();
  }
}

#define LOCK() std::unique_lock lock(machine().mutex)
// Begins a call that fails on a lost device.
#define ENTER()                            \
  LOCK();                                  \
  if (lost) return cudaErrorLaunchFailure; \
  if (control().next_error != 0) return static_cast<cudaError_t>(std::exchange(control().next_error, 0))
// Rejects a call that is illegal while this thread captures, and invalidates the capture.
#define NOT_CAPTURING() \
  if (current_capture) return current_capture->invalidated = true, cudaErrorStreamCaptureUnsupported

/// Appends work to a stream, or to its capture.
cudaError_t append(cudaStream_t stream, Work work, std::function<bool()> ready = {}) {
  if (stream->capture) {
    if (stream->capture->invalidated) return cudaErrorStreamCaptureInvalidated;
    stream->capture->nodes.push_back(std::move(work));
    ++stream->captured;
  } else {
    stream->queue.push_back({std::move(work), std::move(ready)});
    ++stream->added;
  }
  return cudaSuccess;
}

/// Appends work that counts as a graph node.
cudaError_t append_node(cudaStream_t stream, Work work) {
  ++control().nodes;
  if (!control().computes) work = [] {};
  return append(stream, std::move(work));
}

/// Runs work on the legacy default stream: after that of the blocking streams, and ahead of that of the others. If a
/// blocking stream is capturing, it fails and invalidates the capture.
cudaError_t run_on_default_stream(std::unique_lock<std::mutex>& lock, const Work& work) {
  for (CUstream_st* stream : std::set(machine().streams)) {  // other threads may add streams while this one waits
    if (stream->device != current_device || !stream->is_blocking) continue;
    if (stream->capture) {
      stream->capture->invalidated = true;
      return last_error = cudaErrorStreamCaptureImplicit;
    }
    drain(lock, stream, stream->added);
  }
  Memory* const previous = switch_memory(&memory(current_device));
  work();
  switch_memory(previous);
  return cudaSuccess;
}

}  // namespace

namespace cuda_emulation {

cudaError_t enqueue(cudaStream_t stream, Work work) {
  ENTER();
  if (stream->device != current_device) return cudaErrorInvalidResourceHandle;
  return append_node(stream, std::move(work));
}

cudaError_t enqueue_transfer(cudaStream_t stream, std::function<bool()> poll) {
  ENTER();
  NOT_CAPTURING();
  stream->awaited = stream->added + 1;
  return append(
      stream, [] {}, std::move(poll));
}

void advance_transfers() {
  LOCK();
  for (CUstream_st* stream : machine().streams)
    if (!lost) advance(stream, stream->awaited);
}

cudaError_t enqueue_grid(const cudaLaunchConfig_t& config, Work work) {
  ENTER();
  const dim3 grid = config.gridDim, block = config.blockDim;
  const uint64_t threads = uint64_t{block.x} * block.y * block.z;
  if (grid.x == 0 || grid.y == 0 || grid.z == 0 || threads == 0 || threads > 1024 || block.z > 64 ||
      grid.x > 0x7fffffffu || grid.y > 65535 || grid.z > 65535 || config.dynamicSmemBytes > 48 * 1024)
    return last_error = cudaErrorInvalidConfiguration;
  if (!config.stream) return run_on_default_stream(lock, work);
  if (config.stream->device != current_device) return cudaErrorInvalidResourceHandle;
  if (!control().has_kernel_image) return cudaErrorNoKernelImageForDevice;
  if (!config.stream->capture) count_launch();
  if (lost) return cudaErrorLaunchFailure;
  if (!config.stream->capture) ++control().launches;
  control().most_blocks = std::max(control().most_blocks, int64_t{grid.x} * grid.y * grid.z);
  control().fewest_blocks = std::min(control().fewest_blocks, int64_t{grid.x} * grid.y * grid.z);
  return append_node(config.stream, std::move(work));
}

cudaError_t enqueue_kernel(const cudaLaunchConfig_t& config, Work thread) {
  return enqueue_grid(config, [grid = config.gridDim, block = config.blockDim, thread = std::move(thread)] {
    gridDim = grid;
    blockDim = block;
    for (unsigned z = 0; z < grid.z; ++z)
      for (unsigned y = 0; y < grid.y; ++y)
        for (unsigned x = 0; x < grid.x; ++x) {
          blockIdx = {x, y, z};
          run_block(block, thread);
        }
  });
}

Allocation find_allocation(const void* address) {
  if (const Allocation block = machine().running->find(address); block.data) return block;
  for (const auto& [data, bytes] : machine().host_blocks)
    if (address >= data && address < data + bytes) return {data, bytes, /*host=*/true};
  return {};
}

}  // namespace cuda_emulation

extern "C" {

Control* cuda_emulation_control() { return &control(); }

cudaError_t cudaGetDeviceCount(int* count) {
  if (control().driver / 1000 < 13) return cudaErrorInsufficientDriver;  // count is left as it is
  if (control().devices == 0) return cudaErrorNoDevice;
  *count = control().devices;
  return cudaSuccess;
}
cudaError_t cudaSetDevice(int device) {
  LOCK();
  if (device < 0 || device >= control().devices) return cudaErrorInvalidValue;
  if (control().used_by_others >= control().memory) return cudaErrorMemoryAllocation;  // no room for a context
  lost = lost && control().lose_after != -1;  // a test that sets lose_after back to -1 repairs the device
  current_device = device;
  return cudaSuccess;
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int) {
  *properties = {"emulated GPU", control().memory, control().compute_capability / 10, control().compute_capability % 10,
                 control().multiprocessors};
  return cudaSuccess;
}
cudaError_t cudaDeviceGetPCIBusId(char* text, int length, int device) {
  // Each process has distinct GPUs, unless AGON_EMULATED_SHARED_GPU is set.
  const int owner = std::getenv("AGON_EMULATED_SHARED_GPU") ? 0 : getpid();
  std::snprintf(text, static_cast<size_t>(length), "%08x:%02x", static_cast<unsigned>(owner),
                static_cast<unsigned>(device));
  return cudaSuccess;
}
cudaError_t cudaMemGetInfo(size_t* available, size_t* total) {
  ENTER();
  *total = control().memory;
  *available = *total - std::min(*total, control().used_by_others + memory(current_device).used());
  return cudaSuccess;
}
cudaError_t cudaMalloc(void** to, size_t bytes) {
  ENTER();
  NOT_CAPTURING();
  ++control().allocations;
  *to = memory(current_device).allocate(bytes);
  return *to ? cudaSuccess : cudaErrorMemoryAllocation;
}
cudaError_t cudaFree(void* from) {
  LOCK();
  NOT_CAPTURING();
  for (auto& [device, memory] : machine().memories)
    if (memory.release(from)) return cudaSuccess;
  return cudaErrorInvalidValue;
}
cudaError_t cudaHostAlloc(void** to, size_t bytes, unsigned) {
  ENTER();
  NOT_CAPTURING();
  if (bytes > control().max_pinned) return cudaErrorMemoryAllocation;
  *to = std::calloc(1, bytes);
  machine().host_blocks[static_cast<std::byte*>(*to)] = bytes;
  return cudaSuccess;
}
cudaError_t cudaFreeHost(void* from) {
  LOCK();
  NOT_CAPTURING();
  machine().host_blocks.erase(static_cast<std::byte*>(from));
  std::free(from);
  return cudaSuccess;
}
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t bytes, cudaMemcpyKind kind, cudaStream_t stream) {
  ENTER();
  const bool reads = kind != cudaMemcpyHostToDevice, writes = kind != cudaMemcpyDeviceToHost;
  const Memory& own = memory(stream->device);
  if ((reads && !own.holds(from, bytes)) || (writes && !own.holds(to, bytes))) return cudaErrorInvalidValue;
  if (reads && writes) return append_node(stream, [=] { std::memmove(to, from, bytes); });
  NOT_CAPTURING();  // pageable memory
  ++control().host_copies;
  if (!control().computes && bytes > kMaxSmall) {
    if (writes) return cudaSuccess;
    return std::memset(to, 0, bytes), cudaSuccess;
  }
  if (kind == cudaMemcpyHostToDevice) {  // pageable memory is staged before the call returns
    auto staged = std::make_shared<std::vector<std::byte>>(static_cast<const std::byte*>(from),
                                                           static_cast<const std::byte*>(from) + bytes);
    return append(stream, [=] { std::memcpy(to, staged->data(), bytes); });
  }
  return append(stream, [=] { std::memcpy(to, from, bytes); });
}
cudaError_t cudaDeviceSynchronize() {
  ENTER();
  NOT_CAPTURING();
  ++control().waits;
  std::vector<CUstream_st*> own;  // other threads may add streams while this one waits
  for (CUstream_st* stream : machine().streams)
    if (stream->device == current_device) own.push_back(stream);
  // It is illegal while any thread captures on this device, in any mode.
  for (CUstream_st* stream : own)
    if (stream->capture) return stream->capture->invalidated = true, cudaErrorStreamCaptureUnsupported;
  for (CUstream_st* stream : own) drain(lock, stream, stream->added);
  return cudaSuccess;
}
cudaError_t cudaMemsetAsync(void* to, int value, size_t bytes, cudaStream_t stream) {
  ENTER();
  if (!memory(stream->device).holds(to, bytes)) return cudaErrorInvalidValue;
  ++control().nodes;
  return control().computes || bytes <= kMaxSmall ? append(stream, [=] { std::memset(to, value, bytes); })
                                                  : cudaSuccess;
}
cudaError_t cudaLaunchHostFunc(cudaStream_t stream, void (*function)(void*), void* argument) {
  ENTER();
  return append_node(stream, [=] { function(argument); });
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  ENTER();
  *stream = new CUstream_st{current_device, flags != cudaStreamNonBlocking};
  machine().streams.insert(*stream);
  return cudaSuccess;
}
cudaError_t cudaStreamDestroy(cudaStream_t stream) {
  LOCK();
  if (!lost) drain(lock, stream, stream->added);
  machine().streams.erase(stream);
  delete stream;
  return cudaSuccess;
}
cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  ENTER();
  NOT_CAPTURING();
  ++control().waits;
  drain(lock, stream, stream->added);
  return cudaSuccess;
}
cudaError_t cudaStreamQuery(cudaStream_t stream) {
  ENTER();
  NOT_CAPTURING();
  ++control().waits;
  return advance(stream, stream->added) ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  ENTER();
  if (event->capture) {
    CUstream_st* const origin = event->stream->origin ? event->stream->origin : event->stream;
    if (!stream->capture) {  // a branch joins the capture
      stream->capture = event->capture;
      stream->origin = origin;
      stream->captured = stream->joined = 0;
      origin->branches.insert(stream);
    }
    event->stream->joined = std::max(event->stream->joined, event->position);
    return cudaSuccess;
  }
  return append(
      stream, [] {}, [event = *event] { return !event.stream || advance(event.stream, event.position); });
}
cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode) {
  ENTER();
  if (stream->capture) return cudaErrorInvalidValue;
  ++control().captures;
  current_capture = stream->capture = new CUgraph_st;
  stream->branches.clear();
  return cudaSuccess;
}
cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  ENTER();
  *status = stream->capture ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}
cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  LOCK();
  if (!stream->capture || stream->origin) return cudaErrorInvalidValue;
  bool joined = true;
  for (CUstream_st* branch : stream->branches) {
    joined = joined && branch->joined == branch->captured;
    branch->capture = nullptr;
    branch->origin = nullptr;
  }
  current_capture = nullptr;
  *graph = std::exchange(stream->capture, nullptr);
  if (lost) return cudaErrorLaunchFailure;
  if ((*graph)->invalidated || !control().captures_succeed) {
    delete std::exchange(*graph, nullptr);
    return last_error = cudaErrorStreamCaptureInvalidated;
  }
  return joined ? cudaSuccess : cudaErrorStreamCaptureUnjoined;
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  ENTER();
  *event = new CUevent_st{current_device};
  return cudaSuccess;
}
cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  ENTER();
  if (event->device != stream->device) return cudaErrorInvalidResourceHandle;
  event->stream = stream;
  event->capture = stream->capture;
  if (stream->capture) {
    event->position = stream->captured;
    return cudaSuccess;
  }
  const cudaError_t error = append(stream, [time = event->time] { *time = std::chrono::steady_clock::now(); });
  event->position = stream->added;
  return error;
}
cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  ENTER();
  NOT_CAPTURING();
  if (!event->stream) return cudaSuccess;                      // never recorded
  control().waits += event->position == event->stream->added;  // counts only if the GPU goes idle
  drain(lock, event->stream, event->position);
  return cudaSuccess;
}
cudaError_t cudaEventQuery(cudaEvent_t event) {
  while (!control().event_queries_return) sleep(1);
  LOCK();
  if (lost) return cudaErrorLaunchFailure;
  NOT_CAPTURING();
  return !event->stream || advance(event->stream, event->position) ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
  ENTER();
  *milliseconds = std::chrono::duration<float, std::milli>(*end->time - *start->time).count();
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiate(cudaGraphExec_t* executable, cudaGraph_t graph, unsigned long long) {
  ENTER();
  control().largest_graph = std::max(control().largest_graph, graph->nodes.size());
  if (!memory(current_device).reserve(kNodeBytes * graph->nodes.size())) return cudaErrorMemoryAllocation;
  *executable = new CUgraphExec_st{std::make_shared<const std::vector<Work>>(graph->nodes), current_device};
  return cudaSuccess;
}
cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  ENTER();
  count_launch();
  if (lost) return cudaErrorLaunchFailure;
  ++control().graph_launches;
  return append(stream, [nodes = executable->nodes] {
    for (const Work& node : *nodes) node();
  });
}
cudaError_t cudaGraphGetNodes(cudaGraph_t graph, void*, size_t* count) {
  *count = graph->nodes.size();
  return cudaSuccess;
}
cudaError_t cudaGraphDestroy(cudaGraph_t graph) {
  delete graph;
  return cudaSuccess;
}
cudaError_t cudaGraphExecDestroy(cudaGraphExec_t executable) {
  LOCK();
  memory(executable->device).unreserve(kNodeBytes * executable->nodes->size());
  delete executable;
  return cudaSuccess;
}

cudaError_t cudaGetLastError() {
  LOCK();
  return lost ? cudaErrorLaunchFailure : std::exchange(last_error, cudaSuccess);
}
const char* cudaGetErrorName(cudaError_t error) {
  switch (error) {
    case cudaErrorInvalidValue:
      return "cudaErrorInvalidValue";
    case cudaErrorMemoryAllocation:
      return "cudaErrorMemoryAllocation";
    case cudaErrorDevicesUnavailable:
      return "cudaErrorDevicesUnavailable";
    case cudaErrorECCUncorrectable:
      return "cudaErrorECCUncorrectable";
    case cudaErrorIllegalAddress:
      return "cudaErrorIllegalAddress";
    case cudaErrorLaunchTimeout:
      return "cudaErrorLaunchTimeout";
    case cudaErrorInvalidConfiguration:
      return "cudaErrorInvalidConfiguration";
    case cudaErrorInvalidResourceHandle:
      return "cudaErrorInvalidResourceHandle";
    case cudaErrorLaunchFailure:
      return "cudaErrorLaunchFailure";
    case cudaErrorStreamCaptureUnsupported:
      return "cudaErrorStreamCaptureUnsupported";
    case cudaErrorStreamCaptureInvalidated:
      return "cudaErrorStreamCaptureInvalidated";
    case cudaErrorStreamCaptureUnjoined:
      return "cudaErrorStreamCaptureUnjoined";
    default:
      return "cudaErrorUnknown";
  }
}
const char* cudaGetErrorString(cudaError_t error) {
  return error == cudaErrorLaunchFailure ? "unspecified launch failure" : cudaGetErrorName(error);
}
cudaError_t cudaDriverGetVersion(int* version) {
  *version = control().driver;
  return cudaSuccess;
}
cudaError_t cudaRuntimeGetVersion(int* version) {
  *version = 13000;
  return cudaSuccess;
}

}  // extern "C"
