// Presents the result of `agon audit` to a data owner.
#pragma once

#include <optional>
#include <string>

#include "algorithms/audit/audit.h"
#include "algorithms/train/provenance.h"

namespace agon::cli {

/// Returns a self-contained HTML page for the audit of `source` against the dataset `data`. It embeds training images.
std::string audit_page(const Audit& audit, const std::optional<Provenance>& provenance, const std::string& source,
                       const std::string& data);

/// Returns a page for people who may not see the data. It has no images, no paths, no names of classes or sites, and no
/// numbers by class.
std::string audit_page_without_images(Audit audit, const std::optional<Provenance>& provenance);

/// Returns the verdict, the findings and caveats as a few lines of text, each ending in a newline.
std::string audit_summary(const Audit& audit, const std::optional<Provenance>& provenance);

}  // namespace agon::cli
