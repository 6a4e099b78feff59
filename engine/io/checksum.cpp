// Checksums, computed by libxxhash.
#include "engine/io/checksum.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <bit>
#include <new>

namespace agon {

static_assert(std::endian::native == std::endian::little, "checksums and data files are little-endian");

Checksum::Checksum() : state_(XXH64_createState(), [](XXH64_state_t* state) { XXH64_freeState(state); }) {
  if (!state_) throw std::bad_alloc();
  XXH64_reset(state_.get(), /*seed=*/0);
}

void Checksum::add(const void* data, size_t bytes) { XXH64_update(state_.get(), data, bytes); }

uint64_t Checksum::value() const { return XXH64_digest(state_.get()); }

uint64_t checksum64(const void* data, size_t bytes) { return XXH64(data, bytes, /*seed=*/0); }

std::string checksum_text(uint64_t value) { return fmt::format("{:016x}", value); }

}  // namespace agon
