// Reads run folders and validates the type of every field that a command uses. A wrong type throws Error(kData), which
// names the file and the field.
#pragma once

#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/train/run_folder.h"

namespace agon::cli {

/// Reads and validates a run folder. Removes the scores that are marked unreliable from the summary.
RunRecord read_record(const std::string& folder);

/// Reads and validates a run's summary.json. Removes the scores that are marked unreliable.
nlohmann::json read_summary(const std::string& folder);

/// Returns the scores of a run's final model. If `scores` ranks several mixtures (Lipizzaner), these are the scores of
/// the top-ranked one; scores that the ranking lacks remain means over all mixtures.
nlohmann::json scores_of_result(nlohmann::json scores);

/// Returns `summary` with each score averaged over the evaluations in the last 20% of the iterations, to reduce noise.
/// Adds `averaged_at`, the mean position of these evaluations in the run, from 0 to 1. Two runs are comparable only if
/// they have the same `averaged_at`.
nlohmann::json with_mean_scores(nlohmann::json summary, const std::vector<nlohmann::json>& metrics);

/// Returns how many of the classes an evaluation covers, as in Scores::Classes::text(), or "" if it covers all.
std::string partial_classes_text(const nlohmann::json& scores);

/// Returns the names of the feature extractors behind `scores`, such as "untrained CNN", joined by " and ". Returns ""
/// if none of the scores names its extractor.
std::string features_of(const std::vector<nlohmann::json>& scores);

/// Returns a warning if the scores come from different feature extractors or sample counts, and "" otherwise.
std::string why_incomparable(const std::vector<nlohmann::json>& scores);

/// Validates a run's summary.json; call it before folder_state(). Ignores a file that is missing or not JSON.
void check_summary(const std::string& folder);

}  // namespace agon::cli
