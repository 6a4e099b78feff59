#pragma once

#include <grpcpp/impl/call_op_set.h>
#include <grpcpp/support/proto_buffer_reader.h>

#include <array>
#include <deque>
#include <mutex>

#include "engine/comm/grpc/protocol.h"

namespace agon {

/// Returns the name of a frame's kind in protocol.proto, which the lite runtime cannot look up.
inline const char* kind_name(const ClientFrame& frame) {
  return std::array{"malformed", "join",    "heartbeat", "data",  "credit",
                    "progress",  "request", "iteration", "ready", "abort"}
      .at(frame.kind_case());
}
inline const char* kind_name(const ServerFrame& frame) {
  return std::array{"malformed", "accept",    "heartbeat", "data",  "credit",  "progress", "query",
                    "decision",  "all_ready", "abort",     "start", "failure", "done",     "backoff"}
      .at(frame.kind_case());
}

/// Implements one end of the stream on top of a gRPC client or server reactor. Receives `In` and sends `Out` frames.
template <class Reactor, class In, class Out>
class Stream : public Reactor, public Sink<Out> {
 public:
  void send(Out frame) override {
    const grpc::Slice bytes(frame.ByteSizeLong());
    (void)frame.SerializeWithCachedSizesToArray(const_cast<uint8_t*>(bytes.begin()));
    const std::lock_guard lock(mutex_);
    if (closed_ || writes_ended_) return;
    sent_[kind_name(frame)] += bytes.size();
    backlog_ += bytes.size() + kChunkOverhead;
    // Control frames overtake data, except for the server's Abort: the data before it may say why the run failed.
    const bool is_server_abort = std::is_same_v<Out, ServerFrame> && frame.has_abort();
    std::deque<grpc::Slice>& queue = frame.has_data() || is_server_abort ? data_ : control_;
    queue.push_back(bytes);
    if (writing_ == 0) write();
  }
  void drop_data() override {
    const std::lock_guard lock(mutex_);
    for (const grpc::Slice& bytes : std::exchange(data_, {})) backlog_ -= bytes.size() + kChunkOverhead;
  }
  int64_t backlog() override {
    const std::lock_guard lock(mutex_);
    return closed_ || writes_ended_ ? 0 : backlog_;
  }
  nlohmann::json traffic() override {
    const std::lock_guard lock(mutex_);
    return {{"sent", sent_}, {"received", received_}};
  }

 protected:
  /// Handles an incoming frame, which has no kind if it was malformed. Calls never overlap.
  virtual void on_frame(In frame) = 0;
  /// Handles the end of the incoming frames.
  virtual void on_end() = 0;

  /// Starts reading the next frame.
  void read() {
    const std::lock_guard lock(mutex_);
    if (!closed_) this->StartRead(&read_);
  }
  /// Stops accepting frames and runs `last`, unless writing has already ended.
  void end_writing(const auto& last) {
    const std::lock_guard lock(mutex_);
    if (!closed_ && !std::exchange(writes_ended_, true)) last();
  }
  /// Runs `last`, on the first call only. No read or write starts afterwards.
  void close_once(const auto& last) {
    const std::lock_guard lock(mutex_);
    if (!std::exchange(closed_, true)) last();
  }

 private:
  void OnReadDone(bool ok) override {
    if (!ok) return on_end();
    In frame;
    if (grpc::ProtoBufferReader reader(&read_); !frame.ParseFromZeroCopyStream(&reader)) frame.Clear();
    {
      const std::lock_guard lock(mutex_);
      received_[kind_name(frame)] += read_.Length();
    }
    read_.Clear();
    on_frame(std::move(frame));
    read();
  }
  void OnWriteDone(bool ok) override {
    const std::lock_guard lock(mutex_);
    backlog_ -= std::exchange(writing_, 0);
    written_.Clear();
    if (!ok) writes_ended_ = true;
    if (!closed_ && !writes_ended_) write();
  }
  /// Starts writing the next queued frame. Control frames go before Data frames.
  void write() {
    const bool data = control_.empty();
    std::deque<grpc::Slice>& queue = data ? data_ : control_;
    if (queue.empty()) return;
    writing_ = queue.front().size() + kChunkOverhead;
    grpc::ByteBuffer(&queue.front(), 1).Swap(&written_);
    queue.pop_front();
    // A Data frame completes as soon as gRPC can accept more, any other when the kernel has it.
    this->StartWrite(&written_, data ? grpc::WriteOptions() : grpc::WriteOptions().set_write_through());
  }

  std::recursive_mutex mutex_;  // recursive, because gRPC may run callbacks inline
  std::deque<grpc::Slice> control_;
  std::deque<grpc::Slice> data_;
  grpc::ByteBuffer read_;
  grpc::ByteBuffer written_;
  std::map<std::string, int64_t> sent_;
  std::map<std::string, int64_t> received_;
  int64_t backlog_ = 0;
  int64_t writing_ = 0;  // the part of backlog_ that is in written_; 0 if no write is in progress
  bool writes_ended_ = false;
  bool closed_ = false;
};

}  // namespace agon
