#pragma once

#include "algorithms/core/context.h"
#include "algorithms/train/observer.h"
#include "algorithms/train/output_generator.h"
#include "datasets/dataset.h"

namespace agon {

/// Returns how many samples generate_floats() generates at a time.
int64_t float_chunk_size(const Generator& generator);

/// Generates one float sample per label, from sample number `first` on, with the generator's units and classes. Sets
/// `latents` [count, latent] unless that is null. Throws Error(kRun) if a value is not finite.
Dataset generate_floats(Generator& generator, const std::vector<int32_t>& labels, uint64_t seed,
                        const std::string& name = "the samples", int64_t first = 0,
                        std::vector<float>* latents = nullptr);

/// Generates the samples that show a run's progress, always from the same noise, and passes them to the observers.
class SampleWriter {
 public:
  /// Creates the writer of a run on `data`. The arguments must outlive it.
  SampleWriter(TrainContext& context, const DataSource& data, OutputGenerator& output, const Observers& observers)
      : context_(context), data_(data), output_(output), observers_(observers) {}

  /// Calls Observer::on_sample_images() or on_sample_points(), and on_sample_cell(), on rank 0. Collective: every rank
  /// must call it.
  void write();

 private:
  /// Holds images for a grid.
  struct Grid {
    std::vector<uint8_t> images;  ///< [count, H, W, C]; empty if the samples cannot be drawn
    Shape shape = {};
    int64_t columns = 0;
  };
  std::vector<float> sample_points(Generator& generator, int64_t count) const;
  /// Generates up to `side` x `side` images; if conditional, one row for each of up to 2 * `side` classes.
  Grid sample_grid(Generator& generator, int64_t side) const;
  void write_cell(int64_t cell, Generator& generator);

  TrainContext& context_;
  const DataSource& data_;
  OutputGenerator& output_;
  const Observers& observers_;
};

}  // namespace agon
