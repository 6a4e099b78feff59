// Emulates NCCL between the processes or threads of one machine. Each message is a file in a folder named by the
// communicator's id. It takes every liberty that NCCL has:
//  - A send completes only when it has been received, and a collective only when all ranks have reached it.
//  - A non-blocking call reaches its stream only after ncclCommGetAsyncError() has reported success.
//  - After an abort the streams continue, and buffers that were not delivered hold garbage: NaN, or -1 as integers.
// Ranks that disagree about a call get an asynchronous error, where NCCL would hang or corrupt data.
#include "nccl.h"

#include <fmt/format.h>

#include <algorithm>
#include <atomic>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <map>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "control.h"

extern "C" cuda_emulation::Control* cuda_emulation_control();

namespace {

namespace fs = std::filesystem;
using cuda_emulation::Control;

[[noreturn]] void misuse(const std::string& what) {
  std::fprintf(stderr, "cuda_emulation: NCCL: %s\n", what.c_str());
  std::abort();
}

/// Holds the state that queued calls share with their communicator, which they may outlive.
struct Link {
  fs::path folder;
  int rank, ranks;
  int64_t kill_after = -1;  // groups until this process kills itself
  std::atomic<bool> aborted = false;
  std::atomic<bool> failed = false;
  std::string error;                  // set once, before `failed`
  std::map<int, int> sent, received;  // messages to and from each rank

  bool complete() const {
    for (int other = 0; other < ranks; ++other)
      if (!fs::exists(folder / fmt::format("rank-{}", other))) return false;
    return true;
  }
};

/// Describes one rank's side of a message.
struct Transfer {
  bool is_send;
  int peer;
  std::byte* data;
  size_t bytes;
  std::string call;  // must be equal on both sides
  fs::path file = {};
  bool written = false, done = false;
};

/// Holds the calls of one group, which run concurrently.
struct Group {
  ncclComm_t comm = nullptr;
  cudaStream_t stream = nullptr;
  std::vector<Transfer> transfers;
  std::vector<std::function<void()>> epilogues;        // run when all transfers are done
  std::vector<std::pair<const void*, size_t>> inputs;  // device memory that is read
  std::vector<std::pair<void*, size_t>> outputs;       // device memory that is written
  int calls = 0;
};

thread_local int group_depth = 0;
thread_local Group open_group;

/// Advances a transfer without blocking. Returns true when it is done.
bool poll(Link& link, Transfer& transfer) {
  char* const data = reinterpret_cast<char*>(transfer.data);
  const auto bytes = static_cast<std::streamsize>(transfer.bytes);
  if (transfer.is_send) {
    if (std::exchange(transfer.written, true)) return !fs::exists(transfer.file);
    const fs::path draft = transfer.file.string() + ".draft";
    (std::ofstream(draft, std::ios::binary) << transfer.call << '\n').write(data, bytes);
    fs::rename(draft, transfer.file);
    return false;
  }
  std::ifstream file(transfer.file, std::ios::binary);
  std::string call;
  if (!std::getline(file, call)) return false;
  if (call != transfer.call) {
    if (!link.failed)
      link.error =
          fmt::format("rank {} called {}, but rank {} called {}", link.rank, transfer.call, transfer.peer, call);
    link.failed = true;
    return false;
  }
  file.read(data, bytes);
  if (bytes > 0 && cuda_emulation_control()->nccl_corrupts_after-- == 0) data[bytes - 1] ^= 1;
  fs::remove(transfer.file);
  return true;
}

/// Advances a group on its stream. Returns true when it has completed or was aborted.
bool poll(Link& link, Group& group) {
  const auto check_on_device = [](const auto& buffers) {
    for (const auto& [data, bytes] : buffers)
      if (const auto block = cuda_emulation::find_allocation(data);
          !block.data || static_cast<const std::byte*>(data) + bytes > block.data + block.bytes)
        misuse("a buffer does not lie within an allocation on the stream's device");
  };
  check_on_device(group.inputs);
  check_on_device(group.outputs);
  if (link.aborted) {
    for (const auto& [data, bytes] : group.outputs) std::memset(data, 0xff, bytes);
    if (!group.outputs.empty()) std::ofstream(link.folder / fmt::format("poisoned-{}", link.rank));
    return true;
  }
  if (link.kill_after == 0) std::raise(SIGKILL);
  if (!cuda_emulation_control()->nccl_delivers) return false;
  for (Transfer& transfer : group.transfers) transfer.done = transfer.done || poll(link, transfer);
  if (!std::ranges::all_of(group.transfers, &Transfer::done)) return false;
  for (const auto& epilogue : group.epilogues) epilogue();
  --link.kill_after;
  return true;
}

/// Returns how many groups `rank` completes before it dies, from $CUDA_EMULATION_NCCL_KILL (RANK:GROUPS), or -1. This
/// applies to the first communicator of a process.
int64_t groups_until_kill(int rank) {
  static std::atomic<bool> first = true;
  const char* const setting = std::getenv("CUDA_EMULATION_NCCL_KILL");
  int victim = -1, groups = -1;
  if (first.exchange(false) && setting) std::sscanf(setting, "%d:%d", &victim, &groups);
  return victim == rank ? groups : -1;
}

void require_version(int version, const char* function) {
  if (cuda_emulation_control()->nccl_version < version) misuse(fmt::format("this version has no {}", function));
}

}  // namespace

