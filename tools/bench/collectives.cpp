// agon-bench collectives: checks and times the transport between ranks, with the bandwidths of nccl-tests.
#include <algorithm>

#include "engine/comm/plain_collectives.h"
#include "engine/comm/threads.h"
#include "engine/comm/transport.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

using Collective = PlainCollectives::Kind;

/// Returns element i of a rank's buffer before a collective. Sums of these small integers are exact.
float pattern(int64_t rank, int64_t i) { return static_cast<float>((i + 1009 * rank) % 8191); }

/// Returns the value that element i of a rank's buffer must have after a collective whose messages have `count`
/// elements.
float expected_after(Collective kind, int rank, int ranks, int64_t count, int64_t i) {
  // The buffer has a slot of `count` elements for each rank.
  const int64_t slot = i / count;
  const int64_t offset = i % count;
  const int previous_rank = (rank + ranks - 1) % ranks;
  if (kind == Collective::kGather && rank == 0) return pattern(/*rank=*/slot, offset);
  if (kind == Collective::kExchange && slot == 1) return pattern(previous_rank, offset);
  if (kind == Collective::kScatter && slot == 0) return pattern(0, rank * count + offset);
  if (kind == Collective::kBroadcast && slot == 0) return pattern(0, offset);
  const bool is_summed = kind == Collective::kAllReduce && slot == 0;
  if (!is_summed) return pattern(rank, i);  // unchanged
  float sum = 0;
  for (int other = 0; other < ranks; ++other) sum += pattern(other, i);
  return sum;
}

/// Returns the mean seconds of `repeats` calls of `collective`, until the last rank has finished.
double time_repeats(Transport& transport, const std::function<void()>& collective, int64_t repeats) {
  transport.processes().barrier();
  const double start = now();
  for (int64_t i = 0; i < repeats; ++i) collective();
  transport.device()->synchronize();
  transport.check_failures();
  transport.processes().barrier();
  return (now() - start) / static_cast<double>(repeats);
}

/// Runs `collective` once on a known pattern in `buffer` [ranks, count], and checks the result. Then returns its mean
/// time in seconds.
double check_and_time(Transport& transport, Collective kind, Buffer<float>& buffer, const RowOptions& options,
                      const std::function<void()>& collective) {
  const int ranks = transport.processes().size();
  const int rank = transport.processes().rank();
  const int64_t count = buffer.size() / ranks;
  std::vector<float> host(buffer.size());
  for (int64_t i = 0; i < buffer.size(); ++i) host[i] = pattern(rank, i);
  buffer.set(host);
  time_repeats(transport, collective, 1);
  host = buffer.host();
  for (int64_t i = 0; options.check && i < buffer.size(); ++i)
    if (const float expected = expected_after(kind, rank, ranks, count, i); host[i] != expected)
      fail(ErrorCode::kRun, "wrong output: expected {}, found {}, in element {} on rank {}; try another transport",
           expected, host[i], i, rank);
  // Estimate the time from three runs. Rank 0 decides, because all ranks must repeat equally often.
  const double estimate = time_repeats(transport, collective, 3);
  const auto repeats = static_cast<int64_t>(std::clamp(options.seconds / estimate, 5., 1000.));
  return time_repeats(transport, collective, transport.processes().broadcast(repeats));
}

/// Adds the two bandwidths of nccl-tests to `counters`, for a collective on messages of `bytes` that took `seconds`.
void add_bandwidths(Counters& counters, Collective kind, size_t bytes, int ranks, double seconds) {
  const bool in_parts = kind == Collective::kScatter || kind == Collective::kGather;
  const double bandwidth = 1e-9 * double(bytes) * (in_parts ? ranks : 1) / seconds;
  counters["algbw GB/s"] = bandwidth;
  // The bus bandwidth corrects for the share of the data that moves between ranks.
  const double remote = (ranks - 1.) / ranks;
  double bus_factor = 1;
  if (in_parts) bus_factor = remote;
  if (kind == Collective::kAllReduce) bus_factor = 2 * remote;
  counters["busbw GB/s"] = bandwidth * bus_factor;
}

/// Checks and times one collective, and returns its mean time in seconds until the last rank has finished. Adds the
/// bandwidths to `counters` and, if the communicator has its own collectives (MPI), their time. Every rank must call
/// it.
double time_collective(Transport& transport, Collective kind, size_t bytes, const RowOptions& options,
                       Counters& counters) {
  Communicator& processes = transport.processes();
  const int ranks = processes.size();
  const int64_t count = bytes / sizeof(float);
  Buffer<float> buffer(transport.device(), ranks * count);
  const auto data = reinterpret_cast<std::byte*>(buffer.data());
  const std::vector<size_t> parts(ranks, bytes);
  std::vector<P2POp> ring;  // as in a swap of discriminators
  for (int from = 0; from < ranks; ++from) ring.push_back({from, data, (from + 1) % ranks, data + bytes, bytes});
  const double seconds = check_and_time(transport, kind, buffer, options, [&] {
    if (kind == Collective::kScatter) transport.scatter(data, parts);
    if (kind == Collective::kGather) transport.gather(data, parts);
    if (kind == Collective::kExchange) transport.batch_send_recv(ring);
    if (kind == Collective::kBroadcast) transport.broadcast(data, bytes);
    if (kind == Collective::kAllReduce) transport.all_reduce(buffer.data(), count);
  });
  add_bandwidths(counters, kind, bytes, ranks, seconds);
  auto* const plain = dynamic_cast<PlainCollectives*>(&processes);
  if (plain && transport.device()->reads_host_memory()) {
    const double theirs = check_and_time(transport, kind, buffer, options,
                                         [&] { plain->run_plain(kind, data, static_cast<int>(bytes)); });
    counters["MPI us"] = 1e6 * theirs;
    counters["speedup"] = theirs / seconds;
  }
  return seconds;
}

