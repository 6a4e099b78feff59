// Transport selection, and the transport that stages device memory on the host.
#include "engine/comm/transport.h"

#include <algorithm>
#include <map>

#include "kernels/runtime/plugin.h"

namespace agon {
namespace {

class HostTransport final : public Transport {
 public:
  HostTransport(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes)
      : device_(std::move(device)), processes_(std::move(processes)) {}

  void batch_send_recv(std::span<const P2POp> ops) override {
    const int rank = processes_->rank();
    std::vector<Communicator::Outgoing> out;
    std::vector<Communicator::Incoming> in;
    for (const P2POp& op : ops) {
      if (op.from == rank) out.push_back({op.to, op.source, op.bytes});
      if (op.to == rank) in.push_back({op.from, op.target, op.bytes});
    }
    if (out.empty() && in.empty()) return;
    device_->synchronize();
    if (device_->reads_host_memory()) return processes_->exchange(out, in);  // no staging needed
    std::vector<std::vector<std::byte>> staging;
    const auto stage = [&](size_t bytes) { return staging.emplace_back(bytes).data(); };
    for (auto& message : out) {
      std::byte* const host = stage(message.bytes);
      device_->download(host, message.data, message.bytes);
      message.data = host;
    }
    std::vector<void*> targets;
    for (auto& message : in) {
      targets.push_back(message.data);
      message.data = stage(message.bytes);
    }
    processes_->exchange(out, in);
    for (size_t i = 0; i < in.size(); ++i) device_->upload(targets[i], in[i].data, in[i].bytes);
  }

 private:
  std::shared_ptr<Device> device_;
  std::shared_ptr<Communicator> processes_;
};

/// Returns the NCCL status of every rank. Collective.
std::vector<NcclStatus> all_gather_statuses(Communicator& processes, const NcclStatus& own) {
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
  processes.exchange(out, in);
  std::vector<NcclStatus> statuses;
  for (Message& message : all) {
    message.text[sizeof(message.text) - 1] = '\0';  // peers are untrusted
    statuses.push_back({message.available, message.text});
  }
  return statuses;
}

}  // namespace

std::shared_ptr<Transport> host_transport(std::shared_ptr<Device> device, std::shared_ptr<Communicator> processes) {
  return std::make_shared<HostTransport>(std::move(device), std::move(processes));
}

std::shared_ptr<Transport> open_transport(const std::string& kind, std::shared_ptr<Device> device,
                                          std::shared_ptr<Communicator> processes) {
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
  if (!uses_nccl(kind, all_gather_statuses(*processes, own)) || processes->size() == 1)
    return host_transport(device, processes);
  return plugin->open(device, processes, *queue);
}

bool uses_nccl(const std::string& kind, std::span<const NcclStatus> statuses) {
  if (kind == "host") return false;
  const auto unavailable = [&](const std::string& reason) {
    if (kind == "nccl")
      fail(ErrorCode::kUsage, "world.transport is \"nccl\", but {}; set it to \"auto\" or \"host\"", reason);
    return false;
  };
  std::map<std::string, size_t> owners;
  for (size_t rank = 0; rank < statuses.size(); ++rank) {
    if (!statuses[rank].available) return unavailable(fmt::format("rank {} {}", rank, statuses[rank].text));
    const auto [owner, first] = owners.emplace(statuses[rank].text, rank);
    if (!first)
      return unavailable(fmt::format("ranks {} and {} share a GPU ({}) and NCCL needs one GPU per rank", owner->second,
                                     rank, statuses[rank].text));
  }
  return true;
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
