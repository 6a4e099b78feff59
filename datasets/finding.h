// What reading a dataset has found: notes on how it was read, and warnings.
#pragma once

#include <string>
#include <vector>

namespace agon {

/// Lists how much a finding matters.
enum class Severity {
  kNote,     ///< is informational; a summary may show only the number of notes
  kWarning,  ///< is always shown, is stored with the packed dataset and the generator, and affects the audit's verdict
};

/// Describes one thing that the user should know about a dataset.
struct Finding {
  /// Lists what a finding is about. For privacy, a site sends only the kinds of its warnings, and never their text.
  enum Kind {
    kLayoutName,
    kLayout,
    kLabels,
    kPixels,
    kMasks,
    kLeftOut,
    kPartlyRead,
    kBurnedInText,
    kIdentifyingNames,
    kSplitsOverlap,
    kPoorSplit,
    kBlankImages,
    kDoubtfulLabels,
    kDoubtfulPixels,
    kDoubtfulMasks,
    kUnreadTable,
    kOtherData,
  };

  Kind kind;
  std::string text;         ///< stored in packed files and runs, so it must not name a patient or a patient's file
  std::string detail = {};  ///< shown to the user but never stored, so it may name files

  bool operator==(const Finding&) const = default;

  /// Returns the severity of its kind.
  Severity severity() const;
  /// Returns the text and the detail as one printable line.
  std::string message() const;
};

/// Lists the findings of a dataset, in the order in which they were made.
using Findings = std::vector<Finding>;

/// Appends each finding of `added` to `findings`, unless one with the same kind and text is already there.
void add_findings(Findings& findings, const Findings& added);

}  // namespace agon