/// Opens the device of a rank that is a thread: the CPU, or GPU number `rank` of a `kind` such as "cuda".
std::shared_ptr<Device> open_rank_device(const std::string& kind, int rank) {
  return open_device(kind == "cpu" ? kind : fmt::format("{}:{}", kind, rank), 1);
}

/// Describes how the ranks of some rows communicate.
struct CollectiveLink {
  std::shared_ptr<Transport> transport;  ///< between the launched processes; null if the ranks are threads
  bool is_nccl;
  std::string device_kind;  ///< "cpu", "cuda", ...
};

/// Works like time_collective() for `ranks` threads, and returns the seconds and the `counters` of rank 0.
double time_in_threads(const CollectiveLink& link, int ranks, Collective kind, size_t bytes, const RowOptions& options,
                       Counters& counters) {
  double seconds = 0;
  run_as_processes(ranks, [&](const std::shared_ptr<Communicator>& thread) {
    const bool is_first = thread->rank() == 0;
    Counters ignored;
    const auto transport =
        open_transport(link.is_nccl ? "nccl" : "host", open_rank_device(link.device_kind, thread->rank()), thread);
    const double time = time_collective(*transport, kind, bytes, options, is_first ? counters : ignored);
    if (is_first) seconds = time;
  });
  return seconds;
}

/// Registers a row for each collective that `link` has, each number of `ranks`, and each of the `sizes` in bytes.
void add_rows_over(RowOptions& options, const CollectiveLink& link, const std::vector<int>& ranks,
                   const std::vector<size_t>& sizes) {
  struct NamedCollective {
    const char* name;
    Collective kind;
  };
  std::vector<NamedCollective> collectives = {{"scatter", Collective::kScatter},
                                              {"gather", Collective::kGather},
                                              {"exchange", Collective::kExchange},
                                              {"broadcast", Collective::kBroadcast}};
  if (link.is_nccl) collectives.push_back({"all_reduce", Collective::kAllReduce});
  std::string over = "threads";
  if (link.is_nccl)
    over = "nccl";
  else if (link.transport)
    over = options.processes->name();
  for (const NamedCollective& collective : collectives)
    for (const int count : ranks)
      for (const size_t bytes : sizes) {
        const auto measure = [link, count, kind = collective.kind, bytes, &options](Counters& counters) {
          if (link.transport) return time_collective(*link.transport, kind, bytes, options, counters);
          return time_in_threads(link, count, kind, bytes, options, counters);
        };
        register_row(options,
                     fmt::format("{}/{} bytes/ranks{}/{}/{}", collective.name, bytes, count, over, link.device_kind),
                     measure);
      }
}

}  // namespace

void add_collective_rows(RowOptions& options, const std::string& device, std::vector<int> ranks,
                         const std::vector<size_t>& sizes) {
  const auto processes = options.processes;
  const bool launched = processes->size() > 1;
  const bool uses_threads = !ranks.empty();
  if (launched == uses_threads)
    fail(ErrorCode::kUsage,
         "expected either several processes or --ranks for threads, found {}; try agon launch --ranks 2 -- bench "
         "collectives",
         launched ? "both" : "neither");
  if (launched) ranks = {processes->size()};
  const auto local_device = open_device(device, 1);
  const std::string kind = local_device->name().substr(0, local_device->name().find(':'));
  const int most = std::ranges::max(ranks);
  if (!launched) open_rank_device(kind, most - 1);  // Fails once here, and not in every row, if a GPU is missing.
  for (const size_t bytes : sizes) {
    if (bytes % sizeof(float)) fail(ErrorCode::kUsage, "expected a multiple of 4 for --bytes, found {}", bytes);
    require_memory(*local_device, fmt::format("--bytes {}", bytes), 1. * most * bytes,
                   3. * most * bytes * (launched ? 1 : most));
  }
  for (const bool nccl : {true, false}) {
    CollectiveLink link{.transport = nullptr, .is_nccl = nccl, .device_kind = kind};
    if (launched) link.transport = open_transport(nccl ? "auto" : "host", local_device, processes);
    const bool lacks_nccl = nccl && (launched ? link.transport->name() != "nccl" : kind == "cpu");
    if (!lacks_nccl) add_rows_over(options, link, ranks, sizes);
  }
}

}  // namespace agon::bench
