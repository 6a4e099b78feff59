// Site registration: the server resolves the settings from the sites' metadata and sends them in a run manifest.
#include "tools/sites/registration.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/presets/resolve_settings.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/train/coverage.h"
#include "algorithms/train/plan.h"
#include "engine/config/toml.h"
#include "engine/io/formats.h"
#include "engine/text.h"
#include "tools/app/sources.h"
#include "tools/sites/shared_settings.h"

namespace agon::app {
namespace {

/// Constructs the algorithm without data, to raise configuration errors before the run starts.
void check_run(const Settings& settings, const DataSource& data) {
  TrainContext trial(settings, shape_of(data));
  make_algorithm(trial);
}

std::vector<std::string> metadata_texts(const std::vector<DatasetMetadata>& sites) {
  std::vector<std::string> entries;
  for (const DatasetMetadata& site : sites) entries.push_back(site.to_json());
  return entries;
}

/// Throws Error(kData) for a run manifest that cannot be parsed.
[[noreturn]] void fail_malformed_manifest(const std::string& reason) {
  fail(ErrorCode::kData,
       "expected a valid run manifest from the server, got a malformed one ({}); check that the server runs the same "
       "agon release",
       utf8_text(reason.substr(0, 200)));
}

constexpr int64_t kMaxOfferedSites = 1 << 16;
constexpr size_t kMaxSettingsBytes = 1 << 22;
constexpr size_t kMaxManifestBytes = 1 << 28;

constexpr int64_t kMaxModelPart = 1000;

/// Parses the ID of a run, which names a folder.
std::string parse_run_id(const UntrustedJson& value) {
  const std::string id = value.text(64);
  if (id.empty() || id.find_first_not_of("0123456789abcdef") != std::string::npos)
    fail_malformed_manifest("the run ID is not a hexadecimal number");
  return id;
}

/// Parses the output of metadata_texts().
std::vector<DatasetMetadata> parse_sites(const UntrustedJson& list) {
  std::vector<DatasetMetadata> sites;
  for (const UntrustedJson& entry : list.list(0, kMaxOfferedSites)) try {
      sites.push_back(DatasetMetadata::from_json(entry.text(kMaxManifestBytes)));
    } catch (const Error&) {
      fail_malformed_manifest("invalid dataset metadata");
    }
  return sites;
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
  const nlohmann::json expected = parse_json(own.to_json());
  const nlohmann::json got = parse_json(std::find_if(sites.begin(), sites.end(), is_own)->metadata.to_json());
  for (const auto& [field, value] : expected.items())
    if (const nlohmann::json stated = got.value(field, nlohmann::json()); stated != value)
      fail_manifest_mismatch(own, fmt::format("{} = {}", field, json_text(value)), json_text(stated));
}

/// Checks that the manifest places all of this site's workers, and no others, on this site's rank.
void check_own_placement(const RunSetup& run, const DatasetMetadata& own, int rank) {
  if (rank < 1) fail_manifest_mismatch(own, "a rank of at least 1 (rank 0 is the server)", std::to_string(rank));
  const Sites& sites = *run.data.sites;
  const int64_t workers = std::ssize(sites.all().workers);
  if (const int64_t got = config_of(run.settings).world.workers; got != workers)
    fail_manifest_mismatch(own, fmt::format("world.workers = {}", workers), std::to_string(got));
  const nlohmann::json& ranks = config_of(run.settings).world.ranks;
  if (std::ssize(ranks) != workers)
    fail_manifest_mismatch(own, fmt::format("{} entries in world.ranks", workers), std::to_string(ranks.size()));
  for (int64_t worker = 0; worker < workers; ++worker) {
    const bool is_own = sites.site_of(worker) == own.site;
    if (!ranks[worker].is_number_integer() || (ranks[worker] == rank) != is_own)
      fail_manifest_mismatch(own, fmt::format("world.ranks[{}] {} {}", worker, is_own ? "=" : "other than", rank),
                             json_text(ranks[worker]));
  }
}

/// Returns the rank of each worker of `pooled`. Rank 0 is the server, and `sites` follow in their order.
std::vector<int64_t> ranks_of_site_workers(const Sites& pooled, const std::vector<DatasetMetadata>& sites) {
  std::map<std::string, int64_t> rank_of_site;
  for (const DatasetMetadata& site : sites) {
    const int64_t rank = std::ssize(rank_of_site) + 1;
    rank_of_site[site.site] = rank;
  }
  std::vector<int64_t> ranks;
  for (const DatasetMetadata& site : pooled.metadata())
    ranks.insert(ranks.end(), site.workers.size(), rank_of_site[site.site]);
  return ranks;
}

/// Raises the argument `classes` of every layer in `layers`, including nested ones, to at least `classes`.
void raise_class_count(nlohmann::json& layers, int64_t classes) {
  if (!layers.is_structured()) return;
  if (layers.contains("layer") && layers.contains("classes") && layers["classes"].is_number() &&
      layers["classes"] < classes)
    layers["classes"] = classes;
  for (nlohmann::json& nested : layers) raise_class_count(nested, classes);
}

}  // namespace

Settings with_class_count(Settings settings, int64_t classes) {
  for (const std::string key : {"generator.layers", "discriminator.layers"}) {
    nlohmann::json layers = settings.raw(key);
    raise_class_count(layers, classes);
    if (layers != settings.raw(key)) settings.set(key + "=" + to_toml(layers));
  }
  return settings;
}

void check_usable(const Settings& settings, const std::vector<DatasetMetadata>& sites,
                  const std::optional<DataSource>& eval_data) {
  const DataSource data = sites_data_source(remote_sites(sites), eval_data ? &*eval_data : nullptr);
  try {
    const DataShape shape = shape_of(data);
    auto_config(with_class_count(settings, shape.classes), shape);  // Throws if it finds no settings for these data.
    check_site_shards(*data.sites);
  } catch (const Error& error) {
    throw Error(ErrorCode::kData, error.what());
  }
}

std::string RunManifest::to_json() const {
  return json_text({{"sites", metadata_texts(sites)},
                    {"settings", settings},
                    {"resumes", resumes},
                    {"program", program},
                    {"pretrained", {pretrained_generator, pretrained_discriminator}}});
}

RunManifest RunManifest::from_json(const std::string& text) try {
  const UntrustedJson json = UntrustedJson::parse(text, "the manifest");
  const std::vector<UntrustedJson> pretrained = json.at("pretrained").list(2);
  return {.sites = parse_sites(json.at("sites")),
          .settings = json.at("settings").text(kMaxSettingsBytes),
          .resumes = json.at("resumes").flag(),
          .pretrained_generator = pretrained[0].flag(),
          .pretrained_discriminator = pretrained[1].flag(),
          .program = json.contains("program") ? json.at("program").text(64) : ""};
} catch (const InvalidState& error) {
  fail_malformed_manifest(error.what());
}

Settings resolve_for_sites(const Settings& settings, const std::vector<DatasetMetadata>& sites) {
  const DataSource data = sites_data_source(remote_sites(sites), nullptr);
  const std::vector<int64_t> worker_ranks = ranks_of_site_workers(*data.sites, sites);
  const DataShape shape = shape_of(data);
  Settings resolved = with_class_count(settings, shape.classes);
  resolved.set_text("generator.init_from", "");  // Sites must arrive at the same networks without this file.
  resolved = auto_config(convert_minutes(resolved, shape), shape);
  resolved.set_text("generator.init_from", settings.text("generator.init_from"));
  resolved.set_integer("world.workers", std::ssize(worker_ranks));
  resolved.set_text("world.transport", "host");  // NCCL would open its own, unencrypted connections
  resolved.set("world.ranks=" + json_text(nlohmann::json(worker_ranks)));
  return resolve_settings(resolved.to_toml(), "the run's settings", {});  // sets every key
}

RunManifest make_manifest(const std::vector<DatasetMetadata>& sites, const Settings& settings, bool resumes) {
  const Settings resolved = resolve_for_sites(settings, sites);
  const DataSource data = sites_data_source(remote_sites(sites), nullptr);
  check_run(resolved, data);
  if (!resumes) check_uses_all_data(with_class_count(settings, shape_of(data).classes), resolved, shape_of(data));
  return {.sites = data.sites->metadata(),
          .settings = shared_toml(resolved),
          .resumes = resumes,
          .pretrained_generator = !config_of(resolved).generator.init_from.empty(),
          .pretrained_discriminator = !config_of(resolved).discriminator.init_from.empty(),
          .program = uses_gan(resolved) ? "" : trace_program(resolved, shape_of(data)).digest,
          .server_settings = resolved.to_toml()};
}

std::vector<DatasetMetadata> in_rank_order(std::vector<DatasetMetadata> sites) {
  std::ranges::sort(sites, {}, &DatasetMetadata::site);
  return sites;
}

int rank_in(const RunManifest& manifest, const std::string& site) {
  const std::vector<DatasetMetadata> sites = in_rank_order(manifest.sites);
  const auto found = std::ranges::find(sites, site, &DatasetMetadata::site);
  return found == sites.end() ? 0 : 1 + static_cast<int>(found - sites.begin());
}

std::string RunOffer::to_json() const {
  nlohmann::json json = {{"run", run_id},
                         {"settings", shared_toml(settings)},
                         {"others", metadata_texts(others)},
                         {"missing_sites", missing_sites},
                         {"recipes", kRecipeVersion}};
  if (manifest) json["manifest"] = manifest->to_json();
  return json_text(json);
}

RunOffer RunOffer::from_json(const std::string& text) try {
  const UntrustedJson json = UntrustedJson::parse(text, "the offer");
  RunOffer offer{.run_id = parse_run_id(json.at("run")),
                 .settings = settings_from_server(json.at("settings").text(kMaxSettingsBytes), "the server's offer"),
                 .others = parse_sites(json.at("others")),
                 .missing_sites = json.at("missing_sites").integer(0, kMaxOfferedSites)};
  // The site verifies the server's automatic settings by deriving them again, which needs the same version of the
  // rules.
  if (const int64_t recipes = json.contains("recipes") ? json.at("recipes").count() : kRecipeVersion;
      recipes != kRecipeVersion && needs_auto_config(offer.settings))
    fail(ErrorCode::kUsage,
         "the server has version {} of the automatic recipes, but this site's {} has version {}; upgrade agon {}",
         recipes, build_name(), kRecipeVersion, recipes > kRecipeVersion ? "at this site" : "on the server");
  if (json.contains("manifest")) offer.manifest = RunManifest::from_json(json.at("manifest").text(kMaxManifestBytes));
  return offer;
} catch (const InvalidState& error) {
  fail_malformed_manifest(error.what());
}

std::string ModelRequest::to_json() const { return json_text({{"model_file", hash}, {"part", part}}); }

std::optional<ModelRequest> ModelRequest::from_json(const std::string& text) {
  if (!text.starts_with(R"({"model_file":)")) return std::nullopt;
  const UntrustedJson json = UntrustedJson::parse(text, "the request for a model");
  return ModelRequest{json.at("model_file").text(64), json.at("part").integer(0, kMaxModelPart)};
}

RunManifest provisional_manifest(const RunOffer& offer, const DatasetMetadata& own) {
  std::vector<DatasetMetadata> sites = offer.others;
  sites.push_back(own);
  for (int64_t i = 1; i <= offer.missing_sites; ++i) {
    sites.push_back(own);
    sites.back().site = fmt::format("(missing site {})", i);
  }
  return make_manifest(in_rank_order(sites), offer.settings, /*resumes=*/false);
}

RunManifest broadcast_manifest(Communicator& processes, const std::function<RunManifest()>& make) {
  RunManifest manifest;
  try {
    manifest = make();
  } catch (const Error& error) {
    processes.broadcast(json_text({{"error", error.what()}, {"exit_code", error.exit_code()}}));
    processes.barrier();  // every site has received the error
    throw;
  }
  processes.broadcast(manifest.to_json());
  return manifest;
}

RunManifest receive_manifest(Communicator& processes) try {
  const std::string message = processes.broadcast(std::string());
  const UntrustedJson json = UntrustedJson::parse(message, "the manifest");
  if (!json.contains("error")) return RunManifest::from_json(message);
  const Error reported(static_cast<ErrorCode>(json.at("exit_code").integer(2, 4)), json.at("error").text(1 << 16));
  try {
    processes.barrier();  // the server's abort may overtake the end of this barrier
    processes.barrier();  // never completes: waits until the server aborts the run
  } catch (const Error&) {
  }
  throw reported;
} catch (const InvalidState& error) {
  fail_malformed_manifest(error.what());
}

RunSetup make_run_setup(const RunManifest& manifest, const std::optional<DataSource>& eval_data) {
  RunSetup run{resolve_settings(manifest.server_settings, "the run's settings", {}),
               sites_data_source(remote_sites(manifest.sites), eval_data ? &*eval_data : nullptr), manifest.resumes};
  warn_about_differences(run.data);
  return run;
}

RunSetup make_run_setup(const RunManifest& manifest, const Site& own, int rank, const std::string& device) {
  std::vector<Site> sites = remote_sites(manifest.sites);
  // Buffer sizes and sample indices are derived from this entry. sites_data_source() checks the others against it.
  check_own_entry(sites, own.metadata);
  for (Site& site : sites)
    if (site.metadata.site == own.metadata.site) site = own;
  RunSetup run{settings_from_server(manifest.settings, "the server's run manifest"),
               sites_data_source(std::move(sites), nullptr), manifest.resumes};
  check_own_placement(run, own.metadata, rank);
  if (needs_auto_config(run.settings)) fail_manifest_mismatch(own.metadata, "resolved settings", "\"auto\"");
  if (!uses_gan(run.settings)) {
    ProgramTrace trace = trace_program(run.settings, shape_of(run.data));
    if (trace.digest != manifest.program)
      fail(ErrorCode::kUsage,
           "the server's program has other networks, constants or collectives than this one; build both from the same "
           "source");
    run.outgoing = std::move(trace.outgoing);
  }
  warn_about_differences(run.data);
  run.settings.set_text("run.device", device);
  // Only the server reads these files. The site records that there are some.
  if (manifest.pretrained_generator) run.settings.set_text("generator.init_from", "(at the server)");
  if (manifest.pretrained_discriminator) run.settings.set_text("discriminator.init_from", "(at the server)");
  return run;
}

}  // namespace agon::app
