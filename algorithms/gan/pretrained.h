// Initial weights from files: generator.init_from and discriminator.init_from.
#pragma once

#include <map>
#include <optional>
#include <string>

#include "algorithms/core/context.h"
#include "algorithms/gan/state_dict.h"
#include "datasets/finding.h"
#include "datasets/warnings.h"

namespace agon {

/// Checks what can be checked about both init_from keys without knowing the networks. Throws Error(kData) if a file is
/// missing or cannot hold weights.
void check_weight_files(const Settings& settings);

/// Returns the generator that generator.init_from names, if that is a run or a generator file; otherwise nothing.
/// Throws like check_weight_files().
std::optional<GeneratorSpec> initial_generator(const Settings& settings);

/// Initializes a run's networks from the run folders, checkpoints or state_dicts that the init_from keys name.
/// The built-in algorithms load the layers that match. The weights for a Program must match its networks exactly.
class PretrainedWeights {
 public:
  /// Reads nothing yet. `context` must outlive this object.
  explicit PretrainedWeights(TrainContext& context) : context_(context) {}

  /// Reads the files on rank 0, at most once, and returns what they hold for "generator" and "discriminator". Throws
  /// Error(kData) if a file is missing or damaged, or if none of its layers matches.
  const std::map<std::string, LoadedWeights>& load();
  /// Copies the weights into every replica, and logs what was not loaded. Other ranks receive only the networks that
  /// workers have. Collective: every rank must call it.
  void apply();
  /// Returns the warnings that the initial generator's file records about its training data. Rank 0 only, after load().
  const WarningKinds& data_warnings() const { return data_warnings_; }

 private:
  TrainContext& context_;
  std::map<std::string, LoadedWeights> loaded_;
  WarningKinds data_warnings_;
};

}  // namespace agon
