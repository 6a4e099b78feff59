// Writes checkpoints, see checkpoint.h.
#include <fmt/format.h>
#include <algorithm>
#include <cctype>
#include <cmath>
#include <filesystem>
#include <limits>
#include <map>

#include "engine/checkpoint/checkpoint.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/checkpoint/checkpoint_format.h"
#include "engine/checkpoint/own_state_files.h"
#include "engine/checkpoint/run_state.h"
#include "engine/comm/communicator.h"
#include "engine/distributed/collectives.h"
#include "engine/distributed/screening.h"
#include "engine/distributed/training_loop.h"
#include "engine/diverged.h"
#include "engine/host_view.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Streams `count` floats from the device to a file in chunks, which avoids a host copy of a large model.
/// Throws Diverged, with `what` in the message, at the first value that is not finite.
void stream_floats(const World& world, const float* from, int64_t count, const std::string& what,
                   const SafetensorsWriter::Sink& sink) {
  constexpr int64_t kChunk = 1 << 18;
  for (int64_t begin = 0; begin < count; begin += kChunk) {
    const HostView chunk(world.device(), from + begin, std::min(kChunk, count - begin));
    int is_invalid = 0;  // A loop without an early exit vectorizes.
    for (const float value : chunk.values()) is_invalid |= std::isfinite(value) ? 0 : 1;
    if (is_invalid)
      throw Diverged(
          "training diverged: a value in {} is NaN or infinite at iteration {}; no checkpoint "
          "was written, and earlier ones are intact",
          what, world.iteration());
    sink(chunk.values().data(), chunk.values().size_bytes());
  }
}

/// Returns how many replicas of `model` this process writes.
int64_t local_replicas(const BatchedModel& model, const World& world) {
  if (!world.is_distributed()) return model.replicas();
  if (model.on_server()) return world.is_server() ? model.replicas() : 0;
  return std::ssize(world.membership().local_workers());
}

/// Adds each array of `model` (weights, state, optimizer moments) to `writer`, as a tensor [local replicas, count].
void add_model(SafetensorsWriter& writer, const std::string& name, const BatchedModel& model, const World& world) {
  const int64_t R = local_replicas(model, world);
  for (const BatchedModel::Arena& arena : model.arenas()) {
    const std::string what = fmt::format("the {} of the {}", arena.name, name);
    writer.add_streamed(name + "." + arena.name, "F32", {R, arena.count},
                        [&world, arena, R, what](const SafetensorsWriter::Sink& sink) {
                          for (int64_t r = 0; r < R; ++r)
                            stream_floats(world, arena.rows.at(r), arena.count, what, sink);
                        });
  }
}

/// Adds the local workers' rows of a per-worker tensor, flattened.
void add_rows(SafetensorsWriter& writer, const StateRegistry::Rows& rows, const World& world) {
  const int64_t count =
      rows.count() * replica_rows(rows.values).slice(0, std::ssize(world.membership().local_workers())).replicas;
  writer.add_streamed(rows.name, "F32", {count}, [&world, rows, count](const SafetensorsWriter::Sink& sink) {
    stream_floats(world, rows.values.data, count, "the " + rows.name, sink);
  });
}

/// Returns one value for each replica of `model` on any rank, given the values of the local replicas. Collective.
template <class T>
std::vector<T> all_gather_replicas(std::vector<T> values, const BatchedModel& model, const World& world,
                                   const std::string& subject, T fallback) {
  if (world.is_distributed() && !model.on_server())
    return collectives::all_gather<T>(
        world, std::move(values), /*per_worker=*/1,
        {.subject = subject, .min = 0, .max = std::numeric_limits<T>::max(), .fallback = fallback});
  values.resize(model.replicas());
  return values;
}

/// Writes the state of the local workers to `path`, and returns the file's checksum.
uint64_t write_part(const std::string& path, World& world, const std::string& fingerprint) {
  make_folder(fs::path(path).parent_path());
  SafetensorsWriter writer(FileKind::kCheckpointPart);
  for (const auto& [name, model] : world.state().models())
    if (!model->on_server()) add_model(writer, name, *model, world);
  for (const StateRegistry::Rows& rows : world.state().rows()) add_rows(writer, rows, world);
  const std::deque<WorkerState> counters = add_own_state(writer, world);
  writer.metadata(checkpoint_format::kFingerprint, fingerprint);
  return writer.write(path);
}

/// Holds the outcome of writing one rank's part.
struct PartStatus {
  uint64_t checksum = 0;
  int64_t keep_from = 0;     ///< Set by rank 0: checkpoints before this iteration are no longer needed.
  char error[495] = "";      ///< Why the part was not written; empty on success.
  uint8_t has_diverged = 0;  ///< Nonzero if that error was Diverged.
};
static_assert(sizeof(PartStatus) == 512,
              "PartStatus is sent as raw bytes: bump kProtocolVersion if its layout changes");

