#pragma once

#include <grpcpp/security/credentials.h>
#include <grpcpp/security/server_credentials.h>

#include "engine/comm/rendezvous.h"

namespace agon {

/// The name that a server's certificate must have.
inline constexpr const char* kServerName = "server";

/// With certificates both ends must have one of the same authority. Throw Error for files that cannot be used.
std::shared_ptr<grpc::ServerCredentials> server_credentials(const Credentials& files);
std::shared_ptr<grpc::ChannelCredentials> client_credentials(const Credentials& files);

/// What the system says of listening at an address, or of connecting to it, by itself; "" if nothing is wrong.
std::string trouble_at(const Address& address, bool listens);

}  // namespace agon
