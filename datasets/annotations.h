// Segmentation masks, attributes and groups: their values for a set of samples, and their description in a generator's
// file and in a site's metadata.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "datasets/sample_buffer.h"
#include "engine/random.h"

namespace agon {

/// Limits the classes of a mask, including the background. Each of the others is a channel of the networks.
constexpr int64_t kMaxMaskClasses = 32;
/// Marks a pixel of a mask that is not annotated, unless it is among the mask's values.
constexpr uint8_t kIgnoredPixel = 255;
/// Limits the number of attributes of a sample.
constexpr int64_t kMaxAttributes = 256;

/// Holds the optional masks, attributes, groups, soft labels and sites of `count` samples. A is the number of
/// attributes, and K that of classes. Copies share the masks.
struct Annotations {
  std::shared_ptr<SampleBuffer> masks;       ///< [count, height, width], each one of `mask_values`, or ignored
  std::vector<uint8_t> mask_values;          ///< ascending, beginning with the background, 0
  std::vector<float> attributes;             ///< [count, A]: numbers in their own units, or 0 and 1
  std::vector<std::string> attribute_names;  ///< [A]
  std::vector<int32_t> groups;               ///< [count], such as patients, numbered as they first occur
  /// Is true if some `groups` were inferred from paths, volumes, flips or crops, instead of being stated by a column,
  /// an array or DICOM's PatientID. Inferred groups are used only to split the data.
  bool groups_are_guessed = false;
  std::vector<float> soft_labels = {};  ///< [count, K]: a teacher's probabilities of the classes
  std::vector<int32_t> sites = {};      ///< [count], indices into `site_names`
  std::vector<std::string> site_names = {};

  /// Returns true if pixels of the masks with this `value` have no class, and count in no loss and no score.
  bool ignores(uint8_t value) const { return value == kIgnoredPixel && mask_values.back() != kIgnoredPixel; }
  /// Returns the annotations of the samples at `indices`, out of `count`. Renumbers the groups.
  Annotations subset(std::span<const int32_t> indices, int64_t count) const;
  /// Returns, for each group among the samples at `indices`, its positions in that list. The groups must be known.
  std::vector<std::vector<int32_t>> positions_by_group(std::span<const int32_t> indices) const;
};

namespace detail {

/// Returns Annotations::groups for samples that have these `keys`. A sample with the key 0 is a group of its own.
std::vector<int32_t> number_groups(const std::vector<uint64_t>& keys);

}  // namespace detail

/// Summarizes the masks and the A attributes of a dataset. It holds statistics, and no per-sample data.
struct AnnotationInfo {
  /// Describes the values of one attribute.
  struct Attribute {
    std::string name;
    bool is_number = false;  ///< false: 0 or 1
    double mean = 0;
    double deviation = 0;     ///< standard deviation
    double low = 0;           ///< lowest value
    double high = 0;          ///< highest value
    bool is_integer = false;  ///< a number that has no decimals in any sample

    bool operator==(const Attribute&) const = default;
    /// Returns a value as the networks get it: a number is standardized, and 0 and 1 become -1 and 1.
    float normalize(double value) const;
  };
  /// Describes one component of the attributes' mixture model: the samples of a class that have the same binary
  /// attributes. The rare combinations of a class share one component.
  struct Component {
    int32_t label = 0;
    double count = 0;                     ///< number of samples
    std::vector<double> means;            ///< mean of each attribute
    std::vector<double> deviations = {};  ///< standard deviation of each attribute; empty: pooled over all components

    bool operator==(const Component&) const = default;
  };

  std::vector<uint8_t> mask_values;   ///< see Annotations; empty without masks
  std::vector<Attribute> attributes;  ///< [A]
  std::vector<Component> components;  ///< the attributes' distribution, as a mixture; empty without attributes

  bool operator==(const AnnotationInfo&) const = default;

  /// Describes `annotations`, whose samples have `labels` [count], or none.
  static AnnotationInfo of(const Annotations& annotations, const std::vector<int32_t>& labels);
  /// Parses untrusted output of to_json(). Throws Error(kData), naming `source`, if it is invalid.
  static AnnotationInfo from_json(const std::string& text, const std::string& source);
  /// Returns JSON, or "" if there are neither masks nor attributes.
  std::string to_json() const;

  /// Returns the number of channels that stand for a mask in a network: one for each class but the background.
  int64_t mask_channels() const;
  /// Returns the names of the attributes.
  std::vector<std::string> attribute_names() const;
  /// Draws the attribute values for one sample of class `label`, or of any class if `label` is negative. `fixed` maps
  /// the indices of some attributes to given values; the others are drawn conditioned on the binary ones among these.
  std::vector<float> draw(int32_t label, const std::map<int64_t, double>& fixed, HostRandom random) const;
};

}  // namespace agon
