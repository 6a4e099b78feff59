// Finds the real data that `agon audit` compares samples with.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "algorithms/audit/audit.h"
#include "algorithms/train/provenance.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Holds the real data of an audit, and what the reader should know about them.
struct AuditSource {
  AuditData data;
  std::string name;                     ///< Path or name of the training images.
  std::vector<std::string> notes;       ///< Caveats, as sentences without names or paths.
  std::vector<Provenance::Part> parts;  ///< Describes `data.train`, for each worker if it belongs to sites.
};

/// Opens the real data for auditing `source`: `path`, or the run's own data if it is empty. They are split as the
/// `provenance` of `source` says, and compared with it; AuditData::unknown and AuditData::incomplete say what does not
/// fit. Without a provenance, all images outside of a test split count as training images. `unseen` is a dataset that
/// replaces the held-out images, or empty. `reading` overrides how the run read its data, as key=value.
/// Throws Error(kUsage) if the data are unknown, and Error(kData) if they are missing or invalid.
AuditSource open_audit_data(const std::string& source, const std::optional<Provenance>& provenance,
                            const std::string& path, const std::string& unseen, const std::vector<std::string>& reading,
                            const Frontend& frontend);

}  // namespace agon::app
