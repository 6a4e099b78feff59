// Finds the numbers of patients and of other sets in file names.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "datasets/convert/list/index.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/options.h"

namespace agon {

/// Lists the words that precede the number of a patient.
inline const Words kPatientWords = {"patient", "pat", "pid", "subject", "subj", "sub", "participant", "case"};

/// Finds the first word of `name` that is among `counted` and is followed by a number. Returns the word with its
/// number, such as "sub01" for "sub-01_T1", or "" if there is none.
std::string numbered_word(std::string_view name, const Words& counted);

/// Returns true if the file names number sets of files with a word from `counted`, as in "patient3_a" and "patient3_b":
/// there are several such numbers, and most occur in more than one file.
bool names_number_sets(const std::vector<IndexRow>& rows, const Words& counted);

/// Sets IndexRow::guessed_group from file names that number patients, such as patient3_a.png, unless the rows have
/// a test split, their patients are known, or `options` hold out no images by patient.
void group_numbered_patients(Index& index, const SplitOptions& options);

}  // namespace agon
