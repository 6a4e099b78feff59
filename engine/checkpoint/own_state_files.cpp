#include "engine/checkpoint/own_state_files.h"

#include <algorithm>
#include <cstring>
#include <ranges>

#include "engine/checkpoint/checkpoint_files.h"
#include "engine/checkpoint/checkpoint_format.h"
#include "engine/comm/communicator.h"
#include "engine/distributed/training_loop.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

std::string own_tensor_name(int64_t worker, const std::string& name) {
  return fmt::format("worker {}/{}", worker, name);
}

/// Holds the workers whose own state a file has.
struct ListedWorkers {
  std::vector<int64_t> alive;  // in the order of their rows
  std::vector<int64_t> away;
};

ListedWorkers listed_workers(const SafetensorsFile& file, const World& world) {
  if (file.metadata("own").empty()) return {};
  const UntrustedJson own = UntrustedJson::parse(file.metadata("own"), file.path());
  const int64_t workers = world.membership().workers();
  return {own.at("alive").worker_ids(workers), own.at("away").worker_ids(workers)};
}

/// Returns the own state of `worker` in `file`, or nullopt if the file does not list it. Leaves out an array that the
/// file lacks, such as a moment of another optimizer. Throws Error(kData) if an array has another size.
std::optional<WorkerState> read_own_state(const SafetensorsFile& file, const ListedWorkers& listed, World& world,
                                          int64_t worker) {
  const std::vector<int64_t>& alive = listed.alive;
  const int64_t row = std::ranges::find(alive, worker) - alive.begin();
  const bool has_row = row < std::ssize(alive);
  if (!has_row && !std::ranges::contains(listed.away, worker)) return std::nullopt;
  WorkerState state;
  for (const auto& [name, count] : world.loop().own_state.sizes()) {
    if (const std::string own_name = own_tensor_name(worker, name); file.contains(own_name)) {
      state[name] = file.at(own_name, "F32", {count}).values<float>();
    } else if (const SafeTensor* rows = has_row ? file.find(name) : nullptr) {
      const size_t bytes = count * sizeof(float);
      if (rows->dtype != "F32" || rows->bytes != alive.size() * bytes)
        fail(ErrorCode::kData, "expected {} x {} values of \"{}\" in {}", alive.size(), count, name, file.path());
      state[name].resize(count);
      std::memcpy(state[name].data(), rows->data + row * bytes, bytes);
    }
  }
  return state;
}

}  // namespace

std::deque<WorkerState> add_own_state(SafetensorsWriter& writer, World& world) {
  OwnState& own = world.loop().own_state;
  if (own.empty()) return {};
  const auto add = [&](int64_t worker, const WorkerState& state) {
    for (const auto& [name, values] : state)
      writer.add(own_tensor_name(worker, name), "F32", {std::ssize(values)}, values.data());
  };
  const std::vector<int64_t>& alive = world.membership().local_workers();
  std::deque<WorkerState> extras;
  for (const int64_t worker : alive) add(worker, extras.emplace_back(own.extras_of(worker)));
  std::vector<int64_t> away;
  for (const auto& [worker, state] : own.kept()) {
    if (std::ranges::contains(alive, worker)) continue;
    away.push_back(worker);
    add(worker, state);
  }
  writer.metadata("own", json_text({{"alive", alive}, {"away", away}}));
  return extras;
}

void read_kept_states(const SafetensorsFile& file, World& world) {
  const ListedWorkers listed = listed_workers(file, world);
  OwnState& own = world.loop().own_state;
  const auto is_local = [&](int64_t worker) { return world.membership().rank_of(worker) == world.processes().rank(); };
  for (const int64_t worker : listed.away | std::views::filter(is_local))
    own.kept()[worker] = read_own_state(file, listed, world, worker).value();
  if (own.has_partial_models())
    for (const int64_t worker : listed.alive | std::views::filter(is_local))
      own.set_partial_models(worker, read_own_state(file, listed, world, worker).value());
}

std::optional<int64_t> recover_own_state(const std::string& folder, World& world, int64_t worker,
                                         const std::function<bool(const std::string&)>& fits) {
  for (const std::string& path : list_parts(folder) | std::views::reverse) try {
      const SafetensorsFile file = SafetensorsFile::open(path);
      file.verify();
      if (file.kind() != FileKind::kCheckpointPart || !fits(file.metadata(checkpoint_format::kFingerprint))) continue;
      std::optional<WorkerState> state = read_own_state(file, listed_workers(file, world), world, worker);
      if (!state) continue;
      world.loop().own_state.kept()[worker] = std::move(*state);
      return iteration_of(path);
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kData) throw;
      log_warning("skipped a damaged checkpoint: {}", error.what());
    }
  return std::nullopt;
}

}  // namespace agon
