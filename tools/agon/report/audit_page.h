// Presents the result of `agon audit` to a data owner.
#pragma once

#include <string>

#include "algorithms/metrics/audit.h"

namespace agon::cli {

/// Returns a self-contained HTML page for the audit of `source` against the dataset `data`. It embeds training images.
std::string audit_page(const Audit& audit, const std::string& source, const std::string& data);

/// Returns the findings and caveats as a few lines of text, each ending in a newline.
std::string audit_summary(const Audit& audit);

}  // namespace agon::cli
