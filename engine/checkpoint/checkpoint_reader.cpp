// Reads checkpoints, see checkpoint.h.
#include <algorithm>
#include <filesystem>
#include <limits>
#include <map>
#include <numeric>
#include <optional>

#include "engine/checkpoint/checkpoint.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/checkpoint/checkpoint_format.h"
#include "engine/checkpoint/own_state_files.h"
#include "engine/checkpoint/run_state.h"
#include "engine/comm/communicator.h"
#include "engine/distributed/collectives.h"
#include "engine/distributed/training_loop.h"
#include "engine/io/folder.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Reports an intact checkpoint that belongs to another run. Thrown on every rank.
class IncompatibleCheckpoint : public Error {
 public:
  using Error::Error;
};

/// Reports a main file that rank 0 cannot read. Thrown on every rank.
class DamagedCheckpoint : public Error {
 public:
  using Error::Error;
};

std::string damaged_metadata_message(const std::string& path, const nlohmann::json::exception& error) {
  return fmt::format("{} has damaged metadata ({})", path, error.what());
}

/// Returns the first dimension of a tensor.
int64_t num_rows(const SafetensorsFile& file, const std::string& name) {
  const std::vector<int64_t>& shape = file.at(name).shape;
  return shape.empty() ? 0 : shape.front();
}

/// Gives verified access to a checkpoint's metadata and to the files that this rank needs.
class CheckpointReader {
 public:
  /// Opens the main file on rank 0 and broadcasts its metadata. Collective.
  CheckpointReader(const std::string& path, const CheckpointTarget& target)
      : path_(path), header_(broadcast_header(target)), description_(header_.at("description")) {}

  const std::string& path() const { return path_; }
  /// Returns the main file. Rank 0 only.
  const SafetensorsFile& main_file() const { return main_file_.value(); }
  const UntrustedJson& description() const { return description_; }
  /// Returns the optimizer step counts of a model's replicas on all ranks, of which there are at least `replicas`.
  std::vector<UntrustedJson> step_counts(const std::string& model, int64_t replicas) const {
    return header_.at("steps").at(model).list(replicas, INT32_MAX);
  }
  /// Returns the learning rates like step_counts().
  std::vector<UntrustedJson> learning_rates(const std::string& model, int64_t replicas) const {
    return header_.at("rates").at(model).list(replicas, INT32_MAX);
  }
  /// Returns whether open_parts() has found workers in the index of parts.
  bool has_parts() const { return !locations_.empty(); }

  /// Opens and verifies the files that hold the rows of the local workers, or their own state while they are away.
  void open_parts(const World& world) {
    const Membership& membership = world.membership();
    const auto is_local = [&](int64_t worker) { return membership.rank_of(worker) == world.processes().rank(); };
    const std::vector<UntrustedJson> parts = description_.at("parts").list(0, membership.workers());
    const bool has_state = !membership.local_workers().empty() || !world.loop().own_state.empty();
    if (parts.empty() && has_state) open_main_file();  // A single process has written all workers into it.
    for (const UntrustedJson& part : parts) {
      const std::vector<int64_t> stored = part.at("workers").worker_ids(membership.workers());
      const std::vector<int64_t> away =
          part.contains("away") ? part.at("away").worker_ids(membership.workers()) : std::vector<int64_t>();
      if (std::ranges::none_of(stored, is_local) && std::ranges::none_of(away, is_local)) continue;
      const std::string name = part.at("file").text(200);  // empty for rank 0, whose workers are in the main file
      const std::string checksum = part.at("checksum").text(100);
      const int64_t index = name.empty() ? kMainFile : std::ssize(parts_);
      if (name.empty()) {
        open_main_file();
      } else {
        const std::string path = Folder::holding(path_) / fs::path(name).filename();
        const SafetensorsFile& file = parts_.emplace_back(SafetensorsFile::open(path));
        file.verify();
        if (file.kind() != FileKind::kCheckpointPart || file.metadata("checksum") != checksum)
          fail(ErrorCode::kData, "{} does not match the part that the checkpoint {} lists", path, path_);
      }
      for (int64_t row = 0; row < std::ssize(stored); ++row)
        locations_[stored[row]] = {.part = index, .row = row, .rows = std::ssize(stored)};
    }
  }