/// Null-terminates an untrusted error text, and replaces its control characters, which a terminal would interpret.
void sanitize_error(PartStatus& status) {
  status.error[sizeof(status.error) - 1] = '\0';
  for (char* c = status.error; *c; ++c) {
    const bool starts_c1_control = *c == '\xc2' && static_cast<unsigned char>(c[1]) < 0xa0;  // U+0080 to U+009F
    if (std::iscntrl(static_cast<unsigned char>(*c)) || starts_c1_control) *c = '?';
  }
}

bool has_part_error(const PartStatus& status) { return status.error[0] != '\0'; }

/// Logs the sites whose `statuses` have an error, because an operator must know which site has stopped the run.
void log_failed_sites(const World& world, const std::vector<PartStatus>& statuses) {
  if (!world.screening()) return;
  for (const int64_t worker : world.membership().owners()) {
    const int rank = world.membership().rank_of(worker);
    if (rank != 0 && has_part_error(statuses[rank]))
      log_warning("{} cannot write its part of the checkpoint", world.screening()->site_of(worker));
  }
}

/// Gathers the status of every rank on rank 0, and returns them by rank. On every rank, element 0 is rank 0's status
/// with the first error that any rank reported. Collective.
std::vector<PartStatus> exchange_status(const World& world, const PartStatus& local) {
  Communicator& processes = world.processes();
  std::vector<PartStatus> statuses(processes.size());
  statuses.front() = local;
  // There are two rounds: every rank sends its status to rank 0, and rank 0 answers with the overall outcome.
  PartStatus outcome;
  std::vector<Communicator::Outgoing> status_sends, outcome_sends;
  std::vector<Communicator::Incoming> status_receives, outcome_receives;
  if (processes.rank() != 0) {
    status_sends.push_back({0, &local, sizeof(local)});
    outcome_receives.push_back({0, &outcome, sizeof(outcome)});
  } else {
    for (int rank = 1; rank < processes.size(); ++rank) {
      if (!processes.is_connected(rank)) continue;
      status_receives.push_back({rank, &statuses[rank], sizeof(PartStatus)});
      outcome_sends.push_back({rank, &outcome, sizeof(outcome)});
    }
  }
  processes.exchange(status_sends, status_receives);
  // The outcome is the first error that any rank has reported, with the other fields from rank 0.
  for (PartStatus& status : statuses) {
    sanitize_error(status);
    if (!has_part_error(outcome)) outcome = status;
  }
  outcome.checksum = local.checksum;
  outcome.keep_from = local.keep_from;
  log_failed_sites(world, statuses);
  processes.exchange(outcome_sends, outcome_receives);
  outcome.error[sizeof(outcome.error) - 1] = '\0';  // The server is untrusted too.
  statuses.front() = outcome;
  return statuses;
}

/// Returns the iteration of the oldest among the newest `keep` checkpoints in `folder`, or 0 if there are fewer.
int64_t oldest_kept_iteration(const std::string& folder, int64_t keep) {
  const std::vector<std::string> committed = list_checkpoints(folder);
  if (std::ssize(committed) < keep) return 0;
  return iteration_of(committed[committed.size() - static_cast<size_t>(keep)]);
}

/// Calls write_part(), and returns its checksum or its error.
PartStatus try_write_part(const std::string& path, World& world, const std::string& fingerprint) {
  PartStatus status;
  try {
    status.checksum = write_part(path, world, fingerprint);
  } catch (const Error& error) {
    status.has_diverged = dynamic_cast<const Diverged*>(&error) != nullptr;
    // A site leaves on its own I/O error, and the run continues without it.
    const bool is_site = world.processes().is_logging_rank();  // Besides rank 0, only sites log for themselves.
    if (is_site && !status.has_diverged)
      fail(error.code(), "{}; this site is leaving the run, and can rejoin it later", error.what());
    std::string(error.what()).copy(status.error, sizeof(status.error) - 1);
  }
  return status;
}

/// Lists the file, the checksum and the workers of each rank, for the main file `path`. Rank 0 has the file "".
nlohmann::json index_of_parts(const std::string& path, const World& world, const std::vector<PartStatus>& statuses) {
  const Membership& membership = world.membership();
  std::map<int, std::vector<int64_t>> workers_by_rank;
  for (const int64_t worker : membership.owners()) workers_by_rank[membership.rank_of(worker)].push_back(worker);
  std::map<int, std::vector<int64_t>> away_by_rank;
  for (int64_t worker = 0; worker < membership.workers(); ++worker)
    if (!membership.is_alive(worker)) away_by_rank[membership.rank_of(worker)].push_back(worker);
  const int processes = world.processes().size();
  for (int rank = 1; rank < processes; ++rank)  // A part may hold only the own state of workers that are away.
    if (statuses[rank].checksum != 0 && away_by_rank.contains(rank)) workers_by_rank.try_emplace(rank);
  if (!world.loop().own_state.kept().empty()) workers_by_rank.try_emplace(0);
  nlohmann::json parts = nlohmann::json::array();
  for (const auto& [rank, workers] : workers_by_rank) {
    nlohmann::json part{{"file", rank == 0 ? "" : fs::path(part_path(path, rank, processes)).filename().string()},
                        {"checksum", checksum_text(statuses[rank].checksum)},
                        {"workers", workers}};
    if (!world.loop().own_state.empty()) part["away"] = away_by_rank[rank];
    parts.push_back(std::move(part));
  }
  return parts;
}

