// Reads the image files that a translation model is applied to.
#pragma once

#include <set>

#include <functional>
#include <string>
#include <vector>

#include "tools/sample/sample.h"

namespace agon::app {

/// Refers to one input of a translation model, which is decoded on demand.
struct ConditionImage {
  /// The file's path within its folder. It has an extension only if that is needed to make it unique, and a frame
  /// number
  /// if the file holds several images.
  std::string name;
  Shape shape;                               ///< the shape after resizing, as the model receives it
  std::function<std::vector<float>()> read;  ///< returns [H, W, C] in [-1, 1]; throws Error(kData)
};

/// Returns the first free name of the form NAME_N, with N >= `number`. `taken` holds the names in use, in lowercase;
/// the result is added to it.
std::string take_numbered_name(const std::string& name, int64_t number, std::set<std::string>& taken);

/// Returns true if `path` is an image file, or a folder with one at any depth.
bool holds_image_files(const std::string& path);

/// Lists the first `count` images of arguments.conditions as inputs for the network of `spec`. Images are read like the
/// run's training data, and resized to the network's input size.
/// If the caller `takes_any_size`, arguments.size may select another size. Without it, images then keep their original
/// size if the network changes the size or has trained on random crops.
/// Throws Error(kData) if a file cannot be read.
std::vector<ConditionImage> list_condition_images(const SampleArguments& arguments, const SamplingSpec& spec,
                                                  int64_t count, bool takes_any_size, const Frontend& frontend);

}  // namespace agon::app
