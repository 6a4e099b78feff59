// Reads the provenance from the files of generators and samples.
#pragma once

#include <string>
#include <vector>

#include "algorithms/train/provenance.h"
#include "datasets/sites.h"

namespace agon::app {

/// Returns the provenance that a run folder, a checkpoint, a generator file, or samples of `agon sample` record, as
/// JSON; "" if there is none. Throws Error(kData) if a file is malformed.
std::string stored_provenance(const std::string& source);

/// Writes the sizes and checksums of a site's datasets into `folder`, the site's folder for a run. The note stays at
/// the site, where a later audit uses it to detect that the data have changed.
void write_site_note(const std::string& folder, const Site& site);

/// Returns what write_site_note() has recorded in `folder`; empty if there is no intact note.
std::vector<Provenance::Part> read_site_note(const std::string& folder);

/// Returns the run folder that is `source` or holds that generator or checkpoint, or "" if there is none.
std::string run_folder_of(const std::string& source);

}  // namespace agon::app
