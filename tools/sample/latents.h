// Reads, writes and interpolates latent vectors, and finds those of given images.
#pragma once

#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <vector>

#include "algorithms/generator/generator.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Holds the inputs of a generator for some samples.
struct LabeledLatents {
  Latents latents;
  std::vector<int32_t> labels;  ///< [count]; may be empty after read_latents()
};

/// Reads the first `count` rows, or all, of an .npy file [n, latent], or of the array `latents` of an .npz file with
/// its `labels` (or `arr_1`) and `attributes`. Throws Error(kData) if they do not suit `spec`.
LabeledLatents read_latents(const std::string& path, const SamplingSpec& spec, std::optional<int64_t> count);

/// Writes an .npz file for read_latents() atomically. Throws Error(kRun) on failure.
void write_latents(const std::string& path, const LabeledLatents& inputs, const SamplingSpec& spec);

/// Returns the rows [first, first + count) of `inputs`, which must have labels.
LabeledLatents rows_of(const LabeledLatents& inputs, int64_t first, int64_t count);

/// Interpolates from each row of `from` to the same row of `to`, and returns `steps` rows for each path, including both
/// ends. Latent vectors are interpolated spherically (slerp, White 2016). Labels and attributes are those of the nearer
/// end.
LabeledLatents interpolate(const LabeledLatents& from, const LabeledLatents& to, int64_t steps);

/// Holds the arguments of project().
struct ProjectArguments {
  std::string source;               ///< Run folder, model folder, checkpoint or generator file.
  std::vector<std::string> images;  ///< Image files, folders or arrays.
  std::string out;                  ///< A file for write_latents().
  std::string label;                ///< The class of all images; by default the one that fits each best.
  std::string attributes;           ///< See SampleArguments; unset attributes are chosen by random search.
  std::string extractor;            ///< A pretrained model, or "none"; by default the backbone of `auto`, if it suits.
  int64_t steps = 300;              ///< See Projector::project().
  uint64_t seed = 1;
  std::string device = "auto";
};

/// Finds and writes the latent vector of each image, after fitting it to the generator's size. Returns `images`, as
/// "PATH" or "PATH[INDEX]", `psnr` [images] in dB, `labels` [images] as names if there are classes, and `extractor`.
/// Throws Error(kUsage) for bad arguments, and Error(kData) for images that cannot be read or do not suit the
/// generator.
nlohmann::json project(const ProjectArguments& arguments, const Frontend& frontend);

}  // namespace agon::app
