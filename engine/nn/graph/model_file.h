// The model file: PyTorch's state_dict as a safetensors file, with metadata from which agon can rebuild the network.
#pragma once

#include "engine/io/safetensors.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Holds the metadata of a model file.
using ModelMetadata = std::map<std::string, std::string>;

/// Returns FileKind::kGenerator if `network` looks like a generator, and kModel otherwise. A generator outputs more
/// than one number, and takes a latent vector, an image of the size of its output, or both in this order.
FileKind model_kind(const Network& network);
/// Returns the metadata from which read_network() can rebuild `network`: its layers and its inputs.
ModelMetadata describe_model(const Network& network);

/// Returns the prefix of the tensor names of one of the `members` of a mixture.
std::string member_prefix(size_t member, size_t members);

/// Atomically writes one model of `network`, or the members of a mixture. Throws Error(kRun).
void write_model_file(const std::string& path, FileKind kind, const Network& network,
                      const std::vector<GeneratorWeights>& members, const ModelMetadata& metadata);

/// Builds the network that an untrusted model file describes, with its frozen parameters. Throws Error(kData) if the
/// file is corrupt or no model file, holds a mixture of generators, has a pretrained layer, or fails check_untrusted().
std::shared_ptr<const Network> read_network(const std::string& path);

/// Reads the tensors whose names begin with `prefix`, like load_state_dict(strict=True). They may share a further
/// prefix, such as "module.main.". Throws Error(kData) if one is missing, unexpected, of another shape or not finite,
/// or if a frozen one differs from the network's.
GeneratorWeights read_model_file(const std::string& path, const Network& network, std::string prefix);

}  // namespace agon