  /// Replaces OwnState::kept() by the states in the open files.
  void read_kept(World& world) const {
    world.loop().own_state.kept().clear();
    if (main_file_) read_kept_states(*main_file_, world);
    for (const SafetensorsFile& part : parts_) read_kept_states(part, world);
  }

  /// Returns a worker's `count` floats of the tensor `name`, which is stored as [rows, count] or, if `flat`, as
  /// [rows * count].
  const std::byte* worker_row(const std::string& name, const Membership& workers, int64_t worker, int64_t count,
                              bool flat) const {
    // Without parts, the main file holds the rows of all workers in order.
    const auto found = locations_.find(worker);
    const RowLocation at = found != locations_.end()
                               ? found->second
                               : RowLocation{kMainFile, workers.owner_index(worker), std::ssize(workers.owners())};
    if (at.part == kMainFile && !main_file_) fail(ErrorCode::kData, "no part of {} has worker {}", path_, worker);
    const SafetensorsFile& file = at.part == kMainFile ? *main_file_ : parts_[at.part];
    const std::vector<int64_t> shape = flat ? std::vector{at.rows * count} : std::vector{at.rows, count};
    const SafeTensor& tensor = file.at(name, "F32", shape);
    return tensor.data + static_cast<size_t>(at.row) * (tensor.bytes / static_cast<size_t>(at.rows));
  }

 private:
  static constexpr int64_t kMainFile = -1;
  struct RowLocation {
    int64_t part;  ///< Index into parts_, or kMainFile.
    int64_t row;   ///< The worker's row in that file.
    int64_t rows;  ///< Number of workers in that file.
  };

  void open_main_file() {
    if (main_file_) return;
    main_file_ = SafetensorsFile::open(path_);
    main_file_->verify();
  }

  /// Calls read_header() on rank 0, and returns its result on every rank. If it fails, every rank throws
  /// IncompatibleCheckpoint or DamagedCheckpoint. Collective.
  UntrustedJson broadcast_header(const CheckpointTarget& target) {
    const World& world = target.world;
    nlohmann::json outcome;  // the header, or an error under the key "foreign" or "damaged"
    try {
      if (world.is_server()) outcome = read_header(target);
    } catch (const IncompatibleCheckpoint& error) {
      outcome = {{"foreign", error.what()}};
    } catch (const RefusedFile& error) {
      outcome = {{"foreign", error.what()}};
    } catch (const nlohmann::json::exception& error) {
      outcome = {{"damaged", damaged_metadata_message(path_, error)}};
    } catch (const Error& error) {
      if (error.code() == ErrorCode::kRun) throw;  // Not caused by the file.
      outcome = {{"damaged", error.what()}};
    }
    const UntrustedJson header = UntrustedJson::parse(world.processes().broadcast(json_text(outcome)),
                                                      target.is_site ? "the server's checkpoint" : path_);
    constexpr size_t kMaxMessage = 1 << 16;
    if (header.contains("foreign"))
      throw IncompatibleCheckpoint(ErrorCode::kData, header.at("foreign").text(kMaxMessage));
    if (header.contains("damaged")) throw DamagedCheckpoint(ErrorCode::kData, header.at("damaged").text(kMaxMessage));
    return header;
  }

