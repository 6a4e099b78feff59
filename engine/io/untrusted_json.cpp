#include "engine/io/untrusted_json.h"

#include <cmath>
#include <cstdlib>
#include <nlohmann/json.hpp>
#include <optional>
#include <set>

#include "engine/text.h"

namespace agon {
namespace {

constexpr std::string_view kNonFinitePrefix = "not in JSON: ";

/// Returns `value` if it is a number, or the NaN or infinity that encode_non_finite() has turned into this string.
std::optional<double> decode_number(const nlohmann::json& value) {
  if (value.is_number()) return value.get<double>();
  const auto* const text = value.get_ptr<const std::string*>();
  if (!text || !text->starts_with(kNonFinitePrefix)) return std::nullopt;
  return std::strtod(text->c_str() + kNonFinitePrefix.size(), nullptr);
}

nlohmann::json decode_non_finite(nlohmann::json value) {
  if (const std::optional<double> number = value.is_string() ? decode_number(value) : std::nullopt) return *number;
  if (value.is_structured())
    for (nlohmann::json& part : value) part = decode_non_finite(std::move(part));
  return value;
}

}  // namespace

UntrustedJson::UntrustedJson(nlohmann::json value, std::string origin)
    : value_(std::make_shared<const nlohmann::json>(std::move(value))), origin_(std::move(origin)) {}

UntrustedJson UntrustedJson::parse(const std::string& text, std::string origin) {
  try {
    return {parse_untrusted_json(text), origin};
  } catch (const Error& error) {
    throw InvalidState(fmt::format("{} in {}", error.what(), origin));
  }
}

nlohmann::json UntrustedJson::encode_non_finite(nlohmann::json value) {
  if (value.is_number_float() && !std::isfinite(value.get<double>()))
    return std::string(kNonFinitePrefix) + std::to_string(value.get<double>());
  if (value.is_structured())
    for (nlohmann::json& part : value) part = encode_non_finite(std::move(part));
  return value;
}

UntrustedJson UntrustedJson::child(const nlohmann::json& value, const std::string& name) const {
  UntrustedJson child = *this;
  child.value_ = {value_, &value};
  child.path_ += "/" + name.substr(0, 60);
  return child;
}

void UntrustedJson::reject(const std::string& expected) const {
  constexpr size_t kMaxQuoted = 80;
  std::string got = json_text(*value_);
  if (got.size() > kMaxQuoted) got = got.substr(0, kMaxQuoted) + "...";
  throw InvalidState(one_line(
      fmt::format("expected {}, got {}{} in {}", expected, got, path_.empty() ? "" : " at " + path_, origin_)));
}

bool UntrustedJson::contains(const std::string& key) const { return value_->contains(key); }

UntrustedJson UntrustedJson::at(const std::string& key) const {
  if (!contains(key)) reject(fmt::format("an object with \"{}\"", key));
  return child(value_->at(key), key);
}

std::map<std::string, UntrustedJson> UntrustedJson::members() const {
  if (!value_->is_object()) reject("an object");
  std::map<std::string, UntrustedJson> members;
  for (auto member = value_->begin(); member != value_->end(); ++member)
    members.emplace(one_line(member.key()), child(*member, member.key()));
  return members;
}

int64_t UntrustedJson::size() const {
  if (!value_->is_array()) reject("a list");
  return static_cast<int64_t>(value_->size());
}

std::vector<UntrustedJson> UntrustedJson::list(int64_t min, int64_t max) const {
  if (size() < min || size() > max)
    reject(min == max ? fmt::format("a list of {} values", min) : fmt::format("a list of {} to {} values", min, max));
  std::vector<UntrustedJson> elements;
  for (const nlohmann::json& element : *value_) elements.push_back(child(element, std::to_string(elements.size())));
  return elements;
}

int64_t UntrustedJson::integer(int64_t min, int64_t max) const {
  const bool fits = value_->is_number_unsigned() ? value_->get<uint64_t>() <= INT64_MAX : value_->is_number_integer();
  if (!fits || value_->get<int64_t>() < min || value_->get<int64_t>() > max)
    reject(fmt::format("an integer from {} to {}", min, max));
  return value_->get<int64_t>();
}

double UntrustedJson::number() const {
  const std::optional<double> number = value_->is_null() ? NAN : decode_number(*value_);
  if (!number) reject("a number");
  return *number;
}

double UntrustedJson::number(double min, double max) const {
  const double value = number();
  if (!std::isfinite(value) || value < min || value > max) reject(fmt::format("a number from {} to {}", min, max));
  return value;
}

bool UntrustedJson::flag() const {
  if (!value_->is_boolean()) reject("true or false");
  return value_->get<bool>();
}

std::string UntrustedJson::text(size_t max_bytes) const {
  const auto* const text = value_->get_ptr<const std::string*>();
  if (!text || text->size() > max_bytes) reject(fmt::format("a string of at most {} bytes", max_bytes));
  return terminal_text(*text);
}

std::vector<int64_t> UntrustedJson::integers(int64_t size, int64_t min, int64_t max) const {
  std::vector<int64_t> values;
  for (const UntrustedJson& element : list(size)) values.push_back(element.integer(min, max));
  return values;
}

std::vector<double> UntrustedJson::numbers(int64_t size) const {
  if (this->size() != size) reject(fmt::format("a list of {} numbers", size));
  std::vector<double> values;
  for (const nlohmann::json& element : *value_)  // There may be millions, so plain numbers avoid the cost of child().
    values.push_back(element.is_number() ? element.get<double>()
                                         : child(element, std::to_string(values.size())).number());
  return values;
}

std::vector<int64_t> UntrustedJson::worker_ids(int64_t workers) const {
  const std::vector<int64_t> ids = integers(std::min(size(), workers), 0, workers - 1);
  if (std::set(ids.begin(), ids.end()).size() != ids.size()) reject("distinct worker IDs");
  return ids;
}

nlohmann::json UntrustedJson::unchecked() const { return decode_non_finite(*value_); }

}  // namespace agon
