// Keeps what tells patients apart from becoming a class or an attribute, whose names and ranges a generator publishes.
// No rule finds every identifier, so commands also show those names before they send or release them.
#pragma once

#include "datasets/formats/reader.h"

namespace agon {

/// Returns true if a column or an array is named like an identifier of people, such as patient_name or MRN.
bool names_patients(const std::string& name);
/// Throws Error(kData) if a column or an array in `source` names_patients(), or is called just "name" or "id".
void check_not_identifier(const std::string& name, const std::string& source);

/// Throws Error(kData) if many patients of `split` have a class or a category of their own, or if a number looks like
/// a record number. Without groups, each image counts as a patient. Adds a warning if there are many rare classes or
/// categories. Classes that `options` list are exempt.
void check_for_identifiers(RawSplit& split, const ReadOptions& options);

}  // namespace agon
