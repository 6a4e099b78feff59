#include "engine/comm/rendezvous.h"

#include "kernels/runtime/plugin.h"

namespace agon {

const RendezvousPlugin& rendezvous_plugin() {
  std::string reason;
  const void* plugin = open_plugin("grpc", kRendezvousPluginEntry, reason);
  if (!plugin) fail(ErrorCode::kUsage, "{}", reason);
  return *static_cast<const RendezvousPlugin*>(plugin);
}

std::shared_ptr<Communicator> open_server(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
                                          const std::vector<std::string>& known) {
  return rendezvous_plugin().open(address, sites, std::move(on_join), std::move(on_leave), late, known);
}

JoinResponse join_server(const Address& address, const JoinRequest& request, const OnAccepted& on_accepted) {
  return rendezvous_plugin().join(address, request, on_accepted);
}

}  // namespace agon
