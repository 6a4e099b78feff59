// Transport selection, and the transport that stages device memory on the host.
#include "engine/comm/transport.h"

#include <algorithm>

#include "engine/comm/relay.h"
#include "kernels/runtime/cache_folder.h"
#include "kernels/runtime/log.h"
#include "kernels/runtime/plugin.h"

namespace agon {
namespace {

/// Sends device memory through the Communicator, by way of host memory if the device has memory of its own.
class HostTransport final : public Transport {
 public:
  using Transport::Transport;

  std::string name() const override { return processes().name(); }

  void batch_send_recv(std::span<const P2POp> ops) override {
    const int rank = processes().rank();
    std::vector<Communicator::Outgoing> out;
    std::vector<Communicator::Incoming> in;
    for (const P2POp& op : ops) {
      if (op.from == rank) out.push_back({op.to, op.source, op.bytes});
      if (op.to == rank) in.push_back({op.from, op.target, op.bytes});
    }
    if (auto* const relay = dynamic_cast<Relay*>(&processes())) {
      std::vector<Relay::Message> messages;
      for (const P2POp& op : ops) messages.push_back({op.from, op.to, op.bytes});
      relay->expect(messages);
    }
    if (out.empty() && in.empty()) return;
    device()->synchronize();
    if (device()->reads_host_memory()) return processes().exchange(out, in);  // no staging needed
    // Download what is sent, exchange the messages between host buffers, and upload what was received.
    std::vector<std::vector<std::byte>> staging;
    const auto stage = [&](size_t bytes) { return staging.emplace_back(bytes).data(); };
    for (auto& message : out) {
      std::byte* const host = stage(message.bytes);
      device()->download(host, message.data, message.bytes);
      message.data = host;
    }
    std::vector<void*> targets;
    for (auto& message : in) {
      targets.push_back(message.data);
      message.data = stage(message.bytes);
    }
    processes().exchange(out, in);
    for (size_t i = 0; i < in.size(); ++i) device()->upload(targets[i], in[i].data, in[i].bytes);
  }
};

/// Returns the point-to-point copies that make up a Transport::scatter(), or a gather() if `to_root`. `buffer` and
/// `bytes` are as in those functions.
std::vector<P2POp> rooted_ops(int local_rank, std::byte* buffer, std::span<const size_t> bytes, bool to_root) {
  std::vector<P2POp> ops;
  size_t offset = bytes[0];
  for (int rank = 1; rank < std::ssize(bytes); ++rank) {
    std::byte* const data = local_rank == 0 ? buffer + offset : buffer;
    const int from = to_root ? rank : 0;
    const int to = to_root ? 0 : rank;
    if (bytes[rank] > 0) ops.push_back({.from = from, .source = data, .to = to, .target = data, .bytes = bytes[rank]});
    offset += bytes[rank];
  }
  return ops;
}

/// Returns the NCCL status of every connected rank. Collective.
std::map<int, NcclStatus> all_gather_statuses(Communicator& processes, const NcclStatus& local_status) {
  struct Message {
    bool available;
    char text[255];
  };
  static_assert(sizeof(Message) == 256, "Message is sent as raw bytes: bump kProtocolVersion if its layout changes");
  std::vector<Message> by_rank(processes.size());
  Message& local = by_rank[processes.rank()];
  local.available = local_status.available;
  const size_t length = local_status.text.copy(local.text, sizeof(local.text) - 1);
  local.text[length] = '\0';
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  for (int other = 0; other < processes.size(); ++other) {
    if (other == processes.rank() || !processes.is_connected(other)) continue;
    out.push_back({other, &local, sizeof(Message)});
    in.push_back({other, &by_rank[other], sizeof(Message)});
  }
  // With gRPC, rank 0 relays only the messages that have been announced to it.
  for (const int from : connected_ranks(processes)) expect_from(processes, from, sizeof(Message));
  processes.exchange(out, in);
  std::map<int, NcclStatus> statuses;
  for (const int rank : connected_ranks(processes)) {
    Message& message = by_rank[rank];
    message.text[sizeof(message.text) - 1] = '\0';  // peers are untrusted
    statuses[rank] = {message.available, message.text};
  }
  return statuses;
}

/// Tests `transport` by sending known values through each collective, and between all pairs of ranks. If any rank
/// receives a wrong value, throws Error(kRun) on all ranks. Collective.
void check_collectives(Transport& transport) {
  Communicator& processes = transport.processes();
  const std::vector<int> ranks = connected_ranks(processes);
  const int64_t rank_count = std::ssize(ranks);
  // The test numbers the connected ranks from 0, without gaps for failed ones.
  const int64_t this_rank = std::ranges::find(ranks, processes.rank()) - ranks.begin();

  // Every rank has a buffer [rank_count, kPartFloats], with one part for each rank.
  constexpr int64_t kPartFloats = 1 << 14;
  constexpr size_t kPartBytes = kPartFloats * sizeof(float);
  Buffer<float> buffer(transport.device(), rank_count * kPartFloats);
  const auto part = [&](int64_t index) { return reinterpret_cast<std::byte*>(buffer.data() + index * kPartFloats); };
  // Returns element i of a rank's buffer before a transfer. The values are small integers, so their sums are exact.
  // Their period is a prime, so that a misplaced part is noticed.
  const auto initial_value = [](int64_t rank, int64_t i) { return static_cast<float>(rank * 17 + i % 1021); };
  // Resets the buffer, runs `transfer`, and compares each element i with expected_value(i).
  const auto check = [&](const char* name, const auto& transfer, const auto& expected_value) {
    std::vector<float> values(buffer.size());
    for (int64_t i = 0; i < buffer.size(); ++i) values[i] = initial_value(this_rank, i);
    buffer.set(values);
    transfer();
    for (int64_t i = 0; i < buffer.size(); ++i) values[i] = expected_value(i);
    const bool is_wrong = buffer.host() != values;
    transport.check_failures();
    if (processes.all_reduce_max(is_wrong))
      fail(ErrorCode::kRun,
           "self-check failed: NCCL's {} delivered wrong data to {} rank. Try NCCL_P2P_DISABLE=1, or the transport "
           "\"host\", and check the machine with nccl-tests",
           name, is_wrong ? "this" : "another");
  };
  std::vector<size_t> bytes_by_rank(processes.size());  // 0 for failed ranks
  for (const int rank : ranks) bytes_by_rank[rank] = kPartBytes;

  // Scatter: rank r receives rank 0's part r into its first part. The other parts do not change.
  const auto scatter = [&] { transport.scatter(part(0), bytes_by_rank); };
  check("scatter", scatter, [&](int64_t i) {
    return i < kPartFloats ? initial_value(0, this_rank * kPartFloats + i) : initial_value(this_rank, i);
  });

  // Gather: rank 0 receives rank r's first part into its part r. The other ranks' buffers do not change.
  const auto gather = [&] { transport.gather(part(0), bytes_by_rank); };
  check("gather", gather, [&](int64_t i) {
    return this_rank == 0 ? initial_value(i / kPartFloats, i % kPartFloats) : initial_value(this_rank, i);
  });

  // Point to point: rank r sends its part r to the same place on every other rank.
  std::vector<P2POp> copies;
  for (int64_t r = 0; r < rank_count; ++r)
    for (const int to : ranks)
      if (to != ranks[r])
        copies.push_back({.from = ranks[r], .source = part(r), .to = to, .target = part(r), .bytes = kPartBytes});
  const auto exchange = [&] { transport.batch_send_recv(copies); };
  check("exchange", exchange, [&](int64_t i) { return initial_value(i / kPartFloats, i); });

  // Broadcast: every rank receives rank 0's whole buffer.
  const auto broadcast = [&] { transport.broadcast(part(0), buffer.size() * sizeof(float)); };
  check("broadcast", broadcast, [&](int64_t i) { return initial_value(0, i); });

  // All-reduce: the values are linear in the rank, so their mean is that of the first and the last rank's value.
  const auto all_reduce = [&] { transport.all_reduce(buffer.data(), buffer.size()); };
  check("all-reduce", all_reduce, [&](int64_t i) {
    const float mean = (initial_value(0, i) + initial_value(rank_count - 1, i)) / 2;
    return mean * static_cast<float>(rank_count);
  });
}

/// Holds whether this rank can use NCCL and, if so, the plugin for it.
struct LocalNccl {
  NcclStatus status;
  const TransportPlugin* plugin = nullptr;
};

/// Loads the NCCL plugin for `device`, whose stream is `queue` if it is a GPU.
LocalNccl probe_nccl(Device& device, const std::optional<NativeQueue>& queue) {
  const std::string device_name = device.name();
  if (!queue) return {NcclStatus{false, fmt::format("runs on the device \"{}\" and NCCL needs a GPU", device_name)}};

  // The device "cuda-X" uses the plugin "nccl-X".
  const size_t prefix = std::string_view("cuda").size();
  const std::string plugin_name = "nccl" + device_name.substr(prefix, device_name.find(':') - prefix);
  std::string reason;
  const auto* const plugin =
      static_cast<const TransportPlugin*>(open_plugin(plugin_name, kTransportPluginEntry, reason));
  if (!plugin) return {NcclStatus{false, "cannot use NCCL: " + reason}};
  try {
    const std::string gpu = plugin->gpu_id(queue->index);
    return {NcclStatus{true, gpu}, plugin};
  } catch (const Error& error) {  // do not throw: the other ranks are waiting in the all-gather
    return {NcclStatus{false, fmt::format("cannot use NCCL: {}", error.what())}};
  }
}

}  // namespace

void Transport::scatter(std::byte* buffer, std::span<const size_t> bytes) {
  batch_send_recv(rooted_ops(processes().rank(), buffer, bytes, /*to_root=*/false));
}

void Transport::gather(std::byte* buffer, std::span<const size_t> bytes) {
  batch_send_recv(rooted_ops(processes().rank(), buffer, bytes, /*to_root=*/true));
}

void Transport::broadcast(void* data, size_t bytes) {
  std::vector<P2POp> ops;
  for (const int rank : connected_ranks(processes()))
    if (rank != 0 && bytes > 0) ops.push_back({0, data, rank, data, bytes});
  batch_send_recv(ops);
}

void Transport::all_reduce(float*, int64_t) {
  fail(ErrorCode::kUsage, "the transport \"{}\" has no all-reduce; use World::all_reduce()", name());
}

std::shared_ptr<Transport> host_transport(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes) {
  return std::make_shared<HostTransport>(std::move(device), std::move(processes));
}

std::shared_ptr<Transport> open_transport(const std::string& kind, std::shared_ptr<Device> device,
                                          std::shared_ptr<Communicator> processes, double timeout) {
  if (kind == "host" || (kind == "auto" && processes->size() == 1)) return host_transport(device, processes);
  const std::optional<NativeQueue> queue = native_queue(*device);
  const LocalNccl local = probe_nccl(*device, queue);
  // Use NCCL only if all ranks can. Otherwise fall back to host memory, unless NCCL was requested.
  const std::string obstacle = nccl_obstacle(all_gather_statuses(*processes, local.status));
  if (obstacle.empty() && processes->size() > 1) {
    const std::shared_ptr<Transport> nccl = local.plugin->open(device, processes, *queue, timeout);
    if (processes->all_reduce_max(is_self_check_enabled())) check_collectives(*nccl);
    return nccl;
  }
  if (!obstacle.empty() && kind == "nccl")
    fail(ErrorCode::kUsage, "the transport is \"nccl\", but {}; to do without NCCL, set it to \"host\"", obstacle);
  if (!obstacle.empty() && queue && processes->rank() == 0)
    log_warning("sending tensors through host memory instead of NCCL, because {}", obstacle);
  return host_transport(std::move(device), std::move(processes));
}

std::string nccl_obstacle(const std::map<int, NcclStatus>& statuses) {
  std::map<std::string, int> first_rank_by_gpu;
  for (const auto& [rank, status] : statuses) {
    if (!status.available) return fmt::format("rank {} {}", rank, status.text);
    first_rank_by_gpu.emplace(status.text, rank);
  }
  for (const auto& [rank, status] : statuses)
    if (const int first_rank = first_rank_by_gpu[status.text]; first_rank != rank)
      return fmt::format(
          "{} ranks run on {} GPU{} and NCCL needs one GPU per rank: ranks {} and {} share a GPU ({}); start one rank "
          "per GPU, on the device \"cuda\"",
          statuses.size(), first_rank_by_gpu.size(), first_rank_by_gpu.size() == 1 ? "" : "s", first_rank, rank,
          status.text);
  return "";
}

std::vector<int> connected_ranks(const Communicator& processes) {
  std::vector<int> ranks;
  for (int rank = 0; rank < processes.size(); ++rank)
    if (processes.is_connected(rank)) ranks.push_back(rank);
  return ranks;
}

std::vector<std::vector<SendRecv>> group_ops(std::span<const P2POp> ops, int rank, const std::vector<int>& ranks) {
  const auto index_of = [&](int peer) {
    const auto found = std::lower_bound(ranks.begin(), ranks.end(), peer);
    if (found == ranks.end() || *found != peer)
      fail(ErrorCode::kRun, "internal error: a message was addressed to the failed rank {}; please report this bug",
           peer);
    return static_cast<int>(found - ranks.begin());
  };
  std::vector<std::vector<SendRecv>> groups;
  for (size_t i = 0; i < ops.size(); ++i) {
    const P2POp& op = ops[i];
    // Count the ops of all ranks, so that a send and its receive are in the same group. Otherwise they could deadlock.
    if (i % kMaxOpsPerGroup == 0) groups.emplace_back();
    if (op.from == rank)
      groups.back().push_back(
          {.is_send = true, .peer = index_of(op.to), .data = const_cast<void*>(op.source), .bytes = op.bytes});
    else if (op.to == rank)
      groups.back().push_back({.is_send = false, .peer = index_of(op.from), .data = op.target, .bytes = op.bytes});
  }
  std::erase_if(groups, [](const std::vector<SendRecv>& group) { return group.empty(); });
  return groups;
}

}  // namespace agon
