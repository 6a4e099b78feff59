#include "datasets/convert/transform/labels.h"

#include <map>
#include <set>
#include <span>

#include "datasets/class_names.h"
#include "datasets/convert/import_steps.h"
#include "datasets/masks.h"

namespace agon {

void select_annotations(RawSource& source, const DecodeOptions& options) {
  if (options.masks == "last-channel") require_import("--masks last-channel").split_off_masks(source, options);
  for (RawSplit* split : source.splits()) {
    Annotations& annotations = split->annotations;
    if (options.masks == "none") {
      annotations.masks = nullptr;
      annotations.mask_values.clear();
    }
    if (options.attributes == "none") {
      annotations.attributes.clear();
      annotations.attribute_names.clear();
    }
    if (!options.classes.empty()) annotations.soft_labels.clear();  // The classes are renumbered.
  }
}

void check_and_order_classes(RawSource& source, const ListOptions& options) {
  for (RawSplit* split : source.splits()) {
    detail::classes_of(split->name, split->count, split->labels, split->class_names);  // checks the labels
    if (!options.classes.empty()) apply_classes(options.classes, split->name, split->labels, split->class_names);
  }
}

void label_by_foreground(RawSource& source) {
  const std::vector<uint8_t>& values = source.train.annotations.mask_values;
  if (values.empty() || !source.train.labels.empty()) return;
  std::map<RawSplit*, std::vector<std::string>> names;  // the class name of each image
  std::set<std::string> classes;
  for (RawSplit* split : source.splits()) {
    if (!split->annotations.masks) continue;
    const int64_t area = split->height * split->width;
    for (int64_t i = 0; i < split->count; ++i) {
      names[split].push_back(foreground_class(std::span(*split->annotations.masks).subspan(i * area, area), values));
      classes.insert(names[split].back());
    }
  }
  for (auto& [split, image_classes] : names) {
    split->labels.clear();
    split->class_names.assign(classes.begin(), classes.end());
    for (const std::string& name : image_classes)
      split->labels.push_back(static_cast<int32_t>(std::distance(classes.begin(), classes.find(name))));
  }
  Findings& findings = source.train.findings;
  findings.push_back({Finding::kMasks, values.size() > 2
                                           ? "An image's class is the smallest structure in its mask."
                                           : "An image's class says whether its mask has any foreground."});
}

}  // namespace agon
