#include "engine/comm/tls/tls.h"

#include <fmt/ranges.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/ssl.h>
#include <openssl/x509v3.h>

#include <algorithm>
#include <memory>

#include "engine/io/files.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

struct OpenSslDeleter {
  void operator()(BIO* object) const { BIO_free(object); }
  void operator()(GENERAL_NAMES* object) const { GENERAL_NAMES_free(object); }
  void operator()(SSL* object) const { SSL_free(object); }
  void operator()(SSL_CTX* object) const { SSL_CTX_free(object); }
  void operator()(STACK_OF(X509) * object) const { sk_X509_pop_free(object, X509_free); }
  void operator()(X509_CRL* object) const { X509_CRL_free(object); }
  void operator()(X509_STORE* object) const { X509_STORE_free(object); }
  void operator()(X509_STORE_CTX* object) const { X509_STORE_CTX_free(object); }
};
template <class T>
using Owned = std::unique_ptr<T, OpenSslDeleter>;
using Certificates = STACK_OF(X509);

/// Returns a reader of `bytes`, which must outlive it.
Owned<BIO> memory_reader(const std::string& bytes) {
  return Owned<BIO>(BIO_new_mem_buf(bytes.data(), static_cast<int>(bytes.size())));
}

/// Clears the thread's queue of OpenSSL errors at the end of a scope, so that gRPC does not mistake them for its own.
struct ErrorQueueGuard {
  ~ErrorQueueGuard() { ERR_clear_error(); }
};

Owned<Certificates> parse_certificates(const std::string& pem) {
  Owned<Certificates> certificates(sk_X509_new_null());
  const Owned<BIO> reader = memory_reader(pem);
  while (X509* next = PEM_read_bio_X509(reader.get(), nullptr, nullptr, nullptr))
    sk_X509_push(certificates.get(), next);
  return certificates;
}

Owned<Certificates> read_certificates(const std::string& path) {
  Owned<Certificates> certificates = parse_certificates(read_text(path));
  if (sk_X509_num(certificates.get()) == 0)
    fail(ErrorCode::kUsage, "expected a certificate in PEM format in {}, found none", path);
  return certificates;
}

/// Returns the first 300 bytes that `print` writes to an OpenSSL BIO. Replaces all but printable ASCII with '?',
/// because a peer's control characters could hide output in a terminal.
template <class Print>
std::string printed(Print print) {
  const Owned<BIO> writer(BIO_new(BIO_s_mem()));
  print(writer.get());
  std::string text(300, '\0');
  text.resize(static_cast<size_t>(std::max(0, BIO_read(writer.get(), text.data(), static_cast<int>(text.size())))));
  std::ranges::replace_if(
      text, [](char c) { return c < ' ' || c > '~'; }, '?');
  return text;
}
std::string to_text(const X509_NAME* name) {
  return printed([&](BIO* to) { X509_NAME_print_ex(to, name, 0, XN_FLAG_RFC2253); });
}
std::string to_text(const ASN1_TIME* time) {
  return printed([&](BIO* to) { ASN1_TIME_print_ex(to, time, ASN1_DTFLGS_ISO8601); });
}

/// Returns the SHA-256 fingerprint and the common name of `certificate`, or an empty identity if it is null.
PeerIdentity identify(const X509* certificate) {
  PeerIdentity peer;
  uint8_t digest[32];
  if (!certificate || !X509_digest(certificate, EVP_sha256(), digest, nullptr)) return peer;
  peer.fingerprint = fmt::format("{:02X}", fmt::join(digest, ":"));
  const X509_NAME* const subject = X509_get_subject_name(certificate);
  if (const int index = X509_NAME_get_index_by_NID(subject, NID_commonName, -1); index >= 0) {
    uint8_t* name = nullptr;
    const int length = ASN1_STRING_to_UTF8(&name, X509_NAME_ENTRY_get_data(X509_NAME_get_entry(subject, index)));
    if (length > 0) peer.common_name.assign(name, name + length);
    OPENSSL_free(name);
  }
  return peer;
}

