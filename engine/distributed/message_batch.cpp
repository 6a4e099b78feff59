#include "engine/distributed/message_batch.h"

#include <algorithm>
#include <numeric>
#include <utility>

namespace agon {

void MessageBatch::run_rooted(void (Transport::*collective)(std::byte*, std::span<const size_t>)) {
  // One end of every message is rank 0, so the larger rank is the other end.
  const auto peer = [](const Message& message) { return std::max(message.from, message.to); };
  std::vector<size_t> bytes(transport_.processes().size());  // by rank, the size of its part of the buffer
  for (const Message& message : messages_) bytes[peer(message)] += message.bytes();
  // Rank 0's own part is not used. It is as large as the others, because ncclScatter and ncclGather need equal parts.
  bytes[0] = 0;
  const size_t largest_part = std::ranges::max(bytes);
  bytes[0] = largest_part;

  // Rank 0's buffer holds the parts of all ranks, one after another. Any other rank's holds only its own part.
  std::vector<size_t> offsets(bytes.size());
  if (rank_ == 0) std::exclusive_scan(bytes.begin(), bytes.end(), offsets.begin(), size_t{0});
  std::byte* const buffer = reserve(rank_ == 0 ? offsets.back() + bytes.back() : bytes[rank_]);
  for (Message& message : messages_) {
    const bool enters_or_leaves_rank = (message.from == rank_) != (message.to == rank_);
    if (!enters_or_leaves_rank) continue;
    message.packed = buffer + offsets[peer(message)];
    offsets[peer(message)] += message.bytes();
  }
  pack();
  if (largest_part > 0) (transport_.*collective)(buffer, bytes);
  unpack();
}

void MessageBatch::broadcast() {
  // The transport's broadcast reaches every rank. If some rank is not a receiver, send point to point instead.
  if (messages_.empty() || messages_.size() + 1 < connected_ranks(transport_.processes()).size()) return exchange();
  // All messages have the same content, so each rank needs to handle only one.
  Message message = rank_ == 0 ? messages_.front() : *std::ranges::find(messages_, rank_, &Message::to);
  if (message.is_compressed()) message.packed = reserve(message.bytes());
  messages_ = {message};
  pack();
  void* const uncompressed = rank_ == 0 ? const_cast<void*>(message.source) : message.target;
  transport_.broadcast(message.packed ? message.packed : uncompressed, message.bytes());
  unpack();
}

void MessageBatch::exchange() {
  // Compressed messages pass through storage_. The others travel directly from their source to their target.
  const auto needs_packing = [&](const Message& message) {
    return message.is_compressed() && (message.from == rank_ || message.to == rank_);
  };
  size_t total = 0;
  for (const Message& message : messages_) total += needs_packing(message) ? message.bytes() : 0;
  std::byte* next = reserve(total);
  std::vector<P2POp> ops;
  for (Message& message : messages_) {
    if (message.from == message.to || message.bytes() == 0) continue;
    if (needs_packing(message)) {
      message.packed = next;
      next += message.bytes();
    }
    const void* const source = message.packed ? message.packed : message.source;
    void* const target = message.packed ? message.packed : message.target;
    ops.push_back({message.from, source, message.to, target, message.bytes()});
  }
  pack();
  if (!ops.empty()) transport_.batch_send_recv(ops);
  unpack();
}

std::byte* MessageBatch::reserve(size_t bytes) {
  if (const auto size = static_cast<int64_t>(bytes); storage_.size() < size)
    storage_ = Buffer<std::byte>(transport_.device(), size);
  return storage_.data();
}

std::vector<MessageBatch::Message> MessageBatch::coalesced(bool outgoing) const {
  // Returns whether `second` begins where the `bytes` bytes at `first` end, or both are null.
  const auto is_adjacent = [](const void* first, const void* second, size_t bytes) {
    return first ? static_cast<const std::byte*>(first) + bytes == second : !second;
  };
  // Returns whether `b` has the format of `a`, and directly follows `a` in every buffer that this rank accesses.
  const auto can_merge = [&](const Message& a, const Message& b) {
    if (a.cols != b.cols || a.compression.kind != b.compression.kind) return false;
    const size_t unpacked_bytes = static_cast<size_t>(a.rows * a.cols) * sizeof(float);
    if (outgoing && !is_adjacent(a.source, b.source, unpacked_bytes)) return false;
    if (a.to == rank_ && !is_adjacent(a.target, b.target, unpacked_bytes)) return false;
    return is_adjacent(a.packed, b.packed, a.bytes());
  };
  std::vector<Message> merged;
  for (const Message& message : messages_) {
    if ((outgoing ? message.from : message.to) != rank_) continue;
    const bool is_local_copy = outgoing && message.from == message.to && message.source != message.target;
    if (!message.packed && !is_local_copy) continue;  // nothing to pack, unpack or copy
    if (!merged.empty() && can_merge(merged.back(), message))
      merged.back().rows += message.rows;
    else
      merged.push_back(message);
  }
  return merged;
}

void MessageBatch::pack() {
  for (const Message& message : coalesced(/*outgoing=*/true))
    message.compression.pack(*transport_.device(), static_cast<const float*>(message.source), message.rows,
                             message.cols, message.packed ? message.packed : static_cast<std::byte*>(message.target));
}

void MessageBatch::unpack() {
  for (const Message& message : coalesced(/*outgoing=*/false))
    message.compression.unpack(*transport_.device(), message.packed, message.rows, message.cols,
                               static_cast<float*>(message.target));
  messages_.clear();
}

}  // namespace agon
