#pragma once

#include <grpcpp/channel.h>
#include <grpcpp/security/auth_context.h>
#include <grpcpp/security/server_credentials.h>
#include <grpcpp/support/channel_arguments.h>

#include "engine/comm/tls/tls.h"

namespace agon {

/// Returns the peer's certificate in PEM format, followed by the intermediate CAs that it sent.
std::string peer_certificates(const grpc::AuthContext& context);

/// Holds a client's connection to the server.
struct Connection {
  std::shared_ptr<grpc::Channel> channel;  ///< already connected
  PeerIdentity server;                     ///< already verified
};

/// Connects to the server and verifies its certificate. Waits 10 s for a server on this machine, and 60 s in a launch
/// on several machines. Throws ServerUnreachable if waiting longer can help, and Error with the cause otherwise.
Connection open_channel(const Address& address, grpc::ChannelArguments arguments);

/// Returns the server's mutual TLS credentials, or insecure ones if no files are given. Throws Error if one is
/// unusable. A revoked certificate fails the handshake. Failed handshakes go to Address::audit from now on.
std::shared_ptr<grpc::ServerCredentials> server_credentials(const Address& address);

/// Tries to bind (`listen`) or connect a plain TCP socket to `address`. Returns the system's error text, or "" on
/// success.
std::string probe_address(const Address& address, bool listen);

/// Reduces gRPC's log to the server's failed handshakes. GRPC_VERBOSITY brings back the rest.
void filter_grpc_log();

}  // namespace agon
