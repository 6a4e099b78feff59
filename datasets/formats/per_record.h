#pragma once

#include <string>
#include <string_view>
#include <vector>

// Keeps one record from affecting the others on the way to a private mechanism.
//
// Readers make some choices from all files together: a size, the channels, a class list, the meaning of folders. Where
// a single file could change such a choice, the reader must add a dependence_note(). Notes travel with a dataset, also
// through packed files, and check_per_record() refuses them in a private run. So two neighboring datasets that are both
// accepted are read alike, except for the record in which they differ.

namespace agon {

/// Returns a note (see Dataset::notes()) that `choice` may depend on a single record, and that a private run needs
/// `remedy`, such as "--size".
std::string dependence_note(std::string_view choice, std::string_view remedy);
/// Returns the dependence_note() for a class that exists because of one record.
std::string class_dependence_note();
/// Returns a note that private runs print as a warning. `caveat` is a sentence that begins in lowercase.
std::string privacy_caveat_note(std::string_view caveat);
/// Returns true for the notes above, which other runs do not print.
bool is_privacy_note(std::string_view note);

/// Throws Error(kData) if the `notes` of `source` show that one record may affect how others are read.
void check_per_record(const std::vector<std::string>& notes, const std::string& source);
/// Logs each privacy_caveat_note() among the `notes` of `source`.
void log_privacy_caveats(const std::vector<std::string>& notes, const std::string& source);

}  // namespace agon
