#include "engine/distributed/message_batch.h"

#include <algorithm>
#include <numeric>
#include <utility>

namespace agon {

void MessageBatch::run_rooted(void (Transport::*collective)(std::byte*, std::span<const size_t>)) {
  const auto peer = [](const Message& message) { return std::max(message.from, message.to); };
  std::vector<size_t> bytes(transport_.processes().size());
  for (const Message& message : messages_) bytes[peer(message)] += message.bytes();
  // Rank 0's own part is not used. It is as large as the others, because ncclScatter and ncclGather need equal parts.
  bytes[0] = 0;
  bytes[0] = std::ranges::max(bytes);
  std::vector<size_t> offsets(bytes.size());
  if (rank_ == 0) std::exclusive_scan(bytes.begin(), bytes.end(), offsets.begin(), size_t{0});
  std::byte* const buffer = reserve(rank_ == 0 ? offsets.back() + bytes.back() : bytes[rank_]);
  for (Message& message : messages_) {
    if ((message.from == rank_) == (message.to == rank_)) continue;
    message.packed = buffer + offsets[peer(message)];
    offsets[peer(message)] += message.bytes();
  }
  pack();
  if (bytes[0] > 0) (transport_.*collective)(buffer, bytes);
  unpack();
}

void MessageBatch::broadcast() {
  if (messages_.empty() || messages_.size() + 1 < connected_ranks(transport_.processes()).size()) return exchange();
  Message own = rank_ == 0 ? messages_.front() : *std::ranges::find(messages_, rank_, &Message::to);
  if (own.is_compressed()) own.packed = reserve(own.bytes());
  messages_ = {own};
  pack();
  transport_.broadcast(own.packed ? own.packed : rank_ == 0 ? const_cast<void*>(own.source) : own.target, own.bytes());
  unpack();
}

void MessageBatch::exchange() {
  const auto needs_packing = [&](const Message& message) {
    return message.is_compressed() && (message.from == rank_ || message.to == rank_);
  };
  size_t total = 0;
  for (const Message& message : messages_) total += needs_packing(message) ? message.bytes() : 0;
  std::byte* next = reserve(total);
  std::vector<P2POp> ops;
  for (Message& message : messages_) {
    if (message.from == message.to || message.bytes() == 0) continue;
    if (needs_packing(message)) message.packed = std::exchange(next, next + message.bytes());
    ops.push_back({message.from, message.packed ? message.packed : message.source, message.to,
                   message.packed ? message.packed : message.target, message.bytes()});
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
  const auto continues = [&](const Message& a, const Message& b) {
    const auto follows = [&](const void* first, const void* second, size_t bytes) {
      return first ? static_cast<const std::byte*>(first) + bytes == second : !second;
    };
    const size_t unpacked = static_cast<size_t>(a.rows * a.cols) * sizeof(float);
    return a.cols == b.cols && a.compression.kind == b.compression.kind && follows(a.packed, b.packed, a.bytes()) &&
           (!outgoing || follows(a.source, b.source, unpacked)) &&
           (a.to != rank_ || follows(a.target, b.target, unpacked));
  };
  std::vector<Message> list;
  for (const Message& message : messages_) {
    const bool is_local_copy = outgoing && message.from == message.to && message.source != message.target;
    if ((outgoing ? message.from : message.to) != rank_ || !(message.packed || is_local_copy)) continue;
    if (!list.empty() && continues(list.back(), message))
      list.back().rows += message.rows;
    else
      list.push_back(message);
  }
  return list;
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
