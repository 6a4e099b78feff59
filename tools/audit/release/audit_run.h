// Reads what `agon audit` needs from a run folder for membership inference.
#pragma once

#include <cstdint>
#include <string>

#include "tools/app/frontend.h"
#include "tools/audit/audit.h"

namespace agon::app {

/// Returns the discriminators of the run that `source` belongs to, if any. The discriminators
/// come from `source` if it is a checkpoint, and else from the newest one: the server's, then those of the workers with
/// the smallest shards in `data`, at most `max_discriminators` in all. If some or all are missing or unreadable,
/// AuditRun::note says why.
AuditRun open_audit_run(const std::string& source, const AuditData& data, int64_t max_discriminators);

}  // namespace agon::app
