#include "datasets/identifiers.h"

#include <cmath>
#include <map>
#include <numeric>
#include <set>

#include "datasets/standard/path_words.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Holds for each value of a column the patients that have it.
using PatientsByValue = std::map<float, std::set<int32_t>>;

[[noreturn]] void fail_for_identifier(const std::string& what, const std::string& source, const std::string& evidence,
                                      const char* advice) {
  fail(ErrorCode::kData,
       "{} of {} tells patients apart, and a generator would publish its values: {}. Leave it out; {}", what, source,
       evidence, advice);
}

bool has_stated_groups(const RawSplit& split) {
  return !split.annotations.groups.empty() && !split.annotations.groups_are_guessed;
}

/// Checks a column of names, which messages call `what`. Without stated groups, a value of up to `max_images` images
/// may be one patient's.
void check_categories(const PatientsByValue& values, int64_t patients, int64_t max_images, const std::string& what,
                      const char* advice, RawSplit& split) {
  constexpr int64_t kFewPatients = 5, kManyValues = 20;
  const auto held_by_at_most = [&](int64_t count) {
    return std::ranges::count_if(values, [&](const auto& value) { return std::ssize(value.second) <= count; });
  };
  const int64_t own = held_by_at_most(1), rare = held_by_at_most(has_stated_groups(split) ? 2 : max_images);
  const bool are_many_own = own >= (has_stated_groups(split) ? kFewPatients : kManyValues);
  if (are_many_own && 4 * own > patients)
    fail_for_identifier(what, split.name,
                        fmt::format("{} of its {} values belong to one {} each", own, values.size(),
                                    split.annotations.groups.empty() ? "image" : "patient"),
                        advice);
  if (are_many_own || (rare >= kManyValues && 2 * rare > std::ssize(values)))
    add_findings(split.findings,
                 {{Finding::kIdentifyingNames,
                   fmt::format("{} has {} rare values, which outputs record; check that they name no patients, and {}",
                               what, rare, advice)}});
}

/// Returns true for long integers of about one length, and for shorter ones of which each patient has another.
bool are_record_numbers(const PatientsByValue& values, int64_t patients, bool are_patients_stated) {
  const float low = values.begin()->first, high = values.rbegin()->first;
  if (!std::ranges::all_of(values, [](const auto& value) { return value.first == std::floor(value.first); }))
    return false;
  if (low >= 1e5 && high < 10 * low && (values.size() >= 10 || low > 0x1p24)) return true;  // Floats merge longer ones.
  return are_patients_stated && high >= 1000 && patients >= 10 && std::ssize(values) == patients &&
         std::ranges::all_of(values, [](const auto& value) { return value.second.size() == 1; });
}

}  // namespace

bool names_patients(const std::string& name) {
  const Words always = {"mrn",       "ssn",       "nhs",         "pid",       "dob",      "accession",
                        "birthdate", "birthday",  "surname",     "firstname", "lastname", "fullname",
                        "email",     "patientid", "patientname", "subjectid"};
  // Otherwise it consists of the following alone, as "Patient ID" does, but not "Patient Age" or "class_name".
  const Words people = {"patient", "patients", "subject", "participant", "person", "birth", "address"};
  const Words keys = {"name", "names", "id", "ids", "uid", "number", "no", "nr"};
  const Words owners = {"pat",  "pt",    "first",  "last",   "full",      "given",
                        "case", "study", "lesion", "record", "insurance", "phone"};
  const Words fillers = {"medical", "code", "key", "date", "of"};
  const Words words = words_of(name);
  const auto count = [&](const Words& list) {
    return std::ranges::count_if(words, [&](std::string_view word) { return is_among(ascii_lower(word), list); });
  };
  return count(always) > 0 || (count(people) + count(keys) + count(owners) + count(fillers) == std::ssize(words) &&
                               (count(people) > 0 || (count(keys) > 0 && count(owners) > 0)));
}

void check_not_identifier(const std::string& name, const std::string& source) {
  if (names_patients(name) || is_among(ascii_lower(name), {"name", "id"}))
    fail_for_identifier('"' + name + '"', source, "it is named like an identifier", "if it is none, rename it");
}

void check_for_identifiers(RawSplit& split, const ReadOptions& options) {
  const Annotations& annotations = split.annotations;
  std::vector<int32_t> groups = annotations.groups;
  if (groups.empty()) {
    groups.resize(split.count);
    std::iota(groups.begin(), groups.end(), 0);
  }
  if (groups.empty() || options.keeps_generated) return;
  const int64_t patients = std::ranges::max(groups) + 1;
  const auto patients_by = [&](const std::vector<int32_t>& column) {
    PatientsByValue values;
    for (size_t i = 0; i < column.size(); ++i) values[column[i]].insert(groups[i]);
    return values;
  };
  if (options.classes.empty() && !split.class_names.empty())
    check_categories(patients_by(split.labels), patients, /*max_images=*/12, "the label",
                     "--labels none does so, and if they are classes, list them with --classes", split);
  check_categories(patients_by(annotations.sites), patients, /*max_images=*/12, "the site column",
                   "if they are sites, merge the small ones", split);
  std::map<std::string, PatientsByValue> columns;  // A binary attribute is one value of its column.
  for (size_t a = 0, A = annotations.attribute_names.size(); a < A; ++a) {
    const std::string& name = annotations.attribute_names[a];
    PatientsByValue values;
    for (int64_t i = 0; i < split.count; ++i) values[annotations.attributes[i * A + a]].insert(groups[i]);
    if (are_record_numbers(values, patients, has_stated_groups(split)))
      fail_for_identifier("the attribute " + name, split.name, "they look like record numbers or dates",
                          "if it is a quantity, give it in a larger unit");
    if (const size_t equals = name.find('='); values.contains(1) && values.size() == 1 + values.count(0))
      columns[equals == name.npos ? "the list of attributes" : "the column " + name.substr(0, equals)][a] = values[1];
  }
  for (const auto& [what, values] : columns)
    check_categories(values, patients, /*max_images=*/patients / 20, what,
                     "if they are categories, merge the rare ones", split);
}

}  // namespace agon
