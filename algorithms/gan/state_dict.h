// Loads a state_dict into a network whose names, layers or classes may differ, like load_state_dict(strict=False).
#pragma once

#include <map>
#include <string>
#include <vector>

#include "algorithms/generator/generator.h"
#include "algorithms/train/program_networks.h"
#include "engine/nn/graph/torch_layout.h"

namespace agon {

/// Maps the name of each output of a discriminator that is an auxiliary classifier to its TermKind::logits_per_class.
using ClassifierOutputs = std::map<std::string, int64_t>;

/// Holds the tensors of one network, in PyTorch's layouts.
struct StateDict {
  std::string origin;                           ///< where the tensors come from, for messages
  std::vector<TorchArray> tensors;              ///< in any order; `values` is empty unless the tensor holds floats
  std::vector<std::string> class_names;         ///< empty if unknown
  std::shared_ptr<const Network> network = {};  ///< the network that the tensors belong to; null if unknown
  GeneratorSpec spec = {};             ///< with `network`: the generator of its run, for the classes and attributes
  ClassifierOutputs classifiers = {};  ///< those of `network`
};

/// Returns the tensors of `file` that belong to `network`, "generator" or "discriminator", converted to float32: those
/// under `prefix` or, if it is empty and the file holds several networks, those under a name such as netG or critic.
/// Prefers a generator's EMA. Throws Error(kData) if there are none.
StateDict read_state_dict(const SafetensorsFile& file, const std::string& network, const std::string& prefix = "");

/// Matches the modules of `source` with the layers of `network`, which is for the classes of `spec` and has the given
/// `classifiers`. Modules of equal shape are paired in the order of the numbers in their names if that is unambiguous,
/// and otherwise by name. The rows of class embeddings, discriminator heads and classifiers are matched by class name.
/// A linear layer keeps the weights of the inputs that both have if a class embedding or attributes are added or
/// removed: new inputs get the weight 0, and removed ones enter the bias at their mean. Throws Error(kData) if no
/// weight matrix matches, if a matching tensor is not finite, if a tensor of an unknown network is left over, or if
/// most values on both sides are.
LoadedWeights load_state_dict(const StateDict& source, const Network& network, const GeneratorSpec& spec,
                              const ClassifierOutputs& classifiers);

}  // namespace agon
