// What the trainer asks about the networks of a program.
#pragma once

#include <map>
#include <memory>
#include <string>
#include <vector>

#include "algorithms/core/context.h"
#include "algorithms/generator/generator.h"
#include "datasets/warnings.h"

namespace agon {

/// Holds what load_state_dict() has loaded.
struct LoadedWeights {
  std::vector<float> values;          ///< all parameters, followed by the state (buffers); NaN where nothing was loaded
  std::string summary;                ///< the origin, and how many parameters were loaded
  std::vector<std::string> warnings;  ///< what was not loaded, and what was changed
};

/// Trains something beside a program, which knows nothing of it.
class AddOn {
 public:
  virtual ~AddOn() = default;

  /// Runs after each iteration of the program. Collective.
  virtual void iterate() = 0;
  /// Sends its result from rank 0 to the sites. Collective.
  virtual void broadcast() {}
  /// Gives its result to the run's `generator`. Rank 0 only, or after broadcast().
  virtual void attach_to(Generator& /*generator*/) const {}
  /// Returns whether it trains for long enough that the final check can judge it.
  virtual bool is_worth_checking() const { return true; }
};

/// Describes the networks of a program: those that it has declared itself, or those of its settings.
class ProgramNetworks {
 public:
  virtual ~ProgramNetworks() = default;

  /// Returns the network that `generator_models` form together, with its inputs and outputs; null if there are none.
  virtual const GeneratorSpec* generator() const = 0;
  /// Returns the networks that train, each once.
  virtual std::vector<std::shared_ptr<const Network>> trained() const = 0;
  /// Returns the parameters of one model of each of trained(), by name.
  virtual std::map<std::string, int64_t> parameter_counts() const;
  /// Returns the part of run_fingerprint() that identifies the networks. Each begins with "; ".
  virtual std::string fingerprint() const = 0;

  /// Returns the network that the key `name`.init_from initializes. Throws Error(kUsage) if there is none.
  virtual const Network& network_named(const std::string& name) const = 0;
  /// Returns whether that key initializes `model`.
  virtual bool is_named(const BatchedModel& model, const std::string& name) const = 0;
  /// Reads the weights that this key names, and adds what the file records about its training data to `warnings`.
  /// Throws Error(kData) if it is missing, damaged or unsuitable.
  virtual LoadedWeights read_initial_weights(const std::string& name, WarningKinds& warnings) const = 0;

  /// Returns the planned iteration from which all layers train.
  virtual int64_t last_start() const { return 1; }
  /// Returns the bytes of features that the workers keep for each real sample.
  virtual int64_t cached_bytes_per_sample() const { return 0; }

  std::vector<Model> generator_models;  ///< in the order in which they are applied
  std::vector<std::unique_ptr<AddOn>> add_ons;
};

/// Returns the networks of the models that a program has created in the World of `context`. Throws Error(kUsage) unless
/// its `generator_models` are empty, or form a generator of the data.
std::shared_ptr<ProgramNetworks> declared_networks(TrainContext& context, std::vector<Model> generator_models);

/// Appends the weights and the state of `part` to those of `all`.
void append_weights(GeneratorWeights& all, const GeneratorWeights& part);

/// Returns whether the generator has a model that no collective has sent, and the sites are real. It then stays there.
bool is_generator_kept_at_sites(const TrainContext& context);

}  // namespace agon
