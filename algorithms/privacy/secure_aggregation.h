// Secure aggregation with pairwise masks (Bonawitz et al. 2017, section 4.0.1), and the keys that it needs.
//
// Each two sites derive a key from their certificates by ECDH. One adds its ChaCha20 keystream to its message, modulo
// 2^64, and the other subtracts it. The masks cancel only in the sum of all messages. Nothing recovers from a dropout,
// so a server cannot gain anything by claiming one.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

struct evp_pkey_st;
struct x509_st;

namespace agon {

/// Holds an X.509 certificate, as `agon certificates` writes it.
class Certificate {
 public:
  /// Parses untrusted `pem`. Throws Error(kData), naming `source`, unless it is a certificate of an elliptic-curve key.
  Certificate(const std::string& pem, const std::string& source);

  /// Returns the certificate alone, in PEM format.
  std::string pem() const;
  /// Returns the common name of the subject.
  std::string name() const;
  /// Returns the SHA-256 of the public key, as 64 hexadecimal digits.
  std::string fingerprint() const;
  /// Returns whether the key's owner has made the hexadecimal `signature` of `message`.
  bool verifies(const std::string& message, const std::string& signature) const;
  /// Returns why the CA in the file `authority` does not vouch for the certificate now, or "" if it does. `revocations`
  /// names the CA's CRL (PEM or DER), or is empty. Throws Error(kUsage) if a file is not what it should be.
  std::string problem_with(const std::string& authority, const std::string& revocations) const;

 private:
  friend class SiteKey;
  std::shared_ptr<x509_st> x509_;
};

/// Holds a site's certificate and private key.
class SiteKey {
 public:
  /// Reads two PEM files. Throws Error(kData) if they are invalid or do not belong together.
  SiteKey(const std::string& certificate, const std::string& key);

  /// Returns the certificate.
  const Certificate& certificate() const { return certificate_; }
  /// Returns the ECDSA signature of `message`, in hexadecimal.
  std::string sign(const std::string& message) const;
  /// Adds to `values` the masks for each of `participants` but this site. `session` must be equal at all of them, and
  /// never be used again. Throws Error(kData) if a participant's key is on another curve.
  void add_masks(std::span<uint64_t> values, const std::vector<Certificate>& participants,
                 const std::string& session) const;

 private:
  Certificate certificate_;
  std::shared_ptr<evp_pkey_st> key_;
};

}  // namespace agon
