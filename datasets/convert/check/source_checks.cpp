#include "datasets/convert/check/source_checks.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <set>
#include <span>
#include <tuple>

#include "datasets/class_names.h"
#include "datasets/convert/report.h"
#include "datasets/masks.h"
#include "kernels/error.h"

namespace agon {

void check_classes(RawSource& source) {
  RawSplit& train = source.train;
  add_class_notes(train.class_names, train.findings);
  // A class that derives from masks may be missing by chance, and the user has not named it.
  const bool has_classes_from_masks =
      train.annotations.masks && !train.class_names.empty() && is_foreground_class(train.class_names.back());
  if (!source.test || train.labels.empty() || has_classes_from_masks) return;
  const std::set<int32_t> trained(train.labels.begin(), train.labels.end());
  const std::set<int32_t> tested(source.test->labels.begin(), source.test->labels.end());
  const auto unseen = std::ranges::find_if(tested, [&](int32_t label) { return !trained.contains(label); });
  if (unseen == tested.end()) return;
  const std::string problem =
      fmt::format("class \"{}\" is only in the test split",
                  *unseen < std::ssize(train.class_names) ? train.class_names[*unseen] : std::to_string(*unseen));
  // If the splits name or number a class differently, each has a class that the other lacks.
  if (!source.class_folders.match_labels && !std::ranges::includes(tested, trained))
    add_findings(
        train.findings,
        {{Finding::kDoubtfulLabels,
          problem + ", and another only in the training split; check that both name and number their classes alike"}});
  else
    add_findings(train.findings, {{Finding::kPoorSplit, problem}});
}

void stop_for_doubts(const RawSource& source, const DecodeOptions& options) {
  const Findings& findings = source.train.findings;
  if (options.reads_generated_samples) return;
  // Patients that were guessed from the paths may be different people with the same number.
  const bool knows_patients = !source.train.annotations.groups_are_guessed;
  const std::tuple<Finding::Kind, const char*, bool> kinds[] = {
      {Finding::kDoubtfulLabels, "labels", options.accepted.labels},
      {Finding::kDoubtfulMasks, "masks", options.accepted.masks},
      {Finding::kDoubtfulPixels, "pixels", options.accepted.pixels},
      {Finding::kSplitsOverlap, "splits", options.accepted.splits || !knows_patients}};
  std::vector<std::string> doubts;
  std::vector<std::string> to_accept;
  for (const auto& [kind, name, is_accepted] : kinds) {
    if (!std::ranges::contains(findings, kind, &Finding::kind)) continue;
    to_accept.emplace_back(name);
    for (const Finding& finding : findings) {
      if (finding.kind != kind || is_accepted) continue;
      doubts.push_back(finding.message());
      ReadingReport::remove(finding);
    }
  }
  if (!doubts.empty())
    fail(ErrorCode::kData, "{}: {}\nIf you have checked that the data are right as they are, pass --accept {}",
         source.train.name, fmt::join(doubts, "\n"), fmt::join(to_accept, ","));
}

void check_requested_annotations(const RawSource& source, const DecodeOptions& options) {
  const Annotations& found = source.train.annotations;
  const bool has_mask_options = !options.masks.empty() || !options.mask_classes.empty() || options.mask_threshold;
  if (!found.masks && options.masks != "none" && has_mask_options)
    fail(
        ErrorCode::kData,
        "expected masks in {}, found none; name them with --images and --masks PATTERN, in the column mask of a table, "
        "or as an array \"masks\", or remove --masks, --mask-classes and --mask-threshold",
        source.train.name);
  if (!source.train.conditions && !options.conditions.empty())
    fail(ErrorCode::kData, "--conditions applies to image files and arrays, but not to {}; remove it",
         source.train.name);
  if (found.attributes.empty() && !options.attributes.empty() && options.attributes != "none")
    fail(ErrorCode::kData, "--attributes applies to arrays, and to image files with a table, but not to {}; remove it",
         source.train.name);
}

Findings blank_image_warnings(const Dataset& train) {
  int64_t blank = 0;
  for (int64_t i = 0; i < train.count() && !train.is_float(); ++i) {
    const std::span values(train.images() + i * train.values_per_item(), train.values_per_item());
    blank += std::ranges::all_of(values, [](uint8_t value) { return value < 8; }) ||
             std::ranges::all_of(values, [](uint8_t value) { return value == 255; });
  }
  if (4 * blank <= train.count()) return {};
  return {{Finding::kBlankImages,
           fmt::format("{} of the {} training images are black or white throughout", blank, train.count())}};
}

}  // namespace agon
