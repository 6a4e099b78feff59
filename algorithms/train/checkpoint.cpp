#include "algorithms/train/checkpoint.h"

#include <spdlog/spdlog.h>
#include <algorithm>
#include <cctype>
#include <cmath>
#include <filesystem>
#include <map>
#include <numeric>
#include <set>

#include "algorithms/train/checkpoint_files.h"
#include "algorithms/train/fingerprint.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"

namespace fs = std::filesystem;

namespace agon {
namespace {

constexpr const char* kFileKind = "agon checkpoint 2";
constexpr const char* kPartKind = "agon checkpoint part 2";

/// A value is not a number: the run has diverged.
class Diverged : public Error {
 public:
  using Error::Error;
};

/// Hands `count` floats of the device to the file piece by piece, so that no copy of a large batched model is held. A
/// value that is not a number ends the writing.
void stream_floats(Device& device, const float* from, int64_t count, const std::string& what, int64_t iteration,
                   const SafetensorsWriter::Sink& sink) {
  constexpr int64_t kPiece = 1 << 18;
  std::vector<float> piece(std::min(count, kPiece));
  for (int64_t begin = 0; begin < count; begin += kPiece) {
    const auto n = static_cast<size_t>(std::min(kPiece, count - begin));
    device.download(piece.data(), from + begin, n * sizeof(float));
    for (size_t i = 0; i < n; ++i)
      if (!std::isfinite(piece[i]))
        throw Diverged(
            ErrorCode::kRun,
            fmt::format(
                "a value in {} is not a number at iteration {}; no checkpoint was written, earlier ones are good", what,
                iteration));
    sink(piece.data(), n * sizeof(float));
  }
}

int64_t rows_of(const SafetensorsFile& file, const std::string& name) {
  const std::vector<int64_t>& shape = file.at(name).shape;
  return shape.empty() ? 0 : shape.front();
}

/// A batched model's arrays for the file, streamed from the device: those of the server's or of this process's workers.
void add_model(SafetensorsWriter& writer, const std::string& name, const BatchedModel& model, const World& world) {
  const int64_t R = world.is_distributed() && !model.of_server() ? std::ssize(world.local_workers()) : model.replicas();
  for (const BatchedModel::Arena& arena : model.arenas()) {
    const std::string what = fmt::format("the {} of the {}", arena.name, name);
    writer.add_streamed(name + "." + arena.name, "F32", {R, arena.count},
                        [&world, arena, R, what](const SafetensorsWriter::Sink& sink) {
                          stream_floats(world.device(), arena.data, R * arena.count, what, world.iteration(), sink);
                        });
  }
}

/// The same of samples that workers keep.
void add_samples(SafetensorsWriter& writer, const StateRegistry::Rows& kept, const World& world) {
  const int64_t count = kept.count() * std::ssize(world.local_workers());
  writer.add_streamed(kept.name, "F32", {count}, [&world, kept, count](const SafetensorsWriter::Sink& sink) {
    stream_floats(world.device(), kept.values.data, count, "the " + kept.name, world.iteration(), sink);
  });
}

/// One number for each replica of a batched model, in all processes.
template <class T>
std::vector<T> whole(std::vector<T> values, const BatchedModel& model, const World& world) {
  if (world.is_distributed() && !model.of_server()) return world.all_gather(std::move(values));
  values.resize(model.replicas());
  return values;
}

/// The rows of this process's workers for the file.
void add_own_rows(SafetensorsWriter& writer, TrainContext& context) {
  for (const auto& [name, model] : context.state().models())
    if (!model->of_server()) add_model(writer, name, *model, context.world());
  for (const StateRegistry::Rows& kept : context.state().rows()) add_samples(writer, kept, context.world());
}

/// What a process says of its part.
struct Report {
  uint64_t checksum = 0;
  int64_t keeps_from = 0;  ///< the first one's: older checkpoints are not needed any more
  char error[496] = "";    ///< why there is no part
};
static_assert(sizeof(Report) == 512, "Report is sent as raw bytes: bump kProtocolVersion if its layout changes");

/// Every process's report, at the first. All get the first one's, which has the error of any process that has failed.
std::vector<Report> agree(Communicator& processes, const Report& mine) {
  std::vector<Report> all(processes.size());
  all.front() = mine;
  Report verdict;
  std::vector<Communicator::Outgoing> reports, verdicts;
  std::vector<Communicator::Incoming> from_others, broadcast;
  if (processes.rank() != 0) {
    reports.push_back({0, &mine, sizeof(mine)});
    broadcast.push_back({0, &verdict, sizeof(verdict)});
  } else {
    for (int rank = 1; rank < processes.size(); ++rank) {
      if (!processes.present(rank)) continue;
      from_others.push_back({rank, &all[rank], sizeof(Report)});
      verdicts.push_back({rank, &verdict, sizeof(verdict)});
    }
  }
  processes.exchange(reports, from_others);
  for (Report& report : all) {
    report.error[sizeof(report.error) - 1] = '\0';  // whatever a site has sent
    for (char* c = report.error; *c; ++c)           // which no terminal shall obey
      if (std::iscntrl(static_cast<unsigned char>(*c)) || (*c == '\xc2' && static_cast<unsigned char>(c[1]) < 0xa0))
        *c = '?';
    if (!*verdict.error) verdict = report;
  }
  verdict.checksum = mine.checksum, verdict.keeps_from = mine.keeps_from;
  processes.exchange(verdicts, broadcast);
  verdict.error[sizeof(verdict.error) - 1] = '\0';  // whatever a server has sent
  all.front() = verdict;
  return all;
}

/// Writes the parts of all processes but the first, whose rows are in the checkpoint itself; returns what it has to
/// say of who has which workers' rows.
nlohmann::json write_parts(const std::string& path, TrainContext& context, const std::string& fingerprint,
                           int64_t keep) {
  const World& world = context.world();
  Communicator& processes = world.processes();
  const std::string mine = part_path(path, processes.rank(), processes.size());
  Report report;
  if (world.is_server())  // the new checkpoint does not count yet
    if (const auto good = list_checkpoints(fs::path(path).parent_path().string()); std::ssize(good) >= keep)
      report.keeps_from = iteration_of(good[good.size() - static_cast<size_t>(keep)]);
  processes.barrier();  // the server has tidied up after its last checkpoint, where it removes unfinished files
  std::error_code ignored;
  const bool is_new = !fs::exists(mine, ignored);  // or an earlier checkpoint of this iteration needs it
  if (!world.is_server() && !world.local_workers().empty()) try {
      make_folder(fs::path(path).parent_path());
      SafetensorsWriter writer;
      add_own_rows(writer, context);
      writer.metadata("kind", kPartKind);
      writer.metadata("signature", fingerprint);
      report.checksum = writer.write(mine);
    } catch (const Error& error) {
      if (processes.is_logging_rank() && !dynamic_cast<const Diverged*>(&error))
        fail(error.code(), "{}; this site leaves the run, and may join it again", error.what());
      std::string(error.what()).copy(report.error, sizeof(report.error) - 1);
    }
  // If the server is lost before it answers, the part stays: the server may have completed the checkpoint.
  const std::vector<Report> reports = agree(processes, report);
  if (*reports.front().error) {
    if (!world.is_server() && is_new) fs::remove(mine, ignored);
    processes.barrier();  // the first one ends the run only when all have tidied up
    fail(ErrorCode::kRun, "{}", reports.front().error);
  }
  if (!world.is_server()) clean_up_parts(mine, reports.front().keeps_from, keep);
  std::map<int, std::vector<int64_t>> workers;
  for (int64_t worker : world.owners()) workers[world.rank_of(worker)].push_back(worker);
  nlohmann::json parts = nlohmann::json::array();
  for (const auto& [rank, rows] : workers)
    parts.push_back({{"file", rank == 0 ? "" : fs::path(part_path(path, rank, processes.size())).filename().string()},
                     {"checksum", checksum_text(reports[rank].checksum)},
                     {"workers", rows}});
  return parts;
}

/// What a batched model's moments and learning rates depend on, so that a run may go on with another optimizer.
nlohmann::json optimizer_json(const OptimizerOptions& optimizer, int64_t iteration) {
  return {{"moments", optimizer.moments() > 0 ? optimizer.kind : "none"}, {"rate", optimizer.rate(iteration)}};
}

}  // namespace

std::set<int64_t> workers_in_parts(const std::vector<std::string>& checkpoints) {
  std::set<int64_t> workers;
  for (const std::string& path : checkpoints) try {
      const nlohmann::json description = SafetensorsFile::open(path).metadata_json("description");
      for (const nlohmann::json& part : description.at("parts"))
        if (part.at("file") != "") workers.merge(part.at("workers").get<std::set<int64_t>>());
    } catch (const Error&) {  // a damaged one will be passed over
    } catch (const nlohmann::json::exception&) {
    }
  return workers;
}

std::string write_checkpoint(const std::string& folder, TrainContext& context, const CheckpointInfo& info,
                             int64_t keep) {
  World& world = context.world();
  const std::string path = checkpoint_path(folder, world.iteration());
  if (world.is_server()) {
    make_folder(folder);
    make_room(folder, info.last, keep);
  }
  SafetensorsWriter writer;
  std::map<std::string, std::vector<int32_t>> steps;
  std::map<std::string, std::vector<float>> rates;
  nlohmann::json optimizers = nlohmann::json::object();
  for (const auto& [name, model] : context.state().models()) {
    add_model(writer, name, *model, world);
    if (!model->trains()) continue;
    optimizers[name] = optimizer_json(model->optimizer(), world.iteration());
    const auto& step = steps[name] = whole(model->steps(), *model, world);
    const auto& rate = rates[name] = whole(model->learning_rates(), *model, world);
    writer.add(name + ".steps", "I32", {std::ssize(step)}, step.data());
    writer.add(name + ".learning_rates", "F32", {std::ssize(rate)}, rate.data());
  }
  for (const StateRegistry::Rows& kept : context.state().rows()) add_samples(writer, kept, world);
  const nlohmann::json losses = context.state().losses();
  const nlohmann::json parts =
      world.is_distributed() ? write_parts(path, context, info.fingerprint, keep) : nlohmann::json::array();
  if (!world.is_server()) return "";
  const nlohmann::json description = {{"iteration", world.iteration()},
                                      {"living", world.alive()},
                                      {"hosts", world.owners()},
                                      {"parts", parts},
                                      {"optimizers", optimizers},
                                      {"journal", world.trace().to_json()},
                                      {"algorithm", context.state().values()},
                                      {"losses", losses},
                                      {"trainer", info.trainer}};
  writer.metadata("kind", kFileKind);
  writer.metadata("signature", info.fingerprint);
  writer.metadata("description", description.dump());
  writer.write(path);
  clean_up(path, keep, world.processes().size());
  return path;
}

namespace {

/// A checkpoint that is whole, but of another run.
class OfAnotherRun : public Error {
 public:
  using Error::Error;
};
/// One that the server's process cannot read.
class Damaged : public Error {
 public:
  using Error::Error;
};

/// A checkpoint and those of its parts that this process needs, verified.
class Saved {
 public:
  /// The server's process opens the file, and tells the others what is in it for all.
  Saved(const std::string& path, const CheckpointTarget& target) : path_(path) {
    const World& world = target.context.world();
    nlohmann::json told;
    if (world.is_server()) try {
        told = read(target);
      } catch (const OfAnotherRun& error) {
        told = {{"foreign", error.what()}};
      } catch (const nlohmann::json::exception& error) {
        told = {{"damaged", fmt::format("{} has a damaged description ({})", path, error.what())}};
      } catch (const Error& error) {
        if (error.code() == ErrorCode::kRun) throw;  // not the file's
        told = {{"damaged", error.what()}};
      }
    told = nlohmann::json::parse(world.processes().broadcast(json_text(told)));
    if (told.contains("foreign")) throw OfAnotherRun(ErrorCode::kData, told["foreign"].get<std::string>());
    if (told.contains("damaged")) throw Damaged(ErrorCode::kData, told["damaged"].get<std::string>());
    description_ = std::move(told["description"]);
    steps_ = told["steps"].get<decltype(steps_)>(), rates_ = told["rates"].get<decltype(rates_)>();
  }
  const std::string& path() const { return path_; }
  const SafetensorsFile& file() const { return *file_; }  ///< at the server
  const nlohmann::json& description() const { return description_; }
  /// Of all replicas of a batched model.
  const std::vector<int32_t>& steps(const std::string& model) const { return steps_.at(model); }
  const std::vector<float>& learning_rates(const std::string& model) const { return rates_.at(model); }
  bool in_parts() const { return !rows_.empty(); }
  std::vector<int64_t> alive() const { return description_.at("living").get<std::vector<int64_t>>(); }
  std::vector<int64_t> owners() const { return description_.at("hosts").get<std::vector<int64_t>>(); }

