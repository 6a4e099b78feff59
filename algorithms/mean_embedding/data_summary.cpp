#include "algorithms/mean_embedding/data_summary.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/privacy/secure_aggregation.h"
#include "algorithms/privacy/secure_random.h"
#include "engine/io/checksum.h"
#include "engine/io/safetensors.h"
#include "engine/io/untrusted_json.h"
#include "engine/text.h"

namespace agon {
namespace {

using nlohmann::json;

constexpr const char* kSummaryKind = "agon data summary 1";
constexpr int64_t kMaxValues = 1'200'000;  // under 10 MB, also as 64-bit integers
constexpr int64_t kMaxAggregatedSites = 1024;

std::string sha256_of_text(const std::string& text) { return sha256_of(std::as_bytes(std::span(text))); }

json features_json(const FeatureSpec& spec) {
  return {{"kind", spec.kind},
          {"frequencies", spec.frequencies},
          {"seed", spec.seed},
          {"backbone_sha256", spec.backbone},
          {"backbone_features", spec.backbone_features}};
}

FeatureSpec parse_features(const UntrustedJson& stored, const DatasetMetadata& site) {
  const int64_t masks = site.annotations.mask_channels();
  FeatureSpec spec{.sample = {site.height, site.width, site.channels + masks},
                   .mask_channels = masks,
                   .attributes = std::ssize(site.annotations.attributes),
                   .kind = stored.at("kind").text(20),
                   .seed = static_cast<uint64_t>(stored.at("seed").integer(0, INT64_MAX)),
                   .backbone = stored.at("backbone_sha256").text(64)};
  if (spec.kind != "quadratic" && spec.kind != "fourier" && (spec.kind != "none" || spec.backbone.empty()))
    stored.at("kind").reject("quadratic or fourier");
  const int64_t most = spec.kind == "quadratic" ? std::min<int64_t>(2000, spec.sample.size()) : 2000;
  spec.frequencies = stored.at("frequencies").integer(spec.kind != "none", most);
  spec.backbone_features = stored.at("backbone_features").integer(!spec.backbone.empty(), kMaxValues);
  return spec;
}

DataSummary parse_metadata(const UntrustedJson& stored) {
  DataSummary summary{.site = DatasetMetadata::from_json(json_text(stored.at("site").unchecked())),
                      .source = stored.at("source").text(64),
                      .request = stored.at("request").text(200),
                      .backbone = stored.at("backbone").text(255),
                      .detail = stored.at("detail").number(0, 1),
                      .certificate = stored.at("certificate").text(1 << 16)};
  if (summary.site.workers.size() != 1) stored.at("site").reject("one worker");
  summary.features = parse_features(stored.at("features"), summary.site);
  if (stored.contains("privacy")) {
    summary.noise = summary.noise_multiplier = stored.at("privacy").at("noise_multiplier").number(1e-3, 1e6);
    summary.delta = stored.at("privacy").at("delta").number(1e-100, 0.5);
  }
  if (!stored.contains("aggregation")) return summary;
  const UntrustedJson aggregation = stored.at("aggregation");
  auto& [sites, fingerprints, honest] = summary.aggregation;
  for (const UntrustedJson& name : aggregation.at("sites").list(2, kMaxAggregatedSites))
    sites.push_back(name.text(100));
  for (const UntrustedJson& key : aggregation.at("fingerprints").list(std::ssize(sites)))
    fingerprints.push_back(key.text(64));
  honest = aggregation.at("honest").integer(0, std::ssize(sites) - 1);
  if (summary.noise_multiplier == 0 || summary.certificate.empty()) aggregation.reject("noise and a certificate");
  return summary;
}

}  // namespace

SummaryLayout::SummaryLayout(const FeatureSpec& spec, int64_t classes, double detail) {
  int64_t feature = 0, values = 0;
  const auto add = [&](const char* name, int64_t rows, int64_t size, double share, bool is_signed) {
    statistics.push_back({name, feature, rows, size, share, is_signed, values});
    feature += size;
    values += rows * size;
  };
  add("counts", classes, 1, spec.kind == "quadratic" ? 0.03 : 0.01, false);
  if (spec.kind == "fourier") add("fourier_features", classes, 2 * spec.frequencies, 1, true);
  if (spec.kind == "quadratic") {
    // The shares were chosen on validation splits (docs/results/privacy.md).
    const int64_t dimension = 1 + spec.frequencies + spec.attributes, triangle = dimension * (dimension + 1) / 2;
    const bool by_class =
        classes > 1 && (classes + 1) * (triangle + dimension + 2 * spec.backbone_features) < kMaxValues;
    const double mean = std::lerp(0.55, 0.17, detail), own = by_class ? std::lerp(0.02, 0.72, detail) : 0;
    add("mean", classes, dimension, mean, true);
    add("pooled_second_moment", 1, triangle, 0.97 - mean - own, false);
    if (by_class) {
      feature -= triangle;
      add("second_moment", classes, triangle, own, false);
    }
  }
  if (!spec.backbone.empty()) {
    const double share = spec.kind == "none" ? 1 : 0.5;
    add("backbone_features", classes, spec.backbone_features, 0.7 * share, true);
    add("backbone_squares", classes, spec.backbone_features, 0.3 * share, false);
  }
  if (values > 2 * kMaxValues)
    fail(ErrorCode::kUsage,
         "a summary of {} classes would have {} values, expected at most {}; lower algorithm.frequencies", classes,
         values, 2 * kMaxValues);
  double total = 0;
  for (const Statistic& statistic : statistics) total += statistic.share;
  for (Statistic& statistic : statistics) statistic.share /= total;
}

double SummaryLayout::detail_for(double records, int64_t classes, double noise) {
  if (noise == 0) return 1;
  const double signal_to_noise = records / static_cast<double>(classes) / noise;
  return std::round(100 * std::clamp(std::log(signal_to_noise / 200) / std::log(5), 0.0, 1.0)) / 100;
}

double SummaryLayout::replace_sensitivity() const {
  double squared = 0;  // Two unit vectors at no more than a right angle are at most sqrt(2) apart.
  for (const Statistic& statistic : statistics) squared += statistic.share * (statistic.is_signed ? 4 : 2);
  return std::min(2.0, std::ceil(1000 * std::sqrt(squared)) / 1000);
}

double SummaryLayout::excess(std::span<const float> values, double records, double noise) const {
  constexpr double kDeviations = 7.5, kRounding = 1.001;
  double largest = 0;
  for (const Statistic& statistic : statistics) {
    const auto size = static_cast<double>(statistic.rows * statistic.size);
    double squares = 0;
    for (const double value : values.subspan(statistic.first, statistic.rows * statistic.size))
      squares += value * value;
    largest = std::max(
        largest, std::sqrt(squares) / (std::sqrt(statistic.share) * records + noise * (std::sqrt(size) + kDeviations)));
  }
  return largest / kRounding;
}

int64_t DataSummary::records() const {
  return site.groups.at(0) > 0 ? site.groups[0]
                               : std::accumulate(site.workers[0].begin(), site.workers[0].end(), int64_t{0});
}

double DataSummary::own_variance() const {
  return aggregation.sites.empty() ? 1 : noise_variance_share(std::ssize(aggregation.sites), aggregation.honest);
}

double DataSummary::step() const {
  return noise_multiplier / std::sqrt(static_cast<double>(aggregation.sites.size())) / SecureRandom::kStepsPerStddev;
}

std::string DataSummary::session() const {
  return sha256_of_text(json_text({request, features_json(features), features.sample.text(), site.classes,
                                   site.annotations.to_json(), detail, noise_multiplier, aggregation.fingerprints}));
}

json DataSummary::metadata() const {
  json result = {{"site", parse_json(site.to_json())},  {"source", source},     {"request", request},
                 {"features", features_json(features)}, {"backbone", backbone}, {"detail", detail},
                 {"certificate", certificate}};
  if (noise_multiplier > 0) result["privacy"] = {{"noise_multiplier", noise_multiplier}, {"delta", delta}};
  if (const auto& [sites, fingerprints, honest] = aggregation; !sites.empty())
    result["aggregation"] = {{"sites", sites}, {"fingerprints", fingerprints}, {"honest", honest}};
  return result;
}

std::string DataSummary::digest() const {
  return sha256_of_text(json_text(metadata()) + sha256_of(std::as_bytes(std::span(values))) +
                        sha256_of(std::as_bytes(std::span(masked))));
}

void DataSummary::save(const std::string& path) const {
  SafetensorsWriter file;
  file.metadata("kind", kSummaryKind);
  file.metadata("summary", json_text(metadata()));
  if (!signature.empty()) file.metadata("signature", signature);
  for (const SummaryLayout::Statistic& one : layout().statistics)
    if (masked.empty())
      file.add(one.name, "F32", {one.rows, one.size}, &values.at(one.first));
    else
      file.add(one.name, "U64", {one.rows, one.size}, &masked.at(one.first));
  file.write(path);
}

DataSummary DataSummary::load(const std::string& path) {
  const SafetensorsFile file = SafetensorsFile::open(path);
  if (const std::string kind = file.metadata("kind"); kind != kSummaryKind)
    fail(ErrorCode::kData, "expected a file of agon summarize, got {} in {}",
         kind.empty() ? "another safetensors file" : fmt::format("\"{:.50}\"", printable(kind)), path);
  file.verify();
  try {
    DataSummary summary = parse_metadata(UntrustedJson::parse(file.metadata("summary"), "its metadata"));
    summary.signature = file.metadata("signature");
    const SummaryLayout layout = summary.layout();
    if (file.tensors().size() != layout.statistics.size())
      fail(ErrorCode::kData, "expected {} tensors, got {}", layout.statistics.size(), file.tensors().size());
    for (const SummaryLayout::Statistic& one : layout.statistics)
      if (summary.aggregation.sites.empty())
        std::ranges::copy(file.at(one.name, "F32", {one.rows, one.size}).values<float>(),
                          std::back_inserter(summary.values));
      else
        std::ranges::copy(file.at(one.name, "U64", {one.rows, one.size}).values<uint64_t>(),
                          std::back_inserter(summary.masked));
    if (!std::ranges::all_of(summary.values, [](float value) { return std::isfinite(value); }))
      fail(ErrorCode::kData, "expected finite values, got NaN or infinity");
    return summary;
  } catch (const Error& error) {
    fail(ErrorCode::kData, "{} is not a valid summary: {}", path, error.what());
  }
}

std::string summary_source(const std::string& name) { return sha256_of_text(name).substr(0, 32); }

std::string summary_file_name(const Sites& sites, int64_t worker) {
  auto site = sites.metadata().begin();
  for (; worker >= std::ssize(site->workers); ++site) worker -= std::ssize(site->workers);
  return site->workers.size() == 1 ? site->site + ".safetensors" : fmt::format("{}#{}.safetensors", site->site, worker);
}

}  // namespace agon
