#include "algorithms/privacy/ledger.h"

#include <fmt/chrono.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

using nlohmann::json;

/// Holds the lock of a ledger folder.
struct LedgerLock : FileLock {
  explicit LedgerLock(const std::string& folder) : FileLock(folder + "/.lock", IfTaken::kWait) {
    if (error() != 0)
      fail(ErrorCode::kRun, "cannot lock the privacy ledger {}: {}; choose a local folder with --ledger", folder,
           std::strerror(error()));
  }
};

[[noreturn]] void fail_damaged_ledger(const std::string& path) {
  fail(ErrorCode::kData,
       "{} is missing or damaged; without this part of the privacy ledger the spent budget is unknown, so restore it "
       "from a backup",
       path);
}

json read_ledger(const std::string& path) {
  const json ledger = try_parse_json(read_text(path));
  const auto is_valid = [](const json& entry) {
    const auto at_least = [&](const char* key, double min) {
      return entry.contains(key) && entry[key].is_number() && entry[key] >= min;
    };
    return at_least("sample_rate", 1e-300) && at_least("noise_multiplier", 1e-300) && at_least("steps", 0) &&
           (!entry.contains("replace_sensitivity") || at_least("replace_sensitivity", 1)) &&
           (!entry.contains("own_noise_multiplier") || at_least("own_noise_multiplier", 1e-300)) &&
           (!entry.contains("unit") || entry["unit"] == "image" || entry["unit"] == "group");
  };
  const auto has_list = [&](const char* key) { return ledger.contains(key) && ledger[key].is_array(); };
  if (!has_list("paths") || !has_list("releases") || !std::ranges::all_of(ledger["releases"], is_valid))
    fail_damaged_ledger(path);
  return ledger;
}

void write_ledger(const std::string& path, const json& ledger) { write_atomically(path, json_text(ledger, 2) + "\n"); }

json ledger_entry(const GaussianMechanism& mechanism, const std::string& purpose, int64_t steps) {
  return {{"time", fmt::format("{:%FT%TZ}", fmt::gmtime(std::time(nullptr)))},
          {"purpose", utf8_text(purpose)},
          {"sample_rate", mechanism.sample_rate},
          {"noise_multiplier", mechanism.noise_multiplier},
          {"replace_sensitivity", mechanism.replace_sensitivity},
          {"steps", steps}};
}

std::vector<uint64_t> sample_hashes(const Dataset& data) {
  const size_t bytes = data.values_per_item() * (data.is_float() ? sizeof(float) : 1);
  const uint8_t* samples = data.is_float() ? reinterpret_cast<const uint8_t*>(data.floats()) : data.images();
  std::vector<uint64_t> hashes;
  for (int64_t i = 0; i < data.count(); ++i) hashes.push_back(checksum64(samples + i * bytes, bytes));
  std::ranges::sort(hashes);
  hashes.erase(std::unique(hashes.begin(), hashes.end()), hashes.end());
  return hashes;
}

}  // namespace

PrivacyLedger::PrivacyLedger(std::string folder, const Dataset& data, const std::string& path, PrivacyBudget budget,
                             bool per_group)
    : folder_(std::move(folder)),
      name_(checksum_text(data.checksum())),
      source_(utf8_text(std::filesystem::weakly_canonical(std::filesystem::absolute(path)).string())),
      budget_(budget),
      unit_(per_group ? "group" : "image"),
      largest_group_(data.annotations().largest_group()),
      hashes_(sample_hashes(data)) {
  make_folder(folder_);
  const LedgerLock lock(folder_);
  json ledger = {{"samples", data.count()}, {"paths", json::array()}, {"releases", json::array()}};
  if (std::filesystem::exists(this->path()))
    ledger = read_ledger(this->path());
  else
    write_atomically(folder_ + "/" + name_ + ".hashes", std::as_bytes(std::span(hashes_)));
  if (std::ranges::count(ledger["paths"], json(source_)) > 0) return;
  ledger["paths"].push_back(source_);
  write_ledger(this->path(), ledger);
}

bool PrivacyLedger::overlaps(const std::string& name) {
  if (const auto known = overlaps_.find(name); known != overlaps_.end()) return known->second;
  const std::string path = folder_ + "/" + name + ".hashes";
  const std::string bytes = std::filesystem::exists(path) ? read_text(path) : "";
  if (bytes.empty() || bytes.size() % sizeof(uint64_t) != 0) fail_damaged_ledger(path);
  std::vector<uint64_t> other(bytes.size() / sizeof(uint64_t));
  std::memcpy(other.data(), bytes.data(), bytes.size());
  const size_t shared =
      std::ranges::count_if(other, [&](uint64_t hash) { return std::ranges::binary_search(hashes_, hash); });
  return overlaps_[name] = 100 * shared > std::min(other.size(), hashes_.size());
}

