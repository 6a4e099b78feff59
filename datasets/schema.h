// What the samples of a dataset hold. Dry runs, sites and generators describe their data with it.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "datasets/annotations.h"
#include "datasets/pixel_info.h"
#include "datasets/sample_units.h"
#include "engine/nn/graph/shape.h"

namespace agon {

/// Names the tensors that a sample can have, besides its label.
enum class Column { kImages, kConditions, kMasks, kAttributes };

/// Lists the columns that a dataset may have beside its images.
constexpr Column kAnnotationColumns[] = {Column::kConditions, Column::kMasks, Column::kAttributes};

/// Describes the columns and the classes of a dataset, without its samples.
struct Schema {
  Shape sample;                               ///< shape of one image or float sample
  int64_t classes = 0;                        ///< 0: unlabeled
  std::vector<std::string> class_names = {};  ///< [classes]; empty if the classes have none
  bool is_float = false;                      ///< true: float32 samples; false: uint8 images
  SampleUnits units = {};                     ///< how float samples map to the source's values
  PixelInfo pixels = {};                      ///< what the values mean
  AnnotationInfo annotations = {};            ///< the values of the masks, and statistics of the attributes
  std::optional<Shape> conditions = {};       ///< shape of the image that is paired with each sample, if any

  /// Returns the shape of one sample's `column` as networks get it, or nullopt if the data lack that column. A mask has
  /// a channel for each class but the background.
  std::optional<Shape> shape(Column column) const;
  /// Returns the size of one value of a sample, in bytes.
  int64_t value_bytes() const { return is_float ? 4 : 1; }
  /// Returns true if the classes are those that label_by_foreground() derives from masks.
  bool has_foreground_classes() const;
  /// Describes the samples for a message, as in "images of 3 x 64 x 64".
  std::string samples_text() const;

  /// Sets `class_names` and `classes`.
  void set_classes(std::vector<std::string> names);
};

}  // namespace agon