  /// Checks the main file against the target, and returns what every rank needs: {"description", "steps", "rates"}.
  nlohmann::json read_header(const CheckpointTarget& target) {
    const SafetensorsFile& file = main_file_.emplace(SafetensorsFile::open(path_));
    if (file.kind() == FileKind::kCheckpointPart)
      fail(ErrorCode::kData,
           "{} is only a part of a checkpoint; expected the main file of that iteration, without .part- in its name",
           path_);
    if (file.kind() != FileKind::kCheckpoint) fail(ErrorCode::kData, "{} is not a checkpoint of agon", path_);
    file.verify();
    if (const std::string why = target.mismatch(file.metadata(checkpoint_format::kFingerprint)); !why.empty())
      throw IncompatibleCheckpoint(ErrorCode::kData, fmt::format("{} belongs to another run: {}", path_, why));

    nlohmann::json description = file.metadata_json("description");
    for (const char* key : {"iteration", checkpoint_format::kAlive, checkpoint_format::kOwners,
                            checkpoint_format::kTrace, "algorithm", "trainer"})
      (void)description.at(key);  // Throws if it is missing.
    const auto incompatible = [&](const std::string& contents) {
      return IncompatibleCheckpoint(
          ErrorCode::kData,
          fmt::format("{} does not fit these settings: it has {}; resume with the settings and the program "
                      "that the run started with",
                      path_, contents));
    };
    StateRegistry& state = target.world.state();
    for (const StateRegistry::Rows& rows : state.rows())
      if (!file.contains(rows.name)) throw incompatible("no " + rows.name);
    for (const std::string& name : state.required_values())
      if (!description["algorithm"].contains(name)) throw incompatible("no " + name);

    const bool single_process = !target.world.is_distributed() && description.value("parts", nlohmann::json()).empty();
    nlohmann::json header;
    header["steps"] = header["rates"] = nlohmann::json::object();
    for (const auto& [name, model] : state.models()) {
      if (!file.contains(name + ".weights")) throw incompatible("no " + name);
      const int64_t rows = num_rows(file, name + ".weights");
      if (single_process && rows > model->capacity())
        throw incompatible(fmt::format("{} {}, not {}", rows, name, model->capacity()));
      if (!model->trains()) continue;
      const std::string steps = name + ".steps";
      const std::string rates = name + ".learning_rates";
      header["steps"][name] = file.at(steps, "I32", {num_rows(file, steps)}).values<int32_t>();
      header["rates"][name] = file.at(rates, "F32", {num_rows(file, rates)}).values<float>();
    }
    header["description"] = std::move(description);
    return header;
  }

  const std::string path_;
  std::optional<SafetensorsFile> main_file_;
  const UntrustedJson header_;
  const UntrustedJson description_;
  std::vector<SafetensorsFile> parts_;
  std::map<int64_t, RowLocation> locations_;  ///< By worker. Without parts, the main file has all owners in order.
};

/// Restores the optimizer's step counts and learning rates, which the header lists for the replicas of all ranks.
/// `saved_indices` has the position of each local replica in those lists. `saved` and `current` describe the optimizer
/// in the checkpoint and in the settings.
void read_optimizer_counters(const CheckpointReader& checkpoint, const std::string& name, Optimizer& optimizer,
                             const std::vector<int64_t>& saved_indices, const UntrustedJson& saved,
                             const nlohmann::json& current) {
  constexpr int32_t kMaxSteps = INT32_MAX / 4 * 3;  // leaves room to count on without overflow
  const int64_t replicas = saved_indices.empty() ? 0 : std::ranges::max(saved_indices) + 1;
  const std::vector<UntrustedJson> all_steps = checkpoint.step_counts(name, replicas);
  const std::vector<UntrustedJson> all_rates = checkpoint.learning_rates(name, replicas);
  std::vector<int32_t> steps = optimizer.step_counts();
  std::vector<float> rates = optimizer.learning_rates();
  for (size_t r = 0; r < saved_indices.size(); ++r) {
    steps[r] = static_cast<int32_t>(all_steps[saved_indices[r]].integer(0, kMaxSteps));
    rates[r] = static_cast<float>(all_rates[saved_indices[r]].number(0, std::numeric_limits<float>::max()));
  }
  optimizer.set_step_counts(steps);

  // If the settings have changed the learning rate, scale a rate that the algorithm has adapted, and replace any other.
  const auto new_rate = current["rate"].get<double>();
  const double old_rate = saved.at("rate").number(0, 1e30);
  if (new_rate != old_rate)
    for (float& rate : rates) {
      const bool was_adapted = old_rate > 0 && rate != static_cast<float>(old_rate);
      rate = static_cast<float>(was_adapted ? rate * (new_rate / old_rate) : new_rate);
    }
  optimizer.set_learning_rates(rates);
}

