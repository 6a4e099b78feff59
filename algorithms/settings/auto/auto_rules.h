// The parts of the preset `auto`, which auto_config() puts together.
#pragma once

#include <algorithm>
#include <nlohmann/json_fwd.hpp>
#include <optional>

#include "algorithms/settings/auto/auto_config.h"
#include "algorithms/train/plan.h"

namespace agon::auto_rules {

constexpr double kMnistPixels = 28 * 28;
/// The longest side of an image that the automatic networks support, in pixels.
constexpr int64_t kMaxAutoSide = 512;
/// The side, in pixels, below which images are never shrunk to suit a small budget.
constexpr int64_t kMinShrunkSide = 64;
/// Images whose shorter side has at least this many pixels get the recipe "images" instead of "small".
constexpr int64_t kMinLargeSide = 32;
/// The largest budget for which the automatic settings were tested, in TFLOP for images of 28 x 28 pixels.
constexpr double kMeasuredTflop = 64;

/// Holds the facts about the data, the hardware and the budget from which the automatic settings are derived.
struct Problem {
  const DataShape& data;
  Hardware hardware;
  Shape image;
  int64_t classes;  ///< 0: unconditional
  double tflop;     ///< the run's budget, in TFLOP
  bool is_iid;      ///< the workers' shards are known to be alike
  bool is_float;    ///< the samples are floats, not pixels
  bool has_attributes;
  double teacher_share;  ///< the teacher's fraction of the budget; 0: spend_budget() does not set teacher.steps

  double pixels() const { return static_cast<double>(image.height * image.width); }
  /// Returns the budget in TFLOP, scaled down to the same FLOPs per pixel for images of 28 x 28 pixels.
  double relative_tflop() const { return tflop * kMnistPixels / std::max(pixels(), kMnistPixels); }
  /// Returns true if there are classes to tell apart, so that feature discriminators get an auxiliary classifier.
  bool needs_classifier() const { return classes > 1; }
  /// Returns how often the image is halved until both sides are below 8 pixels.
  int64_t levels() const {
    int64_t levels = 0;
    while (std::max(at(levels).height, at(levels).width) >= 8) ++levels;
    return levels;
  }
  /// Returns true if both sides of the image are below 8 pixels, so that the networks never halve it.
  bool is_below_8_pixels() const { return levels() == 0; }
  /// Returns the size of the feature maps after `level` halvings, rounding up.
  Size2d at(int64_t level) const { return {((image.height - 1) >> level) + 1, ((image.width - 1) >> level) + 1}; }
};

/// Replaces the default of `key`, so that a value that was set explicitly stays.
void set_default(Settings& settings, const std::string& key, const nlohmann::json& value);
/// Estimates the FLOPs of a run with `settings`. If an iteration is a worker's turn of many steps, as in cyclic, counts
/// a single step and multiplies it, which is faster.
FlopEstimate run_flops(Settings settings, const DataShape& data);

/// Returns the budget of a run that has none, in TFLOP.
double default_tflop(const DataShape& data);
/// Returns the smallest budget, in TFLOP, that suits images of this size. With less, shrinking the images gives better
/// samples (docs/reference/auto.md).
inline double sufficient_tflop(const Shape& image) {
  return 0.8 * static_cast<double>(image.height * image.width) / kMnistPixels;
}
/// Returns the number of discriminators that train in a step.
int64_t active_discriminators(const Settings& settings);
/// Converts the budget into teacher.steps and run.iterations, where those are "auto". Throws Error(kUsage) if the
/// budget is too small for one iteration.
void spend_budget(Settings& settings, const Problem& problem);

// ---- Recipes --------------------------------------------------------------------------------------------------------

/// Up to this many workers each get their own discriminator, which takes 2.7 MB for images of 28 x 28 pixels.
constexpr int64_t kMaxDiscriminators = 2048;
/// The number of discriminators that the workers share if there are more than kMaxDiscriminators workers.
constexpr int64_t kSharedDiscriminators = 50;

/// Returns the recipe that run.recipe names or, if that is "auto", the one that suits `data`. Selects "r3gan" by itself
/// only if generator.init_from is an R3GAN generator.
std::string select_recipe(const Settings& settings, const DataShape& data);

/// Applies the recipe that run.recipe names: sets the layers of the "auto" networks and the defaults of their
/// hyperparameters, and calls spend_budget(). Throws Error(kUsage) if the recipe does not suit the algorithm or the
/// data.
void apply_recipe(Settings& settings, const Problem& problem);

/// Returns true if the discriminator has the augmentation that the recipes small and images add to long runs.
bool has_augmentation(const Settings& settings);

// ---- Networks -------------------------------------------------------------------------------------------------------

/// Describes one level of an automatic generator: a transposed convolution that doubles the height and the width.
struct Level {
  int64_t channels;  ///< number of input channels
  int64_t kernel;    ///< kernel size
};

/// Describes the strided convolutional networks of a recipe.
struct ConvNets {
  double channels;                    ///< channels of the coarsest feature maps, before rounding
  std::vector<Level> inherited;       ///< see inherited_levels()
  int64_t embedding;                  ///< see embedding_size()
  int64_t discriminator_divisor = 1;  ///< the discriminator has the generator's channels divided by this
  const char* output = "tanh";        ///< the generator's last layer
  int64_t site_looks = 0;             ///< number of sites whose image styles the generator learns separately

  /// Returns the channels of the feature maps after `level` >= 1 halvings.
  int64_t channels_at(const Problem& problem, int64_t level) const;
};

/// Returns the levels of the generator in generator.init_from, coarsest first. Returns none unless conv_generator()
/// built that generator, for images of this size or smaller ones.
std::vector<Level> inherited_levels(const Settings& settings, const Problem& problem);

/// Returns the size of the class embedding. If the generator in generator.init_from has one, its size is kept.
/// Otherwise returns `wanted` (4 with generator.init_from), but at least one more than the bits of the largest label.
int64_t embedding_size(const Settings& settings, const Problem& problem, int64_t wanted);
/// Returns the width of the generator in generator.init_from if that is R3GAN's, and else 0.
int64_t inherited_r3gan_width(const Settings& settings);

/// Returns the first layers of a generator, which append the attributes, the site and the class to the latent vector.
nlohmann::json generator_inputs(const Problem& problem, int64_t embedding, bool with_site = false);
/// Returns the layers of a convolutional generator.
nlohmann::json conv_generator(const Problem& problem, const ConvNets& nets);
/// Returns the layers of a discriminator on pixels.
nlohmann::json conv_discriminator(const Problem& problem, const ConvNets& nets);
/// Appends layers that condition a discriminator on the attributes, like a projection discriminator on a class. They
/// concatenate its flattened `features` values with their product with a linear embedding of the attributes.
void add_attribute_projection(nlohmann::json& layers, int64_t features);
/// Returns the layers of the pretrained `model` up to stage 4, and of a small feature discriminator on each of its
/// stages 2 to 4 (Sauer et al. 2021). Their outputs are named "head2" to "head4". The first judges patches, and the
/// other two judge whole images. If Problem::needs_classifier(), the output "classes" has the logits of the term "adc".
nlohmann::json backbone_with_heads(const Problem& problem, const std::string& model);

}  // namespace agon::auto_rules
