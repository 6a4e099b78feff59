// Builds the page that shows a site's privacy officer all that is in a summary.
#pragma once

#include <nlohmann/json.hpp>
#include <string>

#include "algorithms/privacy/data_summary.h"

namespace agon::cli {

/// Returns a self-contained HTML page. It is computed from `summary` alone, apart from `ledger`, which is
/// SummarizeResult::ledger or null.
std::string summary_page(const DataSummary& summary, const nlohmann::json& ledger = nullptr);

}  // namespace agon::cli
