// Prepares an index for a person to check, and formats it as a table.
#pragma once

#include <string>

#include "datasets/convert/list/index.h"

namespace agon {

/// Sets the groups of DICOM files to a hash of their PatientID, as reading the files would.
void read_dicom_patients(Index& index);

/// Sets IndexRow::doubt of the rows that are left out, and of those whose group is in several splits.
void mark_doubtful_rows(Index& index);

/// Returns `index` as CSV, with `folder` before each path, and with a column `root` unless that is empty.
std::string index_text(const Index& index, const std::string& folder, const std::string& root);

}  // namespace agon