/// Writes the parts of all ranks except rank 0, whose workers are in the main file. Returns the main file's index of
/// parts on rank 0: [{"file", "checksum", "workers", "away"}, ...], where "away" is optional. Collective.
nlohmann::json write_parts(const std::string& path, World& world, const std::string& fingerprint, int64_t keep) {
  Communicator& processes = world.processes();
  const std::string own_part = part_path(path, processes.rank(), processes.size());
  PartStatus status;
  // The new checkpoint is not committed yet, so it does not count towards `keep`.
  if (world.is_server()) status.keep_from = oldest_kept_iteration(fs::path(path).parent_path().string(), keep);
  processes.barrier();  // Rank 0 must have finished its previous cleanup, which removes partial files.

  // If the part exists, an earlier checkpoint of this iteration lists it, so it must not be removed after an error.
  std::error_code ignored;
  const bool is_new = !fs::exists(own_part, ignored);
  const bool has_state = !world.membership().local_workers().empty() || !world.loop().own_state.kept().empty();
  const bool has_part = !world.is_server() && has_state;
  if (has_part) status = try_write_part(own_part, world, fingerprint);

  // If rank 0 fails before it answers, the part is kept, because the checkpoint may have been committed.
  const std::vector<PartStatus> statuses = exchange_status(world, status);
  const PartStatus& outcome = statuses.front();
  if (has_part_error(outcome)) {
    if (!world.is_server() && is_new) fs::remove(own_part, ignored);
    processes.barrier();  // Rank 0 must not end the run before every rank has cleaned up.
    if (std::ranges::any_of(statuses, &PartStatus::has_diverged)) throw Diverged("{}", outcome.error);
    fail(ErrorCode::kRun, "{}", outcome.error);
  }
  if (!world.is_server()) prune_parts(own_part, outcome.keep_from, keep);
  return index_of_parts(path, world, statuses);
}

}  // namespace

int64_t checkpoint_model_bytes(World& world) {
  int64_t floats = 0;
  for (const auto& [name, model] : world.state().models())
    for (const BatchedModel::Arena& arena : model->arenas()) floats += local_replicas(*model, world) * arena.count;
  return floats * int64_t{sizeof(float)};
}

std::string write_checkpoint(const std::string& folder, World& world, const CheckpointInfo& info, int64_t keep) {
  const std::string path = checkpoint_path(folder, world.iteration());
  if (world.is_server()) {
    make_folder(folder);
    free_disk_space(folder, info.previous, keep);
  }
  SafetensorsWriter writer(FileKind::kCheckpoint);
  // The writer keeps pointers into `steps` and `rates`, so they must live until write().
  std::map<std::string, std::vector<int32_t>> steps;
  std::map<std::string, std::vector<float>> rates;
  nlohmann::json optimizers = nlohmann::json::object();
  for (const auto& [name, model] : world.state().models()) {
    add_model(writer, name, *model, world);
    if (!model->trains()) continue;
    optimizers[name] = checkpoint_format::optimizer_json(model->optimizer().options(), world.iteration());
    const auto initial_rate = static_cast<float>(model->optimizer().options().learning_rate);
    steps[name] = all_gather_replicas(model->optimizer().step_counts(), *model, world, "step counts", /*fallback=*/0);
    rates[name] = all_gather_replicas(model->optimizer().learning_rates(), *model, world, "learning rates",
                                      /*fallback=*/initial_rate);
    writer.add(name + ".steps", "I32", {std::ssize(steps[name])}, steps[name].data());
    writer.add(name + ".learning_rates", "F32", {std::ssize(rates[name])}, rates[name].data());
  }
  for (const StateRegistry::Rows& rows : world.state().rows()) add_rows(writer, rows, world);
  const std::deque<WorkerState> counters = add_own_state(writer, world);
  const nlohmann::json losses = world.state().metrics();
  const nlohmann::json parts =
      world.is_distributed() ? write_parts(path, world, info.fingerprint, keep) : nlohmann::json::array();
  if (!world.is_server()) return "";

  nlohmann::json description = RunState::save(world);
  description.update(
      {{"parts", parts}, {checkpoint_format::kOptimizers, optimizers}, {"losses", losses}, {"trainer", info.trainer}});
  writer.metadata(checkpoint_format::kFingerprint, info.fingerprint);
  writer.metadata("description", json_text(description));
  writer.write(path);
  prune_checkpoints(path, keep, world.processes().size());
  return path;
}

}  // namespace agon