struct ncclComm {
  std::shared_ptr<Link> link;
  bool connected = false, finalized = false;
  int polls_left = 0;              // polls until the pending asynchronous call completes
  std::shared_ptr<Group> pending;  // reaches its stream at that point
  // Transfers proceed while the host does something else, such as waiting for a peer's host.
  std::jthread proxy{[](const std::stop_token& stop) {
    for (; !stop.stop_requested(); std::this_thread::sleep_for(std::chrono::milliseconds(2)))
      cuda_emulation::advance_transfers();
  }};
};

namespace {

size_t size_of(size_t count, ncclDataType_t type) { return type == ncclFloat32 ? 4 * count : count; }

/// Checks and counts a call, and lets `add` append it to the open group, or to a group of its own.
template <class Add>
ncclResult_t call(ncclComm_t comm, cudaStream_t stream, int peer, int64_t Control::*counter, Add add) {
  if (!comm->connected || comm->polls_left > 0 || comm->pending || comm->finalized) return ncclInvalidUsage;
  if (open_group.comm && (open_group.comm != comm || open_group.stream != stream)) return ncclInvalidUsage;
  if (peer < 0 || peer >= comm->link->ranks) return ncclInvalidArgument;
  if (counter) ++std::atomic_ref(cuda_emulation_control()->*counter);
  ncclGroupStart();
  open_group.comm = comm;
  open_group.stream = stream;
  ++open_group.calls;
  add(open_group, *comm->link);
  return ncclGroupEnd();
}

/// Appends a collective. Every rank exchanges a message with every other, so that each notices any disagreement.
/// source(peer) and target(peer) return the `bytes` bytes that go to and come from a rank, or null if there are none.
template <class Source, class Target>
void add_collective(Group& group, const Link& link, const std::string& name, size_t bytes, Source source,
                    Target target) {
  for (int peer = 0; peer < link.ranks; ++peer) {
    auto* const from = static_cast<std::byte*>(const_cast<void*>(static_cast<const void*>(source(peer))));
    auto* const to = static_cast<std::byte*>(target(peer));
    if (peer != link.rank) {
      group.transfers.push_back({true, peer, from, from ? bytes : 0, name});
      group.transfers.push_back({false, peer, to, to ? bytes : 0, name});
    } else if (from && to) {
      group.epilogues.push_back([=] { std::memmove(to, from, bytes); });
    }
  }
}

}  // namespace

extern "C" {

ncclResult_t ncclGetVersion(int* version) {
  *version = cuda_emulation_control()->nccl_version;
  return ncclSuccess;
}
ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::string folder = (fs::temp_directory_path() / "agon-nccl-XXXXXX").string();
  if (folder.size() >= sizeof(id->internal) || !mkdtemp(folder.data())) return ncclSystemError;
  std::strcpy(id->internal, folder.c_str());
  return ncclSuccess;
}
ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int ranks, ncclUniqueId id, int rank, ncclConfig_t* config) {
  require_version(21400, "ncclCommInitRankConfig");
  if (config->blocking != 0 || rank < 0 || rank >= ranks) return ncclInvalidArgument;
  *comm = new ncclComm{std::shared_ptr<Link>(new Link{id.internal, rank, ranks, groups_until_kill(rank)})};
  std::ofstream((*comm)->link->folder / fmt::format("rank-{}", rank));
  return ncclInProgress;
}
ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* state) {
  // A link that is to deliver nothing needs no peers, so a short timeout expires in the transfer, and never here.
  if (!comm->connected)
    comm->connected =
        cuda_emulation_control()->nccl_connects && (comm->link->complete() || !cuda_emulation_control()->nccl_delivers);
  const bool busy = !comm->connected || (comm->polls_left > 0 && comm->polls_left-- > 0);
  *state = comm->link->failed ? ncclInvalidUsage : busy ? ncclInProgress : ncclSuccess;
  if (busy || !comm->pending) return ncclSuccess;
  const std::shared_ptr<Group> group = std::move(comm->pending);
  if (cuda_emulation::enqueue_transfer(group->stream, [link = comm->link, group] { return poll(*link, *group); }) !=
      cudaSuccess)
    *state = ncclUnhandledCudaError;
  return ncclSuccess;
}
ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  if (comm->finalized || group_depth > 0) return ncclInvalidUsage;
  comm->finalized = true;
  comm->polls_left = 2;
  return ncclInProgress;
}
ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  if (!comm->finalized || comm->polls_left > 0 || group_depth > 0) return ncclInvalidUsage;
  delete comm;
  return ncclSuccess;
}
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (group_depth > 0) misuse("a communicator was aborted within a group");
  comm->link->aborted = true;
  delete comm;
  return ncclSuccess;
}
ncclResult_t ncclGroupStart() {
  ++group_depth;
  return ncclSuccess;
}
ncclResult_t ncclGroupEnd() {
  if (--group_depth > 0 || !open_group.comm) return ncclSuccess;
  if (open_group.calls > 2048) misuse("a group has too many calls");
  const auto group = std::make_shared<Group>(std::exchange(open_group, {}));
  Link& link = *group->comm->link;
  for (Transfer& transfer : group->transfers)
    transfer.file =
        link.folder / (transfer.is_send
                           ? fmt::format("{}-{}-{}", link.rank, transfer.peer, link.sent[transfer.peer]++)
                           : fmt::format("{}-{}-{}", transfer.peer, link.rank, link.received[transfer.peer]++));
  group->comm->pending = group;
  group->comm->polls_left = 2;
  return ncclInProgress;
}