/// Verifies certificates against the CA and the CRL, as they were when it was constructed.
class Verifier {
 public:
  /// Throws Error(kUsage) if a file is malformed, or if the CRL is out of date or not signed by the CA.
  explicit Verifier(const Credentials& files) : files_(files), authorities_(read_certificates(files.authority)) {
    for (int i = 0; i < sk_X509_num(authorities_.get()); ++i)
      X509_STORE_add_cert(store_.get(), sk_X509_value(authorities_.get(), i));
    if (files.revocations.empty()) return;
    const std::string bytes = read_text(files.revocations);
    const Owned<BIO> reader = memory_reader(bytes);
    // The file holds one or more CRLs in PEM format, or a single one in DER format.
    Owned<X509_CRL> crl(PEM_read_bio_X509_CRL(reader.get(), nullptr, nullptr, nullptr));
    if (!crl) crl.reset(d2i_X509_CRL_bio(memory_reader(bytes).get(), nullptr));
    if (!crl) fail(ErrorCode::kUsage, "expected a CRL in PEM or DER format in {}, found none", files.revocations);
    for (; crl; crl.reset(PEM_read_bio_X509_CRL(reader.get(), nullptr, nullptr, nullptr))) add(crl.get());
    X509_STORE_set_flags(store_.get(), X509_V_FLAG_CRL_CHECK);
  }

  /// Verifies the first certificate of `chain`. Returns "" if it is valid, and otherwise the end of a sentence that
  /// begins with "the certificate", such as "has been revoked; ...".
  ///   purpose: X509_PURPOSE_SSL_SERVER or X509_PURPOSE_SSL_CLIENT;  code: receives OpenSSL's X509_V_ code
  std::string problem(Certificates* chain, int purpose, int* code = nullptr) const {
    const Owned<X509_STORE_CTX> context(X509_STORE_CTX_new());
    X509* const leaf = sk_X509_value(chain, 0);
    if (!leaf || !X509_STORE_CTX_init(context.get(), store_.get(), leaf, chain)) return "is missing";
    X509_STORE_CTX_set_purpose(context.get(), purpose);
    if (X509_verify_cert(context.get()) == 1) {
      // Require the key usage extension of every intermediate CA that the peer has sent. `openssl req -x509` marks
      // certificates as CAs by default, so a site could otherwise use its own to sign a certificate for any name.
      for (int i = 1; i < X509_STORE_CTX_get_num_untrusted(context.get()); ++i)
        if (X509* issuer = sk_X509_value(X509_STORE_CTX_get0_chain(context.get()), i);
            !(X509_get_extension_flags(issuer) & EXFLAG_KUSAGE))
          return fmt::format("is signed by \"{}\", which is not in {} and lacks the key usage keyCertSign of a CA",
                             to_text(X509_get_subject_name(issuer)), files_.authority);
      return "";
    }
    const int error = X509_STORE_CTX_get_error(context.get());
    if (code) *code = error;
    const X509* const culprit = X509_STORE_CTX_get_current_cert(context.get());
    const std::string whose = X509_STORE_CTX_get_error_depth(context.get()) > 0 ? "has a CA that " : "";
    switch (error) {
      case X509_V_ERR_CERT_HAS_EXPIRED:
        return fmt::format("{}expired on {}; renew it, or check the clock", whose,
                           to_text(X509_get0_notAfter(culprit)));
      case X509_V_ERR_CERT_NOT_YET_VALID:
        return fmt::format("{}is not valid before {}; check the clock", whose, to_text(X509_get0_notBefore(culprit)));
      case X509_V_ERR_CERT_REVOKED:
        return "has been revoked; ask the CA for a new one";
      case X509_V_ERR_INVALID_PURPOSE:
        return fmt::format("{}is not meant for a {}; check its extended key usage", whose,
                           purpose == X509_PURPOSE_SSL_SERVER ? "server (serverAuth)" : "site (clientAuth)");
      case X509_V_ERR_UNABLE_TO_GET_CRL:
        return fmt::format("has an issuer, \"{}\", without a CRL in {}", to_text(X509_get_issuer_name(leaf)),
                           files_.revocations);
      case X509_V_ERR_CERT_SIGNATURE_FAILURE:
      case X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT:
      case X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN:
      case X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY:
        return fmt::format(
            "is signed by an unknown CA, \"{}\", not by the one in {}; check --ca and --cert on both sides",
            to_text(X509_get_issuer_name(leaf)), files_.authority);
      case X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT:
        return fmt::format("has a root CA that is missing from {}; append it", files_.authority);
      default:
        return fmt::format("{}is invalid: {}", whose, X509_verify_cert_error_string(error));
    }
  }

