// Header-only, so that only the parts that need SHA-256 link OpenSSL.
#pragma once

#include <fmt/ranges.h>
#include <openssl/sha.h>

#include <array>
#include <cstddef>
#include <span>
#include <string>

#include "kernels/error.h"

namespace agon {

/// Returns the SHA-256 hash of `bytes`, as 64 hexadecimal digits. Throws Error(kRun) if OpenSSL fails.
inline std::string sha256_of(std::span<const std::byte> bytes) {
  std::array<unsigned char, SHA256_DIGEST_LENGTH> hash{};
  if (!SHA256(reinterpret_cast<const unsigned char*>(bytes.data()), bytes.size(), hash.data()))
    fail(ErrorCode::kRun, "OpenSSL cannot compute SHA-256; check its configuration (OPENSSL_CONF)");
  return fmt::format("{:02x}", fmt::join(hash, ""));
}

}  // namespace agon
