// Computes the scores of a trained generator, or of samples from any source.
#pragma once

#include "algorithms/metrics/evaluation.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Holds the arguments of evaluate().
struct EvalArguments {
  std::string source;                     ///< Run folder, checkpoint, generator file, or samples.
  std::string data;                       ///< Real dataset, or an .npz file with its `mu` and `sigma`.
  std::vector<std::string> reading;       ///< key=value, for read_keys(); overrides how the run read its data.
  std::string extractor;                  ///< eval.extractor
  std::optional<int64_t> samples;         ///< eval.samples
  std::optional<int64_t> extractor_size;  ///< eval.size
  bool all = false;        ///< Compare with all real images; without `samples`, use all samples of a file too.
  std::string save_stats;  ///< .npz file for the `mu` and `sigma` of all real images; implies `all`.
  bool mean = false;       ///< Score the average of a checkpoint's generators.
  uint64_t seed = 1;
  std::string device = "auto";
};

/// Returns the name of DINOv2 if it suits the `real` images, and "" otherwise. It suits RGB images of at least 16 x 16
/// pixels, and gray images of at least 32 x 32. If the model is unavailable, for example because the download fails,
/// prints the message `without` and the reason, and returns "".
std::string default_extractor(const Dataset& real, const std::string& without, const Frontend& frontend);

/// Scores `source` against real data. Throws Error(kUsage) for bad arguments, and Error(kData) if the two do not match.
Scores evaluate(const EvalArguments& arguments, const Frontend& frontend);

}  // namespace agon::app