 private:
  /// Adds `crl` to the store. Throws Error(kUsage) unless it is signed by one of the CAs and is currently valid.
  void add(X509_CRL* crl) {
    bool is_signed = false;
    for (int i = 0; i < sk_X509_num(authorities_.get()) && !is_signed; ++i)
      is_signed = X509_CRL_verify(crl, X509_get0_pubkey(sk_X509_value(authorities_.get(), i))) == 1;
    if (!is_signed)
      fail(ErrorCode::kUsage, "the CRL {} is not signed by the CA in {}; check --crl and --ca", files_.revocations,
           files_.authority);
    const time_t now = time(nullptr);
    if (const ASN1_TIME* end = X509_CRL_get0_nextUpdate(crl); end && ASN1_TIME_cmp_time_t(end, now) <= 0)
      fail(ErrorCode::kUsage, "the CRL {} expired on {}; get a current one from the CA", files_.revocations,
           to_text(end));
    if (const ASN1_TIME* start = X509_CRL_get0_lastUpdate(crl); ASN1_TIME_cmp_time_t(start, now) > 0)
      fail(ErrorCode::kUsage, "the CRL {} is not valid before {}; check the clock", files_.revocations, to_text(start));
    X509_STORE_add_crl(store_.get(), crl);
  }

  const Credentials& files_;
  const Owned<Certificates> authorities_;
  const Owned<X509_STORE> store_{X509_STORE_new()};
};

/// Returns a client's TLS context that offers HTTP/2.
Owned<SSL_CTX> client_context() {
  Owned<SSL_CTX> context(SSL_CTX_new(TLS_client_method()));
  SSL_CTX_set_alpn_protos(context.get(), reinterpret_cast<const uint8_t*>("\2h2"), 3);
  SSL_CTX_set_default_passwd_cb(context.get(), [](char*, int, int, void*) { return -1; });  // never prompts
  return context;
}

/// Returns a context with this side's certificate and key. Throws Error(kUsage) if they are unusable or do not match.
Owned<SSL_CTX> load_key_pair(const Credentials& files) {
  Owned<SSL_CTX> context = client_context();
  read_certificates(files.certificate);  // these two calls explain missing files
  read_text(files.key);
  if (SSL_CTX_use_PrivateKey_file(context.get(), files.key.c_str(), SSL_FILETYPE_PEM) != 1)
    fail(ErrorCode::kUsage, "expected an unencrypted private key in PEM format in {}, found none", files.key);
  ERR_clear_error();
  if (SSL_CTX_use_certificate_chain_file(context.get(), files.certificate.c_str()) != 1)
    fail(ErrorCode::kUsage, "cannot use the certificate {}: {}", files.certificate,
         printed([](BIO* to) { BIO_puts(to, ERR_reason_error_string(ERR_peek_error())); }));
  if (SSL_CTX_check_private_key(context.get()) != 1)
    fail(ErrorCode::kUsage, "the key {} does not match the certificate {}; check --key and --cert", files.key,
         files.certificate);
  return context;
}

