#pragma once

// Transfers that can be abandoned when a rank fails. MPI cannot cancel a transfer that has begun, so it must never see
// the caller's memory, which may be reused or freed after the failure.

#include <mpi.h>

#include <deque>
#include <map>
#include <memory>
#include <span>
#include <vector>

#include "engine/comm/communicator.h"
#include "engine/comm/mpi/neighbor_memory.h"

namespace agon {

/// Moves messages in pieces through small buffers of its own. The pieces stay in the cache, and the sender copies one
/// while the receiver reads another. Within a machine, a large message is instead one piece that holds its address: the
/// receiver fetches it from there, and sends a receipt.
class StagedTransfers {
 public:
  /// Prepares for transfers within `comm`. Collective.
  void connect(MPI_Comm comm);
  /// Prepares the messages of one Communicator::exchange(). The earlier ones must be complete or abandoned.
  void begin(std::span<const Communicator::Outgoing> out, std::span<const Communicator::Incoming> in, int tag);
  /// Starts and completes as many pieces as it can without waiting. Returns MPI's first error, or MPI_SUCCESS.
  int advance();
  /// Returns how many pieces have been completed so far.
  size_t progress() const { return progress_; }
  /// Returns true once all messages are complete.
  bool is_done() const;
  /// Gives up all messages. Keeps the buffers alive, because MPI may still access them.
  void abandon();

 private:
  /// Holds one of the caller's messages.
  struct Message {
    char* data;
    size_t bytes;
    /// If it is sent to several ranks: one copy for all, so that the sender's work does not grow with their number.
    struct SharedCopy {
      int receivers = 0;
      char* data = nullptr;
      size_t filled = 0;  ///< bytes
    }* shared = nullptr;
  };
  /// Holds one MPI call in flight.
  struct Piece {
    char* own;     ///< the caller's memory
    char* staged;  ///< what MPI sees
    size_t bytes;
    size_t ring_end;  ///< Stream::taken after it
    bool is_fetched;  ///< `staged` holds a NeighborMemory::Offer for the `bytes`
  };
  /// Holds the messages to or from one rank, whose order MPI preserves.
  struct Stream {
    std::deque<Message> waiting;
    size_t started = 0;  ///< bytes of the first of `waiting`
    std::deque<Piece> pieces;
    std::deque<MPI_Request> requests;  ///< of the pieces
    std::unique_ptr<char[]> ring;      ///< allocated on first use
    size_t taken = 0;                  ///< bytes of the ring that have been handed out in this exchange
    size_t freed = 0;                  ///< those of them that are free again
  };

  /// Returns memory for the next piece of `stream`, or null if its ring is full.
  static char* take(Stream& stream, size_t bytes);
  bool is_fetched(size_t bytes, int rank, bool sends) const;
  int start_pieces(Stream& stream, int rank, bool sends);
  /// Makes the calls of MPI for the last piece of `stream`.
  int post(Stream& stream, int rank, bool sends);
  int complete_pieces(Stream& stream, int rank, bool sends);

  MPI_Comm comm_ = MPI_COMM_NULL;
  MPI_Comm receipts_ = MPI_COMM_NULL;
  NeighborMemory neighbors_;
  std::vector<MPI_Request> notices_;  // the offers and receipts that are being sent
  int tag_ = 0;
  size_t progress_ = 0;
  std::map<std::pair<bool, int>, Stream> streams_;  // by whether it sends, and by rank
  std::map<std::pair<const void*, size_t>, Message::SharedCopy> shared_;
  std::unique_ptr<char[]> shared_memory_;
  size_t shared_capacity_ = 0;
  std::vector<std::unique_ptr<char[]>> abandoned_;  // MPI may use them at any time
};

}  // namespace agon
