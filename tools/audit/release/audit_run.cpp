#include "tools/audit/release/audit_run.h"

#include <algorithm>
#include <cstring>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/core/context.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/train/run_folder.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/checkpoint/checkpoint_format.h"
#include "engine/config/toml.h"
#include "engine/io/folder.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/sample_files.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

/// Locates one discriminator in a checkpoint.
struct StoredDiscriminator {
  int64_t worker;  ///< or kServer
  std::shared_ptr<const SafetensorsFile> file;
  std::string model;  ///< name in the StateRegistry
  int64_t row;        ///< index of this discriminator among the replicas in `file`
  int64_t rows;       ///< number of replicas in `file`

  /// Returns this discriminator's row of the tensor [rows, count] called `arena`, which is "weights" or "state".
  std::vector<float> read(const std::string& arena, int64_t count) const {
    std::vector<float> values(count);
    const size_t bytes = values.size() * sizeof(float);
    if (count > 0)
      std::memcpy(values.data(), file->at(model + "." + arena, "F32", {rows, count}).data + row * bytes, bytes);
    return values;
  }
};

/// Lists the discriminators of the server and the workers in `checkpoint`. The workers' discriminators may be in
/// separate part files. Adds to `absent` the number of workers whose part file is not on this machine.
std::vector<StoredDiscriminator> list_discriminators(const std::filesystem::path& checkpoint, int64_t& absent) {
  std::vector<StoredDiscriminator> found;
  const auto open = [](const std::string& path) {
    const auto file = std::make_shared<const SafetensorsFile>(SafetensorsFile::open(path));
    file->verify();
    return file;
  };
  const auto add = [&](const auto& file, const std::vector<int64_t>& workers, const std::string& model) {
    if (!file->contains(model + ".weights")) return;
    for (int64_t row = 0; row < std::ssize(workers); ++row)
      found.push_back({.worker = workers[row], .file = file, .model = model, .row = row, .rows = std::ssize(workers)});
  };
  const auto main_file = open(checkpoint);
  for (const char* model : {"discriminator", "average discriminator"}) add(main_file, {kServer}, model);
  const nlohmann::json description = main_file->metadata_json("description");
  nlohmann::json parts = description.value("parts", nlohmann::json::array());
  // Without part files, the main file holds all workers. An empty file name stands for it.
  if (parts.empty()) parts.push_back({{"file", ""}, {"workers", description.at(checkpoint_format::kOwners)}});
  for (const nlohmann::json& part : parts) {
    const auto workers = part.at("workers").get<std::vector<int64_t>>();
    const std::filesystem::path name = part.at("file").get<std::string>();
    const std::filesystem::path path = Folder::holding(checkpoint) / name.filename();
    if (!name.empty() && !std::filesystem::exists(path)) {
      absent += std::ssize(workers);
      continue;
    }
    const auto file = name.empty() ? main_file : open(path);
    for (const char* model : {"discriminators", "discriminators at rest"}) add(file, workers, model);
  }
  return found;
}

/// Returns `source` if it is a checkpoint, and else the newest checkpoint of the run in `folder`, or "".
std::string audited_checkpoint(const std::string& source, const std::string& folder) {
  if (std::filesystem::is_regular_file(source) && SafetensorsFile::open(source).kind() == FileKind::kCheckpoint)
    return source;
  const std::vector<std::string> checkpoints = list_checkpoints(checkpoint_folder(folder));
  return checkpoints.empty() ? "" : checkpoints.back();
}

/// Returns true if the workers have exchanged discriminators or their gradients.
bool shares_discriminators(const nlohmann::json& summary) {
  return std::ranges::any_of(std::array{MessageKind::kDiscriminators, MessageKind::kGradients}, [&](MessageKind kind) {
    return summary.at("traffic").value(name(kind), nlohmann::json::object()).value("messages", int64_t{0}) > 0;
  });
}

/// Sorts the discriminators of `checkpoint`: the server's first, and then the workers' by the size of their shards.
void sort_by_shard_size(std::vector<StoredDiscriminator>& stored, const AuditData& data,
                        const std::string& checkpoint) {
  const int64_t workers = data.workers.workers();
  std::ranges::stable_sort(stored, {}, [&](const StoredDiscriminator& entry) {
    if (entry.worker < kServer || entry.worker >= workers)
      fail(ErrorCode::kData, "{} lists worker {}, but the run has {} workers", checkpoint, entry.worker, workers);
    return entry.worker == kServer ? 0 : data.workers.shards[entry.worker].size();
  });
}