/// Returns whether a subject alternative name of `certificate` matches `host`. The common name does not count, because
/// it names a site.
bool is_valid_for(X509* certificate, const std::string& host) {
  const unsigned flags = X509_CHECK_FLAG_NEVER_CHECK_SUBJECT | X509_CHECK_FLAG_NO_PARTIAL_WILDCARDS;
  const int as_address = X509_check_ip_asc(certificate, host.c_str(), flags);  // -2 for a host name
  if (as_address != -2) return as_address == 1;
  return X509_check_host(certificate, host.data(), host.size(), flags, nullptr) == 1;
}

/// Lists the subject alternative names of `certificate`.
std::string alternative_names(const X509* certificate) {
  const Owned<GENERAL_NAMES> names(
      static_cast<GENERAL_NAMES*>(X509_get_ext_d2i(certificate, NID_subject_alt_name, nullptr, nullptr)));
  return printed([&](BIO* to) {
    if (!names) BIO_puts(to, "no host (it has no subjectAltName)");
    for (int i = 0; i < sk_GENERAL_NAME_num(names.get()); ++i) {
      if (i > 0) BIO_puts(to, ", ");
      GENERAL_NAME_print(to, sk_GENERAL_NAME_value(names.get(), i));
    }
  });
}

/// Verifies the server's certificate during a handshake, and stores the result in `route`.
struct ServerCheck {
  const Verifier& verifier;
  std::string host;
  Route& route;

  /// Implements OpenSSL's verification callback, which runs before the site shows its own certificate.
  static int run(X509_STORE_CTX* received, void* self) {
    auto& [verifier, host, route] = *static_cast<ServerCheck*>(self);
    X509* const certificate = X509_STORE_CTX_get0_cert(received);
    int code = X509_V_ERR_CERT_REJECTED;  // selects the alert that the server gets
    route.server = identify(certificate);
    route.name = is_valid_for(certificate, host) ? host : "server";  // The name "server" is accepted at any address.
    route.server.refusal = verifier.problem(X509_STORE_CTX_get0_untrusted(received), X509_PURPOSE_SSL_SERVER, &code);
    if (route.server.refusal.empty() && !is_valid_for(certificate, route.name))
      route.server.refusal = fmt::format("is for {}, not for {}; connect by a name that it lists, or have it reissued",
                                         alternative_names(certificate), host);
    X509_STORE_CTX_set_error(received, route.server.refusal.empty() ? X509_V_OK : code);
    ERR_clear_error();
    return route.server.refusal.empty();
  }
};

/// Returns whether the peer answers HTTP/2's connection preface with a SETTINGS frame (RFC 9113, section 3.4).
bool speaks_plain_http2(const Socket& socket) {
  using namespace std::string_view_literals;
  socket.send("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"sv);
  const std::string header = socket.receive(4);
  // A frame begins with a 3-byte length, which is small here, and then its type.
  constexpr char kSettingsFrame = 4;
  return header.size() == 4 && header[0] == 0 && header[3] == kSettingsFrame;
}

}  // namespace

std::string certificate_fingerprint(const std::string& pem) {
  const ErrorQueueGuard guard;
  return identify(sk_X509_value(parse_certificates(pem).get(), 0)).fingerprint;
}

PeerIdentity verify_site(const std::string& pem, const Credentials& files) {
  const ErrorQueueGuard guard;
  const Owned<Certificates> chain = parse_certificates(pem);
  PeerIdentity site = identify(sk_X509_value(chain.get(), 0));
  try {
    int code = X509_V_OK;
    const std::string problem = Verifier(files).problem(chain.get(), X509_PURPOSE_SSL_CLIENT, &code);
    if (!problem.empty()) site.refusal = "the site's certificate " + problem;
    site.is_revoked = code == X509_V_ERR_CERT_REVOKED;
  } catch (const Error& error) {
    site.refusal = fmt::format("the server cannot verify certificates until its operator fixes this: {}", error.what());
  }
  return site;
}

