// Serializes, formats and averages Scores.
#include <fmt/ranges.h>
#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numeric>
#include <utility>

#include "algorithms/metrics/evaluation.h"
#include "algorithms/metrics/metrics.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Describes a real-valued field of Scores and its JSON key. A null name stands for Scores::score_name.
struct ScoreField {
  const char* name;
  std::optional<double> Scores::*value;
  bool higher_is_better = false;

  std::string name_in(const Scores& s) const { return name ? name : s.score_name; }
  const std::optional<double>& of(const Scores& s) const { return s.*value; }
};
constexpr ScoreField kScoreFields[] = {
    {"fd", &Scores::fd},
    {nullptr, &Scores::score, true},
    {"intra_fd", &Scores::intra_fd},
    {"fd_logits", &Scores::fd_logits},
    {"tvd", &Scores::tvd},
    {"kid", &Scores::kid},
    {"precision", &Scores::precision, true},
    {"recall", &Scores::recall, true},
    {"density", &Scores::density, true},
    {"coverage", &Scores::coverage, true},
    {"high_quality", &Scores::high_quality, true},
};

std::optional<double> modes_of(const Scores& s) {
  return s.modes ? std::optional(static_cast<double>(*s.modes)) : std::nullopt;
}

}  // namespace

std::optional<std::pair<double, double>> Scores::selection_metric() const {
  if (const auto& distance = fd_train ? fd_train : fd) return std::pair{-*distance, 0.0};
  if (modes) return std::pair{static_cast<double>(*modes), high_quality.value_or(0)};
  return std::nullopt;
}

void Scores::estimate_standard_errors(const std::vector<Scores>& leave_one_out, double fraction) {
  const auto estimate = [&](const std::string& name, const auto& value_of) {
    std::vector<double> values;
    for (const Scores& rest : leave_one_out)
      if (const std::optional<double> value = value_of(rest)) values.push_back(*value);
    if (values.size() != leave_one_out.size() || values.size() < 2) return;
    // Jackknife over k folds: stderr = stddev * (k - 1) / sqrt(k).
    const auto k = static_cast<double>(values.size());
    standard_error[name] = stddev_of(values) * (k - 1) / std::sqrt(k) * std::sqrt(fraction);
  };
  for (const ScoreField& field : kScoreFields)
    estimate(field.name_in(*this), [&](const Scores& s) { return field.of(s); });
  estimate("modes", modes_of);
}

void Scores::mark_unreliable(const std::vector<std::string>& keys) {
  unreliable = keys;
  for (const ScoreField& field : kScoreFields) {
    const std::string name = field.name_in(*this);
    if (!field.of(*this) || std::find(keys.begin(), keys.end(), name) == keys.end()) continue;
    unreliable_values[name] = *field.of(*this);
    this->*field.value = std::nullopt;
    if (name == "fd") fd_train = std::nullopt;
    standard_error.erase(name);
  }
}

std::vector<std::string> find_unreliable(const Scores& real, const Scores& damaged, const std::vector<Scores>& bad) {
  std::vector<std::string> names;
  for (const ScoreField& field : kScoreFields) {
    if (!field.of(real)) continue;
    const std::string name = field.name_in(real);
    // The margin by which real samples score better than `others`.
    const auto lead = [&](const Scores& others) {
      const double difference = *field.of(real) - field.of(others).value_or(0);
      return field.higher_is_better ? difference : -difference;
    };
    const auto error = [&](const Scores& s) {
      const auto found = s.standard_error.find(name);
      return found == s.standard_error.end() ? 0 : found->second;
    };
    const bool accepts_bad_images =
        std::any_of(bad.begin(), bad.end(), [&](const Scores& others) { return !(lead(others) > 0); });
    const bool prefers_damaged_images = lead(damaged) < -2 * std::hypot(error(real), error(damaged));
    if (accepts_bad_images || prefers_damaged_images) names.push_back(name);
  }
  return names;
}

Scores mean_scores(const std::vector<Scores>& each) {
  if (each.empty()) fail(ErrorCode::kUsage, "expected at least one set of scores to average, got none");
  Scores result = each.front();
  // Collects one score from all generators that have it.
  const auto values_of = [&](std::optional<double> Scores::*value) {
    std::vector<double> values;
    for (const Scores& s : each)
      if (s.*value) values.push_back(*(s.*value));
    return values;
  };
  const auto average = [&](std::optional<double> Scores::*value) {
    if (const std::vector<double> values = values_of(value); !values.empty()) result.*value = mean_of(values);
  };
  average(&Scores::fd_train);
  for (const ScoreField& field : kScoreFields) average(field.value);
  for (auto& [name, value] : result.unreliable_values) {
    value = 0;
    for (const Scores& s : each) value += s.unreliable_values.at(name) / static_cast<double>(each.size());
  }
  // All generators share the noise and the real samples, so their errors are correlated: average them.
  for (auto& [name, error] : result.standard_error) {
    error = 0;
    for (const Scores& s : each)
      if (const auto found = s.standard_error.find(name); found != s.standard_error.end())
        error += found->second / static_cast<double>(each.size());
  }
  if (result.modes) {
    std::vector<double> modes;
    for (const Scores& s : each) modes.push_back(static_cast<double>(s.modes.value_or(0)));
    result.modes = std::llround(mean_of(modes));
  }
  result.generators = static_cast<int64_t>(each.size());
  if (each.size() == 1) return result;
  if (const auto values = values_of(&Scores::score); !values.empty()) {
    result.score_deviation = stddev_of(values);
    result.score_best = *std::max_element(values.begin(), values.end());
  }
  if (const auto values = values_of(&Scores::fd); !values.empty()) {
    result.fd_deviation = stddev_of(values);
    result.fd_best = *std::min_element(values.begin(), values.end());
  }
  return result;
}