/// Loads the local replicas of a model and their optimizer state. If `part_missing`, this rank's file could not be
/// read, and the weights and moments of its workers are not loaded.
void read_model(const CheckpointReader& checkpoint, const std::string& name, BatchedModel& model, const World& world,
                int64_t iteration, bool part_missing) {
  const Membership& workers = world.membership();
  // With several processes, now or when the checkpoint was written, each worker's row has to be looked up. Otherwise
  // the main file has all replicas in order.
  const bool by_worker = !model.on_server() && (world.is_distributed() || checkpoint.has_parts());
  std::vector<int64_t> saved_indices;  // Index of each local replica among the replicas of all ranks.
  if (by_worker) {
    for (const int64_t worker : workers.local_workers()) saved_indices.push_back(workers.owner_index(worker));
  } else if (world.is_server()) {
    saved_indices.resize(num_rows(checkpoint.main_file(), name + ".weights"));
    std::iota(saved_indices.begin(), saved_indices.end(), 0);
  }
  model.set_replicas(std::ssize(saved_indices));

  // If the settings name another optimizer than the checkpoint does, its state starts from zero.
  const nlohmann::json current =
      model.trains() ? checkpoint_format::optimizer_json(model.optimizer().options(), iteration) : nlohmann::json();
  const UntrustedJson optimizers = checkpoint.description().at(checkpoint_format::kOptimizers);
  const UntrustedJson saved = optimizers.contains(name) ? optimizers.at(name) : UntrustedJson(current);
  const bool optimizer_changed = model.trains() && current["moments"] != saved.at("moments").text(100);

  for (const BatchedModel::Arena& arena : model.arenas()) {
    if (by_worker && part_missing) break;
    if (arena.moment && optimizer_changed) continue;
    const std::string tensor = name + "." + arena.name;
    const size_t bytes = static_cast<size_t>(arena.count) * sizeof(float);
    for (size_t r = 0; r < saved_indices.size(); ++r) {
      const std::byte* const from =
          by_worker
              ? checkpoint.worker_row(tensor, workers, workers.local_workers()[r], arena.count, /*flat=*/false)
              : checkpoint.main_file().at(tensor, "F32", {std::ssize(saved_indices), arena.count}).data + r * bytes;
      world.device().upload(arena.rows.at(static_cast<int64_t>(r)), from, bytes);
    }
  }
  if (!model.trains()) return;

  read_optimizer_counters(checkpoint, name, model.optimizer(), saved_indices, saved, current);
  if (optimizer_changed) model.optimizer().reset();
}

/// Loads the local workers' rows of a per-worker tensor.
void read_rows(const CheckpointReader& checkpoint, const StateRegistry::Rows& rows, const World& world) {
  const Membership& workers = world.membership();
  for (const int64_t worker : workers.local_workers())
    world.device().upload(rows.at(workers.replica_of(worker).index()),
                          checkpoint.worker_row(rows.name, workers, worker, rows.count(), /*flat=*/true),
                          static_cast<size_t>(rows.count()) * sizeof(float));
}

/// Loads this rank's state. Returns why its part could not be read if the target tolerates that, and "" on success.
std::string read_local_state(const std::string& path, const CheckpointTarget& target) {
  World& world = target.world;
  StateRegistry& state = target.world.state();
  CheckpointReader checkpoint(path, target);
  const UntrustedJson& description = checkpoint.description();
  const RunState saved(description, world, target.is_site);
  world.set_alive(saved.alive());
  world.set_owners(saved.owners());
  std::string part_error;
  try {
    checkpoint.open_parts(world);
  } catch (const InvalidState&) {
    throw;
  } catch (const RefusedFile& error) {
    throw IncompatibleCheckpoint(ErrorCode::kData, error.what());
  } catch (const Error& error) {
    if (!target.workers_without_state || error.code() == ErrorCode::kRun) throw;
    part_error = error.what();
  }
  for (const auto& [name, model] : state.models())
    read_model(checkpoint, name, *model, world, saved.iteration(), !part_error.empty());
  if (part_error.empty())
    for (const StateRegistry::Rows& rows : state.rows()) read_rows(checkpoint, rows, world);
  saved.restore();
  if (part_error.empty()) checkpoint.read_kept(world);
  state.restore_metrics(description.at("losses"));
  target.restore_trainer(description.at("trainer"));
  return part_error;
}

/// Returns whether the checkpoint counts as loaded on all ranks, given whether this rank has `loaded` it. If it fails
/// only elsewhere, appends that to `damaged`. Collective.
bool agree_on_loaded(bool loaded, const std::string& path, const CheckpointTarget& target,
                     std::vector<std::string>& damaged) {
  const World& world = target.world;
  // With untrusted sites, only the server decides, because a site can continue without its part.
  const bool server_decides = world.screening() && target.workers_without_state;
  if (server_decides) {
    const bool server_has_loaded = world.processes().broadcast(int64_t{loaded}) != 0;
    if (server_has_loaded && !loaded) fail(ErrorCode::kData, "{}", damaged.back());
    if (loaded && !server_has_loaded) damaged.push_back(fmt::format("{} is damaged on the server", path));
    return server_has_loaded;
  }
  const bool all_have_loaded = !world.processes().any(!loaded);
  if (loaded && !all_have_loaded)
    damaged.push_back(fmt::format("{} or one of its parts is missing or damaged on another rank", path));
  return all_have_loaded;
}