  /// Finds the rows of these workers.
  void open_parts_of(const std::vector<int64_t>& workers) {
    const nlohmann::json parts = description_.value("parts", nlohmann::json::array());
    if (parts.empty() && !workers.empty()) open_itself();
    for (const nlohmann::json& part : parts) {
      const auto rows = part.at("workers").get<std::vector<int64_t>>();
      const auto wanted = [&](int64_t worker) {
        return std::find(workers.begin(), workers.end(), worker) != workers.end();
      };
      if (std::none_of(rows.begin(), rows.end(), wanted)) continue;
      const std::string name = part.at("file").get<std::string>();
      const int64_t part_of_row = name.empty() ? kItself : std::ssize(parts_);
      if (name.empty()) {
        open_itself();
      } else {
        const std::string path = (fs::path(path_).parent_path() / fs::path(name).filename()).string();
        const SafetensorsFile& opened = parts_.emplace_back(SafetensorsFile::open(path));
        opened.verify();
        if (opened.metadata("kind") != kPartKind ||
            opened.metadata("checksum") != part.at("checksum").get<std::string>())
          fail(ErrorCode::kData, "{} is not the part that {} was written with", path, path_);
      }
      for (size_t row = 0; row < rows.size(); ++row)
        rows_[rows[row]] = {part_of_row, static_cast<int64_t>(row), std::ssize(rows)};
    }
  }