void check_server_files(const Credentials& files) {
  const ErrorQueueGuard guard;
  load_key_pair(files);
  const std::string problem =
      Verifier(files).problem(read_certificates(files.certificate).get(), X509_PURPOSE_SSL_SERVER);
  if (!problem.empty()) log_warning("sites may refuse this server: its certificate {} {}", files.certificate, problem);
}

void probe_tls(const Address& address, Route& route) {
  const ErrorQueueGuard guard;
  const Credentials& files = address.credentials;
  const Verifier verifier(files);
  const Owned<SSL_CTX> context = load_key_pair(files);
  route.proxy = find_proxy(address.host);
  ServerCheck check{verifier, without_brackets(address.host), route};
  SSL_CTX_set_verify(context.get(), SSL_VERIFY_PEER, nullptr);
  SSL_CTX_set_cert_verify_callback(context.get(), ServerCheck::run, &check);
  const auto connect = [&] {
    return route.proxy ? open_tunnel(*route.proxy, fmt::format("{}:{}", address.host, address.port))
                       : Socket(address.host, address.port);
  };
  // A server that rejects our certificate closes the connection without a reason, and so does a server that is exiting.
  // Try twice to tell them apart: only a rejection repeats.
  for (int attempt = 0; attempt < 2; ++attempt) {
    const Socket socket = connect();
    route.target = socket.target();
    route.server = {};
    const Owned<SSL> tls(SSL_new(context.get()));
    SSL_set_fd(tls.get(), socket.file());
    const bool is_host_name =
        check.host.find_first_not_of("0123456789.") != std::string::npos && check.host == address.host;
    if (is_host_name)  // as opposed to an IPv4 address, or an IPv6 address in brackets
      SSL_ctrl(tls.get(), SSL_CTRL_SET_TLSEXT_HOSTNAME, TLSEXT_NAMETYPE_host_name, check.host.data());  // SNI
    ERR_clear_error();
    char first_byte = 0;  // in TLS 1.3, only the server's first data shows that it has accepted the certificate
    int result = SSL_connect(tls.get());
    if (result == 1) result = SSL_read(tls.get(), &first_byte, 1);
    if (result == 1) return;

    // The attempt has failed. Find out why.
    const int error = SSL_get_error(tls.get(), result);
    const int reason = ERR_GET_REASON(ERR_peek_error());
    if (!route.server.refusal.empty()) fail(ErrorCode::kUsage, "the server's certificate {}", route.server.refusal);
    if (error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE)
      throw ServerUnreachable(ErrorCode::kRun, "the port is open, but the TLS handshake timed out");
    if (!route.server.fingerprint.empty()) continue;  // The server showed a valid certificate, and then hung up.
    if (speaks_plain_http2(connect()))
      fail(ErrorCode::kUsage, "the server does not use TLS; start it with --cert, --key and --ca");
    if (error == SSL_ERROR_SSL && reason != SSL_R_UNEXPECTED_EOF_WHILE_READING)
      fail(ErrorCode::kUsage, "the program at this port is not an agon server ({}); check the address",
           printed([](BIO* to) { BIO_puts(to, ERR_reason_error_string(ERR_peek_error())); }));
    throw ServerUnreachable(ErrorCode::kRun, "the port is open, but the connection was closed without an answer");
  }
  const std::string problem = verifier.problem(read_certificates(files.certificate).get(), X509_PURPOSE_SSL_CLIENT);
  fail(ErrorCode::kUsage, "the server rejects the certificate {}, which {}", files.certificate,
       !problem.empty() ? problem
                        : "is valid here; ask the server's operator whether it has been revoked, and to check that the "
                          "server's --ca has its CA, and the server's clock");
}

bool speaks_tls(const Address& address) {
  const ErrorQueueGuard guard;
  const Socket socket(address.host, address.port);
  const Owned<SSL> tls(SSL_new(client_context().get()));
  SSL_set_fd(tls.get(), socket.file());
  SSL_connect(tls.get());
  return SSL_get0_peer_certificate(tls.get()) != nullptr;
}

}  // namespace agon