/// Sets `without_state` to the workers whose ranks could not read their part of the checkpoint. Returns whether the run
/// can continue: false if workers are alive, but no connected one has loaded models that others could copy. Collective.
bool find_workers_without_state(const World& world, bool part_missing, std::vector<int64_t>& without_state) {
  Communicator& processes = world.processes();
  const Membership& workers = world.membership();
  without_state.clear();
  bool can_continue = workers.alive().empty();
  for (const int64_t worker : workers.alive()) {
    if (collectives::any_about(world, worker, part_missing && workers.rank_of(worker) == processes.rank()))
      without_state.push_back(worker);
    else if (processes.is_connected(workers.rank_of(worker)))
      can_continue = true;
  }
  return can_continue;
}

}  // namespace

bool read_checkpoint(const std::string& path, const CheckpointTarget& target, std::vector<std::string>& damaged) {
  const World& world = target.world;
  bool loaded = false;
  std::string part_error;
  try {
    part_error = read_local_state(path, target);
    loaded = true;
  } catch (const nlohmann::json::exception& error) {
    damaged.push_back(damaged_metadata_message(path, error));
  } catch (const InvalidState& error) {
    if (target.is_site) throw;  // The server has sent invalid data, so the site stops communicating with it.
    damaged.push_back(fmt::format("damaged metadata: {}", error.what()));
  } catch (const IncompatibleCheckpoint&) {
    throw;
  } catch (const DamagedCheckpoint& error) {  // Every rank gets here, so there is nothing to agree on.
    damaged.push_back(error.what());
    return false;
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kData) throw;  // Not caused by the file.
    damaged.push_back(error.what());
  }
  if (!agree_on_loaded(loaded, path, target, damaged)) return false;

  const bool requires_all_parts = !target.workers_without_state;
  if (requires_all_parts) return true;
  if (!find_workers_without_state(world, !part_error.empty(), *target.workers_without_state)) {
    damaged.push_back(fmt::format("no connected site has its part of {}", path));
    return false;
  }
  if (!part_error.empty()) log_warning("{}; this site's workers rejoin as after a failure", part_error);
  return true;
}

std::string read_newest_checkpoint(const std::string& folder, const CheckpointTarget& target,
                                   std::vector<std::string>& damaged) {
  // Only rank 0 can list the main files, so it broadcasts their iterations.
  const World& world = target.world;
  Communicator& processes = world.processes();
  const std::vector<std::string> paths = world.is_server() ? list_checkpoints(folder) : std::vector<std::string>{};
  std::vector<int64_t> iterations;
  for (auto path = paths.rbegin(); path != paths.rend(); ++path) iterations.push_back(iteration_of(*path));
  const UntrustedJson newest_first =
      UntrustedJson::parse(processes.broadcast(json_text(nlohmann::json(iterations))), "the list of checkpoints");
  for (const UntrustedJson& iteration : newest_first.list(0, 1 << 20)) {
    const std::string path = checkpoint_path(folder, iteration.count());
    if (read_checkpoint(path, target, damaged)) return path;
  }
  if (!damaged.empty()) fail(ErrorCode::kData, "no checkpoint in {} is intact: {}", folder, damaged.front());
  return "";
}

std::set<int64_t> workers_in_parts(const std::vector<std::string>& checkpoints) {
  std::set<int64_t> workers;
  for (const std::string& path : checkpoints) {
    try {
      const nlohmann::json description = SafetensorsFile::open(path).metadata_json("description");
      for (const nlohmann::json& part : description.at("parts"))
        if (part.at("file") != "") workers.merge(part.at("workers").get<std::set<int64_t>>());
    } catch (const Error&) {  // Resuming skips a damaged checkpoint too.
    } catch (const nlohmann::json::exception&) {
    }
  }
  return workers;
}

}  // namespace agon
