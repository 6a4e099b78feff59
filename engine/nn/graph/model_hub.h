// Finds pretrained models by their name on the Hugging Face Hub, or in a folder. This is the core's interface to the
// part engine/pretrained, which registers a ModelHub.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "engine/nn/graph/layer_spec.h"

namespace agon {

/// Holds the paths of a pretrained model's files.
struct ModelFiles {
  std::string name;     ///< as it was asked for
  std::string config;   ///< config.json
  std::string weights;  ///< model.safetensors
};

/// Returns true if `name` has the form OWNER/MODEL.
bool is_hub_name(const std::string& name);

/// Returns true if `name` is a folder, or has the form OWNER/MODEL and is neither a file nor named like one.
bool is_model_name(const std::string& name);

/// Returns the files of a pretrained model. `name` is a folder, or a Hub name such as "facebook/dinov2-small", which is
/// looked up in the cache that is shared with huggingface_hub. Because `name` may come from an untrusted file, only
/// pinned models are downloaded: those whose revision and SHA-256 hashes are built into agon.
///
/// Reads the environment variables and the token of huggingface_hub. Throws DownloadError if the files cannot be
/// downloaded, and Error(kData) if the name is invalid or a cached file has a wrong hash.
/// Throws Error(kUsage) if the model needs download_model(), or if agon was built without pretrained models.
ModelFiles find_model(const std::string& name);

/// Works like find_model(), but downloads any model. Use it for a `name` that the user has given.
ModelFiles download_model(const std::string& name);

/// Returns "" if find_model() finds `name`, or why it cannot offline or in this build. Throws its other errors.
std::string model_problem(const std::string& name);

/// Returns the names of the models that are pinned; none in a build without a hub.
std::vector<std::string> pinned_models();

/// Sets the size in bytes of the parts in which read_model_part() returns a file. The last part is shorter, and may be
/// empty.
inline constexpr int64_t kModelPartBytes = 3 << 20;

/// Returns part number `part` of the pinned file with the SHA-256 `hash`. Downloads nothing. Throws Error(kData) if
/// this machine does not have the file.
std::string read_model_part(const std::string& hash, int64_t part);

/// Fetches one part of a pinned file by calling read_model_part() on another, untrusted machine.
using ModelSource = std::function<std::string(const std::string& hash, int64_t part)>;

/// Makes find_model() accept only pinned models, and take those that the cache lacks from `source` in place of the Hub.
/// An empty `source` undoes that.
void set_model_source(ModelSource source);

/// Holds the implementations of the functions above.
struct ModelHub {
  ModelFiles (*find_model)(const std::string& name, bool downloads_unpinned);
  std::vector<std::string> (*pinned_models)();
  std::string (*read_model_part)(const std::string& hash, int64_t part);
  void (*set_model_source)(ModelSource source);
};

/// Registers the hub at startup.
struct ModelHubRegistration {
  explicit ModelHubRegistration(const ModelHub& hub);
};

}  // namespace agon
