// Finds the real data that `agon audit` compares samples with.
#pragma once

#include <string>
#include <vector>

#include "algorithms/metrics/audit.h"

namespace agon::cli {

/// Holds the real data of an audit, and what the reader should know about them.
struct AuditSource {
  AuditData data;
  std::string name;                ///< Path or name of the training images.
  std::vector<std::string> notes;  ///< Caveats, as sentences.
};

/// Returns the run folder that is `source` or holds that generator or checkpoint, or "" if there is none.
std::string run_folder_of(const std::string& source);

/// Opens the real data for auditing `source`, split as in training: `path`, or the run's own data if it is empty.
/// With `at_site`, and for a run of `agon serve` or a generator without its run, no training images are held out,
/// because a site trains on all of them. Throws Error(kUsage) if the data are unknown, and Error(kData) if they are
/// missing or invalid. `reading` overrides how the run read its data; see add_read_options().
AuditSource open_audit_data(const std::string& source, const std::string& path, bool at_site,
                            const std::vector<std::string>& reading);

}  // namespace agon::cli
