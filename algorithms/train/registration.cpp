// How a server and its sites come to the same settings, which depend on numbers that only the sites know.
#include "algorithms/train/registration.h"

#include <spdlog/spdlog.h>
#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/train/resolve_settings.h"
#include "engine/text.h"

namespace agon {

std::vector<Site> remote_sites(const std::vector<DatasetMetadata>& all) {
  std::vector<Site> sites;
  for (const DatasetMetadata& metadata : all) sites.push_back({metadata, {}});
  return sites;
}

namespace {

/// Throws what does not fit, as the run would later.
void check_run(const Settings& settings, const DataSource& data) {
  TrainContext trial(settings, shape_of(data));
  algorithm_kind(settings.text("algorithm.name")).make(trial);
}

/// Throws Error(kData) for a run manifest that cannot be parsed.
[[noreturn]] void fail_malformed_manifest(const std::string& reason) {
  fail(ErrorCode::kData,
       "expected a valid run manifest from the server, got a malformed one ({}); check that the server runs the same "
       "agon release",
       utf8_text(reason.substr(0, 200)));
}

/// Throws Error(kData) for a run manifest that contradicts what the site knows about itself.
[[noreturn]] void fail_manifest_mismatch(const DatasetMetadata& own, const std::string& expected,
                                         const std::string& got) {
  fail(ErrorCode::kData,
       "expected {}, got {} in the server's run manifest for site {}; the server is faulty or has been modified, "
       "contact its operator before joining again",
       expected, got, own.site);
}

/// Checks that the manifest lists this site exactly once, with the metadata that the site computed from its dataset.
void check_own_entry(const std::vector<Site>& sites, const DatasetMetadata& own) {
  const auto is_own = [&](const Site& site) { return site.metadata.site == own.site; };
  if (const auto entries = std::count_if(sites.begin(), sites.end(), is_own); entries != 1)
    fail_manifest_mismatch(own, "1 entry", std::to_string(entries));
  const nlohmann::json expected = nlohmann::json::parse(own.to_json());
  const nlohmann::json got =
      nlohmann::json::parse(std::find_if(sites.begin(), sites.end(), is_own)->metadata.to_json());
  for (const auto& [field, value] : expected.items())
    if (got.at(field) != value)
      fail_manifest_mismatch(own, fmt::format("{} = {}", field, json_text(value)), json_text(got.at(field)));
}

/// Checks that the manifest places all of this site's workers, and no others, on this site's rank.
void check_own_placement(const RunSetup& run, const DatasetMetadata& own, int rank) {
  if (rank < 1) fail_manifest_mismatch(own, "a rank of at least 1 (rank 0 is the server)", std::to_string(rank));
  const Sites& sites = *run.data.sites;
  const int64_t workers = std::ssize(sites.all().workers);
  if (const int64_t got = run.settings.integer("world.workers"); got != workers)
    fail_manifest_mismatch(own, fmt::format("world.workers = {}", workers), std::to_string(got));
  const nlohmann::json& ranks = run.settings.raw("world.ranks");
  if (std::ssize(ranks) != workers)
    fail_manifest_mismatch(own, fmt::format("{} entries in world.ranks", workers), std::to_string(ranks.size()));
  for (int64_t worker = 0; worker < workers; ++worker) {
    const bool is_own = sites.site_of(worker) == own.site;
    if (!ranks[worker].is_number_integer() || (ranks[worker] == rank) != is_own)
      fail_manifest_mismatch(own, fmt::format("world.ranks[{}] {} {}", worker, is_own ? "=" : "other than", rank),
                             json_text(ranks[worker]));
  }
}

}  // namespace

void check_usable(const Settings& settings, const std::vector<DatasetMetadata>& sites,
                  const std::optional<DataSource>& to_score) {
  const DataSource data = sites_data_source(remote_sites(sites), to_score ? &*to_score : nullptr);
  try {
    const DataShape shape = shape_of(data);
    const GanConfig gan = make_gan_config(settings, shape.sample, shape.classes);
    check_site_shards(settings, gan, *data.sites);
  } catch (const Error& error) {
    throw Error(ErrorCode::kData, error.what());
  }
}

std::string make_manifest(const std::vector<DatasetMetadata>& sites, const Settings& settings,
                          const std::optional<DataSource>& to_score, bool resumes) {
  std::map<std::string, int64_t> ranks;
  for (const DatasetMetadata& site : sites) ranks[site.site] = std::ssize(ranks) + 1;
  const DataSource data = sites_data_source(remote_sites(sites), to_score ? &*to_score : nullptr);
  nlohmann::json manifest;
  std::vector<int64_t> places;
  for (const DatasetMetadata& site : data.sites->metadata()) {
    places.insert(places.end(), site.workers.size(), ranks[site.site]);
    manifest["sites"].push_back(site.to_json());
  }
  Settings settled = settings;
  settled.set_integer("world.workers", std::ssize(places));
  settled.set_text("world.transport", "host");  // NCCL has connections of its own, which nobody encrypts
  settled.set("world.ranks=" + nlohmann::json(places).dump());
  check_run(settled, data);
  manifest["settings"] = settled.to_toml();
  manifest["resumes"] = resumes;
  return json_text(manifest);
}

std::string broadcast_manifest(Communicator& processes, const std::function<std::string()>& manifest) {
  std::string text;
  try {
    text = manifest();
  } catch (const Error& error) {
    processes.broadcast(json_text({{"error", error.what()}, {"fault", error.exit_code()}}));
    processes.barrier();  // all have said it
    throw;
  }
  return processes.broadcast(text);
}

std::string receive_manifest(Communicator& processes) {
  const std::string told = processes.broadcast(std::string());
  // make_run_setup() reports invalid JSON.
  const nlohmann::json json = nlohmann::json::parse(told, nullptr, /*allow_exceptions=*/false);
  if (json.contains("error")) {
    if (!json.at("error").is_string() || !json.contains("fault") || !json.at("fault").is_number_integer() ||
        json.at("fault") < 1 || json.at("fault") > 255)
      fail_malformed_manifest("an error without a message or a nonzero exit code");
    spdlog::error("{}", json.at("error").get<std::string>());
    processes.barrier();
    try {
      processes.barrier();  // nobody leaves before the server ends all processes
    } catch (const Error&) {
    }
    processes.abort(json.at("fault").get<int>());
  }
  return told;
}

namespace {

RunSetup run_of(const std::string& manifest, const std::vector<std::string>& overrides, const Site* own,
                const DataSource* to_score) {
  std::vector<Site> sites;
  std::string settings;
  bool resumes = false;
  try {
    const nlohmann::json told = nlohmann::json::parse(manifest);
    for (const std::string& metadata : told.at("sites").get<std::vector<std::string>>())
      sites.push_back({DatasetMetadata::from_json(metadata), {}});
    told.at("settings").get_to(settings);
    told.at("resumes").get_to(resumes);
  } catch (const nlohmann::json::exception& error) {
    fail_malformed_manifest(error.what());
  } catch (const Error&) {
    fail_malformed_manifest("invalid dataset metadata");
  }
  if (own) {
    // Buffer sizes and sample indices are derived from this entry. sites_data_source() checks the other entries against
    // it.
    check_own_entry(sites, own->metadata);
    for (Site& site : sites)
      if (site.metadata.site == own->metadata.site) site = *own;
  }
  return {resolve_settings(settings, "what the server says", overrides), sites_data_source(std::move(sites), to_score),
          resumes};
}

}  // namespace

RunSetup make_run_setup(const std::string& manifest, const std::optional<DataSource>& to_score) {
  return run_of(manifest, {}, nullptr, to_score ? &*to_score : nullptr);
}

RunSetup make_run_setup(const std::string& manifest, const Site& own, int rank, const std::string& device) {
  RunSetup run = run_of(manifest, {"run.device=" + device, "run.threads=0"}, &own, nullptr);
  check_own_placement(run, own.metadata, rank);
  run.settings.set_text("data.path", "");
  if (run.settings.integer("run.keep_checkpoints") > 2)
    run.settings.set_integer("run.keep_checkpoints", 2);  // own disk
  return run;
}

}  // namespace agon
