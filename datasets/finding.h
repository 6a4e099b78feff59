// What reading a dataset has found: notes on how it was read, and warnings.
#pragma once

#include <set>
#include <string>
#include <vector>

#include "engine/io/untrusted_json.h"

namespace agon {

/// Lists how much a finding matters.
enum class Severity {
  kNote,     ///< may be folded into a count
  kWarning,  ///< is always shown, stays with the packed dataset and the generator, and reaches the audit's verdict
};

/// Describes one thing that the user should know about a dataset.
struct Finding {
  /// Lists what a finding is about. Only the kind of a warning leaves a site, never its text.
  enum Kind {
    kLayoutName,
    kLayout,
    kPixels,
    kMasks,
    kLeftOut,
    kPartlyRead,
    kBurnedInText,
    kIdentifyingNames,
    kSplitsOverlap,
    kPoorSplit,
    kDoubtfulLabels,
    kDoubtfulPixels,
    kDoubtfulMasks,
    kUnreadTable,
    kOtherData,
  };

  Kind kind;
  std::string text;         ///< is recorded in packed files and runs, so it names no patient and no patient's file
  std::string detail = {};  ///< is only shown, and may name anything

  bool operator==(const Finding&) const = default;

  /// Returns the severity of its kind.
  Severity severity() const;
  /// Returns the text and the detail as one printable line.
  std::string message() const;
};

using Findings = std::vector<Finding>;
using WarningKinds = std::set<Finding::Kind>;

/// Returns "note" or "warning".
const char* name(Severity severity);
/// Returns a fixed sentence on a kind of warning, which is fit for a model card.
const char* warning_text(Finding::Kind kind);

/// Appends those of `more` whose kind and text `findings` does not have yet.
void add_findings(Findings& findings, const Findings& more);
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

}  // namespace agon
