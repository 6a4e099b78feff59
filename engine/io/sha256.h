// Header-only, so that only the parts that need SHA-256 link libsodium.
#pragma once

#include <sodium.h>

#include <cstddef>
#include <span>
#include <string>

namespace agon {

/// Returns the SHA-256 hash of `bytes`, as 64 hexadecimal digits.
inline std::string sha256_of(std::span<const std::byte> bytes) {
  unsigned char hash[crypto_hash_sha256_BYTES];
  crypto_hash_sha256(hash, reinterpret_cast<const unsigned char*>(bytes.data()), bytes.size());
  char text[2 * sizeof(hash) + 1];
  return sodium_bin2hex(text, sizeof(text), hash, sizeof(hash));
}

}  // namespace agon
