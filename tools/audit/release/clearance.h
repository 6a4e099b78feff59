// Decides which parts of a model may leave. Every command that exports or releases one asks decide_clearance().
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "tools/audit/release/verdicts.h"

namespace agon::app {

/// Holds what the user has explicitly allowed.
struct SharingFlags {
  bool with_teacher = false;  ///< Include a teacher that has seen several sites' data, or whose audit is inconclusive.
  bool allow_leaks = false;   ///< Include the parts on which an attack has succeeded.
};

/// Describes what is about to leave.
struct SharingRequest {
  /// Lists the occasions for a decision.
  enum class Occasion {
    kExport,       ///< What has not been audited may leave.
    kBeforeAudit,  ///< A release will audit the model next, so only the leaks of these very weights count.
    kRelease,      ///< The teacher may leave only if an attack on it has found no leak.
  };

  std::string source;  ///< Run folder, site's folder, model folder, checkpoint, or file of a generator or a teacher.
  ModelHashes model;   ///< The generator, the teacher, or both.
  SharingFlags flags = {};
  Occasion occasion = Occasion::kExport;
  bool is_federated = false;  ///< The model was trained on the data of several sites.
};

/// Says what may leave beside the generator and its images.
struct Clearance {
  bool soft_labels = true;          ///< Samples may have the teacher's labels, soft labels and masks.
  std::string why_no_teacher = {};  ///< A clause that says why the teacher must be left out; "" if it need not.
  std::vector<std::string> allowed_leaks = {};  ///< A clause for each leak that SharingFlags::allow_leaks lets out.
  std::optional<AuditRecord> verdict = {};      ///< The standing_audit() of what leaves.
  std::vector<AuditRecord> audits = {};         ///< All stored_audits(), which a model folder takes along.
};

/// Applies the recorded audits to `request`.
///
/// A leak of the samples is one of the generator, which can draw them again, and a leak of the soft labels is one of
/// the teacher. No later audit undoes a leak. It also holds for other weights of the same run, such as another
/// checkpoint, until the same attack has been tried on those.
///
/// Throws Error(kVerdict) if the generator leaks, or if a teacher is requested alone and leaks. Otherwise throws like
/// stored_audits().
Clearance decide_clearance(const SharingRequest& request);

/// Prints the leaks that `clearance` lets out or, if there are none, a verdict of "review".
void warn_of_verdict(const Clearance& clearance, const Frontend& frontend);

}  // namespace agon::app
