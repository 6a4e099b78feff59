#include "datasets/convert/list/numbered_names.h"

#include <algorithm>
#include <set>
#include <unordered_map>

#include "engine/text.h"

namespace agon {

namespace {

/// Adds a warning if the file names of both given splits have a patient with the same number.
void warn_about_shared_patients(Index& index) {
  std::set<std::string> trained;
  std::set<std::string> tested;
  for (const IndexRow& row : index.rows)
    if (std::string patient = numbered_word(stem_of(row.file), kPatientWords); !patient.empty())
      (is_held_out(row.split) ? tested : trained).insert(std::move(patient));
  const auto shared = std::ranges::count_if(tested, [&](const std::string& one) { return trained.contains(one); });
  if (shared > 0)
    index.findings.push_back(
        {Finding::kPoorSplit,
         fmt::format("{} of the {} patients that the test files number are also numbered in the training split; unless "
                     "each split counts its own, scores and audits are too optimistic",
                     shared, tested.size())});
}

}  // namespace

std::string numbered_word(std::string_view name, const Words& counted) {
  const Words words = words_of(name);
  for (size_t i = 0; i + 1 < words.size(); ++i)
    if (is_among(ascii_lower(words[i]), counted) && has_digit(words[i + 1]))
      return fmt::format("{}{}", words[i], words[i + 1]);
  return {};
}

bool names_number_sets(const std::vector<IndexRow>& rows, const Words& counted) {
  std::unordered_map<std::string, size_t> sets;  // their numbers of files
  for (const IndexRow& row : rows) ++sets[numbered_word(stem_of(row.file), counted)];
  const auto has_several = [](const auto& set) { return !set.first.empty() && set.second > 1; };
  return sets.size() > 1 && 2 * std::ranges::count_if(sets, has_several) > std::ssize(sets);
}

void group_numbered_patients(Index& index, const SplitOptions& options) {
  if (!options.holds_out() || options.split_version == 1) return;
  const bool knows_patients = index.has(&IndexRow::group) || index.layouts.contains(Layout::kDicom);
  if (knows_patients || !names_number_sets(index.rows, kPatientWords)) return;
  if (index.has_test_split()) return warn_about_shared_patients(index);
  for (IndexRow& row : index.rows)
    if (std::string patient = numbered_word(stem_of(row.file), kPatientWords); !patient.empty())
      row.guessed_group = std::move(patient);
  index.findings.push_back({Finding::kLayout,
                            "The file names number patients, whose images stay on one side of the held-out split",
                            "such as " + index.rows.front().file});
}

}  // namespace agon
