#include "algorithms/privacy/secure_aggregation.h"

#include <openssl/pem.h>
#include <openssl/x509.h>
#include <sodium.h>

#include <array>

#include "algorithms/privacy/secure_random.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "engine/io/sha256.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

template <auto release>
struct Releaser {
  void operator()(auto* pointer) const { release(pointer); }
};
template <class T, auto release>
using Owned = std::unique_ptr<T, Releaser<release>>;
using OwnedBio = Owned<BIO, BIO_free>;
using OwnedDigest = Owned<EVP_MD_CTX, EVP_MD_CTX_free>;

BIO* bio_of(const std::string& text) { return BIO_new_mem_buf(text.data(), static_cast<int>(text.size())); }
const unsigned char* bytes_of(const std::string& text) { return reinterpret_cast<const unsigned char*>(text.data()); }
int no_password(char*, int, int, void*) { return -1; }

}  // namespace

Certificate::Certificate(const std::string& pem, const std::string& source)
    : x509_(PEM_read_bio_X509(OwnedBio(bio_of(pem)).get(), nullptr, no_password, nullptr), X509_free) {
  const EVP_PKEY* const key = x509_ ? X509_get0_pubkey(x509_.get()) : nullptr;
  if (!key || !EVP_PKEY_is_a(key, "EC") || EVP_PKEY_get_bits(key) < 256)
    fail(ErrorCode::kData,
         "expected a PEM certificate of an elliptic-curve key of at least 256 bits in {}, found {}; create one with "
         "agon certificates",
         source, key ? "another key" : "none");
}

std::string Certificate::pem() const {
  const OwnedBio out(BIO_new(BIO_s_mem()));
  PEM_write_bio_X509(out.get(), x509_.get());
  char* text = nullptr;
  const long size = BIO_get_mem_data(out.get(), &text);
  return {text, static_cast<size_t>(size)};
}

std::string Certificate::name() const {
  char text[101] = "";
  X509_NAME_get_text_by_NID(X509_get_subject_name(x509_.get()), NID_commonName, text, sizeof(text));
  return printable(text);
}

std::string Certificate::fingerprint() const {
  unsigned char* der = nullptr;
  const int size = i2d_PUBKEY(X509_get0_pubkey(x509_.get()), &der);
  const std::string hash = sha256_of(std::as_bytes(std::span(der, std::max(0, size))));
  OPENSSL_free(der);
  return hash;
}

bool Certificate::verifies(const std::string& message, const std::string& signature) const {
  std::array<unsigned char, 256> der;
  size_t size = 0;
  const OwnedDigest context(EVP_MD_CTX_new());
  return sodium_hex2bin(der.data(), der.size(), signature.data(), signature.size(), nullptr, &size, nullptr) == 0 &&
         EVP_DigestVerifyInit(context.get(), nullptr, EVP_sha256(), nullptr, X509_get0_pubkey(x509_.get())) == 1 &&
         EVP_DigestVerify(context.get(), der.data(), size, bytes_of(message), message.size()) == 1;
}

std::string Certificate::problem_with(const std::string& authority, const std::string& revocations) const {
  const Owned<X509_STORE, X509_STORE_free> store(X509_STORE_new());
  if (X509_STORE_load_file(store.get(), authority.c_str()) != 1)
    fail(ErrorCode::kUsage, "expected the PEM certificate of a CA in {}, found none", authority);
  if (!revocations.empty()) {
    X509_LOOKUP* const lookup = X509_STORE_add_lookup(store.get(), X509_LOOKUP_file());
    if (X509_load_crl_file(lookup, revocations.c_str(), X509_FILETYPE_PEM) < 1 &&
        X509_load_crl_file(lookup, revocations.c_str(), X509_FILETYPE_ASN1) < 1)
      fail(ErrorCode::kUsage, "expected a certificate revocation list in {}, found none", revocations);
    X509_STORE_set_flags(store.get(), X509_V_FLAG_CRL_CHECK);
  }
  const Owned<X509_STORE_CTX, X509_STORE_CTX_free> context(X509_STORE_CTX_new());
  if (X509_STORE_CTX_init(context.get(), store.get(), x509_.get(), nullptr) == 1 &&
      X509_verify_cert(context.get()) == 1)
    return "";
  return X509_verify_cert_error_string(X509_STORE_CTX_get_error(context.get()));
}

SiteKey::SiteKey(const std::string& certificate, const std::string& key)
    : certificate_(read_text(certificate), certificate),
      key_(PEM_read_bio_PrivateKey(OwnedBio(bio_of(read_text(key))).get(), nullptr, no_password, nullptr),
           EVP_PKEY_free) {
  if (!key_ || X509_check_private_key(certificate_.x509_.get(), key_.get()) != 1)
    fail(ErrorCode::kData, "expected the private key of {} in {}, without a password; found {}", certificate, key,
         key_ ? "another key" : "none");
}

std::string SiteKey::sign(const std::string& message) const {
  std::array<unsigned char, 256> der;
  size_t size = der.size();
  const OwnedDigest context(EVP_MD_CTX_new());
  if (EVP_DigestSignInit(context.get(), nullptr, EVP_sha256(), nullptr, key_.get()) != 1 ||
      EVP_DigestSign(context.get(), der.data(), &size, bytes_of(message), message.size()) != 1)
    fail(ErrorCode::kRun, "OpenSSL cannot sign with the key of {}", certificate_.name());
  std::array<char, 2 * der.size() + 1> text;
  return sodium_bin2hex(text.data(), text.size(), der.data(), size);
}

void SiteKey::add_masks(std::span<uint64_t> values, const std::vector<Certificate>& participants,
                        const std::string& session) const {
  const std::string own = certificate_.fingerprint();
  for (const Certificate& other : participants) {
    const std::string theirs = other.fingerprint();
    if (theirs == own) continue;
    const Owned<EVP_PKEY_CTX, EVP_PKEY_CTX_free> context(EVP_PKEY_CTX_new(key_.get(), nullptr));
    std::vector<unsigned char> secret(128);
    size_t size = secret.size();
    if (EVP_PKEY_derive_init(context.get()) != 1 ||
        EVP_PKEY_derive_set_peer(context.get(), X509_get0_pubkey(other.x509_.get())) != 1 ||
        EVP_PKEY_derive(context.get(), secret.data(), &size) != 1)
      fail(ErrorCode::kData, "expected a key on this site's curve in the certificate of {}, found another",
           other.name());
    // The extraction step of HKDF (RFC 5869), with all that is public as the salt.
    const std::string salt = "agon secure aggregation " + session + std::min(own, theirs) + std::max(own, theirs);
    std::array<uint8_t, 32> seed;
    crypto_auth_hmacsha256_state hmac;
    crypto_auth_hmacsha256_init(&hmac, bytes_of(salt), salt.size());
    crypto_auth_hmacsha256_update(&hmac, secret.data(), size);
    crypto_auth_hmacsha256_final(&hmac, seed.data());
    SecureRandom keystream(seed);
    for (uint64_t& value : values) value += own < theirs ? keystream.bits() : -keystream.bits();
    sodium_memzero(secret.data(), secret.size());
    sodium_memzero(seed.data(), seed.size());
  }
}

}  // namespace agon
