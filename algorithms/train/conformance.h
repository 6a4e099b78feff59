#pragma once

#include <string>
#include <vector>

namespace agon {

/// Small runs on the built-in data, as TOML, on which algorithms are tried. Points on the ring, unlabeled, small MLPs:
inline const std::string kSmallRing = R"(
  run       = {iterations = 24, evaluate_every = 0, sample_every = 0, checkpoint_every = 0, threads = 1, seed = 3}
  world     = {workers = 5}
  data      = {path = "ring"}
  gan       = {latent_dim = 4, conditional = "no"}
  generator = {layers = ["dense 12", "relu", "dense 2"], learning_rate = 1e-3}
  discriminator = {layers = ["dense 10", "leaky_relu 0.2", "dense heads"], learning_rate = 1e-3}
  score     = {samples = 500, extractor = "none"}
  algorithm = {batch_size = 5}
)";

/// Glyphs with labels; an ACGAN of convolutions, batch norm, dropout and mini-batch discrimination.
inline const std::string kSmallStrokes = R"(
  run       = {iterations = 6, evaluate_every = 0, sample_every = 0, checkpoint_every = 0, threads = 1, seed = 3}
  world     = {workers = 3}
  data      = {path = "strokes"}
  gan       = {latent_dim = 6}
  generator.layers = ["dense 49", {layer = "reshape", height = 7, width = 7, channels = 1}, "batch_norm", "relu",
    {layer = "upsample", factor = 2}, {layer = "conv_transpose2d", filters = 1, kernel = 4, stride = 2, pad = 1}, "tanh"]
  discriminator.layers = [{layer = "conv2d", filters = 4, kernel = 3, stride = 4}, "leaky_relu 0.2", "dropout 0.3",
    "flatten", {layer = "minibatch_discrimination", kernels = 3, dims = 2}, "dense heads"]
  score     = {extractor = "none"}
  algorithm = {batch_size = 4}
)";

/// Something that every algorithm must do, agon's own and those of plugins. `agon check` and the tests try all
/// requirements.
struct Requirement {
  std::string name, description;  ///< "threads", "the same bits on any number of threads"
  /// Tries the algorithm that `settings` name ("algorithm.name=mine", ...). Empty if all is well, or
  /// a sentence that helps its author.
  std::string finding(const std::vector<std::string>& settings) const;
  std::string (*find)(const std::vector<std::string>& settings);  ///< may throw Error instead
};
const std::vector<Requirement>& requirements();

}  // namespace agon
