#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <vector>

#include "engine/comm/transport.h"
#include "engine/distributed/compression.h"

namespace agon {

/// Collects messages between ranks, packs them on the device and sends them in one collective. Every rank must add the
/// same messages in the same order; pointers that belong to other ranks are ignored. The received floats are bitwise
/// identical to the result of Compression::round_trip(). Copies within a rank are not compressed.
///
/// scatter(), gather(), broadcast() and exchange() empty the batch, and throw what the Transport throws.
class MessageBatch {
 public:
  /// Creates an empty batch. `storage` holds the packed messages and grows as needed; reuse it, so that the device sees
  /// the same addresses in every iteration.
  MessageBatch(Transport& transport, Buffer<std::byte>& storage, const Compression& compression)
      : transport_(transport), rank_(transport.processes().rank()), storage_(storage), compression_(compression) {}

  /// Adds a compressed copy of `source` [rows, cols] on rank `from` to `target` on rank `to`. Each row is one sample.
  void add(int from, const float* source, int to, float* target, int64_t rows, int64_t cols) {
    messages_.push_back({from, source, to, target, rows, cols, from == to ? Compression{} : compression_});
  }
  /// Adds a copy of integers [rows, cols], which are never compressed.
  void add(int from, const int32_t* source, int to, int32_t* target, int64_t rows, int64_t cols) {
    messages_.push_back({from, source, to, target, 1, rows * cols});
  }

  /// Sends messages that all come from rank 0, as one buffer per rank.
  void scatter() { run_rooted(&Transport::scatter); }
  /// Sends messages that all go to rank 0, as one buffer per rank.
  void gather() { run_rooted(&Transport::gather); }
  /// Sends messages that have the same source on rank 0, at most one to each other rank.
  void broadcast();
  /// Sends messages between any ranks, as grouped sends and receives.
  void exchange();

 private:
  struct Message {
    int from;
    const void* source;
    int to;
    void* target;
    int64_t rows;
    int64_t cols;  ///< 4-byte values per row
    Compression compression = {};
    std::byte* packed = nullptr;  ///< its place in storage_; null if it travels without packing

    size_t bytes() const { return static_cast<size_t>(compression.bytes(rows, cols)); }
    bool is_compressed() const { return compression.kind != Compression::Kind::kNone; }
  };

  /// Packs the messages into one part per rank, runs `collective` (a scatter from or a gather to rank 0), and unpacks.
  void run_rooted(void (Transport::*collective)(std::byte*, std::span<const size_t>));
  /// Returns the start of storage_, which has at least `bytes` bytes.
  std::byte* reserve(size_t bytes);
  /// Returns the messages that this rank must pack (if `outgoing`) or unpack. Messages that are adjacent in memory are
  /// merged, so that one device operation handles them.
  std::vector<Message> coalesced(bool outgoing) const;
  /// Queues the packing of outgoing messages, and the copies within this rank.
  void pack();
  /// Queues the unpacking of incoming messages, and empties the batch.
  void unpack();

  Transport& transport_;
  const int rank_;
  Buffer<std::byte>& storage_;
  const Compression compression_;
  std::vector<Message> messages_;
};

}  // namespace agon
