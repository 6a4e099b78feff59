#pragma once

#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/train/run_folder.h"

// Reads runs back and checks them: every value that a command uses has the type that agon writes. Otherwise
// Error(kData) names the file and the key.

namespace agon::cli {

RunRecord read_record(const std::string& folder);

/// The summary.json of a run that has ended.
nlohmann::json read_summary(const std::string& folder);

/// The scores of a run's result: of several mixtures, those of the first-ranked; those that the ranking lacks are
/// means.
nlohmann::json scores_of_result(nlohmann::json scores);

/// The summary with scores that are steadier than the last evaluation's: the means of all in the last fifth of the
/// iterations. `averaged_at` is where in the run these are on average, from 0 to 1: only means of the same place
/// compare.
nlohmann::json with_mean_scores(nlohmann::json summary, const std::vector<nlohmann::json>& metrics);

/// A sentence on why these scores do not compare; "" if they do.
std::string why_incomparable(const std::vector<nlohmann::json>& scores);

/// Call before folder_state(): checks the values of a summary.json. A file that is no JSON counts as missing.
void check_summary(const std::string& folder);

}  // namespace agon::cli
