// Finds the real data that `agon audit` compares samples with.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "algorithms/train/provenance.h"
#include "tools/app/frontend.h"
#include "tools/audit/audit.h"

namespace agon::app {

/// Holds the real data of an audit, and what the reader should know about them.
struct AuditSource {
  AuditData data;
  std::string name;                     ///< Path or name of the training images.
  std::vector<std::string> notes;       ///< Caveats, as sentences without names or paths.
  std::vector<Provenance::Part> parts;  ///< Describes `data.train`, for each worker if it belongs to sites.
};

/// Opens the real data for auditing `source`, and splits them into training and held-out images as its `provenance`
/// records. Without a provenance, all images outside of a test split count as training images. If the data do not match
/// the provenance, AuditData::unknown and AuditData::incomplete explain how.
/// `path` is the dataset; if it is empty, the run's own data are used.
/// `unseen` is a dataset that replaces the held-out images, or empty.
/// `reading` holds key=value overrides of how the run read its data.
/// Throws Error(kUsage) if the data are unknown, and Error(kData) if they are missing or invalid.
AuditSource open_audit_data(const std::string& source, const std::optional<Provenance>& provenance,
                            const std::string& path, const std::string& unseen, const std::vector<std::string>& reading,
                            const Frontend& frontend);

}  // namespace agon::app
