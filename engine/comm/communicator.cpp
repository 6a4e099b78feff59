#include "engine/comm/communicator.h"

#include <algorithm>

#include "kernels/error.h"

namespace agon {

std::string Communicator::broadcast(std::string text) {
  constexpr int64_t kMaxBytes = int64_t{1} << 28;
  const int64_t bytes = broadcast(std::ssize(text));
  if (bytes < 0 || bytes > kMaxBytes)
    fail(ErrorCode::kData,
         "expected a string of 0 to {} bytes in a broadcast from rank 0, got a length of {}; check that all processes "
         "run the same agon release",
         kMaxBytes, bytes);
  text.resize(bytes);
  broadcast(text.data(), text.size());
  return text;
}

void Communicator::broadcast(void* data, size_t bytes) {
  if (size() == 1) return;
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  if (rank() != 0) {
    in.push_back({.from = 0, .data = data, .bytes = bytes});
  } else {
    for (int to = 1; to < size(); ++to)
      if (is_connected(to)) out.push_back({.to = to, .data = data, .bytes = bytes});
  }
  exchange(out, in);
}

int64_t Communicator::broadcast(int64_t value) {
  broadcast(&value, sizeof(value));
  return value;
}

uint8_t Communicator::all_reduce_max(uint8_t value) {
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  std::vector<uint8_t> received(size());
  // Rank 0 gathers the values, and broadcasts their maximum.
  if (rank() != 0) {
    out.push_back({.to = 0, .data = &value, .bytes = 1});
  } else {
    for (int from = 1; from < size(); ++from)
      if (is_connected(from)) in.push_back({.from = from, .data = &received[from], .bytes = 1});
  }
  if (size() > 1) exchange(out, in);
  const uint8_t maximum = std::max(value, std::ranges::max(received));
  return static_cast<uint8_t>(broadcast(maximum));
}

}  // namespace agon
