// Generates images or float samples with a trained generator, or exports it.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "engine/nn/generator.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Holds the arguments of sample() and sample_into().
struct SampleArguments {
  std::string source;  ///< Run folder, checkpoint or generator file.
  int64_t count = 100;
  /// One choice for all samples, or one for each. A choice is a class by name, or by index if no class is named by a
  /// number; "" or "cycle" for all classes in turn; or a dataset whose class distribution is followed.
  std::vector<std::string> labels = {""};
  uint64_t seed = 1;
  std::string device = "auto";
  /// A dataset whose samples give the conditions in turn, by their masks or last channels, or that consists of masks;
  /// see gan.masks and gan.condition_channels.
  std::string conditions = "";
  std::string attributes = "";  ///< NAME=VALUE,...; the others are drawn as in the training data.
  std::string layout = "";      ///< Of a folder: "" or "nnunet".
};

/// Holds the result of sample().
struct Samples {
  std::vector<int64_t> shape;            ///< [count, C, H, W]; tables and signals keep the shape of their array.
  std::vector<uint8_t> pixels;           ///< Empty if the generator was trained on floats.
  std::vector<float> floats;             ///< In the units of the training data; empty for 8-bit images.
  std::vector<int32_t> labels;           ///< [count]; zeros for an unconditional generator.
  std::vector<std::string> class_names;  ///< See names_of_classes().
  Annotations annotations;               ///< Masks and attributes.
};

/// Generates samples in memory. Throws Error(kUsage) for a bad count or label, and Error(kData) for a bad source.
Samples sample(const SampleArguments& arguments, const Frontend& frontend);

/// Works like sample(), but writes `out`: a .png grid, a .safetensors, .npz or .npy file, or a folder that ends in "/".
void sample_into(const std::string& out, const SampleArguments& arguments, const Frontend& frontend);

/// Writes the generator of `source` to the .onnx file `out`, and returns its description. Throws like sample().
GeneratorSpec export_onnx(const std::string& source, const std::string& out, const Frontend& frontend);

/// Writes `samples` with their `provenance` as sample_into() does, to a .safetensors or .npz file or, unless they are
/// floats, to a folder whose `path` ends in "/". Throws Error(kRun) on failure.
void write_samples(const std::string& path, const Dataset& samples, const std::string& provenance,
                   const Frontend& frontend);

/// Returns a name for each class of a generator, which is its number if it has none.
std::vector<std::string> names_of_classes(const GeneratorSpec& spec);

/// Returns true if a generator was trained on float samples or points, not on 8-bit images.
bool generates_floats(const GeneratorSpec& spec);

/// Converts images [count, H, W, C] to [count, C, H, W], the layout of packed datasets.
std::vector<uint8_t> channels_first(const std::vector<uint8_t>& images, const Shape& shape);

}  // namespace agon::app
