#include "engine/comm/grpc/credentials.h"

#include <netdb.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <memory>
#include <system_error>

#include "engine/io/files.h"

namespace agon {

std::shared_ptr<grpc::ServerCredentials> server_credentials(const Credentials& files) {
  if (files.certificate.empty()) return grpc::InsecureServerCredentials();
  grpc::SslServerCredentialsOptions options(GRPC_SSL_REQUEST_AND_REQUIRE_CLIENT_CERTIFICATE_AND_VERIFY);
  options.pem_root_certs = read_text(files.authority);
  options.pem_key_cert_pairs = {{read_text(files.key), read_text(files.certificate)}};
  return grpc::SslServerCredentials(options);
}

std::shared_ptr<grpc::ChannelCredentials> client_credentials(const Credentials& files) {
  if (files.certificate.empty()) return grpc::InsecureChannelCredentials();
  return grpc::SslCredentials({read_text(files.authority), read_text(files.key), read_text(files.certificate)});
}

std::string probe_address(const Address& address, bool listen) {
  std::string host = address.host;
  if (host.starts_with('[') && host.ends_with(']')) host = host.substr(1, host.size() - 2);
  addrinfo hints{}, *first = nullptr;
  hints.ai_socktype = SOCK_STREAM;
  if (const int error = getaddrinfo(host.c_str(), std::to_string(address.port).c_str(), &hints, &first))
    return fmt::format("{} ({})", gai_strerror(error), host);
  const std::unique_ptr<addrinfo, void (*)(addrinfo*)> place(first, freeaddrinfo);
  const int file = socket(place->ai_family, SOCK_STREAM | SOCK_CLOEXEC, 0);
  const timeval timeout{.tv_sec = 3, .tv_usec = 0};
  const int reuse = 1;
  setsockopt(file, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof(timeout));
  setsockopt(file, SOL_SOCKET, SO_REUSEADDR, &reuse, sizeof(reuse));
  const int done = (listen ? bind : connect)(file, place->ai_addr, place->ai_addrlen), error = errno;
  close(file);
  return done == 0 ? "" : error == EINPROGRESS ? "connection timed out" : std::generic_category().message(error);
}

}  // namespace agon
