// Detects gross failures of a generator and its teacher without a feature extractor, from thumbnails of 8 x 8 pixels.
// docs/reference/auto.md describes the findings.
#pragma once

#include <string>
#include <vector>

#include "algorithms/generator/generator.h"
#include "algorithms/generator/teacher.h"
#include "datasets/dataset.h"

namespace agon {

/// Holds all that a site tells the others about the final generator and teacher. -1 means none, or not measured.
struct SiteReport {
  int32_t collapsed_class = -1;    ///< the least varied class if it has collapsed; 0 for unlabeled samples
  int32_t near_samples = -1;       ///< percent of the samples that resemble the site's images
  int32_t distance = -1;           ///< of the site's images from the samples, 0 to 100; up to 10 is typical
  int32_t class_recall = -1;       ///< the teacher's, in percent, as a mean over the site's classes
  int32_t foreground_recall = -1;  ///< the teacher's, in percent of the foreground pixels of the site's masks
  int32_t background_recall = -1;  ///< likewise for their background
  int32_t uncovered = -1;          ///< percent of the site's images that are in clusters with hardly any samples
  int32_t mask_area = -1;  ///< median foreground of the samples that have any, in percent of the site's, up to 100
};

/// Describes a site, or all training data of a run without sites.
struct DiagnosedSite {
  std::string name = {};
  double share = 1;                        ///< its fraction of the training images
  std::vector<int64_t> class_counts = {};  ///< [classes]
  SiteReport report = {};
};

/// Holds 8-bit samples without rejection, which are the same in every process.
struct DiagnosticSamples {
  Dataset typical;   ///< with the class frequencies of the data
  Dataset by_class;  ///< with a few samples of each class
};

/// Draws the samples for inspect_site(). Throws Error(kRun) if a pixel is not finite.
DiagnosticSamples diagnostic_samples(Generator& generator);

/// Compares `samples`, and `teacher` unless that is null, with a site's images: `indices` of `real` (none: all).
///   share: see DiagnosedSite;  compares_looks: false leaves out SiteReport::near_samples, distance, uncovered and
///   mask_area
SiteReport inspect_site(const DiagnosticSamples& samples, Teacher* teacher, const Dataset& real,
                        std::vector<int32_t> indices, double share, bool compares_looks = true);

/// Says what is wrong with a generator, and what to do about it.
struct Diagnosis {
  enum Kind { kNone, kCollapsed, kDiverged, kPoorFit };
  Kind kind = kNone;
  std::string text = {};
};

/// Diagnoses the generator by the reports of the `sites`, which may hold any values.
Diagnosis diagnose_generator(const std::vector<DiagnosedSite>& sites, const GeneratorSpec& spec);
/// Returns what is wrong with the teacher, and what to do about it, or "".
std::string diagnose_teacher(const std::vector<DiagnosedSite>& sites);

}  // namespace agon
