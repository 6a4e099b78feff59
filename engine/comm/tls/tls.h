#pragma once

// The checks of certificates that gRPC lacks, and a trial connection that finds out why a handshake fails.

#include <optional>
#include <string>

#include "engine/comm/rendezvous.h"
#include "engine/comm/tls/proxy.h"

namespace agon {

/// Identifies the other end of a connection by its certificate. All fields are empty without TLS.
struct PeerIdentity {
  std::string common_name;  ///< the certificate's CN
  std::string fingerprint;  ///< SHA-256 of the certificate, as `openssl x509 -fingerprint -sha256` prints it
  std::string refusal;      ///< why the peer must be refused although the TLS handshake succeeded, or ""
  bool is_revoked = false;  ///< the refusal is that the CRL lists the certificate
};

/// Returns the PeerIdentity::fingerprint of the first certificate in `pem`, or "" if there is none.
std::string certificate_fingerprint(const std::string& pem);

/// Identifies a site by its certificate and intermediate CAs in `pem`, and verifies them against the current contents
/// of the CA's file and the CRL. Does not throw: a file that has become unusable gives a refusal.
PeerIdentity verify_site(const std::string& pem, const Credentials& files);

/// Throws Error(kUsage) if one of the server's files is unusable, and warns if sites will refuse its certificate.
void check_server_files(const Credentials& files);

/// Describes how a trial connection reached the server.
struct Route {
  std::optional<Proxy> proxy;  ///< empty for a direct connection
  std::string target;          ///< Socket::target() of the proxy or the server
  std::string name;            ///< the name that the server's certificate is valid for: its host, or "server"
  PeerIdentity server;         ///< the server's identity; empty if the handshake ended before its certificate arrived
};

/// Makes a trial connection with mutual TLS, through the proxy if there is one. The server's certificate must have a
/// subject alternative name for Address::host, or the DNS name "server", which is valid at any address.
/// Throws ServerUnreachable if waiting can help, and Error(kUsage) with the cause if either side refuses the other.
///   route: overwritten, even after an error, so that the caller can log who answered
void probe_tls(const Address& address, Route& route);

/// Returns whether the server at `address` answers a TLS handshake. Throws ServerUnreachable if its port is closed.
bool speaks_tls(const Address& address);

}  // namespace agon
