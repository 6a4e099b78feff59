#include "engine/distributed/compressed_p2p_batch.h"

namespace agon {

void CompressedP2PBatch::add(int from, const float* source, int to, float* target, int64_t rows, int64_t cols) {
  const int rank = processes_.rank();
  if (from == to || compression_.kind == Compression::Kind::kNone)
    return uncompressed_.add(from, source, to, target, static_cast<size_t>(rows * cols) * sizeof(float));
  if (from == rank)
    out_.push_back({to, const_cast<float*>(source), rows, cols, {}});
  else if (to == rank)
    in_.push_back({from, target, rows, cols, {}});
}

void CompressedP2PBatch::run() {
  uncompressed_.run();
  if (out_.empty() && in_.empty()) return;
  device_.synchronize();
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  std::vector<float> host;  // staging buffer for device memory
  const auto in_host_memory = [&](const Message& message) {
    if (device_.reads_host_memory()) return message.floats;
    host.resize(message.rows * message.cols);
    return host.data();
  };
  for (Message& message : out_) {
    float* const floats = in_host_memory(message);
    if (floats != message.floats) device_.download(floats, message.floats, host.size() * sizeof(float));
    message.packed = compression_.pack(floats, message.rows, message.cols, values_);
    out.push_back({message.peer, message.packed.data(), message.packed.size()});
  }
  for (Message& message : in_) {
    message.packed.resize(compression_.bytes(message.rows, message.cols));
    in.push_back({message.peer, message.packed.data(), message.packed.size()});
  }
  processes_.exchange(out, in);
  for (const Message& message : in_) {
    float* const floats = in_host_memory(message);
    compression_.unpack(message.packed, message.rows, message.cols, floats);
    if (floats != message.floats) device_.upload(message.floats, floats, host.size() * sizeof(float));
  }
  out_.clear();
  in_.clear();
}

}  // namespace agon