/// Rebuilds the discriminators' network from the run in `folder`, and stores it in `run` with the classes and the batch
/// size. Throws Error(kUsage) if it takes conditions.
void load_discriminator_network(AuditRun& run, const std::string& folder, const Dataset& train) {
  const SafetensorsFile generator = SafetensorsFile::open(Folder(folder) / "generator.safetensors");
  run.class_names = generator.names("class_names");
  run.classes = generator.metadata_json("classes").get<int64_t>();
  const AnnotationInfo annotations = AnnotationInfo::from_json(generator.metadata("annotations"), generator.path());
  const GanConfig gan = make_gan_config(
      settings_of_run(folder), {{.sample = train.shape(), .classes = run.classes, .annotations = annotations}});
  if (gan.generator.condition()) fail(ErrorCode::kUsage, "they take attributes or other conditions");
  run.network = gan.discriminator;
  run.batch = gan.batch;
}

/// Loads at most `max` discriminators from `checkpoint` into `run`, for membership inference. Prefers the server's, and
/// then those of the workers with the smallest shards. Explains in `run.note` if some are left out.
void load_discriminators(AuditRun& run, const std::string& checkpoint, const std::string& folder,
                         const nlohmann::json& summary, const AuditData& data, int64_t max) {
  int64_t absent = 0;
  std::vector<StoredDiscriminator> stored = list_discriminators(checkpoint, absent);
  if (absent > 0)
    run.note = fmt::format(
        "Discriminators that stayed at the sites ({} of {}) were not attacked: their parts of the checkpoint are not "
        "in {}.",
        absent, absent + std::ssize(stored), checkpoint_folder(folder));
  else if (stored.empty())
    run.note = "No discriminator was attacked: the checkpoint has none.";
  if (stored.empty()) return;

  const bool knows_shards = data.workers.workers() == summary.at("workers").get<int64_t>();
  run.own_shards = knows_shards && !shares_discriminators(summary);
  if (knows_shards) sort_by_shard_size(stored, data, checkpoint);
  if (std::ssize(stored) > max) {
    run.note += fmt::format("{}{} of {} discriminators were attacked; --max-workers {} includes all.",
                            run.note.empty() ? "" : " ", max, stored.size(), stored.size());
    stored.resize(max);
  }

  load_discriminator_network(run, folder, data.train);
  for (const StoredDiscriminator& entry : stored) {
    std::string name = "the server";
    if (entry.worker != kServer)
      name = knows_shards ? data.worker_name(entry.worker) : fmt::format("worker {}", entry.worker);
    run.discriminators.push_back({entry.worker, name, entry.read("weights", run.network->parameters()),
                                  entry.read("state", run.network->state())});
  }
}

}  // namespace

AuditRun open_audit_run(const std::string& source, const AuditData& data, int64_t max_discriminators) {
  const std::string folder = run_folder_of(source);
  if (folder.empty()) return {.note = "No discriminator was attacked: that needs the run folder."};
  if (const std::string config = Folder(folder) / "config.toml"; !parse_toml(read_text(config), config).contains("gan"))
    return {.note = "No discriminator was attacked: the run is that of a program."};
  AuditRun run;
  const auto give_up = [&](const std::exception& error) {
    run.discriminators.clear();
    run.note = fmt::format("No discriminator was attacked: {}.", error.what());
  };
  try {
    const nlohmann::json summary = read_json_file(Folder(folder) / "summary.json");
    if (!summary.is_object()) fail(ErrorCode::kData, "{}/summary.json is missing or damaged", folder);
    const std::string checkpoint = audited_checkpoint(source, folder);
    if (checkpoint.empty()) fail(ErrorCode::kData, "{} has no checkpoint", folder);
    load_discriminators(run, checkpoint, folder, summary, data, max_discriminators);
  } catch (const RefusedFile&) {
    throw;
  } catch (const Error& error) {  // The samples can be audited all the same.
    give_up(error);
  } catch (const nlohmann::json::exception& error) {
    give_up(error);
  }
  return run;
}

}  // namespace agon::app
