// Placement and eviction of datasets, and the host's part of streaming them.
#include "kernels/cuda/runtime/datasets.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "kernels/common/workspace.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon::cuda {
namespace {

size_t free_bytes() {
  size_t available = 0, total = 0;
  check(cudaMemGetInfo(&available, &total), "querying free memory");
  return available;
}

/// Copies the samples that the GPU has requested into the staging buffer of `argument`, a MappedDataset. Runs on a
/// thread of the driver, so it must not call CUDA.
void copy_requested_samples(void* argument) {
  const auto& dataset = *static_cast<const MappedDataset*>(argument);
  const auto* samples = static_cast<const std::byte*>(dataset.host.get());
  const size_t bytes = dataset.sample_bytes;
  for (int32_t i = 0; i < dataset.request[0]; ++i)
    if (const int32_t sample = dataset.request[1 + i]; sample >= 0)  // -1 marks an empty shard
      std::memcpy(dataset.staged + i * bytes, samples + sample * bytes, bytes);
}

}  // namespace

Datasets::Datasets(CachingAllocator& memory, std::string device) : memory_(memory), device_(std::move(device)) {
  memory.before_growth = [this](size_t bytes) { make_room(bytes); };
}

void Datasets::place(MappedDataset& dataset, cudaStream_t stream) {
  if (const size_t bytes = dataset.bytes(); has_room(bytes + workspace::headroom(bytes))) {
    dataset.resident = memory_.allocate(bytes);
    upload_async(dataset.resident, dataset.host.get(), bytes, stream);
  } else {
    start_streaming(dataset);
  }
}

void Datasets::remove(const MappedDataset* dataset) noexcept {
  memory_.release(dataset->resident);
  datasets_.remove_if([&](const MappedDataset& other) { return &other == dataset; });
  ++removals_;
}

MappedDataset* Datasets::find(const ops::LoadBatch& op) {
  const void* address = op.points ? static_cast<const void*>(op.points) : op.images;
  const auto found = std::ranges::find_if(datasets_, [&](const MappedDataset& dataset) { return &dataset == address; });
  return found == datasets_.end() ? nullptr : &*found;
}

bool Datasets::has_room(size_t bytes) {
  if (free_bytes() < bytes) memory_.trim();
  return free_bytes() >= bytes;
}

void Datasets::make_room(size_t bytes) {
  const auto resident_bytes = [](const MappedDataset& dataset) { return dataset.resident ? dataset.bytes() : 0; };
  while (!datasets_.empty()) {
    MappedDataset& largest = *std::ranges::max_element(datasets_, {}, resident_bytes);
    if (!largest.resident || has_room(bytes + workspace::headroom(largest.bytes()))) return;
    start_streaming(largest);
    memory_.release(std::exchange(largest.resident, nullptr));
    memory_.trim();
  }
}

void Datasets::start_streaming(MappedDataset& dataset) const {
  constexpr size_t kStagingBytes = 16 << 20;  // WSL2 can pin no more than 0.5 to 1 GB
  const int64_t capacity = std::clamp<int64_t>(kStagingBytes / dataset.sample_bytes, 1, dataset.count);
  // One pinned block holds the request (1 + capacity integers, rounded up to a multiple of 64), and then the samples.
  const size_t request_bytes = (capacity / 64 + 1) * 64 * sizeof(int32_t);
  const size_t bytes = request_bytes + capacity * dataset.sample_bytes;
  void* pinned = nullptr;
  if (cudaHostAlloc(&pinned, bytes, cudaHostAllocMapped) != cudaSuccess) {
    (void)cudaGetLastError();
    fail(ErrorCode::kRun,
         "out of memory: cannot pin {} MiB on the host to stream data that do not fit on {}; free some RAM, or shrink "
         "the images",
         bytes >> 20, device_);
  }
  dataset.capacity = capacity;
  dataset.pinned = std::shared_ptr<void>(pinned, cudaFreeHost);
  dataset.request = static_cast<int32_t*>(pinned);
  dataset.staged = static_cast<std::byte*>(pinned) + request_bytes;
  log_info("{} streams {} MiB of data from the host, because it has no room for them", device_, dataset.bytes() >> 20);
}

void stage_samples(const MappedDataset& dataset, cudaStream_t stream) {
  check(cudaLaunchHostFunc(stream, copy_requested_samples, const_cast<MappedDataset*>(&dataset)), "streaming a batch");
}

}  // namespace agon::cuda
