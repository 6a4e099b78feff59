#include "datasets/convert/list/identifier_names.h"

#include <algorithm>
#include <string_view>

#include "datasets/convert/list/path_words.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {

[[noreturn]] void fail_for_identifier(const std::string& what, const std::string& source, const std::string& evidence,
                                      const char* advice) {
  fail(ErrorCode::kData,
       "{} of {} tells patients apart, and a generator would publish its values: {}. Leave it out; {}", what, source,
       evidence, advice);
}

bool names_patients(const std::string& name) {
  const Words identifiers = {"mrn",       "ssn",       "nhs",         "pid",       "dob",      "accession",
                             "birthdate", "birthday",  "surname",     "firstname", "lastname", "fullname",
                             "email",     "patientid", "patientname", "subjectid"};
  // Any other name must consist only of the words below, as "Patient ID" does, but not "Patient Age" or "class_name".
  const Words people = {"patient", "patients", "subject", "participant", "person", "birth", "address"};
  const Words keys = {"name", "names", "id", "ids", "uid", "number", "no", "nr"};
  const Words qualifiers = {"pat",  "pt",    "first",  "last",   "full",      "given",
                            "case", "study", "lesion", "record", "insurance", "phone"};
  const Words fillers = {"medical", "code", "key", "date", "of"};
  const Words words = words_of(name);
  const auto count = [&](const Words& list) {
    return std::ranges::count_if(words, [&](std::string_view word) { return is_among(ascii_lower(word), list); });
  };
  if (count(identifiers) > 0) return true;
  const bool has_only_these_words =
      count(people) + count(keys) + count(qualifiers) + count(fillers) == std::ssize(words);
  const bool is_qualified_key = count(keys) > 0 && count(qualifiers) > 0;  // such as "case_id"
  return has_only_these_words && (count(people) > 0 || is_qualified_key);
}

void check_not_identifier(const std::string& name, const std::string& source) {
  if (names_patients(name) || is_among(ascii_lower(name), {"name", "id"}))
    fail_for_identifier('"' + name + '"', source, "it is named like an identifier", "if it is none, rename it");
}

}  // namespace agon