Accountant PrivacyLedger::spent(bool alone) {
  const json own_paths = read_ledger(path())["paths"];
  Accountant total;
  for (const auto& file : std::filesystem::directory_iterator(folder_)) {
    if (file.path().extension() != ".json") continue;
    const json ledger = read_ledger(file.path().string());
    if (std::ranges::find_first_of(ledger["paths"], own_paths) == ledger["paths"].end() &&
        !overlaps(file.path().stem().string()))
      continue;
    for (const json& entry : ledger["releases"]) {
      const double noise = entry["noise_multiplier"];
      Accountant step(entry["sample_rate"], alone ? entry.value("own_noise_multiplier", noise) : noise,
                      entry.value("replace_sensitivity", 2.0));
      if (entry.value("unit", "image") != unit_)
        step = unit_ == "group" ? step.for_group_of(largest_group_) : step.for_part();
      total.compose(step, entry["steps"]);
    }
  }
  return total;
}

Accountant PrivacyLedger::total(bool alone) {
  const LedgerLock lock(folder_);
  return spent(alone);
}

int64_t PrivacyLedger::affordable_steps(const GaussianMechanism& mechanism, const Accountant& planned) {
  const LedgerLock lock(folder_);
  return spent().compose(planned).affordable_steps(Accountant(mechanism), budget_) +
         (mechanism == mechanism_ ? reserved_ - taken_ : 0);
}

Accountant PrivacyLedger::spent_in(const Run& run) {
  const json ledger = read_ledger(path());
  Accountant total;
  for (const json& entry : ledger["releases"])
    if (entry.value("run", json()) == run.id || entry.value("consent", json()) == run.consent)
      total.compose(
          Accountant(entry["sample_rate"], entry["noise_multiplier"], entry.value("replace_sensitivity", 2.0)),
          entry["steps"]);
  return total;
}

int64_t PrivacyLedger::consented_steps(const GaussianMechanism& mechanism, const Run& run, const Accountant& planned) {
  const LedgerLock lock(folder_);
  return spent_in(run).compose(planned).affordable_steps(Accountant(mechanism), {run.max_epsilon, budget_.delta}) +
         (mechanism == mechanism_ ? reserved_ - taken_ : 0);
}

bool PrivacyLedger::spend(const GaussianMechanism& mechanism, const Run& run) {
  if (mechanism != mechanism_) release_reservation();
  const bool reserves = taken_ == reserved_;
  if (reserves) {
    const LedgerLock lock(folder_);
    const Accountant before = spent(), step(mechanism);
    const int64_t affordable = before.affordable_steps(step, budget_, 1 + taken_ / 32);
    if (affordable == 0)
      fail(ErrorCode::kRun,
           "the privacy budget of {} is used up: epsilon is {:.4g}, and another step would exceed --max-epsilon {:g}",
           source_, before.epsilon(budget_.delta), budget_.epsilon);
    const int64_t block = spent_in(run).affordable_steps(step, {run.max_epsilon, budget_.delta}, affordable);
    if (block == 0)
      fail(
          ErrorCode::kRun,
          "the run has repeated so many iterations that another step would exceed the epsilon of {:.4g} that this site "
          "agreed to; to allow more, join again with a larger --max-run-epsilon",
          run.max_epsilon);
    json ledger = read_ledger(path());
    json& releases = ledger["releases"];
    const int64_t entry = entry_ < 0 ? std::ssize(releases) : entry_;
    if (entry_ < 0) releases.push_back(ledger_entry(mechanism, run.purpose, 0));
    if (entry >= std::ssize(releases)) fail_damaged_ledger(path());
    releases[entry].update({{"run", run.id}, {"unit", unit_}, {"steps", reserved_ + block}});
    if (run.own_variance < 1)
      releases[entry]["own_noise_multiplier"] = mechanism.noise_multiplier * std::sqrt(run.own_variance);
    if (!run.consent.empty()) releases[entry]["consent"] = run.consent;
    write_ledger(path(), ledger);
    mechanism_ = mechanism;
    entry_ = entry;
    reserved_ += block;
  }
  ++taken_;
  return reserves;
}

void PrivacyLedger::release_reservation() {
  const int64_t entry = std::exchange(entry_, -1), taken = std::exchange(taken_, 0);
  if (std::exchange(reserved_, 0) == taken) return;
  const LedgerLock lock(folder_);
  json ledger = read_ledger(path());
  if (entry >= std::ssize(ledger["releases"])) fail_damaged_ledger(path());
  ledger["releases"][entry]["steps"] = taken;
  write_ledger(path(), ledger);
}

}  // namespace agon
