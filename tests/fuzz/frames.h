#pragma once

// Turns a fuzzer's bytes into frames of protocol.proto that are mostly plausible, so that they get past the first
// check.
#include <fuzzer/FuzzedDataProvider.h>

#include <deque>

#include "engine/comm/grpc/client.h"

namespace agon {

class FrameSource : public FuzzedDataProvider {
 public:
  using FuzzedDataProvider::FuzzedDataProvider;

  /// Returns a number from 0 to `count` - 1.
  int pick(int count) { return ConsumeIntegralInRange(0, count - 1); }
  /// Returns a small number, and now and then an extreme one.
  template <class Number = int32_t>
  Number number() {
    constexpr Number kMin = std::numeric_limits<Number>::min(), kMax = std::numeric_limits<Number>::max();
    return pick(8) < 7 ? pick(4) : PickValueInArray<Number>({-1, 50, 256, kMaxRanks, kMax / 2, kMax, kMin});
  }
  void fill(google::protobuf::RepeatedField<int32_t>& ranks) {
    for (int count = pick(3); count > 0; --count) ranks.Add(number());
  }
  /// Makes `frame` a Data or Credit frame, or parses it from raw bytes.
  void fill(auto& frame) {
    const auto route = [&](auto& message) {
      message.set_peer(number());
      message.set_generation(number());
    };
    if (const int kind = pick(8); kind == 7) {
      if (!frame.ParseFromString(ConsumeRandomLengthString())) frame.Clear();
    } else if (kind == 6) {
      route(*frame.mutable_credit());
    } else {
      route(*frame.mutable_data());
      for (int count = pick(3); count < 2; ++count) frame.mutable_data()->add_chunks()->resize(pick(3));
    }
  }
};

/// Collects the frames that it would send.
struct RecordingClient final : Client {
  explicit RecordingClient(bool is_root) : Client(is_root, /*has_sites=*/true) {}
  void send_frame(ClientFrame frame) override { sent.push_back(std::move(frame)); }
  std::deque<ClientFrame> sent;
};

}  // namespace agon
