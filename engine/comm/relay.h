#pragma once

#include <span>
#include <vector>

#include "engine/comm/communicator.h"

namespace agon {

/// Marks the Communicator that relays all messages, which is rank 0's in the gRPC backend. It forwards a site's message
/// only if it expects it, so a collective must announce any messages between two other ranks with expect().
class Relay {
 public:
  /// Describes a message.
  struct Message {
    int from;      ///< source rank
    int to;        ///< destination rank
    size_t bytes;  ///< size
  };
  /// Announces the messages of one collective, in order. Ignores those from and to rank 0, which exchange() announces.
  virtual void expect(std::span<const Message> messages) = 0;

 protected:
  ~Relay() = default;
};

/// Announces that rank `from` sends `bytes` bytes to every other connected rank, if `processes` is a Relay.
inline void expect_from(Communicator& processes, int from, size_t bytes) {
  auto* const relay = dynamic_cast<Relay*>(&processes);
  if (!relay) return;
  std::vector<Relay::Message> messages;
  for (int to = 0; to < processes.size(); ++to)
    if (to != from && processes.is_connected(to)) messages.push_back({from, to, bytes});
  relay->expect(messages);
}

}  // namespace agon
