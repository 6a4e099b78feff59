// Initial weights from files: generator.init_from and discriminator.init_from.
#pragma once

#include <array>
#include <functional>
#include <map>
#include <string>

#include "algorithms/train/program_networks.h"
#include "engine/io/safetensors.h"

namespace agon {

/// Lists the networks that have a key init_from.
inline constexpr std::array kInitializedNetworks{"generator", "discriminator"};

/// Holds an open file with weights, and the prefix that selects one of its networks.
struct WeightsFile {
  SafetensorsFile file;
  std::string prefix;
};

/// Opens the weights that the key `network`.init_from names: FILE, FILE:PREFIX, or a run folder, for which `file_in`
/// returns the file. Throws Error(kData) if it is missing, or in another format.
WeightsFile open_initial_weights(const Settings& settings, const std::string& network,
                                 const std::function<std::string(const std::string& run)>& file_in);

/// Initializes a run's networks from the run folders, checkpoints or state_dicts that the init_from keys name.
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
