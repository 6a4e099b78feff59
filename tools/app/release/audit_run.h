// Reads what `agon audit` needs from a run folder for membership inference.
#pragma once

#include <cstdint>
#include <string>

#include "algorithms/audit/audit.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Returns the discriminators of the run that `source` belongs to, if any. The discriminators
/// come from `source` if it is a checkpoint, and else from the newest one: the server's, then those of the workers with
/// the smallest shards in `data`, at most `max_discriminators` in all. If some or all are missing or unreadable,
/// AuditRun::note says why.
AuditRun open_audit_run(const std::string& source, const AuditData& data, int64_t max_discriminators);

/// Writes the first discriminator of a run's newest checkpoint, or of the checkpoint `source`, to the .onnx file `out`,
/// and returns whose it is. It maps `image` [n, C, H, W] in [-1, 1] and, if it takes one, `label` [n] to `logits` [n,
/// heads], of which the first is high for real images. Throws Error(kData) if there is none that can be loaded.
std::string export_discriminator(const std::string& source, const std::string& out, const Frontend& frontend);

}  // namespace agon::app
