#include "algorithms/privacy/request.h"

#include <algorithm>
#include <numeric>

#include "algorithms/core/options.h"
#include "algorithms/privacy/accountant.h"
#include "algorithms/privacy/data_summary.h"
#include "datasets/class_names.h"
#include "datasets/identifiers.h"
#include "datasets/read_options.h"
#include "engine/config/toml.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr const char* kAttributesKey = "data.attributes";  // Only the site may name its columns.

/// Throws Error(kUsage) if `settings` leave anything open that would otherwise follow from the data.
void check_complete(const Settings& settings, const ReadOptions& reading, bool is_unlabeled) {
  const auto& privacy = config_of(settings).privacy;
  std::vector<std::string> missing;
  if (reading.size == 0) missing.push_back("data.size (--size 64)");
  if (reading.channels == 0 && reading.depth == 0) missing.push_back("data.channels (--channels 3)");
  if (!settings.is_set("data.classes") && !is_unlabeled)
    missing.push_back("data.classes (--classes cat,dog, or --labels none)");
  if (privacy.epsilon > 0 && privacy.unit.empty())
    missing.push_back("privacy.unit (--set privacy.unit=group for patients, or image)");
  if (!missing.empty())
    fail(ErrorCode::kUsage,
         "expected {} to be stated, because a summary takes nothing but sums from the data. The values will be public",
         format_list(missing));
}

/// Throws Error(kUsage) unless computing the summary takes a few hundred MB at most, and a server can read it.
void check_bounds(const Request& request) {
  const FeatureSpec& spec = request.features;
  const auto [H, W, C] = spec.sample;
  at_most(512, "the side of data.size", std::max(H, W));
  at_most(1 << 20, "the number of values in an image and its mask", spec.sample.size());
  at_most(1 << 25, "the size of the basis (lower algorithm.frequencies)",
          spec.frequencies * (spec.is_fourier ? H * W * C : W * C));
  at_most(1000, "the number of data.classes", request.classes());
  at_most(kMaxAttributes, "the number of data.attributes", spec.attributes);
  at_most(SummaryLayout::kMaxValues, "the number of sums (lower algorithm.frequencies)",
          SummaryLayout(spec, request.classes(), 0).size());
  at_most(1 << 18, "the length of the request", std::ssize(json_text(request.keys)));
  for (const auto& names : {request.reading.classes, request.annotations.attribute_names(), {request.name}})
    for (const std::string& name : names)
      if (name.size() > 200 || printable(name) != name)
        fail(ErrorCode::kUsage, "expected printable names of up to 200 bytes, got \"{:.40}\"", printable(name));
  if (request.epsilon > 0 && (request.epsilon < 0.01 || request.epsilon > 1e4))
    fail(ErrorCode::kUsage, "privacy.epsilon is {:g}, expected 0.01 to 10,000; 1 is strict, and 10 is weak",
         request.epsilon);
  if (request.reading.resize == Resize::kRandomCrop)
    fail(ErrorCode::kUsage, "data.resize is random-crop, but a summary needs crop, pad or stretch");
}

}  // namespace

FeatureSpec SummaryOptions::spec_for(const Shape& sample, int64_t mask_channels, int64_t attributes,
                                     uint64_t seed) const {
  if (features == "fourier" && attributes > 0)
    fail(ErrorCode::kUsage, "algorithm.features is fourier, which does not describe the attributes; remove it");
  if (features == "fourier" || (features == "auto" && sample.flat() && attributes == 0))
    return {sample, mask_channels, attributes, true, frequencies > 0 ? frequencies : 1000, seed};
  return {sample, mask_channels, attributes, false, std::min(frequencies > 0 ? frequencies : 256, sample.size())};
}

const std::vector<std::string>& Request::allowed_keys() {
  static const std::vector<std::string> kKeys = split_list(
      "algorithm.expected_records, algorithm.expected_sites, algorithm.features, algorithm.frequencies, "
      "algorithm.request, data.channels, data.classes, data.depth, data.mask_classes, data.mask_ignore, "
      "data.mask_threshold, data.resize, data.size, data.slice_axis, data.window, privacy.attribute_ranges, "
      "privacy.delta, privacy.epsilon, privacy.unit, run.seed");
  return kKeys;
}

Settings Request::default_settings() {
  Settings settings;
  settings.declare(run_options());
  settings.declare(keys_of<SummaryOptions>());
  return settings;
}

Request Request::of(const Settings& settings) {
  const ReadOptions given = read_options(settings);
  const bool is_unlabeled = given.labels == "none" || config_of(settings).gan.conditional == "no";
  check_complete(settings, given, is_unlabeled);
  for (const std::string& name : split_list(given.attributes)) check_not_identifier(name, "--attributes");
  nlohmann::json keys;
  for (const std::string& key : allowed_keys()) keys[key] = settings.raw(key);
  keys[kAttributesKey] = given.attributes == "none" ? "" : given.attributes;
  if (is_unlabeled) keys["data.classes"] = "";
  return parse(keys);
}

Request Request::parse(const nlohmann::json& keys) {
  Settings settings = default_settings();
  if (!keys.is_object() || keys.size() != allowed_keys().size() + 1)
    fail(ErrorCode::kData, "expected a request with {} keys", allowed_keys().size() + 1);
  for (const auto& [key, value] : keys.items()) {
    if ((key != kAttributesKey && std::ranges::count(allowed_keys(), key) == 0) ||
        !(value.is_string() || value.is_number()))
      fail(ErrorCode::kData, "expected only the keys of a request, found {:.100}", printable(key));
    settings.read_toml(fmt::format("{} = {}", key, to_toml(value)), "the request");
  }
  const RunConfig& config = config_of(settings);
  const SummaryOptions& options = settings.get<SummaryOptions>();
  Request request{.keys = keys,
                  .name = options.request,
                  .epsilon = config.privacy.epsilon,
                  .delta = config.privacy.delta,
                  .unit = config.privacy.unit == "group" ? "group" : "image",
                  .reading = read_options(settings),
                  .expected_sites = options.expected_sites,
                  .expected_records = options.expected_records};
  ReadOptions& reading = request.reading;
  check_complete(settings, reading, /*is_unlabeled=*/false);
  reading.data_dependent = reading.surveys = false;
  for (std::string& name : reading.classes) name = normalized_name(name);

  AnnotationInfo named;
  if (reading.mask_threshold || !reading.mask_classes.empty())
    named.mask_values.resize(std::max<size_t>(2, reading.mask_classes.size()));
  std::iota(named.mask_values.begin(), named.mask_values.end(), 0);
  for (const std::string& name : split_list(reading.attributes)) named.attributes.push_back({.name = name});
  request.annotations = named.without_statistics(config.privacy.attribute_ranges);

  const Shape sample{reading.size, reading.width > 0 ? reading.width : reading.size,
                     std::max(reading.channels, reading.depth) + named.mask_channels()};
  request.features = options.spec_for(sample, named.mask_channels(), std::ssize(named.attributes), config.run.seed);
  check_bounds(request);
  if (request.epsilon > 0) request.noise_multiplier = calibrate_noise(request.epsilon, request.delta);
  return request;
}

}  // namespace agon
