// The parts of the preset `auto`, which auto_config() puts together.
#pragma once

#include <algorithm>
#include <nlohmann/json_fwd.hpp>
#include <optional>

#include "algorithms/auto/auto_config.h"
#include "algorithms/plan/plan.h"

namespace agon::auto_rules {

constexpr double kMnistPixels = 28 * 28;
/// Bounds the Problem::relative_tflop() for which the rules were measured.
constexpr double kMeasuredTflop = 64;

/// Names the choices that depend on the kind of data. recipe_for() selects one of those below.
struct Recipe {
  int64_t batch;                  ///< images of 28 x 28 pixels in an iteration, over all workers; larger ones get fewer
  int64_t min_batch;              ///< lower bound of that number
  int64_t max_workers;            ///< by default
  int64_t max_width;              ///< channels at the highest resolution
  int64_t discriminator_divisor;  ///< of the generator's channels
  int64_t embedding;              ///< size of the class embedding; see embedding_size()
  const char* output;             ///< the generator's last layer
  int64_t levels;                 ///< of the networks, beyond which the learning rates fall
  double discriminator_rate;      ///< learning rate
  double penalty_weight;          ///< of R1 and R2
  double translation;             ///< of the discriminators' augmentation
  bool has_heads;                 ///< on a pretrained backbone
};

/// Has 93.2% on MNIST, and loses about a point with 50 images an iteration, if either rate is halved, or if both are
/// raised two- to threefold (docs/results/auto.md).
inline constexpr Recipe kSmallRecipe{.batch = 100,
                                     .min_batch = 16,
                                     .max_workers = 10,
                                     .max_width = 16,
                                     .discriminator_divisor = 1,
                                     .embedding = 32,
                                     .output = "tanh",
                                     .levels = 2,
                                     .discriminator_rate = 5e-3,
                                     .penalty_weight = 1,
                                     .translation = 0.06,
                                     .has_heads = false};

/// Was chosen across the datasets of docs/results/suite.md. Iterations count for more than anything. A large class
/// embedding is a constant input that drowns out the latent vector, until each class is one image. tanh leaves areas of
/// pure black and white, where it passes no gradient, and translation makes the generator of blood cells collapse.
inline constexpr Recipe kImagesRecipe{.batch = 8,
                                      .min_batch = 8,
                                      .max_workers = 4,
                                      .max_width = 32,
                                      .discriminator_divisor = 2,
                                      .embedding = 4,
                                      .output = "scale 0.3",
                                      .levels = 4,
                                      .discriminator_rate = 4e-3,
                                      .penalty_weight = 2,
                                      .translation = 0,
                                      .has_heads = true};

/// Describes one level of an automatic generator.
struct Level {
  int64_t channels;  ///< of its input
  int64_t kernel;    ///< of its transposed convolution
};

/// Holds what the rules depend on.
struct Problem {
  Shape image;
  int64_t classes;     ///< 0: unconditional
  int64_t count;       ///< training images of all workers
  double tflop;        ///< budget
  bool has_summaries;  ///< the data are noisy summaries
  bool is_gan;         ///< false: dp-merf
  bool is_iid;         ///< the workers' shards are known to be alike
  bool is_float;       ///< the samples are floats, not pixels
  const Recipe* recipe;
  int64_t mask_channels = 0;  ///< that the generator draws itself, after those of `image`
  bool has_attributes = false;
  bool has_one_site_in_a_batch = false;  ///< and the generator takes the site as its condition
  int64_t site_looks = 0;                ///< number of workers with a look of their own in the generator
  bool is_gaussian = false;  ///< the generator is fitted to one Gaussian for each class: dp-merf on 8-bit images
  std::vector<Level> inherited = {};  ///< the levels of the generator that the run starts from, coarsest first
  int64_t embedding = 0;              ///< see embedding_size()
  int64_t gpus = 0;
  int64_t r3gan_width = 0;  ///< if positive, R3GAN replaces the recipe's networks and hyperparameters
  int64_t r3gan_batch = 0;  ///< its images in an iteration, over all workers
  double epochs = 0;        ///< see planned_epochs(); 0 until the iterations are known

  bool is_small() const { return recipe == &kSmallRecipe; }
  bool is_signal() const { return is_float && image.height == 1; }
  double pixels() const { return static_cast<double>(image.height * image.width); }
  /// Returns the budget that would buy as much for images of 28 x 28 pixels.
  double relative_tflop() const { return tflop * kMnistPixels / std::max(pixels(), kMnistPixels); }
  /// Returns how often the image is halved until both sides are below 8 pixels.
  int64_t levels() const {
    int64_t levels = 0;
    while (std::max(at(levels).height, at(levels).width) >= 8) ++levels;
    return levels;
  }
  /// Returns the size of the feature maps after `level` halvings, rounding up.
  Size2d at(int64_t level) const { return {((image.height - 1) >> level) + 1, ((image.width - 1) >> level) + 1}; }
};

/// Replaces the default of `key`, so that a value that was set explicitly stays.
void set_default(Settings& settings, const std::string& key, const nlohmann::json& value);
/// Returns the FLOPs of a run with `settings`. Those of a turn are estimated from single steps, which takes less time.
FlopEstimate run_flops(Settings settings, const DataShape& data);

// ---- Networks -------------------------------------------------------------------------------------------------------

/// Returns the channels of the feature maps after `level` >= 1 halvings.
int64_t channels_at(const Problem& problem, int64_t level);
/// Returns the levels of the generator in generator.init_from, if `auto` made it for these or for smaller images.
std::vector<Level> inherited_levels(const Settings& settings, const Problem& problem);
/// Returns the size of the class embedding: that of generator.init_from, or else a recipe's, or a dimension more than
/// the bits of a label if that is larger.
int64_t embedding_size(const Settings& settings, const Problem& problem);
/// Returns the width of the generator in generator.init_from if that is R3GAN's, and else 0.
int64_t inherited_r3gan_width(const Settings& settings);
/// Returns the generator's layers.
nlohmann::json auto_generator(const Problem& problem);
/// Returns whether the discriminator augments its input.
bool augments(const Problem& problem);
/// Returns the layers of the discriminator on pixels.
nlohmann::json auto_discriminator(const Problem& problem);
/// Returns stages 2 to 4 of the pretrained `model`, and a small head on each (Sauer et al. 2021), as the outputs
/// "head2" to "head4". The first judges patches, and the others whole images with their class.
nlohmann::json backbone_with_heads(const Problem& problem, const std::string& model);

// ---- R3GAN, for budgets far beyond the measured ones ---------------------------------------------------------------

/// Holds the settings of Huang et al. (2024) for an image size, at their full width.
struct R3ganSettings {
  static constexpr int64_t kWidth = 768, kMinWidth = 96, kLatent = 64;
  static constexpr double kBurnIn = 2e7;  ///< images

  double batch;         ///< images
  double half_life;     ///< of the EMA, in images
  double gamma;         ///< initial weight of R1 and R2
  double augmentation;  ///< final probability
};
/// Returns the settings for CIFAR-10 below 64 x 64 pixels, and else those for FFHQ.
R3ganSettings r3gan_settings(const Problem& problem);
/// Replaces the defaults of the batch size, the loss and the optimizers.
void choose_r3gan_hyperparameters(Settings& settings, const Problem& problem);
/// Replaces the defaults of the burn-in and the EMA, for a run whose iterations are known. If these follow from the
/// budget, both are shortened to fit; otherwise the run is the beginning of a longer one.
void choose_r3gan_schedule(Settings& settings, const Problem& problem, bool spends_budget);

}  // namespace agon::auto_rules
