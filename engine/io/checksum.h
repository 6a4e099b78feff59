#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>

struct XXH64_state_s;

namespace agon {

/// Computes XXH64 (seed 0) incrementally, to detect corruption and to fingerprint data. It is not a cryptographic hash.
class Checksum {
 public:
  Checksum();
  /// Appends `bytes` bytes. The result does not depend on how the input is split over calls.
  void add(const void* data, size_t bytes);
  /// Returns the hash of all bytes added so far.
  uint64_t value() const;

 private:
  std::unique_ptr<XXH64_state_s, void (*)(XXH64_state_s*)> state_;
};

/// Returns the XXH64 hash (seed 0) of a buffer.
uint64_t checksum64(const void* data, size_t bytes);

/// Formats a checksum as 16 hexadecimal digits, the form used in files and summaries.
std::string checksum_text(uint64_t value);

}  // namespace agon
