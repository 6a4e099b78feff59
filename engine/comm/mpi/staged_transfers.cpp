#include "engine/comm/mpi/staged_transfers.h"

#include <algorithm>
#include <cstring>
#include <utility>

namespace agon {
namespace {

// Both ranks must cut a message in the same places.
constexpr size_t kPieceBytes = size_t{128} << 10;
constexpr size_t kRingBytes = 4 * kPieceBytes;
constexpr size_t kMinFetchedBytes = size_t{16} << 10;
constexpr size_t kMaxKeptBytes = size_t{1} << 28;  // of the shared copies, between exchanges

}  // namespace

void StagedTransfers::connect(MPI_Comm comm) {
  comm_ = comm;
  MPI_Comm_dup(comm, &receipts_);
  neighbors_.connect(comm);
}

bool StagedTransfers::is_fetched(size_t bytes, int rank, bool sends) const {
  return bytes >= kMinFetchedBytes && (sends ? neighbors_.is_read_by(rank) : neighbors_.can_read(rank));
}

void StagedTransfers::begin(std::span<const Communicator::Outgoing> out, std::span<const Communicator::Incoming> in,
                            int tag) {
  tag_ = tag;
  for (auto& [key, stream] : streams_) stream.taken = stream.freed = 0;

  shared_.clear();
  for (const auto& message : out)
    if (!is_fetched(message.bytes, message.to, /*sends=*/true)) ++shared_[{message.data, message.bytes}].receivers;
  std::erase_if(shared_, [](const auto& entry) { return entry.second.receivers == 1; });
  size_t bytes = 0;
  for (const auto& [source, copy] : shared_) bytes += source.second;
  if (bytes > shared_capacity_ || shared_capacity_ > std::max(bytes, kMaxKeptBytes)) {
    shared_memory_ = std::make_unique_for_overwrite<char[]>(bytes);
    shared_capacity_ = bytes;
  }
  for (char* next = shared_memory_.get(); auto& [source, copy] : shared_) {
    copy.data = next;
    next += source.second;
  }

  for (const auto& message : in)
    if (message.bytes > 0)
      streams_[{false, message.from}].waiting.push_back({static_cast<char*>(message.data), message.bytes});
  for (const auto& message : out) {
    const auto copy = shared_.find({message.data, message.bytes});
    if (message.bytes > 0)
      streams_[{true, message.to}].waiting.push_back({const_cast<char*>(static_cast<const char*>(message.data)),
                                                      message.bytes, copy == shared_.end() ? nullptr : &copy->second});
  }
}

char* StagedTransfers::take(Stream& stream, size_t bytes) {
  if (!stream.ring) stream.ring = std::make_unique_for_overwrite<char[]>(kRingBytes);
  constexpr size_t kLine = 64;
  bytes = (bytes + kLine - 1) / kLine * kLine;
  // A piece does not wrap around the end of the ring.
  const size_t to_end = kRingBytes - stream.taken % kRingBytes;
  const size_t begin = stream.taken + (bytes > to_end ? to_end : 0);
  if (begin + bytes > stream.freed + kRingBytes) return nullptr;
  stream.taken = begin + bytes;
  return stream.ring.get() + begin % kRingBytes;
}

int StagedTransfers::start_pieces(Stream& stream, int rank, bool sends) {
  while (!stream.waiting.empty()) {
    const Message& message = stream.waiting.front();
    const size_t begin = stream.started;
    const bool is_whole = is_fetched(message.bytes, rank, sends);
    const size_t bytes = is_whole ? message.bytes : std::min(kPieceBytes, message.bytes - begin);
    Message::SharedCopy* const shared = is_whole ? nullptr : message.shared;
    const NeighborMemory::Offer offer = neighbors_.offer(message.data);
    char* const staged = shared ? shared->data + begin : take(stream, is_whole ? sizeof(offer) : bytes);
    if (!staged) break;
    if (sends && is_whole) {
      std::memcpy(staged, &offer, sizeof(offer));
    } else if (sends && (!shared || shared->filled == begin)) {
      std::memcpy(staged, message.data + begin, bytes);
      if (shared) shared->filled += bytes;
    }
    stream.pieces.push_back({message.data + begin, staged, bytes, stream.taken, is_whole});
    stream.started += bytes;
    if (stream.started == message.bytes) {
      stream.waiting.pop_front();
      stream.started = 0;
    }
    if (const int code = post(stream, rank, sends); code != MPI_SUCCESS) return code;
  }
  return MPI_SUCCESS;
}

int StagedTransfers::post(Stream& stream, int rank, bool sends) {
  const Piece& piece = stream.pieces.back();
  MPI_Request* const request = &stream.requests.emplace_back(MPI_REQUEST_NULL);
  const int count = static_cast<int>(piece.is_fetched ? sizeof(NeighborMemory::Offer) : piece.bytes);
  if (!sends) return MPI_Irecv(piece.staged, count, MPI_BYTE, rank, tag_, comm_, request);
  if (!piece.is_fetched) return MPI_Isend(piece.staged, count, MPI_BYTE, rank, tag_, comm_, request);
  const int code =
      MPI_Isend(piece.staged, count, MPI_BYTE, rank, tag_, comm_, &notices_.emplace_back(MPI_REQUEST_NULL));
  return code != MPI_SUCCESS ? code : MPI_Irecv(nullptr, 0, MPI_BYTE, rank, tag_, receipts_, request);
}

int StagedTransfers::complete_pieces(Stream& stream, int rank, bool sends) {
  while (!stream.pieces.empty()) {
    int done = 0;
    if (const int code = MPI_Test(&stream.requests.front(), &done, MPI_STATUS_IGNORE); code != MPI_SUCCESS) return code;
    if (!done) break;
    const Piece& piece = stream.pieces.front();
    if (!sends && piece.is_fetched) {
      NeighborMemory::Offer offer{};
      std::memcpy(&offer, piece.staged, sizeof(offer));
      if (!neighbors_.fetch(rank, offer, piece.own, piece.bytes)) return MPI_ERR_OTHER;
      const int code = MPI_Isend(nullptr, 0, MPI_BYTE, rank, tag_, receipts_, &notices_.emplace_back(MPI_REQUEST_NULL));
      if (code != MPI_SUCCESS) return code;
    } else if (!sends) {
      std::memcpy(piece.own, piece.staged, piece.bytes);
    }
    stream.freed = piece.ring_end;
    stream.pieces.pop_front();
    stream.requests.pop_front();
    ++progress_;
  }
  return MPI_SUCCESS;
}

int StagedTransfers::advance() {
  for (auto& [key, stream] : streams_)
    if (const int code = start_pieces(stream, key.second, key.first); code != MPI_SUCCESS) return code;
  for (auto& [key, stream] : streams_)
    if (const int code = complete_pieces(stream, key.second, key.first); code != MPI_SUCCESS) return code;
  if (notices_.empty()) return MPI_SUCCESS;
  int done = 0;
  const int code = MPI_Testall(static_cast<int>(notices_.size()), notices_.data(), &done, MPI_STATUSES_IGNORE);
  if (done) notices_.clear();
  return code;
}

bool StagedTransfers::is_done() const {
  return notices_.empty() && std::ranges::all_of(streams_, [](const auto& entry) {
           return entry.second.waiting.empty() && entry.second.pieces.empty();
         });
}

void StagedTransfers::abandon() {
  neighbors_.withdraw_offers();
  for (auto& [key, stream] : streams_) {
    for (size_t i = 0; i < stream.requests.size(); ++i) {
      MPI_Request& request = stream.requests[i];
      if (request == MPI_REQUEST_NULL) continue;
      if (const bool receives = !key.first || stream.pieces[i].is_fetched; receives) MPI_Cancel(&request);
      MPI_Request_free(&request);
    }
    if (!stream.requests.empty()) abandoned_.push_back(std::move(stream.ring));
  }
  for (MPI_Request& request : std::exchange(notices_, {}))
    if (request != MPI_REQUEST_NULL) MPI_Request_free(&request);
  streams_.clear();
  abandoned_.push_back(std::move(shared_memory_));
  shared_capacity_ = 0;
}

}  // namespace agon
