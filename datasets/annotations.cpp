#include "datasets/annotations.h"

#include <algorithm>
#include <cfloat>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numeric>
#include <set>

#include "engine/io/untrusted_json.h"
#include "engine/text.h"

namespace agon {
namespace {

// A combination of attributes that few samples have may identify them, and so gets no component of its own.
constexpr int64_t kMinComponentSamples = 5, kMaxCombinations = 256, kMaxComponents = 1 << 16;

/// Returns the rows at `indices` of the row-major matrix `all`, which has `count` rows.
template <class T>
std::vector<T> rows_at(const std::vector<T>& all, std::span<const int32_t> indices, int64_t count) {
  const int64_t size = std::ssize(all) / count;
  std::vector<T> rows;
  rows.reserve(indices.size() * size);
  for (const int64_t i : indices) rows.insert(rows.end(), all.begin() + i * size, all.begin() + (i + 1) * size);
  return rows;
}

/// Computes the type, mean, standard deviation and range of attribute number `index` over all samples.
AnnotationInfo::Attribute describe_attribute(const Annotations& annotations, size_t index) {
  const size_t step = annotations.attribute_names.size();
  const auto count = static_cast<double>(annotations.attributes.size() / step);
  AnnotationInfo::Attribute attribute{
      .name = annotations.attribute_names[index], .low = INFINITY, .high = -INFINITY, .is_integer = true};
  for (size_t i = index; i < annotations.attributes.size(); i += step) {
    const double value = annotations.attributes[i];
    attribute.is_number |= value != 0 && value != 1;
    attribute.is_integer &= value == std::floor(value);
    attribute.mean += value / count;
    attribute.low = std::min(attribute.low, value);
    attribute.high = std::max(attribute.high, value);
  }
  for (size_t i = index; i < annotations.attributes.size(); i += step)
    attribute.deviation += std::pow(annotations.attributes[i] - attribute.mean, 2) / count;
  attribute.deviation = std::sqrt(attribute.deviation);
  return attribute;
}

/// Returns the samples of each mixture component. Each frequent combination of a class and binary `attributes` is one.
/// The rare combinations, which could identify people, are pooled into one for each class.
std::vector<std::vector<size_t>> samples_by_component(const Annotations& annotations,
                                                      const std::vector<AnnotationInfo::Attribute>& attributes,
                                                      const std::vector<int32_t>& labels) {
  const size_t A = attributes.size();
  const auto label_of = [&](size_t sample) -> int32_t { return labels.empty() ? 0 : labels[sample]; };
  std::map<std::pair<int32_t, std::vector<bool>>, std::vector<size_t>> by_combination;
  for (size_t i = 0; i * A < annotations.attributes.size(); ++i) {
    std::vector<bool> present;
    for (size_t a = 0; a < A; ++a) present.push_back(!attributes[a].is_number && annotations.attributes[i * A + a]);
    by_combination[{label_of(i), present}].push_back(i);
  }
  std::vector<std::vector<size_t>> components;
  for (auto& [combination, samples] : by_combination) components.push_back(std::move(samples));
  std::ranges::stable_sort(components, std::greater<>(), [](const auto& samples) { return samples.size(); });

  std::map<int32_t, std::vector<size_t>> rare_by_label;
  while (!components.empty() &&
         (std::ssize(components) > kMaxCombinations || std::ssize(components.back()) < kMinComponentSamples)) {
    for (const size_t i : components.back()) rare_by_label[label_of(i)].push_back(i);
    components.pop_back();
  }
  for (auto& [label, samples] : rare_by_label) components.push_back(std::move(samples));
  return components;
}

/// Draws a component of `info`, with a probability proportional to its size times its likelihood of `label` and of the
/// `fixed` binary attributes.
const AnnotationInfo::Component& draw_mixture_component(const AnnotationInfo& info, int32_t label,
                                                        const std::map<int64_t, double>& fixed, HostRandom& random) {
  // Log-probability penalties. If no component fits, another class is better than a contradicted attribute.
  constexpr double kOtherClass = -20, kContradiction = -50;
  std::vector<double> log_weights;
  for (const AnnotationInfo::Component& component : info.components) {
    double& log_weight = log_weights.emplace_back(std::log(component.count));
    if (label >= 0 && label != component.label) log_weight += kOtherClass;
    for (const auto& [a, value] : fixed) {
      if (info.attributes[a].is_number) continue;
      const double chance = 1 - std::abs(value - component.means[a]);
      log_weight += chance > 0 ? std::log(chance) : kContradiction;
    }
  }
  const double largest = std::ranges::max(log_weights);
  std::vector<double> cumulative;
  double total = 0;
  for (const double log_weight : log_weights) {
    total += std::exp(log_weight - largest);
    cumulative.push_back(total);
  }
  return info.components[std::ranges::lower_bound(cumulative, random.uniform() * total) - cumulative.begin()];
}

/// Returns the variance of attribute `a` within `chosen`, a component of `info`. Unless the component states its own,
/// that is the total variance minus the variance between the components, which have `total_count` samples.
double variance_within_component(const AnnotationInfo& info, const AnnotationInfo::Component& chosen, int64_t a,
                                 double total_count) {
  if (a < std::ssize(chosen.deviations)) return std::pow(chosen.deviations[a], 2);
  const AnnotationInfo::Attribute& attribute = info.attributes[a];
  double variance = std::pow(attribute.deviation, 2);
  for (const AnnotationInfo::Component& component : info.components)
    variance -= component.count / total_count * std::pow(component.means[a] - attribute.mean, 2);
  return variance;
}

}  // namespace

std::vector<int32_t> detail::number_groups(const std::vector<uint64_t>& keys) {
  std::map<uint64_t, int32_t> numbers;
  std::vector<int32_t> groups;
  int32_t next = 0;
  for (const uint64_t key : keys) {
    const int32_t group = key == 0 ? next : numbers.try_emplace(key, next).first->second;
    groups.push_back(group);
    if (group == next) ++next;
  }
  return groups;
}

Annotations Annotations::subset(std::span<const int32_t> indices, int64_t count) const {
  Annotations part{.mask_values = mask_values,
                   .attributes = rows_at(attributes, indices, count),
                   .attribute_names = attribute_names,
                   .groups_are_guessed = groups_are_guessed,
                   .soft_labels = rows_at(soft_labels, indices, count),
                   .sites = rows_at(sites, indices, count),
                   .site_names = site_names};
  if (masks) {
    const int64_t area = std::ssize(*masks) / count;
    part.masks = std::make_shared<SampleBuffer>(indices.size() * area);
    uint8_t* to = part.masks->data();
    for (const int64_t i : indices) to = std::copy_n(&(*masks)[i * area], area, to);
  }
  // The keys are shifted by one, because number_groups() reads 0 as "no group".
  std::vector<uint64_t> keys;
  for (const int32_t group : rows_at(groups, indices, count)) keys.push_back(uint64_t{1} + group);
  part.groups = detail::number_groups(keys);
  return part;
}

std::vector<std::vector<int32_t>> Annotations::positions_by_group(std::span<const int32_t> indices) const {
  std::map<int32_t, size_t> numbers;
  std::vector<std::vector<int32_t>> positions;
  for (int32_t position = 0; position < std::ssize(indices); ++position) {
    const auto [number, is_new] = numbers.try_emplace(groups.at(indices[position]), positions.size());
    if (is_new) positions.emplace_back();
    positions[number->second].push_back(position);
  }
  return positions;
}

float AnnotationInfo::Attribute::normalize(double value) const {
  return static_cast<float>(is_number ? (value - mean) / (deviation > 0 ? deviation : 1) : 2 * value - 1);
}

AnnotationInfo AnnotationInfo::of(const Annotations& annotations, const std::vector<int32_t>& labels) {
  AnnotationInfo info{.mask_values = annotations.mask_values};
  const size_t A = annotations.attribute_names.size();
  if (A == 0) return info;
  for (size_t a = 0; a < A; ++a) info.attributes.push_back(describe_attribute(annotations, a));

  for (const std::vector<size_t>& samples : samples_by_component(annotations, info.attributes, labels)) {
    Component& component = info.components.emplace_back(
        Component{.label = labels.empty() ? 0 : labels[samples.front()], .count = static_cast<double>(samples.size())});
    // The means of a few samples would reveal their values, so such a component gets the overall means.
    const bool is_too_small = std::ssize(samples) < kMinComponentSamples;
    for (size_t a = 0; a < A; ++a) {
      double sum = 0;
      for (const size_t i : samples) sum += annotations.attributes[i * A + a];
      component.means.push_back(is_too_small ? info.attributes[a].mean : sum / component.count);
    }
  }
  return info;
}

std::string AnnotationInfo::to_json() const {
  if (mask_values.empty() && attributes.empty()) return "";
  nlohmann::json described = nlohmann::json::array();
  nlohmann::json mixture = nlohmann::json::array();
  for (const Attribute& attribute : attributes) {
    described.push_back({{"name", attribute.name},
                         {"is_number", attribute.is_number},
                         {"mean", attribute.mean},
                         {"deviation", attribute.deviation},
                         {"low", attribute.low},
                         {"high", attribute.high}});
    if (attribute.is_integer) described.back()["is_integer"] = true;
  }
  for (const Component& component : components) {
    mixture.push_back({{"label", component.label}, {"count", component.count}, {"means", component.means}});
    if (!component.deviations.empty()) mixture.back()["deviations"] = component.deviations;
  }
  return json_text({{"mask_values", mask_values}, {"attributes", described}, {"components", mixture}});
}

AnnotationInfo AnnotationInfo::from_json(const std::string& text, const std::string& source) {
  AnnotationInfo info;
  if (text.empty()) return info;
  const UntrustedJson json = UntrustedJson::parse(text, "the annotations in " + source);
  // The mask values must begin with 0 and ascend.
  for (const UntrustedJson& value : json.at("mask_values").list(0, kMaxMaskClasses)) {
    const int64_t lowest = info.mask_values.empty() ? 0 : info.mask_values.back() + 1;
    info.mask_values.push_back(static_cast<uint8_t>(value.integer(lowest, lowest == 0 ? 0 : 255)));
  }
  std::set<std::string> names;
  for (const UntrustedJson& entry : json.at("attributes").list(0, kMaxAttributes)) {
    Attribute attribute{.name = one_line(entry.at("name").text(255)), .is_number = entry.at("is_number").flag()};
    if (!names.insert(attribute.name).second) entry.at("name").reject("a name that no other attribute has");
    const double limit = attribute.is_number ? FLT_MAX : 1;
    attribute.low = entry.at("low").number(-limit, limit);
    attribute.high = entry.at("high").number(attribute.low, limit);
    attribute.mean = entry.at("mean").number(-2 * limit, 2 * limit);
    attribute.deviation = entry.at("deviation").number(0, 2 * limit);
    attribute.is_integer = entry.contains("is_integer") && entry.at("is_integer").flag();
    info.attributes.push_back(std::move(attribute));
  }
  const int64_t A = std::ssize(info.attributes);
  const int64_t min_components = A > 0 ? 1 : 0;
  const int64_t max_components = A > 0 ? kMaxComponents : 0;
  for (const UntrustedJson& entry : json.at("components").list(min_components, max_components)) {
    Component& component = info.components.emplace_back(Component{
        static_cast<int32_t>(entry.at("label").integer(0, INT32_MAX)), entry.at("count").number(1e-12, 1e12)});
    for (const UntrustedJson& mean : entry.at("means").list(A))
      component.means.push_back(mean.number(-2.0 * FLT_MAX, 2.0 * FLT_MAX));
    if (!entry.contains("deviations")) continue;
    for (const UntrustedJson& deviation : entry.at("deviations").list(A))
      component.deviations.push_back(deviation.number(0, 2.0 * FLT_MAX));
  }
  return info;
}

int64_t AnnotationInfo::mask_channels() const {
  return mask_values.empty() ? 0 : std::max<int64_t>(1, std::ssize(mask_values) - 1);
}

std::vector<std::string> AnnotationInfo::attribute_names() const {
  std::vector<std::string> names;
  for (const Attribute& attribute : attributes) names.push_back(attribute.name);
  return names;
}

std::vector<float> AnnotationInfo::draw(int32_t label, const std::map<int64_t, double>& fixed,
                                        HostRandom random) const {
  const Component& chosen = draw_mixture_component(*this, label, fixed, random);
  double total_count = 0;
  for (const Component& component : components) total_count += component.count;

  // Draw numbers from a clipped Gaussian, and binary attributes from a Bernoulli distribution.
  std::vector<float> values;
  for (int64_t a = 0; a < std::ssize(attributes); ++a) {
    const Attribute& attribute = attributes[a];
    double value = 0;
    if (attribute.is_number) {
      const double variance = variance_within_component(*this, chosen, a, total_count);
      value = std::clamp(chosen.means[a] + std::sqrt(std::max(0.0, variance)) * random.normal(), attribute.low,
                         attribute.high);
      if (attribute.is_integer) value = std::round(value) + 0.;  // Adding 0 turns -0 into 0.
    } else {
      value = random.uniform() < chosen.means[a];
    }
    values.push_back(static_cast<float>(fixed.contains(a) ? fixed.at(a) : value));
  }
  return values;
}

}  // namespace agon
