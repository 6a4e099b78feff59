// Generates images or float samples with a trained generator.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "algorithms/generator/generator.h"
#include "datasets/dataset.h"
#include "engine/io/safetensors.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Holds the arguments of sample() and sample_into().
struct SampleArguments {
  std::string source;            ///< Run folder, model folder, checkpoint or generator file.
  std::optional<int64_t> count;  ///< Required without `latents`, unless image files are translated.
  /// Selects the classes, with one entry for all samples or one entry for each. An entry is a class name; a class
  /// index, if no class is named by a number; "cycle", for all classes in turn; or a dataset, whose class distribution
  /// is followed. An empty entry uses the labels stored in `latents`, or else the class frequencies of the training
  /// data.
  std::vector<std::string> labels = {""};
  uint64_t seed = 1;
  std::string device = "auto";
  /// Names the inputs of an image-to-image model: image files, or a dataset. In a dataset, the last
  /// gan.condition_channels channels of each sample are the condition.
  std::string conditions = "";
  std::string size = "";                  ///< Size to which `conditions` are resized: N, HxW or "original".
  std::vector<std::string> reading = {};  ///< Assignments to read_keys(), for `conditions`.
  std::string attributes = "";            ///< NAME=VALUE,...; the others are drawn as in the training data.
  std::string latents = "";               ///< A file for read_latents(); by default they are drawn.
  double truncation = 1;                  ///< psi, which scales the latent vectors (Karras et al. 2019).
  /// Sets the number of samples on each interpolation path. A path leads from one row of `latents` to the next or,
  /// without `latents`, between two random samples of the same class.
  std::optional<int64_t> interpolate = {};
  bool eight_bit = false;   ///< Makes sample() return pixels, also if the source had more than 8 bits.
  std::string layout = "";  ///< See SampleOutput.
  bool no_teacher = false;  ///< Keep the classes that are asked for, without masks and soft labels.
};

/// Holds the result of sample().
struct Samples {
  std::vector<int64_t> shape;            ///< [count, C, H, W]; points keep the shape of their array.
  std::vector<uint8_t> pixels;           ///< Empty if there are `floats`.
  std::vector<float> floats;             ///< In the units of the training data; empty for 8-bit images.
  std::vector<int32_t> labels;           ///< [count]; zeros for an unconditional generator.
  std::vector<std::string> class_names;  ///< See names_of_classes().
  Annotations annotations;               ///< Masks, attributes and soft labels.
  std::vector<float> latents;            ///< [count, latent]; empty for a mixture.
  std::vector<int32_t> latent_labels;    ///< [count], the classes that go with `latents`, if a teacher changed any.
};

/// Generates samples in memory. Throws Error(kUsage) for a bad count or label, and Error(kData) for a bad source.
Samples sample(const SampleArguments& arguments, const Frontend& frontend);

/// Generates samples like sample(), and writes them to `out`; see SampleOutput::path. If `out` is a folder and the
/// conditions are image files, each input gives an output file of the same name, and the source may be any
/// image-to-image network.
void sample_into(const std::string& out, const SampleArguments& arguments, const Frontend& frontend);

/// Opens the generator of `arguments` on `device`, and gives it its attributes and conditions.
Generator open_for_sampling(std::shared_ptr<Device> device, const SampleArguments& arguments, const Frontend& frontend);

/// Returns the labels [count] for `choices`; see SampleArguments::labels. Throws Error(kUsage) for an unknown class.
std::vector<int32_t> choose_labels(const std::vector<std::string>& choices, int64_t count, uint64_t seed,
                                   const SamplingSpec& spec);

/// Returns true if `file` holds the model of a user's own training program, rather than a built-in generator. Only
/// Generator::save() writes class_names.
bool is_plain_model(const SafetensorsFile& file);

/// Returns warnings for whoever shares a generator: the problems that were found in its training data, and what its
/// file reveals beyond the samples, which an audit does not check.
std::vector<std::string> model_warnings(const SamplingSpec& spec);
/// Prints the text that a generator's file has taken from the training data, such as class names, so that the user can
/// check it before sharing the file. Also prints model_warnings().
void show_model_text(const SamplingSpec& spec, const Frontend& frontend);

/// Returns true if `provenance`, which is JSON or "", is that of a run over several sites.
bool is_federated(const std::string& provenance);
/// Is the warning for sharing a teacher that was trained on the data of several sites.
constexpr const char* kFederatedTeacherWarning =
    "The teacher was trained on the images of several sites, and an audit at one of them does not cover the others. It "
    "may reveal who was in their data.";

/// Returns a name for each class of a generator, which is its number if it has none.
std::vector<std::string> names_of_classes(const SamplingSpec& spec);

/// Returns those of names_of_classes() that the generator can draw; see GeneratorSpec::has_learned().
std::vector<std::string> names_of_learned_classes(const SamplingSpec& spec);

}  // namespace agon::app
