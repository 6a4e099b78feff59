// How files, sites and model cards record the findings of a dataset.
#pragma once

#include <set>
#include <string>
#include <vector>

#include "datasets/finding.h"
#include "engine/io/untrusted_json.h"

namespace agon {

using WarningKinds = std::set<Finding::Kind>;

/// Returns "note" or "warning".
const char* name(Severity severity);
/// Returns a generic sentence that describes a kind of warning, for use in a model card.
const char* warning_text(Finding::Kind kind);

/// Returns the kinds of the warnings among `findings`.
WarningKinds warning_kinds(const Findings& findings);

/// Returns the names of `kinds`, as files and messages store them.
std::vector<std::string> warning_names(const WarningKinds& kinds);
/// Parses a list of warning_names(). Throws Error(kData) if it is invalid.
WarningKinds parse_warning_kinds(const UntrustedJson& names);

/// Returns a JSON list of {kind, severity, text}.
std::string findings_json(const Findings& findings);
/// Parses the result of findings_json(). Throws Error(kData) if it is invalid.
Findings parse_findings(const UntrustedJson& list);

/// Returns the warnings among `findings`.
Findings warnings_among(Findings findings);

}  // namespace agon