Scores ranked_scores(const std::vector<Scores>& each, std::span<const GeneratorMixture> mixtures) {
  Scores result = mean_scores(each);
  std::vector<size_t> order(each.size());
  std::iota(order.begin(), order.end(), size_t{0});
  std::stable_sort(order.begin(), order.end(),
                   [&](size_t a, size_t b) { return each[a].selection_metric() > each[b].selection_metric(); });
  for (const size_t i : order) {
    const Scores& s = each[i];
    result.ranking.push_back({.holder = mixtures[i].holder,
                              .fd = s.fd,
                              .fd_train = s.fd_train,
                              .score = s.score,
                              .fd_logits = s.fd_logits,
                              .tvd = s.tvd,
                              .high_quality = s.high_quality,
                              .modes = s.modes,
                              .selection_metric = s.selection_metric(),
                              .standard_error = s.standard_error});
  }
  return result;
}

nlohmann::json Scores::Ranked::to_json(const std::string& score_name) const {
  nlohmann::json entry = {{"cell", holder}};
  if (fd) entry["fd"] = *fd;
  if (fd_train) entry["fd_train"] = *fd_train;
  if (score) entry[score_name] = *score;
  if (fd_logits) entry["fd_logits"] = *fd_logits;
  if (tvd) entry["tvd"] = *tvd;
  if (modes) entry["modes"] = *modes;
  if (high_quality) entry["high_quality"] = *high_quality;
  if (!standard_error.empty()) entry["stderr"] = standard_error;
  return entry;
}

nlohmann::json Scores::to_json() const {
  nlohmann::json json = nlohmann::json::object();
  const auto add = [&](const std::string& name, const std::optional<double>& value) {
    if (value) json[name] = *value;
  };
  for (const ScoreField& field : kScoreFields) add(field.name_in(*this), field.of(*this));
  if (inception) add("fid", fd);
  add("fd_train", fd_train);
  add(score_name + "_deviation", score_deviation);
  add(score_name + "_best", score_best);
  add("fd_deviation", fd_deviation);
  add("fd_best", fd_best);
  if (modes) {
    json["modes"] = *modes;
    json["modes_total"] = modes_total.value_or(0);
  }
  if (!fd_by_class.empty()) json["fd_by_class"] = fd_by_class;
  if (intra_fd) json["classes_intra_fd"] = fd_by_class.size();
  if (classes.is_partial() || !fd_by_class.empty())
    json.update(
        {{"classes_total", classes.total}, {"classes_generated", classes.generated}, {"classes_real", classes.real}});
  if (pretrained) json["pretrained"] = true;
  if (!standard_error.empty()) json["stderr"] = standard_error;
  if (!unreliable.empty()) json["unreliable"] = unreliable;
  json["samples"] = samples;
  json["split"] = split;
  if (real_samples > 0) json["real_samples"] = real_samples;
  if (generators > 1) json["generators"] = generators;
  for (const Ranked& ranked : ranking) json["ranking"].push_back(ranked.to_json(score_name));
  if (!features.empty()) json["features"] = features;
  if (!extractor.empty()) {
    json["extractor"] = extractor;
    json["extractor_hash"] = extractor_hash;
  }
  add("extractor_accuracy", extractor_accuracy);
  if (!note.empty()) json["note"] = note;
  return json;
}

nlohmann::json Scores::complete_json() const {
  nlohmann::json json = to_json();
  for (const auto& [name, value] : unreliable_values) json[name] = value;
  return json;
}

std::string Scores::text() const {
  std::vector<std::string> parts;
  const auto add = [&](const char* title, const std::string& key, double value, int digits) {
    const auto error = standard_error.find(key);
    parts.push_back(fmt::format("{} {:.{}f}{}", title, value, digits,
                                error == standard_error.end() ? "" : fmt::format(" ± {:.{}f}", error->second, digits)));
  };
  if (fd) add(inception ? "FID" : "FD", "fd", *fd, *fd < 10 ? 2 : 1);
  if (score) add(score_name == "ms" ? "MS" : "IS", score_name, *score, 2);
  if (modes) parts.push_back(fmt::format("modes {}/{}", *modes, modes_total.value_or(0)));
  if (high_quality) parts.push_back(fmt::format("quality {:.0f}%", 100 * *high_quality));
  const std::string values = fmt::format("{}", fmt::join(parts, "  "));
  return values.empty() || features.empty() ? values : fmt::format("{} ({})", values, features);
}

std::string Scores::Classes::text() const {
  return fmt::format("the samples cover {} of {} classes, and the real images {} of {}", generated, total, real, total);
}

std::string Scores::caveat() const {
  if (!note.empty()) return note;
  std::vector<std::string> remarks;
  if (fd && too_few_real_samples())
    remarks.push_back(fmt::format("scores are approximate{}: expected at least 40 real images to compare with, got {}",
                                  unreliable.empty() ? "" : " and some are omitted", real_samples));
  else if (!unreliable.empty())
    remarks.push_back(
        fmt::format("unreliable scores omitted (on this dataset they do not rank real images above degraded ones): {}",
                    fmt::join(unreliable, ", ")));
  if (classes.is_partial()) remarks.push_back(classes.text());
  return fmt::format("{}", fmt::join(remarks, "; "));
}

}  // namespace agon
