#include "datasets/held_out.h"

#include <ranges>

#include "engine/io/checksum.h"

namespace agon {

int tenth_of(uint64_t key) {
  constexpr uint64_t kHashKey = 0x68656c642d6f7574;  // "held-out"; another value would change every split
  const uint64_t both[] = {kHashKey, key};
  return checksum64(both, sizeof(both)) % 10;
}

std::vector<bool> held_out_mask(const RawSplit& all, bool redraws) {
  if (all.count < kMinImagesToSplit) return {};
  const auto tenths = split_keys(all) | std::views::transform(tenth_of) | std::ranges::to<std::vector>();
  for (int tenth = 0; tenth < (redraws ? 10 : 1); ++tenth) {
    const int64_t held = std::ranges::count(tenths, tenth);
    const int64_t max_held = tenth == 0 ? all.count - 1 : all.count / 4;
    if (held >= 2 && held <= max_held)  // One image is too few to score with.
      return tenths | std::views::transform([&](int own) { return own == tenth; }) | std::ranges::to<std::vector>();
  }
  return {};
}

}  // namespace agon
