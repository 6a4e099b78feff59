// The parts of the preset `auto`, which auto_config() puts together.
#pragma once

#include <algorithm>
#include <nlohmann/json_fwd.hpp>
#include <optional>

#include "algorithms/auto/auto_config.h"
#include "algorithms/plan/plan.h"

namespace agon::auto_rules {

constexpr double kMnistPixels = 28 * 28;
/// Limits the sides of images, and says how far a small budget shrinks them, in pixels.
constexpr int64_t kMaxAutoSide = 512, kMinShrunkSide = 64;
/// Gives the shorter side from which `auto` selects the recipe images, in pixels.
constexpr int64_t kMinLargeSide = 32;
/// Bounds the Problem::relative_tflop() for which the rules were measured.
constexpr double kMeasuredTflop = 64;

/// Holds what the rules depend on.
struct Problem {
  const DataShape& data;
  Hardware hardware;
  Shape image;
  int64_t classes;  ///< 0: unconditional
  double tflop;     ///< budget
  bool is_iid;      ///< the workers' shards are known to be alike
  bool is_float;    ///< the samples are floats, not pixels
  bool has_attributes;
  double teacher_share;  ///< fraction of the budget from which spend_budget() takes teacher.steps; 0 leaves them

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

/// Returns the budget of a run that has none, in TFLOP.
double default_tflop(const DataShape& data);
/// Returns the TFLOP below which smaller images give better samples (tools/experiments/reports/budgets.md).
inline double sufficient_tflop(const Shape& image) {
  return 0.8 * static_cast<double>(image.height * image.width) / kMnistPixels;
}
/// Returns the number of discriminators that train in a step.
int64_t active_discriminators(const Settings& settings);
/// Turns the budget into teacher.steps and run.iterations, as far as they are open. Throws Error(kUsage) if it is too
/// small.
void spend_budget(Settings& settings, const Problem& problem);

// ---- Recipes --------------------------------------------------------------------------------------------------------

/// Limits the workers that each get a discriminator, which takes 2.7 MB for images of 28 x 28. More share a few.
constexpr int64_t kMaxDiscriminators = 2048, kSharedDiscriminators = 50;

/// Returns the recipe that run.recipe names, or else the one for `data`. R3GAN only continues a generator of its own.
std::string select_recipe(const Settings& settings, const DataShape& data);

/// Applies the recipe that run.recipe names: sets the networks that are open and the defaults of their hyperparameters,
/// and spends the budget. Throws Error(kUsage) if it does not suit the algorithm or the data.
void apply_recipe(Settings& settings, const Problem& problem);

/// Returns true if the discriminator has the augmentation that the recipes small and images add to long runs.
bool has_augmentation(const Settings& settings);

// ---- Networks -------------------------------------------------------------------------------------------------------

/// Describes one level of an automatic generator.
struct Level {
  int64_t channels;  ///< of its input
  int64_t kernel;    ///< of its transposed convolution
};

/// Describes the strided convolutional networks of a recipe.
struct ConvNets {
  double channels;                    ///< of the coarsest feature maps, before rounding
  std::vector<Level> inherited;       ///< see inherited_levels()
  int64_t embedding;                  ///< see embedding_size()
  int64_t discriminator_divisor = 1;  ///< of the generator's channels
  const char* output = "tanh";        ///< the generator's last layer
  int64_t site_looks = 0;             ///< number of workers with a look of their own in the generator

  /// Returns the channels of the feature maps after `level` >= 1 halvings.
  int64_t channels_at(const Problem& problem, int64_t level) const;
};

/// Returns the levels of the generator in generator.init_from, coarsest first, if `auto` made it for these or for
/// smaller images.
std::vector<Level> inherited_levels(const Settings& settings, const Problem& problem);
/// Returns the size of the class embedding: that of generator.init_from, or else `wanted`, or a dimension more than
/// the bits of a label if that is larger.
int64_t embedding_size(const Settings& settings, const Problem& problem, int64_t wanted);
/// Returns the width of the generator in generator.init_from if that is R3GAN's, and else 0.
int64_t inherited_r3gan_width(const Settings& settings);

/// Returns the first layers of a generator, which append the attributes, the site and the class to the latent vector.
nlohmann::json generator_inputs(const Problem& problem, int64_t embedding, bool with_site = false);
/// Returns the layers of a convolutional generator.
nlohmann::json conv_generator(const Problem& problem, const ConvNets& nets);
/// Returns the layers of a discriminator on pixels.
nlohmann::json conv_discriminator(const Problem& problem, const ConvNets& nets);
/// Appends to the discriminator's `features` their product with an embedding of the attributes, as a projection does
/// for a class.
void add_attribute_projection(nlohmann::json& layers, int64_t features);
/// Returns stages 2 to 4 of the pretrained `model`, and a small head on each (Sauer et al. 2021), as the outputs
/// "head2" to "head4". The first judges patches, and the others whole images with their class.
nlohmann::json backbone_with_heads(const Problem& problem, const std::string& model);

}  // namespace agon::auto_rules