  /// `count` elements of a worker's row of an array; its number in the checkpoint is `host` of `hosts`.
  const std::byte* row(const std::string& name, const std::string& dtype, int64_t worker, int64_t host, int64_t owners,
                       int64_t count, bool flat) const {
    const auto found = rows_.find(worker);
    const Place place = found == rows_.end() ? Place{kItself, host, owners} : found->second;
    const SafetensorsFile& file = place.part == kItself ? *file_ : parts_[place.part];
    const std::vector<int64_t> shape = flat ? std::vector{place.rows * count} : std::vector{place.rows, count};
    const SafeTensor& tensor = file.at(name, dtype, shape);
    return tensor.data + static_cast<size_t>(place.row) * (tensor.bytes / static_cast<size_t>(place.rows));
  }

 private:
  static constexpr int64_t kItself = -1;
  struct Place {
    int64_t part, row, rows;
  };

  void open_itself() {
    if (file_) return;
    file_ = SafetensorsFile::open(path_);
    file_->verify();
  }

  nlohmann::json read(const CheckpointTarget& target) {
    file_ = SafetensorsFile::open(path_);
    if (file_->metadata("kind") == kPartKind)
      fail(ErrorCode::kData, "{} is only a part of a checkpoint; expected the file of that iteration that is no part",
           path_);
    if (file_->metadata("kind") != kFileKind)
      fail(ErrorCode::kData, "{} is not a checkpoint of this version of agon", path_);
    file_->verify();
    if (const std::string made_for = file_->metadata("signature"); made_for != target.fingerprint)
      throw OfAnotherRun(ErrorCode::kData, fmt::format("{} belongs to another run: {}", path_,
                                                       fingerprint_difference(made_for, target.fingerprint)));
    nlohmann::json told;
    told["description"] = file_->metadata_json("description");
    for (const char* key : {"iteration", "living", "hosts", "journal", "algorithm", "trainer"})
      (void)told["description"].at(key);
    const auto foreign = [&](const std::string& what) {
      return OfAnotherRun(ErrorCode::kData,
                          fmt::format("{} has {}, which these settings need; go on with those that the run "
                                      "began with",
                                      path_, what));
    };
    const bool in_one =
        !target.context.world().is_distributed() && told["description"].value("parts", nlohmann::json()).empty();
    for (const StateRegistry::Rows& kept : target.context.state().rows())
      if (!file_->contains(kept.name)) throw foreign("no " + kept.name);
    const nlohmann::json needed = target.context.state().values();
    for (const auto& [name, value] : needed.items())
      if (!told["description"]["algorithm"].contains(name)) throw foreign("no " + name);
    told["steps"] = told["rates"] = nlohmann::json::object();
    for (const auto& [name, model] : target.context.state().models()) {
      if (!file_->contains(name + ".weights")) throw foreign("no " + name);
      const int64_t rows = rows_of(*file_, name + ".weights");
      if (in_one && rows > model->capacity())
        throw foreign(fmt::format("{} {}, not {}", rows, name, model->capacity()));
      if (!model->trains()) continue;
      const std::string steps = name + ".steps", rates = name + ".learning_rates";
      told["steps"][name] = file_->at(steps, "I32", {rows_of(*file_, steps)}).values<int32_t>();
      told["rates"][name] = file_->at(rates, "F32", {rows_of(*file_, rates)}).values<float>();
    }
    return told;
  }

