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

/// Returns the files of the model in the folder `name`, or else of the Hub's model `name`, such as
/// "facebook/dinov2-small", from the cache that is shared with huggingface_hub. Models that agon is tested with are
/// pinned to a revision and to SHA-256 hashes. Only those are downloaded, with curl, because `name` may come from
/// anybody's file. Reads HF_HOME, HF_HUB_CACHE, HF_ENDPOINT, HF_HUB_OFFLINE, HF_TOKEN, HF_HUB_DOWNLOAD_TIMEOUT and
/// HF_HUB_DISABLE_PROGRESS_BARS. Throws Error(kData) if the model cannot be had, or has the wrong hash, and
/// Error(kUsage) if it needs download_model(), or in a build without a hub.
ModelFiles find_model(const std::string& name);

/// Works like find_model(), but downloads any model. Use it for a `name` that the user has given.
ModelFiles download_model(const std::string& name);

/// Returns why find_model() fails for `name`, or "" if it succeeds.
std::string model_problem(const std::string& name);

/// Returns the names of the models that are pinned; none in a build without a hub.
std::vector<std::string> pinned_models();

/// Gives the bytes in each part of a pinned file; only the last part has fewer, possibly none.
inline constexpr int64_t kModelPartBytes = 3 << 20;

/// Returns part number `part` of the pinned file with the SHA-256 `hash`. Downloads nothing. Throws Error(kData) if
/// this machine does not have the file.
std::string read_model_part(const std::string& hash, int64_t part);

/// Returns what read_model_part() returns on another machine, which is not trusted.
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
