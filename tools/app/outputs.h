// Validates output paths before a command does its work, so that it neither fails late nor overwrites user data.
#pragma once

#include <string>
#include <vector>

#include "engine/io/output_check.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Lists the purposes of an output file. check_may_replace() lets an output replace only a file of the same purpose.
enum class Packed { kSamples, kDataset, kTestSplit, kExtractor };

/// Throws Error(kUsage) if the file or folder `path` cannot be created.
void check_writable(const std::string& path);

/// Throws Error(kUsage) if the output `out` and the input `source` are the same file.
void check_not_overwriting(const std::string& out, const std::string& source);

/// Throws Error(kUsage) if `path` is a file that agon did not write, or is part of one of `datasets`, which are files
/// or folders. Frontend::force turns this check off. Keep the result until the file is written.
OutputCheck check_may_replace(const std::string& path, const Frontend& frontend,
                              const std::vector<std::string>& datasets = {}, Packed purpose = Packed::kSamples);

/// Appends to `others` the data.path and data.sites of the run that `source` belongs to, and returns the list. `source`
/// is a run folder or a file in one; otherwise nothing is appended.
std::vector<std::string> datasets_of(const std::string& source, std::vector<std::string> others = {});

}  // namespace agon::app
