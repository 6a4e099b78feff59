// Recognizes columns and arrays that are named like identifiers of people.
#pragma once

#include <string>

namespace agon {

/// Returns true if a column or an array is named like an identifier of people, such as patient_name or MRN.
bool names_patients(const std::string& name);

/// Throws Error(kData) if a column or an array in `source` names_patients(), or is called just "name" or "id".
void check_not_identifier(const std::string& name, const std::string& source);

/// Throws Error(kData) because `what` in `source` tells patients apart, as the `evidence` shows.
[[noreturn]] void fail_for_identifier(const std::string& what, const std::string& source, const std::string& evidence,
                                      const char* advice);

}  // namespace agon
