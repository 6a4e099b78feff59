// Generates images or float samples with a trained generator, or exports it.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "algorithms/generator/generator.h"
#include "datasets/dataset.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Holds the arguments of sample() and sample_into().
struct SampleArguments {
  std::string source;            ///< Run folder, model folder, checkpoint or generator file.
  std::optional<int64_t> count;  ///< Required without `latents`, unless image files are translated.
  /// One choice for all samples, or one for each. A choice is a class by name, or by index if no class is named by a
  /// number; "cycle" for all classes in turn; a dataset whose class distribution is followed; or "" for the labels of
  /// `latents`, and else the class frequencies of the training data.
  std::vector<std::string> labels = {""};
  uint64_t seed = 1;
  std::string device = "auto";
  /// Image files, or a dataset whose samples give the conditions in turn, by their last channels; see
  /// gan.condition_channels.
  std::string conditions = "";
  std::string size = "";                  ///< Of `conditions`: N, HxW or "original"; see list_condition_images().
  std::vector<std::string> reading = {};  ///< Assignments to read_keys(), for `conditions`.
  std::string attributes = "";            ///< NAME=VALUE,...; the others are drawn as in the training data.
  std::string latents = "";               ///< A file for read_latents(); by default they are drawn.
  double truncation = 1;                  ///< psi, which scales the latent vectors (Karras et al. 2019).
  /// Number of samples on each path: from each of `latents` to the next, or else from each of `count` samples to
  /// another one of its class.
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

/// Works like sample(), but writes `out`; see SampleOutput::path. If that is a folder and the conditions are image
/// files, each gives a file of its name, and the source may be any network from an image to an image.
void sample_into(const std::string& out, const SampleArguments& arguments, const Frontend& frontend);

/// Generates one sample for each label. They are floats if generates_floats() or, unless `eight_bit` is set, if the
/// generator has a source_window(). Throws Error(kRun) if a value is not finite.
Dataset generate_samples(Generator& generator, const std::vector<int32_t>& labels, uint64_t seed, bool eight_bit,
                         const std::string& name = "the samples");

/// Opens the generator of `arguments` on `device`, and gives it its attributes and conditions.
Generator open_for_sampling(std::shared_ptr<Device> device, const SampleArguments& arguments, const Frontend& frontend);

/// Returns the labels [count] for `choices`; see SampleArguments::labels. Throws Error(kUsage) for an unknown class.
std::vector<int32_t> choose_labels(const std::vector<std::string>& choices, int64_t count, uint64_t seed,
                                   const SamplingSpec& spec);

/// Writes the model of `source`, or the teacher that it names, to the .onnx file `out`. Returns the description of a
/// built-in generator, and an empty one otherwise. Throws like sample().
SamplingSpec export_onnx(const std::string& source, const std::string& out, const Frontend& frontend);

/// Returns what the file of a generator reveals that no audit covers, as sentences.
std::vector<std::string> model_warnings(const SamplingSpec& spec);
/// Prints all text from the data in the file of a generator, and its model_warnings().
void show_model_text(const SamplingSpec& spec, const Frontend& frontend);

/// Returns true if `provenance`, which is JSON or "", is that of a run over several sites.
bool is_federated(const std::string& provenance);
/// Accompanies the teacher of such a run.
constexpr const char* kFederatedTeacherWarning =
    "The teacher was trained on the images of several sites, and an audit at one of them does not cover the others. It "
    "may reveal who was in their data.";

/// Returns a name for each class of a generator, which is its number if it has none.
std::vector<std::string> names_of_classes(const SamplingSpec& spec);

/// Returns true if a generator was trained on float samples or points, not on 8-bit images.
bool generates_floats(const SamplingSpec& spec);

}  // namespace agon::app
