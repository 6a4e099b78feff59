#include "kernels/cpu/packed_weights.h"

#include "kernels/error.h"

namespace agon::cpu {

PackedWeights::Block* PackedWeights::block_of(const void* address) {
  const auto* const byte = static_cast<const char*>(address);
  const auto after = blocks_.upper_bound(byte);
  if (after == blocks_.begin()) return nullptr;
  auto& [begin, block] = *std::prev(after);
  return std::less()(byte, begin + block.bytes) ? &block : nullptr;
}

const float* PackedWeights::get(const float* weights, const Layout& layout, int64_t floats,
                                const std::function<void(float*)>& pack) {
  std::unique_lock lock(mutex_);
  Block* const block = block_of(weights);
  if (!block) fail(ErrorCode::kRun, "expected constant weights in memory that the device has allocated");
  Copy& copy = block->copies[{weights, layout}];
  lock.unlock();
  std::call_once(copy.is_packed, [&] {
    constexpr size_t kAlignment = 64;
    size_t bytes = floats * sizeof(float) + kAlignment;
    copy.memory = std::make_unique_for_overwrite<float[]>(bytes / sizeof(float));
    void* first = copy.memory.get();
    copy.aligned = static_cast<float*>(std::align(kAlignment, floats * sizeof(float), first, bytes));
    pack(copy.aligned);
  });
  return copy.aligned;
}

void PackedWeights::forget(const void* address) {
  if (Block* const block = block_of(address)) block->copies.clear();
}

}  // namespace agon::cpu
