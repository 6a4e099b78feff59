#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "datasets/annotations.h"
#include "datasets/finding.h"
#include "datasets/pixel_info.h"
#include "datasets/sample_units.h"
#include "datasets/schema.h"

namespace agon {

class Dataset;

/// Holds the arguments from which a Dataset is constructed. Set either `images` or `floats`.
struct DatasetContents {
  std::string name;                      ///< the source, for messages
  int64_t count = 0;                     ///< number of samples
  int64_t channels = 0;                  ///< 1 for gray images, 3 for RGB, or the features of a vector
  int64_t height = 0;                    ///< pixels
  int64_t width = 0;                     ///< pixels
  const uint8_t* images = nullptr;       ///< [count, channels, height, width]
  const float* floats = nullptr;         ///< [count, channels, height, width] in [-1, 1]
  std::vector<int32_t> labels;           ///< [count], or empty when unlabeled
  std::vector<std::string> class_names;  ///< may be empty: classes are then counted from the labels
  std::vector<float> centers;            ///< [modes, channels] of a synthetic mixture of Gaussians, else empty
  double spread = 0;                     ///< standard deviation of each Gaussian
  std::shared_ptr<const void> storage;   ///< keeps the memory of `images` or `floats` alive
  std::optional<uint64_t> checksum;      ///< if known; avoids reading a large memory-mapped file
  SampleUnits units;        ///< the source's units of `floats`; its shape defaults to [channels, height, width]
  Findings findings;        ///< notes and warnings from reading the source
  PixelInfo pixel_info;     ///< what the values mean
  Annotations annotations;  ///< masks, attributes, groups and sites
  std::shared_ptr<const Dataset> conditions;  ///< `count` uint8 images of any size, one for each sample; or null
};

namespace detail {

/// Returns the number of classes: the size of `names`, or else the highest label + 1, or 0 without labels. Throws
/// Error(kData), naming `source`, if a label is out of range or there are not `count` labels.
int64_t classes_of(const std::string& source, int64_t count, const std::vector<int32_t>& labels,
                   const std::vector<std::string>& names);

}  // namespace detail

/// Holds one split of a dataset: uint8 images or float32 samples [count, channels, height, width], with optional labels
/// in [0, classes) and Annotations. Copies share the underlying memory.
class Dataset {
 public:
  Dataset() = default;
  /// Validates `contents`. Throws Error(kData) for an empty dataset, invalid sizes, labels or annotations, or
  /// non-finite values.
  explicit Dataset(DatasetContents contents);
  /// Returns a dataset with this sample shape and no samples, as a placeholder for data held by other sites.
  static Dataset placeholder(const std::string& name, const Shape& sample, bool floats);

  /// Returns the dataset's source, for messages.
  const std::string& name() const { return contents_.name; }
  /// Returns the number of samples.
  int64_t count() const { return contents_.count; }
  /// Returns the channels of a sample.
  int64_t channels() const { return contents_.channels; }
  /// Returns the height of a sample, in pixels.
  int64_t height() const { return contents_.height; }
  /// Returns the width of a sample, in pixels.
  int64_t width() const { return contents_.width; }
  /// Returns the shape of a sample.
  Shape shape() const { return {height(), width(), channels()}; }
  /// Describes the columns and classes. Takes time in proportion to the number of attribute values.
  Schema schema() const;
  /// Returns the number of values in one sample.
  int64_t values_per_item() const { return channels() * height() * width(); }

  /// Returns true if the samples are floats, not uint8 images.
  bool is_float() const { return contents_.floats != nullptr; }
  /// Returns true if the samples are float vectors [channels, 1, 1].
  bool is_points() const { return is_float() && height() * width() == 1; }
  /// Returns the images [count, channels, height, width], or null for float samples.
  const uint8_t* images() const { return contents_.images; }
  /// Returns the float samples [count, channels, height, width] in [-1, 1], or null for images.
  const float* floats() const { return contents_.floats; }
  /// Returns how floats() map to the source's values; empty if they were not scaled.
  const SampleUnits& units() const { return contents_.units; }
  /// Returns the notes on how the source was read, and the warnings about it.
  const Findings& findings() const { return contents_.findings; }
  /// Appends the findings in `more` that findings() does not contain yet.
  void add_findings(const Findings& more) { agon::add_findings(contents_.findings, more); }
  /// Returns what the values of the samples mean.
  const PixelInfo& pixel_info() const { return contents_.pixel_info; }

  /// Returns the masks, attributes and groups.
  const Annotations& annotations() const { return contents_.annotations; }
  /// Returns the image that is paired with each sample, such as a sketch or a smaller copy; null if there are none.
  const Dataset* conditions() const { return contents_.conditions.get(); }
  /// Returns what the dataset was constructed from, without its checksum, for constructing a variant.
  DatasetContents contents() const;

  /// Returns the number of classes; 0 for unlabeled data.
  int64_t classes() const { return classes_; }
  /// Returns the labels [count]; empty for unlabeled data.
  const std::vector<int32_t>& labels() const { return contents_.labels; }
  /// Returns the class names [classes]; empty if the classes have none.
  const std::vector<std::string>& class_names() const { return contents_.class_names; }
  /// Returns the name of a class, or its index as text if it has none.
  std::string class_name(int64_t label) const;
  /// Maps each of this dataset's labels to its index in another list of `classes` classes called `names`. Returns the
  /// identity if either side has no names, and an empty vector if the classes differ.
  std::vector<int32_t> label_mapping(const std::vector<std::string>& names, int64_t classes) const;
  /// Returns the number of samples in each class [classes].
  std::vector<int64_t> class_counts() const;
  /// Returns the class counts in the order of `names` (see label_mapping()); empty if the classes differ.
  std::vector<int64_t> class_counts_in_order(const std::vector<std::string>& names, int64_t classes) const;

  /// Returns the means [modes, channels] of a synthetic Gaussian mixture; empty for other data.
  const std::vector<float>& centers() const { return contents_.centers; }
  /// Returns the standard deviation of each component of a synthetic Gaussian mixture.
  double spread() const { return contents_.spread; }

  /// Returns the XXH64 hash of labels, annotations, samples and centers, which is the same for the raw and the packed
  /// form.
  uint64_t checksum() const { return checksum_; }

 private:
  DatasetContents contents_;
  int64_t classes_ = 0;
  uint64_t checksum_ = 0;
};

class Sites;  // datasets/sites.h

/// Holds the data of a run. If `sites` is set, workers train on their sites' data, and `train` and `test`, which may
/// then be empty, are used only for evaluation.
struct DataSource {
  Dataset train;
  std::optional<Dataset> test;
  std::shared_ptr<const Sites> sites = nullptr;
};

/// Loads the dataset that `--data` names: a packed .safetensors file (with its "-test" sibling), MNIST or other IDX
/// files, CIFAR-10/100, CelebA, a folder of images, or a built-in dataset (strokes, ring, grid). `seed` affects only
/// built-in datasets. Throws Error(kData), naming the file, if the data are missing or malformed.
DataSource load_data(const std::string& path_or_name, uint64_t seed);

}  // namespace agon
