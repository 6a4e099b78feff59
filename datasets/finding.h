// What reading a dataset has found: notes on how it was read, and warnings.
#pragma once

#include <string>
#include <vector>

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

/// Lists the findings of a dataset, in the order in which they were made.
using Findings = std::vector<Finding>;

/// Appends those of `more` whose kind and text `findings` does not have yet.
void add_findings(Findings& findings, const Findings& more);

}  // namespace agon
