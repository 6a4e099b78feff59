// Transport selection, and the transport that stages device memory on the host.
#include "engine/comm/transport.h"

#include <algorithm>

#include "engine/comm/relay.h"
#include "kernels/runtime/cache_folder.h"
#include "kernels/runtime/log.h"
#include "kernels/runtime/plugin.h"

namespace agon {
namespace {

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

/// Returns the copies between rank 0's parts of a buffer and the other ranks' buffers, as in Transport::scatter().
std::vector<P2POp> rooted_ops(int own_rank, std::byte* buffer, std::span<const size_t> bytes, bool to_root) {
  std::vector<P2POp> ops;
  size_t offset = bytes[0];
  for (int rank = 1; rank < std::ssize(bytes); offset += bytes[rank++]) {
    std::byte* const data = own_rank == 0 ? buffer + offset : buffer;
    if (bytes[rank] > 0) ops.push_back({to_root ? rank : 0, data, to_root ? 0 : rank, data, bytes[rank]});
  }
  return ops;
}

/// Returns the NCCL status of every connected rank. Collective.
std::map<int, NcclStatus> all_gather_statuses(Communicator& processes, const NcclStatus& own) {
  struct Message {
    bool available;
    char text[255];
  };
  static_assert(sizeof(Message) == 256, "Message is sent as raw bytes: bump kProtocolVersion if its layout changes");
  std::vector<Message> all(processes.size());
  const auto at = [&](int rank) { return &all[rank]; };
  Message* const mine = at(processes.rank());
  mine->available = own.available;
  mine->text[own.text.copy(mine->text, sizeof(mine->text) - 1)] = '\0';
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  for (int other = 0; other < processes.size(); ++other) {
    if (other == processes.rank() || !processes.is_connected(other)) continue;
    out.push_back({other, mine, sizeof(Message)});
    in.push_back({other, at(other), sizeof(Message)});
  }
  for (const int from : connected_ranks(processes)) expect_from(processes, from, sizeof(Message));
  processes.exchange(out, in);
  std::map<int, NcclStatus> statuses;
  for (const int rank : connected_ranks(processes)) {
    Message& message = all[rank];
    message.text[sizeof(message.text) - 1] = '\0';  // peers are untrusted
    statuses[rank] = {message.available, message.text};
  }
  return statuses;
}

/// Passes a pattern through each collective, and between all pairs of ranks. Throws Error(kRun) on all if one changes
/// it.
void check_collectives(Transport& transport) {
  constexpr int64_t kPart = 1 << 14;
  Communicator& processes = transport.processes();
  const std::vector<int> ranks = connected_ranks(processes);
  const int64_t n = std::ssize(ranks), own = std::ranges::find(ranks, processes.rank()) - ranks.begin();
  Buffer<float> buffer(transport.device(), n * kPart);
  const auto part = [&](int64_t p) { return reinterpret_cast<std::byte*>(buffer.data() + p * kPart); };
  const auto pattern = [](int64_t rank, int64_t i) { return static_cast<float>(rank * 17 + i % 1021); };
  const auto check = [&](const char* name, const auto& transfer, const auto& expected) {
    std::vector<float> values(buffer.size());
    for (int64_t i = 0; i < buffer.size(); ++i) values[i] = pattern(own, i);
    buffer.set(values);
    transfer();
    for (int64_t i = 0; i < buffer.size(); ++i) values[i] = expected(i);
    const bool is_wrong = buffer.host() != values;
    transport.check_failures();
    if (processes.all_reduce_max(is_wrong))
      fail(ErrorCode::kRun,
           "self-check failed: NCCL's {} delivered wrong data to {} rank. Try NCCL_P2P_DISABLE=1, or the transport "
           "\"host\", and check the machine with nccl-tests",
           name, is_wrong ? "this" : "another");
  };
  std::vector<size_t> bytes(processes.size());
  std::vector<P2POp> pairs;
  for (int64_t from = 0; from < n; ++from) {
    bytes[ranks[from]] = kPart * sizeof(float);
    for (const int to : ranks)
      if (to != ranks[from]) pairs.push_back({ranks[from], part(from), to, part(from), kPart * sizeof(float)});
  }
  check(
      "scatter", [&] { transport.scatter(part(0), bytes); },
      [&](int64_t i) { return i < kPart ? pattern(0, own * kPart + i) : pattern(own, i); });
  check(
      "gather", [&] { transport.gather(part(0), bytes); },
      [&](int64_t i) { return own == 0 ? pattern(i / kPart, i % kPart) : pattern(own, i); });
  check(
      "exchange", [&] { transport.batch_send_recv(pairs); }, [&](int64_t i) { return pattern(i / kPart, i); });
  check(
      "broadcast", [&] { transport.broadcast(part(0), buffer.size() * sizeof(float)); },
      [&](int64_t i) { return pattern(0, i); });
  check(
      "all-reduce", [&] { transport.all_reduce(buffer.data(), buffer.size()); },
      [&](int64_t i) { return (pattern(0, i) + pattern(n - 1, i)) / 2 * static_cast<float>(n); });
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
  const TransportPlugin* plugin = nullptr;
  NcclStatus own{};
  if (!queue) {
    own.text = fmt::format("runs on the device \"{}\" and NCCL needs a GPU", device->name());
  } else {  // the device "cuda-X" uses the plugin "nccl-X"
    const std::string name = device->name(), kind = "nccl" + name.substr(4, name.find(':') - 4);
    std::string reason;
    plugin = static_cast<const TransportPlugin*>(open_plugin(kind, kTransportPluginEntry, reason));
    try {
      own = plugin ? NcclStatus{true, plugin->gpu_id(queue->index)} : NcclStatus{false, "cannot use NCCL: " + reason};
    } catch (const Error& error) {  // do not throw: the other ranks are waiting in the all-gather
      own = {false, fmt::format("cannot use NCCL: {}", error.what())};
    }
  }
  const std::string obstacle = nccl_obstacle(all_gather_statuses(*processes, own));
  if (obstacle.empty() && processes->size() > 1) {
    const std::shared_ptr<Transport> nccl = plugin->open(device, processes, *queue, timeout);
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
  std::map<std::string, int> owners;  // the first rank on each GPU
  for (const auto& [rank, status] : statuses) {
    if (!status.available) return fmt::format("rank {} {}", rank, status.text);
    owners.emplace(status.text, rank);
  }
  for (const auto& [rank, status] : statuses)
    if (const int owner = owners[status.text]; owner != rank)
      return fmt::format(
          "{} ranks run on {} GPU{} and NCCL needs one GPU per rank: ranks {} and {} share a GPU ({}); start one rank "
          "per GPU, on the device \"cuda\"",
          statuses.size(), owners.size(), owners.size() == 1 ? "" : "s", owner, rank, status.text);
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
    if (i % kMaxOpsPerGroup == 0) groups.emplace_back();
    if (op.from == rank)
      groups.back().push_back({true, index_of(op.to), const_cast<void*>(op.source), op.bytes});
    else if (op.to == rank)
      groups.back().push_back({false, index_of(op.from), op.target, op.bytes});
  }
  std::erase_if(groups, [](const std::vector<SendRecv>& group) { return group.empty(); });
  return groups;
}

}  // namespace agon
