// libFuzzer target: any frames, silences and reconnections of two sites in a run with rank 0 and an honest site. The
// honest site must never be removed, and neither it nor rank 0 may get a frame that violates the protocol.

#include "engine/comm/grpc/coordinator.h"
#include "kernels/runtime/log.h"
#include "tests/fuzz/frames.h"

namespace agon {
namespace {

/// Delivers frames to an honest client, or drops them if there is none.
struct TestSink final : Sink<ServerFrame> {
  void send(ServerFrame frame) override {
    if (frame.has_query() || frame.has_decision()) is_deciding = frame.has_query();
    if (frame.has_progress()) slowest = frame.progress();
    if (client) client->on_frame(std::move(frame));
  }
  void close(const Error& reason) override {
    if (client) throw reason;  // ends the fuzzer
  }
  Client* client = nullptr;
  bool is_deciding = false;
  int64_t slowest = 0;
};

Coordinator::PeerPtr make_peer(Client* client = nullptr) {
  const auto sink = std::make_shared<TestSink>();
  sink->client = client;
  return std::make_shared<Coordinator::Peer>(Coordinator::Peer{sink});
}

ClientFrame join_frame(const char* name, bool participates = true) {
  ClientFrame frame;
  frame.mutable_join()->set_version(wire::VERSION_CURRENT);
  frame.mutable_join()->set_name(name);
  frame.mutable_join()->set_participates(participates);
  return frame;
}

ClientFrame next_frame(FrameSource& source) {
  ClientFrame frame;
  switch (source.pick(9)) {
    case 0:
      return join_frame(source.PickValueInArray({"a", "b", "c", "d", "\x1b"}), source.ConsumeBool());
    case 1:
      frame.set_progress(source.number<int64_t>());
      break;
    case 2:
      frame.set_iteration(source.number<int64_t>());
      break;
    case 3:
      frame.set_request(source.number());
      break;
    case 4:
      frame.set_ready(source.number());
      break;
    case 5:
      frame.set_abort(source.number());
      break;
    default:
      source.fill(frame);
  }
  return frame;
}

void run(FrameSource source) {
  Time::time_point now;
  RecordingClient clients[] = {RecordingClient(/*is_root=*/true), RecordingClient(/*is_root=*/false)};
  Coordinator::PeerPtr peers[] = {make_peer(&clients[0]), make_peer(&clients[1]), make_peer(), make_peer()};  // by rank
  const char* const names[] = {"", "a", "b", "c"};
  Coordinator coordinator({.address = {.stall_timeout = 0.5, .rejoin_delay = source.pick(2) * 0.1},
                           .sites = 3,
                           .on_join = [](const JoinRequest&) { return std::string(); },
                           .on_abort = [](int) { std::abort(); },
                           .clock = [&] { return now; }},
                          peers[0]);
  coordinator.enable_fault_tolerance(Seconds(1));
  for (const int rank : {1, 2, 3}) {
    coordinator.on_connect(peers[rank], "");
    coordinator.on_frame(peers[rank], join_frame(names[rank]));
    coordinator.review_request();
  }
  for (Client& client : clients) client.sync_control(0, 0);
  for (int64_t iteration = 0; source.remaining_bytes() > 0;) {
    coordinator.review_request();  // This may start a query, which the honest ranks must answer before time passes.
    for (const int rank : {0, 1}) {
      for (auto& sent = clients[rank].sent; !sent.empty(); sent.pop_front())
        coordinator.on_frame(peers[rank], sent.front());
    }
    for (Client& client : clients) try {
        client.check_failures(/*wait=*/false);  // throws Evicted after a violation
      } catch (const ProcessFailure&) {
        client.reconfigure();
      }
    if (clients[0].reconfigurations() != clients[1].reconfigurations()) std::abort();
    const int hostile = 2 + source.pick(2), generation = clients[0].reconfigurations();
    const auto send_honestly = [&](const ClientFrame& frame) {
      for (const int rank : {0, 1}) coordinator.on_frame(peers[rank], frame);
    };
    switch (source.pick(16)) {
      case 0:
      case 1:
        for (const auto& peer : peers)
          if (peer->rank < 2 || source.ConsumeBool())
            coordinator.on_frame(peer, make_frame(&ClientFrame::set_heartbeat, true));
        now += 3 * kHeartbeatInterval;
        coordinator.tick();
        break;
      case 2:
        if (source.ConsumeBool()) coordinator.on_close(peers[hostile]);
        coordinator.on_connect(peers[hostile] = make_peer(), "");
        if (source.ConsumeBool()) coordinator.on_frame(peers[hostile], join_frame(names[hostile]));
        break;
      case 3:
        coordinator.expect({{{hostile, source.pick(4), static_cast<size_t>(source.pick(3))}}}, generation);
        break;
      case 4:
        if (const auto& sink = static_cast<TestSink&>(*peers[0]->sink);
            sink.is_deciding || iteration >= sink.slowest + Communicator::kMaxLead)
          break;  // the clients would block
        ++iteration;
        if (clients[0].sync_control(iteration, 0) != clients[1].sync_control(iteration, 0) ||
            clients[0].rejoined_ranks() != clients[1].rejoined_ranks())
          std::abort();
        break;
      case 5:
        coordinator.on_frame(peers[0], make_frame(&ClientFrame::set_request, 1));
        break;
      case 6:
        coordinator.confirm_rejoined(clients[0].rejoined_ranks(), generation);
        break;
      case 7:
        send_honestly(make_frame(&ClientFrame::set_ready, generation));
        break;
      case 8:
        coordinator.finish();
        break;
      default:
        coordinator.on_frame(peers[hostile], next_frame(source));
    }
  }
  coordinator.stop();
}

}  // namespace
}  // namespace agon

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  agon::raise_log_level(agon::LogLevel::kOff);
  agon::run({data, size});
  return 0;
}
