// Reads the image files that a translation model is applied to.
#pragma once

#include <set>

#include <functional>
#include <string>
#include <vector>

#include "tools/app/sample/sample.h"

namespace agon::app {

/// Refers to one input of a translation model, which is decoded on demand.
struct ConditionImage {
  std::string
      name;     ///< the file's path in its folder, without a suffix unless that is needed, and the number of a frame
  Shape shape;  ///< as the model gets it
  std::function<std::vector<float>()> read;  ///< returns [H, W, C] in [-1, 1]; throws Error(kData)
};

/// Returns `name` with the first suffix _N, from `number` on, that is not among the lowercase names in `taken`, and
/// adds it.
std::string take_numbered_name(const std::string& name, int64_t number, std::set<std::string>& taken);

/// Returns true if `path` is an image file, or a folder with one at any depth.
bool holds_image_files(const std::string& path);

/// Lists the first `count` images of arguments.conditions, as inputs of the network of `spec`. They are read like the
/// data of its run, and resized to the network's own size. If the caller `takes_any_size`, arguments.size may select
/// another one, and they keep theirs for a network that changes the size or has trained on random crops. Throws
/// Error(kData) if a file cannot be read in this way.
std::vector<ConditionImage> list_condition_images(const SampleArguments& arguments, const SamplingSpec& spec,
                                                  int64_t count, bool takes_any_size, const Frontend& frontend);

}  // namespace agon::app
