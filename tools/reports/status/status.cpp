#include "tools/reports/status/status.h"

#include <fmt/chrono.h>
#include <sys/stat.h>

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/train/run_files.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/format.h"

namespace agon::app {

NLOHMANN_DEFINE_TYPE_NON_INTRUSIVE(SiteStatus, name, state, data, workers, sent_bytes, received_bytes)

namespace {

using nlohmann::json;

/// Calls visit(key, member) for each member of `status`.
template <class Status, class Visit>
void visit_status(Status& status, const Visit& visit) {
  visit("role", status.role);
  visit("state", status.state);
  visit("error", status.error);
  visit("updated", status.updated);
  visit("address", status.address);
  visit("run_folder", status.run_folder);
  visit("algorithm", status.algorithm);
  visit("iteration", status.iteration);
  visit("iterations", status.iterations);
  visit("iterations_per_second", status.iterations_per_second);
  visit("seconds_left", status.seconds_left);
  visit("traffic_bytes", status.traffic_bytes);
  visit("expected_sites", status.expected_sites);
  visit("sites", status.sites);
  visit("classes", status.classes);
}

template <class Member>
constexpr bool kIsOptionalNumber = std::is_same_v<std::remove_cvref_t<Member>, std::optional<double>>;

std::optional<double> number_or_nothing(const json& value) {
  return value.is_null() ? std::nullopt : std::optional(value.get<double>());
}

RunStatus parse_status_file(const std::string& file) try {
  const json object = read_json_file(file);
  if (!object.is_object()) fail(ErrorCode::kData, "{} is damaged; remove it", file);
  RunStatus status;
  visit_status(status, [&](const char* key, auto& member) {
    if constexpr (kIsOptionalNumber<decltype(member)>)
      member = number_or_nothing(object.at(key));
    else
      object.at(key).get_to(member);
  });
  return status;
} catch (const json::exception& error) {
  fail(ErrorCode::kData, "{} is damaged ({}); remove it", file, error.what());
}

/// Returns the status of a folder without a status file. A site's subfolder for one run uses the status of its parent.
/// For a run folder, such as that of a user's own training loop, the status is derived from the last checkpoint.
RunStatus status_without_file(const std::string& folder) {
  const std::filesystem::path path = std::filesystem::weakly_canonical(std::filesystem::absolute(folder));
  if (Folder(folder).has("consent")) {  // a site's subfolder for one run
    const RunStatus site = read_status(path.parent_path());
    if (site.run_folder == path.filename()) return site;
    fail(ErrorCode::kData, "{} holds an earlier run of a site, which keeps only its latest status; pass {}", folder,
         path.parent_path().string());
  }
  if (!Folder(folder).has("config.toml"))
    fail(ErrorCode::kData, "{} is not a run folder; expected the output folder (--out) of agon train, serve or join",
         folder);
  RunStatus status = checkpoint_status(folder);
  if (Folder(folder).is_locked()) status.state = "training";
  return status;
}

}  // namespace

bool RunStatus::is_live() const {
  return state == "starting" || state == "connecting" || state == "waiting" || state == "training";
}

int64_t RunStatus::connected_sites() const { return std::ranges::count(sites, "connected", &SiteStatus::state); }

std::string RunStatus::awaited_sites() const {
  std::vector<std::string> names;
  for (const SiteStatus& site : sites)
    if (site.state != "connected") names.push_back(site.name);
  const int64_t missing = expected_sites - connected_sites();
  if (missing <= 0) return "";
  if (std::ssize(names) > missing) return fmt::format("{} of {}", missing, format_list(names));
  if (std::ssize(names) < missing) names.push_back(fmt::format("{} more", missing - std::ssize(names)));
  return format_list(names);
}

std::vector<std::vector<std::string>> RunStatus::rows() const {
  std::vector<std::vector<std::string>> table;
  const auto add = [&](const char* name, const std::string& value) {
    if (!value.empty()) table.push_back({name, value});
  };
  const char* const waiting_text = role == "site" ? "waiting for the other sites" : "waiting for sites";
  add("state", state == "waiting" ? waiting_text : state);
  add("error", error);
  add(role == "site" ? "server" : "address", address);
  if (role == "server" && is_live()) add("connected", fmt::format("{} of {}", connected_sites(), expected_sites));
  if (role == "server" && state == "waiting") add("awaited", awaited_sites());
  add("algorithm", algorithm);
  if (iterations > 0)
    add("progress",
        fmt::format("{} of {} iterations ({:.0f}%){}", format_count(iteration), format_count(iterations),
                    std::floor(100.0 * static_cast<double>(iteration) / static_cast<double>(iterations)),
                    iterations_per_second ? fmt::format(", {} it/s", format_number(*iterations_per_second)) : ""));
  if (seconds_left) add("time left", format_duration(*seconds_left));
  if (traffic_bytes > 0) add("traffic", format_bytes(static_cast<double>(traffic_bytes)));
  if (updated > 0 && updated < 1e11)  // A damaged file could hold a time that gmtime() rejects.
    add("updated", fmt::format("{:%F %T} UTC", fmt::gmtime(static_cast<std::time_t>(updated))));
  return table;
}

std::vector<std::vector<std::string>> RunStatus::site_rows() const {
  if (sites.empty()) return {};
  std::vector<std::vector<std::string>> table = {{"site", "state", "sent", "received", "data"}};
  for (const SiteStatus& site : sites)
    table.push_back({site.name, site.state, format_bytes(static_cast<double>(site.sent_bytes)),
                     format_bytes(static_cast<double>(site.received_bytes)), site.data.empty() ? "-" : site.data});
  return table;
}

json RunStatus::to_json() const {
  json object = {{"live", is_live()}};
  visit_status(*this, [&](const char* key, const auto& member) {
    if constexpr (kIsOptionalNumber<decltype(member)>)
      object[key] = member ? json(*member) : json();
    else
      object[key] = member;
  });
  return object;
}

RunStatus checkpoint_status(const std::string& folder) try {
  const std::string config = Folder(folder) / "config.toml";
  const std::string file = Folder(folder) / "summary.json";
  const json settings = parse_toml(read_text(config), config);
  const json summary = std::filesystem::exists(file) ? read_json_file(file) : json::object();
  if (!summary.is_object()) fail(ErrorCode::kData, "{} is damaged; restore it", file);
  RunStatus status;
  status.state = summary.value("interrupted", true) ? "interrupted" : "finished";
  if (const std::string failure = Folder(folder) / "failure.txt"; std::filesystem::exists(failure)) {
    status.state = "failed";
    status.error = read_text(failure);
  }
  if (struct stat about{}; stat(file.c_str(), &about) == 0) status.updated = static_cast<double>(about.st_mtime);
  status.algorithm = settings.value("/algorithm/name"_json_pointer, "");
  status.iteration = summary.value("iterations", int64_t{0});
  if (const json planned = settings.value("/run/iterations"_json_pointer, json()); planned.is_number_integer())
    status.iterations = planned.get<int64_t>();
  for (const json& kind : summary.value("traffic", json::object())) status.traffic_bytes += kind.value("bytes", 0LL);
  return status;
} catch (const json::exception& error) {
  fail(ErrorCode::kData, "config.toml or summary.json in {} is damaged ({}); restore it", folder, error.what());
}

RunStatus read_status(const std::string& folder) try {
  const std::string file = Folder(folder) / kStatusFile;
  const std::string lock = Folder(folder) / kStatusLockFile;
  if (!std::filesystem::exists(file)) return status_without_file(folder);
  const bool was_locked = is_locked(lock);  // The process may end, or another may start, while the file is read.
  RunStatus status = parse_status_file(file);
  if (status.is_live() && !was_locked && !is_locked(lock)) status.state = "killed";
  if (status.is_live()) return status;
  status.seconds_left.reset();
  for (SiteStatus& site : status.sites)
    if (site.state == "connected") site.state = "disconnected";
  return status;
} catch (const std::filesystem::filesystem_error& error) {
  fail(ErrorCode::kData, "cannot read {}: {}; run this command as the user who owns it", folder,
       error.code().message());
}

}  // namespace agon::app
