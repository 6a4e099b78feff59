// Presents the result of `agon audit` to a data owner.
#pragma once

#include <optional>
#include <string>

#include "tools/audit/release/audit.h"

namespace agon::cli {

/// Writes the self-contained HTML page of an audit. It embeds training images, unless `no_images` is set: then it has
/// no images, no paths, no names of classes or sites, and no numbers by class.
void write_audit_page(const app::AuditArguments& arguments, const app::AuditResult& result);

/// Returns the verdict, the findings and caveats as a few lines of text, each ending in a newline.
std::string audit_summary(const Audit& audit);

}  // namespace agon::cli
