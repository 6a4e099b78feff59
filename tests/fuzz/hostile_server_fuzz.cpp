// libFuzzer target: any frames from the server to a site. The site must keep a valid rank other than 0, and each of its
// calls must return or throw Error.
#include "tests/fuzz/frames.h"

namespace agon {
namespace {

ServerFrame next_frame(FrameSource& source) {
  ServerFrame frame;
  switch (source.pick(13)) {
    case 0:
      frame.set_accept("{}");
      break;
    case 1:
      frame.mutable_start()->set_rank(source.number());
      frame.mutable_start()->set_size(source.number());
      frame.mutable_start()->set_generation(source.number());
      frame.mutable_start()->set_iteration(source.number<int64_t>());
      source.fill(*frame.mutable_start()->mutable_absent());
      break;
    case 2:
      frame.mutable_decision()->set_iteration(source.number<int64_t>());
      frame.mutable_decision()->set_request(source.number());
      source.fill(*frame.mutable_decision()->mutable_rejoined());
      break;
    case 3:
      source.fill(*frame.mutable_failure()->mutable_absent());
      break;
    case 4:
      frame.set_progress(source.number<int64_t>());
      break;
    case 5:
      frame.set_query(true);
      break;
    case 6:
      frame.set_all_ready(true);
      break;
    case 7:
      frame.set_done(true);
      break;
    case 8:
      frame.set_abort(source.number());
      break;
    case 9:
      frame.set_backoff(source.number());
      break;
    default:
      source.fill(frame);
  }
  return frame;
}

void run(FrameSource source) {
  RecordingClient site(/*is_root=*/false);
  for (int count = source.pick(64); count > 0; --count) {
    site.on_frame(next_frame(source));
    if (source.pick(4) == 3) site.reconfigure();
  }
  site.on_close({ErrorCode::kRun, "closed"}, source.ConsumeBool());  // from here on, no call may block
  if (site.size() == 0) return;
  if (site.rank() <= 0 || site.rank() >= site.size() || !site.is_connected(0)) std::abort();
  while (source.remaining_bytes() > 0) try {
      std::vector<char> buffer(source.pick(3));
      const int peer = source.pick(site.size());
      switch (source.pick(5)) {
        case 0:
          site.exchange({{{peer, buffer.data(), buffer.size()}}}, {});
          break;
        case 1:
          site.exchange({}, {{{peer, buffer.data(), buffer.size()}}});
          break;
        case 2:
          site.sync_control(std::max<int64_t>(0, site.wait_for_start()), 0);
          break;
        case 3:
          site.final_barrier();
          break;
        default:
          site.wait_for_root();
      }
    } catch (const Error&) {
    }
}

}  // namespace
}  // namespace agon

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  agon::run({data, size});
  return 0;
}
