#include "datasets/held_out.h"

#include "engine/io/checksum.h"

namespace agon {

int tenth_of(uint64_t key) {
  constexpr uint64_t kHashKey = 0x68656c642d6f7574;  // "held-out"; another value would change every split
  const uint64_t both[] = {kHashKey, key};
  return checksum64(both, sizeof(both)) % 10;
}

std::vector<bool> held_out_mask(const RawSplit& all) {
  if (all.count < kMinImagesToSplit) return {};
  std::vector<bool> chosen;
  for (const uint64_t key : split_keys(all)) chosen.push_back(tenth_of(key) == 0);
  const auto held = std::ranges::count(chosen, true);
  return held < 2 || held == all.count ? std::vector<bool>() : chosen;  // one image is too few to score with
}

}  // namespace agon
