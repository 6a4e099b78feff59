#include "datasets/finding.h"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "datasets/warnings.h"
#include "engine/text.h"

namespace agon {
namespace {

struct FindingTraits {
  Finding::Kind kind;
  const char* name;
  Severity severity;
  const char* text = "";
};

constexpr FindingTraits kFindingTraits[] = {
    {Finding::kLayoutName, "layout_name", Severity::kNote},
    {Finding::kLayout, "layout", Severity::kNote},
    {Finding::kLabels, "labels", Severity::kNote},
    {Finding::kPixels, "pixels", Severity::kNote},
    {Finding::kMasks, "masks", Severity::kNote},
    {Finding::kLeftOut, "left_out", Severity::kNote},
    {Finding::kPartlyRead, "partly_read", Severity::kNote},
    {Finding::kBurnedInText, "burned_in_text", Severity::kWarning,
     "Some real images declare that identifying text is burned into their pixels. Samples may show it."},
    {Finding::kIdentifyingNames, "identifying_names", Severity::kWarning,
     "The names of classes or attributes may identify patients."},
    {Finding::kSplitsOverlap, "splits_overlap", Severity::kWarning,
     "The held-out split shares patients or near duplicates with the training split."},
    {Finding::kPoorSplit, "poor_split", Severity::kWarning,
     "The held-out split is too small, or does not represent the training split."},
    {Finding::kBlankImages, "blank_images", Severity::kWarning, "Many real images are blank or nearly uniform."},
    {Finding::kDoubtfulLabels, "doubtful_labels", Severity::kWarning,
     "The classes or sites of the real images may have been misread."},
    {Finding::kDoubtfulPixels, "doubtful_pixels", Severity::kWarning,
     "The values of the real images may have been misread."},
    {Finding::kDoubtfulMasks, "doubtful_masks", Severity::kWarning,
     "The masks of the real images may have been misread."},
    {Finding::kUnreadTable, "unread_table", Severity::kWarning,
     "A table beside the real images was not read, or does not match them."},
    {Finding::kOtherData, "other_data", Severity::kWarning,
     "The folder of the real images holds data in another format, which were not read."},
};

const FindingTraits& traits_of(Finding::Kind kind) {
  return *std::ranges::find(kFindingTraits, kind, &FindingTraits::kind);
}

const FindingTraits& traits_named(const UntrustedJson& name) {
  const auto found = std::ranges::find(kFindingTraits, name.text(64), &FindingTraits::name);
  if (found == std::end(kFindingTraits)) name.reject("a kind of finding that this release of agon knows");
  return *found;
}

}  // namespace

Severity Finding::severity() const { return traits_of(kind).severity; }

std::string Finding::message() const { return detail.empty() ? text : text + " (" + detail + ")"; }

const char* name(Severity severity) { return severity == Severity::kWarning ? "warning" : "note"; }

const char* warning_text(Finding::Kind kind) { return traits_of(kind).text; }

void add_findings(Findings& findings, const Findings& added) {
  for (const Finding& finding : added)
    if (std::ranges::none_of(
            findings, [&](const Finding& known) { return known.kind == finding.kind && known.text == finding.text; }))
      findings.push_back(finding);
}

WarningKinds warning_kinds(const Findings& findings) {
  WarningKinds kinds;
  for (const Finding& finding : findings)
    if (finding.severity() == Severity::kWarning) kinds.insert(finding.kind);
  return kinds;
}

std::vector<std::string> warning_names(const WarningKinds& kinds) {
  std::vector<std::string> names;
  for (const Finding::Kind kind : kinds) names.push_back(traits_of(kind).name);
  return names;
}

WarningKinds parse_warning_kinds(const UntrustedJson& names) {
  WarningKinds kinds;
  for (const UntrustedJson& name : names.list(0, std::ssize(kFindingTraits))) {
    const FindingTraits& traits = traits_named(name);
    if (traits.severity != Severity::kWarning) name.reject("a kind of warning");
    kinds.insert(traits.kind);
  }
  return kinds;
}

std::string findings_json(const Findings& findings) {
  nlohmann::json list = nlohmann::json::array();
  for (const Finding& finding : findings)
    list.push_back(
        {{"kind", traits_of(finding.kind).name}, {"severity", name(finding.severity())}, {"text", finding.text}});
  return json_text(list);
}

Findings parse_findings(const UntrustedJson& list) {
  Findings findings;
  for (const UntrustedJson& entry : list.list(0, 1 << 12))
    findings.push_back({traits_named(entry.at("kind")).kind, entry.at("text").text(1 << 20)});
  return findings;
}

Findings warnings_among(Findings findings) {
  std::erase_if(findings, [](const Finding& finding) { return finding.severity() != Severity::kWarning; });
  return findings;
}

}  // namespace agon
