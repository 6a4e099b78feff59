#include "datasets/convert/check/source_checks.h"

#include <algorithm>
#include <set>
#include <span>

#include "datasets/class_names.h"
#include "datasets/masks.h"
#include "kernels/error.h"

namespace agon {

void warn_about_classes(RawSource& source) {
  RawSplit& train = source.train;
  add_findings(train.findings, class_warnings(train.class_names));
  // A class that derives from masks may be missing by chance, and the user has not named it.
  const bool has_classes_from_masks =
      train.annotations.masks && !train.class_names.empty() && is_foreground_class(train.class_names.back());
  if (!source.test || train.labels.empty() || has_classes_from_masks) return;
  const std::set<int32_t> trained(train.labels.begin(), train.labels.end());
  const auto unseen =
      std::ranges::find_if(source.test->labels, [&](int32_t label) { return !trained.contains(label); });
  if (unseen != source.test->labels.end())
    add_findings(
        train.findings,
        {{Finding::kDoubtfulLabels,
          fmt::format(
              "class \"{}\" is only in the test split; check that both splits name and number their classes alike",
              *unseen < std::ssize(train.class_names) ? train.class_names[*unseen] : std::to_string(*unseen))}});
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
  return {{Finding::kDoubtfulPixels, fmt::format("{} of the {} training images are black or white throughout; check "
                                                 "--window and --size, and whether masks are among the images",
                                                 blank, train.count())}};
}

}  // namespace agon