ncclResult_t ncclSend(const void* from, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  const size_t bytes = size_of(count, type);
  return call(comm, stream, peer, &Control::nccl_sends, [&](Group& group, const Link&) {
    group.inputs.emplace_back(from, bytes);
    group.transfers.push_back({true, peer, static_cast<std::byte*>(const_cast<void*>(from)), bytes,
                               fmt::format("ncclSend/ncclRecv({} bytes)", bytes)});
  });
}
ncclResult_t ncclRecv(void* to, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = size_of(count, type);
  return call(comm, stream, peer, nullptr, [&](Group& group, const Link&) {
    group.outputs.emplace_back(to, bytes);
    group.transfers.push_back(
        {false, peer, static_cast<std::byte*>(to), bytes, fmt::format("ncclSend/ncclRecv({} bytes)", bytes)});
  });
}
ncclResult_t ncclScatter(const void* from, void* to, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                         cudaStream_t stream) {
  require_version(22800, "ncclScatter");
  const size_t bytes = size_of(count, type);
  return call(comm, stream, root, &Control::nccl_scatters, [&](Group& group, const Link& link) {
    if (link.rank == root) group.inputs.emplace_back(from, link.ranks * bytes);
    group.outputs.emplace_back(to, bytes);
    add_collective(
        group, link, fmt::format("ncclScatter({} bytes, root {})", bytes, root), bytes,
        [&](int peer) { return link.rank == root ? static_cast<const std::byte*>(from) + peer * bytes : nullptr; },
        [&](int peer) { return peer == root ? to : nullptr; });
  });
}
ncclResult_t ncclGather(const void* from, void* to, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                        cudaStream_t stream) {
  require_version(22800, "ncclGather");
  const size_t bytes = size_of(count, type);
  return call(comm, stream, root, &Control::nccl_gathers, [&](Group& group, const Link& link) {
    group.inputs.emplace_back(from, bytes);
    if (link.rank == root) group.outputs.emplace_back(to, link.ranks * bytes);
    add_collective(
        group, link, fmt::format("ncclGather({} bytes, root {})", bytes, root), bytes,
        [&](int peer) { return peer == root ? from : nullptr; },
        [&](int peer) { return link.rank == root ? static_cast<std::byte*>(to) + peer * bytes : nullptr; });
  });
}
ncclResult_t ncclBroadcast(const void* from, void* to, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                           cudaStream_t stream) {
  const size_t bytes = size_of(count, type);
  return call(comm, stream, root, &Control::nccl_broadcasts, [&](Group& group, const Link& link) {
    if (link.rank == root) group.inputs.emplace_back(from, bytes);
    group.outputs.emplace_back(to, bytes);
    add_collective(
        group, link, fmt::format("ncclBroadcast({} bytes, root {})", bytes, root), bytes,
        [&](int) { return link.rank == root ? from : nullptr; }, [&](int peer) { return peer == root ? to : nullptr; });
  });
}
ncclResult_t ncclAllReduce(const void* from, void* to, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t stream) {
  if (type != ncclFloat32 || op != ncclSum) return ncclInvalidArgument;
  const size_t bytes = size_of(count, type);
  return call(comm, stream, 0, &Control::nccl_all_reduces, [&](Group& group, const Link& link) {
    group.inputs.emplace_back(from, bytes);
    group.outputs.emplace_back(to, bytes);
    const auto terms = std::make_shared<std::vector<std::vector<float>>>(link.ranks, std::vector<float>(count));
    add_collective(
        group, link, fmt::format("ncclAllReduce({} bytes)", bytes), bytes, [&](int) { return from; },
        [&](int peer) -> void* { return (*terms)[peer].data(); });
    group.epilogues.push_back([terms, count, sum = static_cast<float*>(to)] {
      std::fill_n(sum, count, 0.f);
      for (auto term = terms->rbegin(); term != terms->rend(); ++term)  // NCCL promises no order
        for (size_t i = 0; i < count; ++i) sum[i] += (*term)[i];
    });
  });
}

const char* ncclGetErrorString(ncclResult_t result) {
  return result == ncclInvalidUsage ? "invalid usage" : "an error of the emulated NCCL";
}
const char* ncclGetLastError(ncclComm_t comm) { return comm && comm->link->failed ? comm->link->error.c_str() : ""; }
}
