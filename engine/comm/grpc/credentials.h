#pragma once

#include <grpcpp/security/credentials.h>
#include <grpcpp/security/server_credentials.h>

#include "engine/comm/rendezvous.h"

namespace agon {

/// Gives the DNS name that the server's certificate must carry, regardless of its host name.
inline constexpr const char* kServerName = "server";

/// Returns the server's mutual TLS credentials, or insecure ones if no files are given. Throws Error if one is
/// unreadable.
std::shared_ptr<grpc::ServerCredentials> server_credentials(const Credentials& files);
/// Returns a client's mutual TLS credentials, or insecure ones if no files are given. Throws Error if one is
/// unreadable.
std::shared_ptr<grpc::ChannelCredentials> client_credentials(const Credentials& files);

/// Tries to bind (`listen`) or connect a plain TCP socket to `address`. Returns the system's error text, or "" on
/// success.
std::string probe_address(const Address& address, bool listen);

}  // namespace agon
