#include "engine/distributed/screening.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <set>

namespace agon {
namespace {

/// Returns the smaller of the two middle values, so that one of two sites cannot raise the bound. 0 if there are none.
double lower_median(const std::vector<double>& sorted) { return sorted.empty() ? 0 : sorted[(sorted.size() - 1) / 2]; }

/// Returns the larger of the two middle values, so that one of two sites cannot get the other removed.
double upper_median(const std::vector<double>& sorted) { return sorted.empty() ? 0 : sorted[sorted.size() / 2]; }

/// Returns the smallest median that a bound is based on. It keeps tiny messages from clipping the others to nothing.
double min_median(Screening::Bound bound) {
  switch (bound) {
    case Screening::Bound::kGradient:
      return 1e-5;
    case Screening::Bound::kUpdate:
      return 1e-4;
    case Screening::Bound::kMoments:
      return 1e-3;
    case Screening::Bound::kWeights:
      return 0.1;
    case Screening::Bound::kAbsolute:
      break;
  }
  return Screening::kMaxNorm;
}

/// Returns the entry of `key`, or a default one.
template <class Map>
typename Map::mapped_type entry_or_default(const Map& map, const typename Map::key_type& key) {
  const auto found = map.find(key);
  return found == map.end() ? typename Map::mapped_type{} : found->second;
}

}  // namespace

std::vector<double> Screening::site_norms(const std::map<int64_t, Latest>& latest) const {
  std::map<std::string, std::vector<double>> by_site;
  for (const int64_t worker : membership_.alive())
    if (const double norm = entry_or_default(latest, worker).norm; norm >= 0) by_site[site_of(worker)].push_back(norm);
  std::vector<double> norms;
  for (auto& [site, own] : by_site) {
    std::ranges::sort(own);
    norms.push_back(upper_median(own));
  }
  std::ranges::sort(norms);
  return norms;
}

int64_t Screening::alive_sites() const {
  std::set<std::string> names;
  for (const int64_t worker : membership_.alive()) names.insert(site_of(worker));
  return std::ssize(names);
}

std::vector<double> Screening::screen(const std::string& subject, Bound bound, const std::vector<Message>& messages) {
  std::map<int64_t, Latest>& latest = latest_[subject];
  for (const auto& [worker, norm] : messages) {
    latest[worker].valid = norm <= kMaxNorm;  // Clipping can keep a diverged run finite.
    if (std::isfinite(norm)) latest[worker].norm = norm;
  }
  const std::vector<double> norms = site_norms(latest);
  const bool clips = bound != Bound::kWeights && bound != Bound::kAbsolute;
  // If sites take turns, the first one has nothing to be compared with. It gets the smallest bound, and no blame.
  const bool is_first = norms.size() == 1 && alive_sites() > 1 && bound != Bound::kMoments && clips;
  const double median = is_first ? 0 : lower_median(norms);
  const double factor = options_.clip_factor * (bound == Bound::kMoments ? 10 : 1);
  const double max = std::min(factor * std::max(median, min_median(bound)), kMaxNorm);
  const double min = bound == Bound::kWeights ? std::max(median, 1e-4) / std::max(factor, 10.0) : 0;
  // Honest norms on non-IID data differ by orders of magnitude, but only because some are tiny.
  const double malformed = 1e3 * std::clamp(upper_median(norms), 0.1, 1e3);

  std::vector<double> factors;
  for (const auto& [worker, norm] : messages) {
    const bool valid = std::isfinite(norm), accepted = valid && norm >= min && norm <= max;
    factors.push_back(accepted ? 1 : valid && clips ? max / norm : 0);
    if (accepted || (is_first && norm <= malformed)) continue;
    const std::string what = fmt::format("sent {} {}",
                                         !valid       ? "non-finite or invalid"
                                         : norm < min ? "undersized"
                                                      : "outsize",
                                         subject);
    if (!valid || norm > malformed) record_malformed(worker, what);
    report(worker, valid && clips ? "clipped" : "dropped", what);
  }
  if (std::ranges::none_of(membership_.alive(), [&](int64_t worker) { return entry_or_default(latest, worker).valid; }))
    record_divergence(subject);
  return factors;
}

void Screening::reject(const std::string& subject, const std::vector<int64_t>& workers) {
  if (workers.size() == membership_.owners().size()) record_divergence(subject);
  for (const int64_t worker : workers) report(worker, "dropped", "sent non-finite or invalid " + subject);
}

void Screening::record_divergence(const std::string& subject) {
  if (!divergence_.empty()) return;
  for (const int64_t worker : membership_.alive())
    if (const Worker record = entry_or_default(workers_, worker);
        record.needs_restart && rng_.iteration() - record.received_at <= 2 * kReviewEvery)
      return;
  divergence_ = fmt::format(
      "training diverged: all workers sent huge, NaN or infinite {} at iteration {}; try a lower learning rate",
      subject, rng_.iteration());
}

void Screening::report(int64_t worker, const std::string& kind, const std::string& what) {
  const Worker record = entry_or_default(workers_, worker);
  if (record.needs_restart || !divergence_.empty()) return;  // It may be a victim.
  const int64_t count = ++counts_[fmt::format("{} {} {}", worker, kind, what)];
  int64_t leading = count;
  while (leading % 10 == 0) leading /= 10;
  if (leading != 1) return;
  incidents_.push_back({worker, kind,
                        what + (count > 1 ? fmt::format(" {} times", count) : "") +
                            (record.source.empty() ? "" : ", while holding a model from " + record.source)});
}

void Screening::record_malformed(int64_t worker, const std::string& what) {
  Worker& record = workers_[worker];
  // The quarantine outlasts the next review. It doubles with every restart, so that restarts cannot hide the cause.
  record.quarantined_until = rng_.iteration() + (2 * kReviewEvery << std::min<int64_t>(record.restarts, 30));
  if (record.source.empty()) {
    Site& site = sites_[site_of(worker)];
    if (std::exchange(site.last_strike, rng_.iteration()) != rng_.iteration()) ++site.strikes;
    site.offense = what;
  } else if (!std::exchange(record.needs_restart, true)) {
    incidents_.push_back(
        {worker, "restarted", fmt::format("{}, possibly because of a model from {}", what, record.source)});
  }
}

void Screening::record_transfer(int64_t source, int64_t worker) {
  const std::string origin =
      site_of(source) != site_of(worker) ? site_of(source) : entry_or_default(workers_, source).source;
  if (origin.empty()) return;
  workers_[worker].source = origin;
  workers_[worker].received_at = rng_.iteration();
}

bool Screening::is_quarantined(int64_t worker) const {
  return rng_.iteration() < entry_or_default(workers_, worker).quarantined_until;
}

std::string Screening::verdicts() const {
  std::set<std::string> offenders;
  for (const int64_t worker : membership_.alive())
    if (entry_or_default(sites_, site_of(worker)).strikes >= kMaxStrikes) offenders.insert(site_of(worker));
  const auto offends = [&](int64_t worker) { return offenders.contains(site_of(worker)); };
  const bool removes =
      2 * std::ssize(offenders) <= alive_sites() && !std::ranges::all_of(membership_.owners(), offends);
  std::string verdicts(membership_.workers(), kKeep);
  for (const int64_t worker : membership_.alive())
    if (removes && offends(worker))
      verdicts[worker] = kRemove;
    else if (entry_or_default(workers_, worker).needs_restart)
      verdicts[worker] = kRestart;
  return verdicts;
}

void Screening::record_restart(int64_t worker) {
  Worker& record = workers_[worker];
  record = {.quarantined_until = record.quarantined_until, .restarts = record.restarts + 1};
  for (auto& [subject, latest] : latest_) latest.erase(worker);
}

bool Screening::is_removed(int64_t worker) const { return entry_or_default(sites_, site_of(worker)).removed; }

std::string Screening::removal_reason(int64_t worker) const {
  const Site site = entry_or_default(sites_, site_of(worker));
  return fmt::format("{} (malformed messages in {} iterations)", site.offense, site.strikes);
}

nlohmann::json Screening::to_json() const {
  nlohmann::json latest = nlohmann::json::array(), workers = latest, sites = latest;
  for (const auto& [subject, by_worker] : latest_)
    for (const auto& [worker, l] : by_worker) latest.push_back({subject, worker, l.norm, l.valid});
  for (const auto& [worker, w] : workers_)
    workers.push_back({worker, w.source, w.received_at, w.quarantined_until, w.restarts, w.needs_restart});
  for (const auto& [name, s] : sites_) sites.push_back({name, s.strikes, s.last_strike, s.offense, s.removed});
  return {{"latest", latest}, {"workers", workers}, {"sites", sites}, {"incidents", counts_}};
}

void Screening::restore(const UntrustedJson& saved) {
  constexpr int64_t kMaxSubjects = 64, kMaxCount = UntrustedJson::kMaxCount;
  constexpr size_t kMaxText = 1000;
  const int64_t N = membership_.workers();
  latest_.clear();
  workers_.clear();
  sites_.clear();
  counts_.clear();
  for (const UntrustedJson& entry : saved.at("latest").list(0, kMaxSubjects * N)) {
    const std::vector<UntrustedJson> l = entry.list(4);
    latest_[l[0].text(kMaxText)][l[1].integer(0, N - 1)] = {l[2].number(), l[3].flag()};
  }
  for (const UntrustedJson& entry : saved.at("workers").list(0, N)) {
    const std::vector<UntrustedJson> w = entry.list(6);
    workers_[w[0].integer(0, N - 1)] = {w[1].text(kMaxText), w[2].count(), w[3].count(), w[4].count(), w[5].flag()};
  }
  for (const UntrustedJson& entry : saved.at("sites").list(0, N)) {
    const std::vector<UntrustedJson> s = entry.list(5);
    sites_[s[0].text(kMaxText)] = {s[1].count(), s[2].integer(-1, kMaxCount), s[3].text(kMaxText), s[4].flag()};
  }
  for (const auto& [incident, count] : saved.at("incidents").members()) counts_[incident] = count.count();
}

}  // namespace agon
