#include "datasets/convert/list/numbered_names.h"

#include <algorithm>
#include <map>
#include <unordered_map>

#include "datasets/held_out.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Numbers the guessed groups of `rows` as those of another draw if their hashes would hold out no image. That happens
/// to a third of the datasets with ten patients.
void draw_until_held_out(std::vector<IndexRow>& rows) {
  constexpr int kMaxDraws = 100;
  std::map<std::string, int64_t> sizes;
  for (const IndexRow& row : rows)
    if (!row.guessed_group.empty()) ++sizes[row.guessed_group];
  for (int draw = 0; draw < kMaxDraws; ++draw) {
    const std::string suffix = draw == 0 ? "" : fmt::format(" draw {}", draw);
    int64_t held = 0;
    for (const auto& [group, size] : sizes)
      if (tenth_of(group_key({.guessed_group = group + suffix})) == 0) held += size;
    if (held < 2 || (draw > 0 && 4 * held > std::ssize(rows))) continue;
    for (IndexRow& row : rows)
      if (!row.guessed_group.empty()) row.guessed_group += suffix;
    return;
  }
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

void group_numbered_patients(Index& index) {
  const bool knows_patients = index.has(&IndexRow::group) || index.layouts.contains(Layout::kDicom);
  if (knows_patients || index.has_test_split() || !names_number_sets(index.rows, kPatientWords)) return;
  for (IndexRow& row : index.rows)
    if (std::string patient = numbered_word(stem_of(row.file), kPatientWords); !patient.empty())
      row.guessed_group = std::move(patient);
  draw_until_held_out(index.rows);
  index.findings.push_back({Finding::kLayout,
                            "The file names number patients, whose images stay on one side of the held-out split",
                            "such as " + index.rows.front().file});
}

}  // namespace agon
