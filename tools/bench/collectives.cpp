// agon-bench collectives: times the transport between ranks. The ranks are threads, each with its own device.
#include <fmt/format.h>

#include <algorithm>
#include <chrono>

#include "engine/comm/threads.h"
#include "engine/comm/transport.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

/// Queues one collective. `parts` [ranks] are the equal sizes of the messages, and `buffer` holds one for each rank.
using Collective = void (*)(Transport& transport, std::byte* buffer, std::span<const size_t> parts);

/// Passes a message around a ring, as a swap of discriminators does.
void ring_exchange(Transport& transport, std::byte* buffer, std::span<const size_t> parts) {
  const int ranks = transport.processes().size();
  std::vector<P2POp> ops;
  for (int rank = 0; rank < ranks; ++rank)
    ops.push_back({rank, buffer, (rank + 1) % ranks, buffer + parts[0], parts[0]});
  transport.batch_send_recv(ops);
}

const std::pair<const char*, Collective> kCollectives[] = {
    {"scatter", [](Transport& t, std::byte* buffer, std::span<const size_t> parts) { t.scatter(buffer, parts); }},
    {"gather", [](Transport& t, std::byte* buffer, std::span<const size_t> parts) { t.gather(buffer, parts); }},
    {"exchange", ring_exchange},
    {"broadcast",
     [](Transport& t, std::byte* buffer, std::span<const size_t> parts) { t.broadcast(buffer, parts[0]); }},
    {"all_reduce", [](Transport& t, std::byte* buffer, std::span<const size_t> parts) {
       t.all_reduce(reinterpret_cast<float*>(buffer), static_cast<int64_t>(parts[0] / sizeof(float)));
     }}};

/// Returns the mean seconds of one collective, until the last rank has completed it.
double time_collective(const std::string& kind, const std::string& transport_kind, int ranks, Collective collective,
                       size_t bytes) {
  using Clock = std::chrono::steady_clock;
  const size_t repeats = std::clamp<size_t>((size_t{256} << 20) / bytes, 5, 50);
  const std::vector<size_t> parts(ranks, bytes);
  double seconds = 0;
  run_as_processes(ranks, [&](std::shared_ptr<Communicator> processes) {
    const auto device = open_device(kind == "cpu" ? kind : fmt::format("{}:{}", kind, processes->rank()), 1);
    const Buffer<std::byte> buffer(device, ranks * static_cast<int64_t>(bytes));
    const auto transport = open_transport(transport_kind, device, processes);
    const auto run = [&](size_t count) {
      for (size_t i = 0; i < count; ++i) collective(*transport, buffer.data(), parts);
      device->synchronize();
      transport->check_failures();
      processes->barrier();
    };
    run(2);  // NCCL connects on first use
    const auto start = Clock::now();
    run(repeats);
    if (processes->rank() == 0) seconds = std::chrono::duration<double>(Clock::now() - start).count();
  });
  return seconds / static_cast<double>(repeats);
}

}  // namespace

void add_collective_rows(const std::string& device, std::vector<int> ranks) {
  const auto gpus = std::ranges::count_if(list_devices(), &DeviceInfo::usable) - 1;
  const std::string kind = device != "auto" ? device : gpus >= 2 ? "cuda" : "cpu";
  if (ranks.empty())
    for (int count = 2; count <= std::max<int64_t>(2, gpus); count *= 2) ranks.push_back(count);
  // An unusable device is one error, not one in every row.
  open_device(kind == "cpu" ? kind : fmt::format("{}:{}", kind, std::ranges::max(ranks) - 1), 1);
  for (const std::string transport : {"nccl", "host"})
    for (const auto& [name, collective] : kCollectives) {
      if (transport == "nccl" ? kind == "cpu" : name == std::string("all_reduce")) continue;
      for (const int count : ranks)
        for (const size_t kibibytes : {4, 256, 16384})
          benchmark::RegisterBenchmark(
              fmt::format("{}/{}KiB/ranks{}/{}/{}", name, kibibytes, count, transport, kind).c_str(),
              [=, collective = collective](benchmark::State& state) {
                try {
                  const double seconds = time_collective(kind, transport, count, collective, kibibytes << 10);
                  while (state.KeepRunning()) state.SetIterationTime(seconds);
                  state.counters["GB/s"] = 1e-9 * static_cast<double>(kibibytes << 10) / seconds;
                } catch (const Error& error) {
                  state.SkipWithError(error.what());
                }
              })
              ->Iterations(1)
              ->UseManualTime()
              ->Unit(benchmark::kMicrosecond);
    }
}

}  // namespace agon::bench
