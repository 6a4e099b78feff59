// The base class of a GAN with networks of its own.
#pragma once

#include "algorithms/core/algorithm.h"
#include "datasets/data_loader.h"

namespace agon {

/// Defines any models and one iteration, for run_program() or a Trainer. See docs/how-to/own-binary.md.
///
/// Create the models, data loaders, buffers and metrics as members, and write the body of the training loop as
/// iterate(). Checkpoints hold all of them. Every process constructs the program, also for dry runs and when it rejoins
/// a run, so the constructor cannot call collectives, and there Model::load() reads the file in each process.
class Program : public Algorithm {
 public:
  using Algorithm::Algorithm;

  /// Returns the models that are the result of the run. The run folder and each site get them as NAME.safetensors, by
  /// the name of the network, and an EMA that is returned with its model as NAME-ema. For a model on the workers, the
  /// first alive worker's replica is saved. At sites, however, a model that no collective has sent stays there: each
  /// site saves its own, and the server none. The restrictions of samples() apply here too.
  virtual std::vector<Model> results() = 0;
  /// Returns images [B, H, W, 1, 3 or 4] in [-1, 1] for samples/ and the report; or points [B, 2] if the data are
  /// points; or an undefined value for no samples. Images on the workers are gathered. The models are in evaluation
  /// mode, and each call gets the same random numbers and the loaders' first batches. Apart from Model::update_bn(),
  /// which is undone afterwards, changing a model, a buffer or a metric throws Error(kUsage).
  virtual Value samples() { return {}; }

  /// Holds the weights of one of the results().
  struct TrainedModel {
    std::string name;  ///< file name, without the extension
    std::shared_ptr<const Network> network;
    GeneratorWeights weights;  ///< empty except on rank 0, unless `is_own`
    bool is_own = false;       ///< belongs to a worker of this process, and must not leave it
  };
  /// Calls results(), and copies the models' weights to rank 0, except the own models of sites. If a process has
  /// several workers at sites, these models are also listed for each of them, as NAME-worker-N. Collective. Throws
  /// Error(kUsage) if the models' names cannot be used as file names.
  std::vector<TrainedModel> fetch_results();
  /// Holds the elements of samples().
  struct HostSamples {
    Shape shape;
    std::vector<float> values;  ///< [B, H, W, C]; empty except on rank 0
  };
  /// Calls samples(), and copies the result to rank 0. Collective. Throws Error(kUsage) unless it holds images or
  /// points.
  HostSamples fetch_samples();

 protected:
  /// Returns a new loader of the run's data (--data), with algorithm.batch_size samples for each worker.
  DataLoader data_loader();
  /// Returns a new loader of the samples of one class, such as one domain of CycleGAN. Throws Error(kData) unless every
  /// worker has some.
  DataLoader data_loader(int64_t label);
  /// Returns whether the workers are at sites, whose data must not reach the server. It is the same in all processes.
  bool has_sites() const { return !context().gan().count_scales.empty(); }
  /// Returns run.iterations, for a learning-rate schedule. If a deadline shortens the run, the schedule follows it.
  int64_t iterations() const;
  /// Returns the values of the program's keys, which keys_of<Options>() has declared.
  template <class Options>
  const Options& options() {
    return context().settings().template get<Options>();
  }

 private:
  Model eval_generators() const final;
};

}  // namespace agon
