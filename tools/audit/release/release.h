// Writes a release: a model folder with audited samples.
#pragma once

#include <functional>
#include <string>

#include "tools/audit/release/audit.h"
#include "tools/audit/release/model_folder.h"

namespace agon::app {

/// Writes the page of an audit.
using AuditPageWriter = std::function<void(const AuditArguments&, const AuditResult&)>;

/// Holds the result of release().
struct ReleaseResult {
  std::string folder;
  AuditResult audit;  ///< Its `filtered` samples are those in the folder.

  /// Returns the result as `agon release --json` prints it: that of the audit, and `release`.
  nlohmann::json to_json() const;
};

/// Audits the generator `arguments.source`, and creates `folder` atomically. The folder holds the files of
/// save_model(), the audited samples that are not copies, audit.html without images, and SHA256SUMS. If the teacher's
/// soft labels leak, the samples are drawn and audited again without the teacher.
/// The verdict is no better than the one that stands, and at best "review" if no audit has checked kMinAuditSamples
/// samples. Throws Error(kVerdict) if it reaches `arguments.fail_on`. Otherwise throws like save_model() and audit().
ReleaseResult release(AuditArguments arguments, const std::string& folder, const ModelFolderOptions& options,
                      const AuditPageWriter& write_page, const Frontend& frontend);

}  // namespace agon::app
