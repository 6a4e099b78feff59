#pragma once

// Audits synthetic images before their release: are they useful, and do they copy training images? See
// docs/concepts/metrics.md. Each part of an audit is a function in its own file, a field of Audit and a key of its
// JSON.

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/metrics/memorization.h"
#include "algorithms/metrics/utility.h"
#include "engine/nn/generator.h"

namespace agon {

/// Holds the real images of an audit.
struct AuditData {
  Dataset train;                          ///< all available images that the generator was trained on
  std::optional<Dataset> test;            ///< images that it has not seen
  Partition workers;                      ///< each worker's indices into `train`; no shards if unknown
  std::vector<std::string> worker_names;  ///< [workers], or empty
};

/// Configures audit_samples() and audit_generator().
struct AuditOptions {
  int64_t samples = 0;     ///< samples to generate; 0: 20,000, or down to 2,000 if that takes more than 2 TFLOP
  uint64_t seed = 1;       ///< for the samples
  UtilityOptions utility;  ///< the classifiers
  std::function<void(const std::string& stage, double fraction)> on_progress;  ///< optional
};

/// Holds the result of an audit.
struct Audit {
  /// Describes one class of the real data.
  struct Class {
    std::string name;
    int64_t train = 0;    ///< number of training images
    int64_t test = 0;     ///< number of test images
    int64_t samples = 0;  ///< number of samples with this label or, if they have none, with this prediction
  };

  AuditData data;   ///< as compared: downscaled to at most 64 x 64 pixels
  Dataset samples;  ///< downscaled likewise, with their own labels

  std::optional<Utility> utility;  ///< empty without labeled real images to train and test on
  std::string utility_note;        ///< why there is no Utility::synthetic and what to do; empty if there is
  std::vector<Class> classes;      ///< empty without `utility`
  int64_t test_images = 0;         ///< number of real images that the classifiers were tested on
  Memorization memorization;       ///< its neighbors refer to `samples` and `data.train`
  std::vector<std::string> notes;  ///< caveats for the reader, as sentences

  /// Returns the name of a worker for display: "worker 3", or its site.
  std::string worker_name(int64_t worker) const;
  /// Returns the object that `agon audit --json` prints. It contains no images.
  nlohmann::json to_json() const;
};

/// Audits all of `samples`, whose classes are matched with the real ones by name. Deterministic.
/// Throws Error(kUsage) for point data or samples of another shape, and Error(kData) for fewer than three different
/// training images.
Audit audit_samples(std::shared_ptr<Device> device, const Dataset& samples, const AuditData& data,
                    const AuditOptions& options = {});

/// Audits samples of `generator`, with labels in the class proportions of data.train. Checks the first 5,000 for
/// memorization, or all if options.samples is set. Throws like audit_samples(), and Error(kRun) for NaN pixels.
Audit audit_generator(std::shared_ptr<Device> device, Generator& generator, const AuditData& data,
                      const AuditOptions& options = {});

}  // namespace agon
