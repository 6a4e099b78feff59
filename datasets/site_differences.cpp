// Warns about datasets that fit together, but may mean different things.
#include <algorithm>

#include "datasets/annotations.h"
#include "datasets/class_names.h"
#include "datasets/dataset.h"
#include "datasets/finding.h"
#include "datasets/pixel_info.h"
#include "datasets/pixel_text.h"
#include "datasets/site_metadata.h"
#include "datasets/sites.h"
#include "datasets/warnings.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

/// Compares the parts of a run with each other, and logs a bounded number of warnings.
class DifferenceFinder {
 public:
  /// Logs warnings if `part`, which messages call `place`, differs from an earlier part in the meaning of its pixels or
  /// in its classes. Each of the two is reported against only the first such part.
  void add(const DatasetMetadata& part, const std::string& place) {
    constexpr size_t kMaxRemembered = 16;
    const auto is_same = [&](const Part& seen) {
      return seen.pixels == part.pixels && seen.classes == part.class_names;
    };
    if (remembered_.size() == kMaxRemembered || std::ranges::any_of(remembered_, is_same)) return;
    // Labels that derive from masks depend on which structures a part happens to show, so they may differ.
    const bool is_labeled_by_masks = part.has_foreground_classes();
    std::vector<std::string> pixel_messages;
    std::string class_message;
    for (const Part& seen : remembered_) {
      if (pixel_messages.empty()) pixel_messages = pixel_differences(seen.pixels, seen.place, part.pixels, place);
      if (class_message.empty() && !is_labeled_by_masks)
        class_message = class_difference(seen.classes, seen.place, part.class_names, place, /*subset_is_fine=*/true);
    }
    for (const std::string& message : pixel_messages) log_warning("warning: {}", message);
    if (!class_message.empty()) log_warning("warning: {}", class_message);

    // Remember this part for later comparisons only if it differs from the earlier ones, or has more properties.
    const bool differs = !pixel_messages.empty() || !class_message.empty();
    const auto covers = [&](const Part& seen) {
      return seen.classes.size() >= part.class_names.size() && seen.pixels.covers(part.pixels);
    };
    if (differs || std::ranges::none_of(remembered_, covers))
      remembered_.push_back({place, part.class_names, part.pixels});
  }

 private:
  struct Part {
    std::string place;
    ClassNames classes;
    PixelInfo pixels;
  };
  std::vector<Part> remembered_;
};

/// Logs a warning if the masks of `site` are all empty, and another if it lacks some of the attributes of `all` sites.
void warn_about_missing_annotations(const DatasetMetadata& site, const AnnotationInfo& all) {
  const bool has_only_background = site.annotations.mask_values.size() == 1;
  if (has_only_background)
    log_warning(
        "warning: all masks of site {} are empty; if its images were not annotated, they teach that what they "
        "show is background",
        site.site);
  std::vector<std::string> lacking = all.attribute_names();
  for (const AnnotationInfo::Attribute& attribute : site.annotations.attributes) std::erase(lacking, attribute.name);
  if (!lacking.empty())
    log_warning("warning: site {} lacks the attributes {:.200}, which are taken as 0 there", site.site,
                format_list(lacking));
}

/// Logs a warning if the `evaluation` data differ from the `sites` in the meaning of their pixels, or in their classes.
void warn_about_evaluation_data(const Sites& sites, const DatasetMetadata& evaluation) {
  const DatasetMetadata& first = sites.metadata().front();
  warn_about_pixels(first.pixels, "site " + first.site, evaluation.pixels, "the evaluation data");
  const std::string message = class_difference(sites.all().class_names, "the federation", evaluation.class_names,
                                               "the evaluation data", /*subset_is_fine=*/false);
  if (!message.empty()) log_warning("warning: {}", message);
}

}  // namespace

void warn_about_differences(const DataSource& source) {
  if (!source.sites) return;
  DifferenceFinder finder;
  for (const DatasetMetadata& site : source.sites->metadata()) finder.add(site, "site " + site.site);
  // A process that holds data has already shown its warnings while reading.
  const bool holds_data = source.sites->local_dataset().count() != 0;
  for (const DatasetMetadata& site : source.sites->metadata()) {
    if (!holds_data)
      for (const Finding::Kind kind : site.warnings) log_warning("warning: site {}: {}", site.site, warning_text(kind));
    warn_about_missing_annotations(site, source.sites->all().annotations);
  }
  const Dataset& evaluation_data = source.train;
  if (evaluation_data.count() != 0) warn_about_evaluation_data(*source.sites, metadata_of(evaluation_data));
}

void warn_about_differences(const std::vector<Dataset>& workers, const std::vector<std::string>& places) {
  DifferenceFinder finder;
  for (size_t n = 0; n < workers.size(); ++n) finder.add(metadata_of(workers[n]), places[n]);
}

}  // namespace agon
