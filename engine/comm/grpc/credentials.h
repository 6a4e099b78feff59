#pragma once

#include <grpcpp/channel.h>
#include <grpcpp/security/auth_context.h>
#include <grpcpp/security/server_credentials.h>
#include <grpcpp/support/channel_arguments.h>

#include "engine/comm/rendezvous.h"

namespace agon {

/// Identifies the other end of a connection by its certificate. All fields are empty without TLS.
struct PeerIdentity {
  std::string common_name;  ///< the certificate's CN
  std::string fingerprint;  ///< SHA-256 of the certificate, as `openssl x509 -fingerprint -sha256` prints it
  std::string refusal;      ///< why the peer must be refused although the TLS handshake succeeded, or ""
};

/// Identifies a client on the server, and checks it against Credentials::revocations. Does not throw.
PeerIdentity peer_identity(const grpc::AuthContext& context, const Credentials& files);

/// Holds a client's connection to the server.
struct Connection {
  std::shared_ptr<grpc::Channel> channel;  ///< already connected
  PeerIdentity server;                     ///< already verified
};

/// Connects to the server and verifies its certificate. Waits 10 s for the server, or 60 s in a launch on several
/// machines. Throws ServerUnreachable if waiting longer can help, and Error with the cause otherwise.
Connection open_channel(const Address& address, grpc::ChannelArguments arguments);

/// Returns the server's mutual TLS credentials, or insecure ones if no files are given. Throws Error if one is
/// unreadable.
std::shared_ptr<grpc::ServerCredentials> server_credentials(const Address& address);

/// Tries to bind (`listen`) or connect a plain TCP socket to `address`. Returns the system's error text, or "" on
/// success.
std::string probe_address(const Address& address, bool listen);

/// Reduces gRPC's log to failed handshakes, unless GRPC_VERBOSITY is set.
void filter_grpc_log();

}  // namespace agon
