// Hands the one input of a summary to the mechanism: a CSV table, a file of arrays, or a built-in dataset.
#pragma once

#include "algorithms/privacy/records.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Throws Error(kUsage) unless `path` is named like such an input, and `options` have no flags for layouts. For a
/// folder or an archive, the message ends in the commands that make its table and summarize that.
void check_summary_input(const std::string& path, const ReadOptions& options, const Frontend& frontend);

/// Opens the records at `path`. Throws like table_records() and array_records(), and Error(kData) if the file is
/// malformed, or if its conversion has guessed groups or a window.
Records open_records(const std::string& path, const Request& request, const ReadOptions& options);

}  // namespace agon::app
