#include "tools/agon/common/audit_data.h"

#include <spdlog/spdlog.h>
#include <algorithm>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <string_view>
#include <unordered_set>

#include "algorithms/core/options.h"
#include "algorithms/train/checkpoint_files.h"
#include "algorithms/train/checkpoint_format.h"
#include "algorithms/train/run_folder.h"
#include "datasets/float_samples.h"
#include "datasets/formats/packed.h"
#include "datasets/held_out.h"
#include "datasets/partition/shards.h"
#include "datasets/sites.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "tools/agon/common/samples.h"
#include "tools/agon/common/session.h"
#include "tools/agon/common/sources.h"

namespace agon::cli {
namespace {

namespace fs = std::filesystem;

bool is_generator_file(const std::string& path) { return fs::is_regular_file(path) && holds_generator(path); }

/// Returns true if most images of `test` also occur in `train`, which shows that it was not held out.
bool mostly_contained(const Dataset& test, const Dataset& train) {
  if (test.is_points() || train.is_points()) return false;
  if (test.is_float() || train.is_float()) return mostly_contained(quantize(test), quantize(train));
  const auto image = [](const Dataset& data, int64_t i) {
    return std::string_view(reinterpret_cast<const char*>(data.images()) + i * data.values_per_item(),
                            data.values_per_item());
  };
  std::unordered_set<std::string_view> known;
  for (int64_t i = 0; i < train.count(); ++i) known.insert(image(train, i));
  int64_t found = 0;
  for (int64_t i = 0; i < test.count(); ++i) found += known.contains(image(test, i));
  return 2 * found > test.count();
}

/// Returns the pooled images of `sites`, with each worker's shard and name if there are several.
AuditData pooled_data(const Sites& sites) {
  AuditData data{.train = sites.local_dataset()};
  if (sites.partition().workers() < 2) return data;
  data.workers = sites.partition();
  for (const DatasetMetadata& site : sites.metadata())
    for (size_t n = 0; n < site.workers.size(); ++n)
      data.worker_names.push_back(site.workers.size() == 1 ? site.site : fmt::format("{}, worker {}", site.site, n));
  return data;
}

/// Returns the dataset of a site with one worker: the packed file in the folder `path`, or else `path` itself.
std::string only_dataset(const std::string& path) {
  std::string found = path;
  std::error_code ignored;
  for (const fs::directory_entry& entry : fs::directory_iterator(path, ignored))
    if (const std::string file = entry.path().string();
        file.ends_with(".safetensors") && (found == path || found == test_sibling(file)))
      found = file;
  return found;
}

/// Opens the data of one site as `agon join` does. `run_sites` describes the sites of the run, if they are known.
AuditSource site_data(const std::string& name, const std::vector<DatasetMetadata>& run_sites, ReadOptions options) {
  options.data_dependent = false;
  const std::string path = require_data_path(name);
  const Site site = load_site(path, "", options);
  AuditSource source{.data = pooled_data(Sites({site})), .name = name};
  if (site.data.size() == 1) source.data.test = load_data(only_dataset(path), /*seed=*/1, options).test;

  const auto own = std::ranges::find_if(run_sites, [&](const DatasetMetadata& other) {
    // A site with --max-epsilon withholds its checksum.
    return other.checksum ? other.checksum == site.metadata.checksum
                          : sizes_of(other.workers) == sizes_of(site.metadata.workers);
  });
  if (!run_sites.empty() && own == run_sites.end())
    source.notes.push_back(fmt::format(
        "No site of this run trained on exactly {}. Copies are found only among the images given with --data.", name));
  else if (run_sites.size() > 1)
    source.notes.push_back(fmt::format(
        "This audit covers only {}, one of {} sites: \"real images\" is what this site reaches alone, and copies of "
        "other sites' images are not found. Every site must run its own audit.",
        own->checksum ? own->site : name, run_sites.size()));
  return source;
}

/// Opens the data of a run with data.sites. `path` or data.path supplies the held-out images, as in training.
AuditSource all_sites_data(const Settings& settings, const std::string& path) {
  const std::string folder = settings.text("data.sites");
  std::error_code ignored;
  const bool own = path.empty() || fs::equivalent(path, folder, ignored);
  const std::optional<DataSource> eval_data =
      own ? evaluation_data(settings)
          : open_dataset(path, data_options(settings), static_cast<uint64_t>(settings.integer("run.seed", 0)));
  const DataSource all =
      sites_data_source(open_sites(folder, data_options(settings)), eval_data ? &*eval_data : nullptr);
  AuditSource source{.data = pooled_data(*all.sites), .name = folder};
  if (all.test && !mostly_contained(*all.test, source.data.train)) source.data.test = all.test;
  if (!source.data.test) source.notes.push_back("With data.sites, the held-out images come from --data or data.path.");
  return source;
}

/// Returns false if the run's own data are available and differ from `train`.
bool was_trained_on(const Settings& settings, const std::string& path, const Dataset& train) {
  const std::string own = settings.text("data.path");
  std::error_code ignored;
  if (path.empty() || path == own || fs::equivalent(path, own, ignored)) return true;
  const std::optional<DataSource> data = evaluation_data(settings);
  return !data || data->train.checksum() == train.checksum();
}

/// Notes if the newest checkpoint of `run`, which was trained on arrays, was made for other images than `source`.
void check_same_arrays(const std::string& run, AuditSource& source) {
  const std::vector<std::string> checkpoints = list_checkpoints(RunFolder::checkpoint_folder(run));
  if (checkpoints.empty()) return;
  try {
    const std::string fingerprint = SafetensorsFile::open(checkpoints.back()).metadata(checkpoint_format::kFingerprint);
    if (fingerprint.ends_with(fmt::format("{:016x}", source.data.train.checksum()))) return;
  } catch (const Error&) {
    return;  // The attack on the discriminators reports a damaged checkpoint.
  }
  source.notes.push_back(
      "These are not the arrays that the run was trained on, so the audit can miss copies and membership; pass the "
      "same images, labels and eval_data as to train().");
  spdlog::warn(source.notes.back());
}

/// Opens the data of a run that partitioned one dataset over its workers.
AuditSource partitioned_data(const Settings& settings, const std::string& path, ReadOptions options) {
  options.data_dependent = data_options(settings).data_dependent;
  const std::string name = path.empty() ? settings.text("data.path") : path;
  const DataSource data = open_dataset(name, options, static_cast<uint64_t>(settings.integer("run.seed", 0)));
  const Dataset& train = data.train;
  AuditSource source{.data = {.train = train, .test = data.test}, .name = name};
  if (!was_trained_on(settings, path, train))
    source.notes.push_back(
        fmt::format("The run was trained on {}, which differs from {}. Copies are found only among the latter.",
                    settings.text("data.path"), name));
  else if (data.sites)  // from data.site_column
    source.data = pooled_data(*data.sites), source.data.test = data.test;
  else if (const int64_t workers = settings.integer("world.workers");
           workers > 1 || settings.text("data.partition") == "diet")
    source.data.workers = partition_of_run(settings, train);
  return source;
}

}  // namespace

std::string run_folder_of(const std::string& source) {
  if (fs::is_directory(source)) return fs::exists(fs::path(source) / "config.toml") ? source : "";
  if (!is_generator_file(source)) return "";
  fs::path folder = fs::absolute(source).parent_path();
  if (folder.filename() == "checkpoints") folder = folder.parent_path();
  return fs::exists(folder / "config.toml") ? folder.string() : "";
}

AuditSource open_audit_data(const std::string& source, const std::string& path, bool at_site,
                            const std::vector<std::string>& reading) {
  const std::string run = run_folder_of(source);
  std::vector<DatasetMetadata> run_sites;
  if (const std::string text = run.empty() ? "" : RunFolder::sites_of(run); !text.empty())
    for (const nlohmann::json& site : nlohmann::json::parse(text, nullptr, /*allow_exceptions=*/false))
      run_sites.push_back(DatasetMetadata::from_json(site.is_string() ? site.get<std::string>() : ""));
  at_site |= !run_sites.empty();
  if (path.empty() && (run.empty() || at_site))
    fail(ErrorCode::kUsage, "{}; pass the images that {} trained on with --data",
         at_site ? "the training images stay at the sites" : source + " is not part of a run folder",
         at_site ? "this site" : "the generator was");
  const bool is_generator = is_generator_file(source) || is_generator_file(source + "/generator.safetensors");
  const ReadOptions options = data_options(read_like_run(run, path, reading));
  if (at_site || (run.empty() && is_generator)) return site_data(path, run_sites, options);
  if (run.empty()) {
    const DataSource data = open_dataset(path, options);
    return {.data = {.train = data.train, .test = data.test}, .name = path};
  }
  const Settings settings = settings_of_run(run, reading);
  const std::string sites = settings.text("data.sites");
  if (sites.empty()) {
    AuditSource data = partitioned_data(settings, path, options);
    if (settings.text("data.path") == kSessionData) check_same_arrays(run, data);
    return data;
  }
  return path.empty() || fs::exists(sites) ? all_sites_data(settings, path) : site_data(path, {}, options);
}

}  // namespace agon::cli