  const std::string path_;
  std::optional<SafetensorsFile> file_;
  nlohmann::json description_;
  std::map<std::string, std::vector<int32_t>> steps_;
  std::map<std::string, std::vector<float>> rates_;
  std::vector<SafetensorsFile> parts_;
  std::map<int64_t, Place> rows_;  // of workers; without parts all are in the checkpoint, in order
};

/// Of a batched model in several processes, or that was in several, each process takes the replicas of its own workers;
/// if it is bare, only their number.
void read_model(const Saved& saved, const std::string& name, BatchedModel& model, const World& world, bool bare) {
  const bool by_worker = !model.of_server() && (world.is_distributed() || saved.in_parts());
  std::vector<int64_t> own;  // rows of all
  if (by_worker) {
    for (int64_t worker : world.local_workers()) own.push_back(world.owner_index(worker));
  } else if (world.is_server()) {
    own.resize(rows_of(saved.file(), name + ".weights"));
    std::iota(own.begin(), own.end(), 0);
  }
  model.set_replicas(std::ssize(own));
  // Another optimizer than before begins without moments.
  const auto iteration = saved.description().at("iteration").get<int64_t>();
  const nlohmann::json now = model.trains() ? optimizer_json(model.optimizer(), iteration) : nlohmann::json(),
                       then = saved.description().value("optimizers", nlohmann::json::object()).value(name, now);
  const bool restarts = model.trains() && now["moments"] != then["moments"];
  for (const BatchedModel::Arena& arena : model.arenas()) {
    if (by_worker && bare) break;
    if (arena.moment && restarts) continue;
    const std::string array = name + "." + arena.name;
    const size_t bytes = static_cast<size_t>(arena.count) * sizeof(float);
    for (size_t r = 0; r < own.size(); ++r) {
      const std::byte* const from =
          by_worker ? saved.row(array, "F32", world.local_workers()[r], own[r], std::ssize(world.owners()), arena.count,
                                /*flat=*/false)
                    : saved.file().at(array, "F32", {std::ssize(own), arena.count}).data + r * bytes;
      world.device().upload(arena.data + static_cast<int64_t>(r) * arena.count, from, bytes);
    }
  }
  if (!model.trains()) return;
  const auto own_of = [&](const auto& all, auto values) {
    for (size_t r = 0; r < own.size(); ++r) {
      if (own[r] >= std::ssize(all)) fail(ErrorCode::kData, "{} has steps of too few {}", saved.path(), name);
      values[r] = all[own[r]];
    }
    return values;
  };
  model.set_steps(own_of(saved.steps(name), model.steps()));
  std::vector<float> rates = own_of(saved.learning_rates(name), model.learning_rates());
  if (const auto rate = now["rate"].get<double>(), before = then["rate"].get<double>(); rate != before)
    for (float& own_rate : rates)  // may differ from the others', if the algorithm has changed it
      own_rate =
          static_cast<float>(before > 0 && own_rate != static_cast<float>(before) ? own_rate * (rate / before) : rate);
  model.set_learning_rates(rates);
  if (restarts) model.reset_optimizers();
}

void read_samples(const Saved& saved, const StateRegistry::Rows& kept, const World& world) {
  for (int64_t worker : world.local_workers())
    world.device().upload(kept.values.data + world.replica_of(worker).index * kept.count(),
                          saved.row(kept.name, "F32", worker, world.owner_index(worker), std::ssize(world.owners()),
                                    kept.count(), /*flat=*/true),
                          static_cast<size_t>(kept.count()) * sizeof(float));
}

}  // namespace

bool read_checkpoint(const std::string& path, const CheckpointTarget& target, std::vector<std::string>& damaged) {
  World& world = target.context.world();
  StateRegistry& state = target.context.state();
  bool whole = false;
  std::string lack;  // why this process has no models
  try {
    Saved saved(path, target);
    world.set_alive(saved.alive());
    world.set_owners(saved.owners());
    try {
      saved.open_parts_of(world.local_workers());
    } catch (const Error& error) {
      if (!target.bare || error.code() == ErrorCode::kRun) throw;
      lack = error.what();
    }
    for (const auto& [name, model] : state.models()) read_model(saved, name, *model, world, !lack.empty());
    for (const StateRegistry::Rows& kept : state.rows())
      if (lack.empty()) read_samples(saved, kept, world);
    const nlohmann::json& description = saved.description();
    world.set_iteration(description.at("iteration").get<int64_t>());
    world.trace().restore(description.at("journal"));
    state.restore(description.at("algorithm"));
    state.restore_losses(description.at("losses"));
    target.restore_trainer(description.at("trainer"));
    whole = true;
  } catch (const nlohmann::json::exception& error) {
    damaged.push_back(fmt::format("{} has a damaged description ({})", path, error.what()));
  } catch (const OfAnotherRun&) {
    throw;
  } catch (const Damaged& error) {  // all know it
    damaged.push_back(error.what());
    return false;
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kData) throw;  // not the file's
    damaged.push_back(error.what());
  }
  Communicator& processes = world.processes();
  if (!processes.any(!whole)) {
    if (!target.bare) return true;
    target.bare->clear();
    bool lives = world.alive().empty();
    for (const int64_t worker : world.alive()) {
      const bool bare = processes.any(!lack.empty() && world.rank_of(worker) == processes.rank());
      if (bare) target.bare->push_back(worker);
      lives = lives || (!bare && processes.present(world.rank_of(worker)));
    }
    if (!lives) {
      damaged.push_back(fmt::format("no site that is here has kept its part of {}", path));
    } else if (!lack.empty()) {
      spdlog::warn("{}; the workers here begin again with copies of another site's models", lack);
    }
    return lives;
  }
  if (whole) damaged.push_back(fmt::format("{} or a part of it is missing or damaged at another process", path));
  return false;
}

std::string read_newest_checkpoint(const std::string& folder, const CheckpointTarget& target,
                                   std::vector<std::string>& damaged) {
  const World& world = target.context.world();
  Communicator& processes = world.processes();
  const std::vector<std::string> paths = world.is_server() ? list_checkpoints(folder) : std::vector<std::string>{};
  const int64_t count = processes.broadcast(std::ssize(paths));
  for (int64_t i = count - 1; i >= 0; --i) {
    // The server's process knows which there are.
    const std::string path =
        checkpoint_path(folder, processes.broadcast(world.is_server() ? iteration_of(paths[i]) : 0));
    if (read_checkpoint(path, target, damaged)) return path;
  }
  if (!damaged.empty()) fail(ErrorCode::kData, "no checkpoint in {} is whole: {}", folder, damaged.front());
  return "";
}

}  // namespace agon
