// Detects gross failures of a generator and its teacher without a feature extractor, from thumbnails of 8 x 8 pixels.
// docs/reference/auto.md describes the findings.
#pragma once

#include <string>
#include <vector>

#include "algorithms/generator/generator.h"
#include "algorithms/generator/teacher.h"
#include "datasets/dataset.h"

namespace agon {

/// Holds the result of comparing the final generator and teacher with one site's images. The site sends these numbers
/// to the other participants. A field is -1 if it was not measured.
struct SiteReport {
  /// The class whose samples vary least, if they have collapsed, and otherwise -1. Unlabeled samples count as class 0.
  int32_t collapsed_class = -1;
  /// Percentage of the samples that resemble the site's images.
  int32_t near_samples = -1;
  /// Median distance of the site's images from the samples, scaled to the range 0 to 100. Up to 10 is typical.
  int32_t distance = -1;
  /// The teacher's recall in percent, averaged over the site's classes.
  int32_t class_recall = -1;
  /// Percentage of the foreground pixels in the site's masks that the teacher marks as foreground.
  int32_t foreground_recall = -1;
  /// Percentage of the background pixels in the site's masks that the teacher marks as background.
  int32_t background_recall = -1;
  /// Percentage of the site's images that are in clusters with hardly any samples.
  int32_t uncovered = -1;
  /// Median foreground area of the samples' masks, as a percentage of that of the site's masks, and at most 100. Empty
  /// masks do not count.
  int32_t mask_area = -1;
};

/// Describes a site, or all training data of a run without sites.
struct DiagnosedSite {
  std::string name = {};
  double share = 1;                        ///< its fraction of the training images
  std::vector<int64_t> class_counts = {};  ///< [classes]
  SiteReport report = {};
};

/// Holds the generated 8-bit images that a diagnosis examines. Every process draws the same images, and the teacher
/// does not filter them.
struct DiagnosticSamples {
  Dataset typical;   ///< with the class frequencies of the data
  Dataset by_class;  ///< with a few samples of each class
};

/// Draws the samples for inspect_site(). Throws Error(kRun) if a pixel is not finite.
DiagnosticSamples diagnostic_samples(Generator& generator);

/// Compares the generated `samples` with a site's real images, and tests the teacher on those images.
///   teacher: may be null
///   indices: selects the site's images in `real`; if empty, all images are the site's
///   share: the site's fraction of all training images
///   compares_looks: if false, SiteReport::near_samples, distance, uncovered and mask_area are not measured
SiteReport inspect_site(const DiagnosticSamples& samples, Teacher* teacher, const Dataset& real,
                        std::vector<int32_t> indices, double share, bool compares_looks = true);

/// Says what is wrong with a generator, and what to do about it.
struct Diagnosis {
  enum Kind { kNone, kCollapsed, kDiverged, kPoorFit };
  Kind kind = kNone;
  std::string text = {};
};

/// Diagnoses the generator from the reports of all `sites`. A hostile site may have reported arbitrary numbers.
Diagnosis diagnose_generator(const std::vector<DiagnosedSite>& sites, const GeneratorSpec& spec);
/// Returns what is wrong with the teacher, and what to do about it. Returns "" if nothing is wrong.
std::string diagnose_teacher(const std::vector<DiagnosedSite>& sites);

}  // namespace agon
