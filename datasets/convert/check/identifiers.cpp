#include "datasets/convert/check/identifiers.h"

#include <cmath>
#include <map>
#include <numeric>
#include <set>

#include "datasets/convert/list/identifier_names.h"
#include "datasets/convert/list/path_words.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Holds for each value of a column the patients that have it.
using PatientsByValue = std::map<float, std::set<int32_t>>;

bool has_stated_groups(const RawSplit& split) {
  return !split.annotations.groups.empty() && !split.annotations.groups_are_guessed;
}

/// Throws Error(kData) if many `values` of a categorical column belong to a single patient each, and adds a warning to
/// `split` if many are rare. A value is rare if at most 2 patients have it or, if the patients are unknown, at most
/// `max_images` images. Messages call the column `what`, and end in `advice`.
void check_categories(const PatientsByValue& values, int64_t patients, int64_t max_images, const std::string& what,
                      const char* advice, RawSplit& split) {
  constexpr int64_t kFewPatients = 5, kManyValues = 20;
  const auto held_by_at_most = [&](int64_t count) {
    return std::ranges::count_if(values, [&](const auto& value) { return std::ssize(value.second) <= count; });
  };
  const int64_t unique = held_by_at_most(1);
  const int64_t rare = held_by_at_most(has_stated_groups(split) ? 2 : max_images);
  const bool are_many_unique = unique >= (has_stated_groups(split) ? kFewPatients : kManyValues);
  if (are_many_unique && 4 * unique > patients)
    fail_for_identifier(what, split.name,
                        fmt::format("{} of its {} values belong to one {} each", unique, values.size(),
                                    split.annotations.groups.empty() ? "image" : "patient"),
                        advice);
  if (are_many_unique || (rare >= kManyValues && 2 * rare > std::ssize(values)))
    add_findings(split.findings,
                 {{Finding::kIdentifyingNames,
                   fmt::format("{} has {} rare values, which outputs record; check that they name no patients, and {}",
                               what, rare, advice)}});
}

/// Returns true if `values` look like record numbers: integers of at least six digits and similar magnitude, or shorter
/// integers that correspond one-to-one to the patients.
bool are_record_numbers(const PatientsByValue& values, int64_t patients, bool are_patients_stated) {
  const float low = values.begin()->first;
  const float high = values.rbegin()->first;
  if (!std::ranges::all_of(values, [](const auto& value) { return value.first == std::floor(value.first); }))
    return false;
  // Above 2^24, a float rounds different numbers to one value, so even a few distinct values count there.
  if (low >= 1e5 && high < 10 * low && (values.size() >= 10 || low > 0x1p24)) return true;
  return are_patients_stated && high >= 1000 && patients >= 10 && std::ssize(values) == patients &&
         std::ranges::all_of(values, [](const auto& value) { return value.second.size() == 1; });
}

/// Returns the patient of each sample of `split`. If it has no groups, each sample counts as a patient of its own.
std::vector<int32_t> patient_of_each_sample(const RawSplit& split) {
  if (!split.annotations.groups.empty()) return split.annotations.groups;
  std::vector<int32_t> own_groups(split.count);
  std::iota(own_groups.begin(), own_groups.end(), 0);
  return own_groups;
}

/// Throws Error(kData), or adds a warning to `split`, if its attributes tell apart the `patients` that `groups` assigns
/// its samples to.
void check_attributes_for_identifiers(const std::vector<int32_t>& groups, int64_t patients, RawSplit& split) {
  const Annotations& annotations = split.annotations;
  // Binary attributes such as "city=Rome" are regrouped into the categorical column from which they were encoded.
  std::map<std::string, PatientsByValue> columns;
  const size_t A = annotations.attribute_names.size();
  for (size_t a = 0; a < A; ++a) {
    const std::string& name = annotations.attribute_names[a];
    PatientsByValue values;
    for (int64_t i = 0; i < split.count; ++i) values[annotations.attributes[i * A + a]].insert(groups[i]);
    if (are_record_numbers(values, patients, has_stated_groups(split)))
      fail_for_identifier("the attribute " + name, split.name, "they look like record numbers or dates",
                          "if it is a quantity, give it in a larger unit");
    const bool is_binary = values.contains(1) && values.size() == 1 + values.count(0);
    if (!is_binary) continue;
    const size_t equals = name.find('=');
    const std::string column = equals == name.npos ? "the list of attributes" : "the column " + name.substr(0, equals);
    columns[column][a] = values[1];  // Attribute a is one value of that column, held by the patients with a 1.
  }
  for (const auto& [what, values] : columns)
    check_categories(values, patients, /*max_images=*/patients / 20, what,
                     "if they are categories, merge the rare ones", split);
}

}  // namespace

void check_for_identifiers(RawSplit& split, const ListOptions& options) {
  constexpr int64_t kMaxImagesOfRareValue = 12;
  const std::vector<int32_t> groups = patient_of_each_sample(split);
  if (groups.empty() || options.reads_generated_samples) return;
  const int64_t patients = std::ranges::max(groups) + 1;
  const auto patients_by = [&](const std::vector<int32_t>& column) {
    PatientsByValue values;
    for (size_t i = 0; i < column.size(); ++i) values[column[i]].insert(groups[i]);
    return values;
  };
  // By listing the classes, the user confirms that they name nobody.
  if (options.classes.empty() && !split.class_names.empty())
    check_categories(patients_by(split.labels), patients, kMaxImagesOfRareValue, "the label",
                     "if they are classes, list them with --classes, and else pass --labels none", split);
  check_categories(patients_by(split.annotations.sites), patients, kMaxImagesOfRareValue, "the site column",
                   "if they are sites, merge the small ones", split);
  check_attributes_for_identifiers(groups, patients, split);
}

}  // namespace agon
