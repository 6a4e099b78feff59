// How a server and its sites come to the same settings, which depend on numbers that only the sites know.
#include "algorithms/run/enrolment.h"

#include <spdlog/spdlog.h>
#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/parts/algorithm.h"
#include "algorithms/run/options.h"
#include "engine/text.h"

namespace agon {

std::vector<Site> elsewhere(const std::vector<Holdings>& all) {
  std::vector<Site> sites;
  for (const Holdings& holdings : all) sites.push_back({holdings, {}});
  return sites;
}

namespace {

/// Throws what does not fit, as the run would later.
void expect_run(const Settings& settings, const DataSource& data) {
  Stage trial(settings, shape_of(data));
  algorithm_kind(settings.text("algorithm.name")).make(trial);
}

/// Throws Error(kData) for a run manifest that cannot be parsed.
[[noreturn]] void fail_malformed_manifest(const std::string& reason) {
  fail(Fault::kData,
       "expected a valid run manifest from the server, got a malformed one ({}); check that the server runs the same "
       "agon release",
       utf8_text(reason.substr(0, 200)));
}

/// Throws Error(kData) for a run manifest that contradicts what the site knows about itself.
[[noreturn]] void fail_manifest_mismatch(const Holdings& own, const std::string& expected, const std::string& got) {
  fail(Fault::kData,
       "expected {}, got {} in the server's run manifest for site {}; the server is faulty or has been modified, "
       "contact its operator before joining again",
       expected, got, own.site);
}

/// Checks that the manifest lists this site exactly once, with the metadata that the site computed from its dataset.
void check_own_entry(const std::vector<Site>& sites, const Holdings& own) {
  const auto is_own = [&](const Site& site) { return site.holdings.site == own.site; };
  if (const auto entries = std::count_if(sites.begin(), sites.end(), is_own); entries != 1)
    fail_manifest_mismatch(own, "1 entry", std::to_string(entries));
  const nlohmann::json expected = nlohmann::json::parse(own.to_json());
  const nlohmann::json got =
      nlohmann::json::parse(std::find_if(sites.begin(), sites.end(), is_own)->holdings.to_json());
  for (const auto& [field, value] : expected.items())
    if (got.at(field) != value)
      fail_manifest_mismatch(own, fmt::format("{} = {}", field, json_text(value)), json_text(got.at(field)));
}

/// Checks that the manifest places all of this site's workers, and no others, on this site's rank.
void check_own_placement(const SharedRun& run, const Holdings& own, int rank) {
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

void expect_usable(const Settings& settings, const std::vector<Holdings>& sites,
                   const std::optional<DataSource>& to_score) {
  const DataSource data = at_sites(elsewhere(sites), to_score ? &*to_score : nullptr);
  try {
    const DataShape shape = shape_of(data);
    const Game game = make_game(settings, shape.sample, shape.classes);
    expect_fit(settings, game, *data.sites);
  } catch (const Error& error) {
    throw Error(Fault::kData, error.what());
  }
}

std::string invitation_to(const std::vector<Holdings>& sites, const Settings& settings,
                          const std::optional<DataSource>& to_score, bool resumes) {
  std::map<std::string, int64_t> ranks;
  for (const Holdings& site : sites) ranks[site.site] = std::ssize(ranks) + 1;
  const DataSource data = at_sites(elsewhere(sites), to_score ? &*to_score : nullptr);
  nlohmann::json invitation;
  std::vector<int64_t> places;
  for (const Holdings& site : data.sites->holdings()) {
    places.insert(places.end(), site.workers.size(), ranks[site.site]);
    invitation["sites"].push_back(site.to_json());
  }
  Settings settled = settings;
  settled.set_integer("world.workers", std::ssize(places));
  settled.set_text("world.wire", "host");  // NCCL has connections of its own, which nobody encrypts
  settled.set("world.ranks=" + nlohmann::json(places).dump());
  expect_run(settled, data);
  invitation["settings"] = settled.to_toml();
  invitation["resumes"] = resumes;
  return json_text(invitation);
}

std::string invite_sites(Communicator& processes, const std::function<std::string()>& invitation) {
  std::string text;
  try {
    text = invitation();
  } catch (const Error& error) {
    processes.from_first(json_text({{"error", error.what()}, {"fault", error.exit_code()}}));
    processes.any(false);  // all have said it
    throw;
  }
  return processes.from_first(text);
}

std::string answer_server(Communicator& processes) {
  const std::string told = processes.from_first(std::string());
  // shared_run() reports invalid JSON.
  const nlohmann::json json = nlohmann::json::parse(told, nullptr, /*allow_exceptions=*/false);
  if (json.contains("error")) {
    if (!json.at("error").is_string() || !json.contains("fault") || !json.at("fault").is_number_integer() ||
        json.at("fault") < 1 || json.at("fault") > 255)
      fail_malformed_manifest("an error without a message or a nonzero exit code");
    spdlog::error("{}", json.at("error").get<std::string>());
    processes.any(false);
    try {
      processes.any(false);  // nobody leaves before the server ends all processes
    } catch (const Error&) {
    }
    processes.abandon(json.at("fault").get<int>());
  }
  return told;
}

namespace {

SharedRun run_of(const std::string& invitation, const std::vector<std::string>& overrides, const Site* own,
                 const DataSource* to_score) {
  std::vector<Site> sites;
  std::string settings;
  bool resumes = false;
  try {
    const nlohmann::json told = nlohmann::json::parse(invitation);
    for (const std::string& holdings : told.at("sites").get<std::vector<std::string>>())
      sites.push_back({Holdings::from_json(holdings), {}});
    told.at("settings").get_to(settings);
    told.at("resumes").get_to(resumes);
  } catch (const nlohmann::json::exception& error) {
    fail_malformed_manifest(error.what());
  } catch (const Error&) {
    fail_malformed_manifest("invalid dataset metadata");
  }
  if (own) {
    // Buffer sizes and sample indices are derived from this entry. at_sites() checks the other entries against it.
    check_own_entry(sites, own->holdings);
    for (Site& site : sites)
      if (site.holdings.site == own->holdings.site) site = *own;
  }
  return {resolve_settings(settings, "what the server says", overrides), at_sites(std::move(sites), to_score), resumes};
}

}  // namespace

SharedRun shared_run(const std::string& invitation, const std::optional<DataSource>& to_score) {
  return run_of(invitation, {}, nullptr, to_score ? &*to_score : nullptr);
}

SharedRun shared_run(const std::string& invitation, const Site& own, int rank, const std::string& device) {
  SharedRun run = run_of(invitation, {"run.device=" + device, "run.threads=0"}, &own, nullptr);
  check_own_placement(run, own.holdings, rank);
  run.settings.set_text("data.path", "");
  if (run.settings.integer("run.keep_checkpoints") > 2)
    run.settings.set_integer("run.keep_checkpoints", 2);  // own disk
  return run;
}

}  // namespace agon
