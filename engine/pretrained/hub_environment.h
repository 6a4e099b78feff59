// Reads the environment variables of huggingface_hub, with that package's defaults and precedence. An empty variable
// counts as unset.
#pragma once

#include <string>

namespace agon {

/// Returns the cache folder: HF_HUB_CACHE, or else the folder `hub` in HF_HOME. Expands ~ and $NAME.
std::string hub_cache_folder();

/// Returns the name of the variable that forbids downloads, HF_HUB_OFFLINE or TRANSFORMERS_OFFLINE, or "" if none does.
std::string hub_offline_variable();

/// Holds what a download needs to know.
struct HubEnvironment {
  std::string endpoint;      ///< HF_ENDPOINT, without trailing slashes
  std::string token;         ///< HF_TOKEN or the token of `hf auth login`; "" if there is none or none may be sent
  std::string token_origin;  ///< where `token` comes from, or why there is none, as a phrase for messages
  long connect_timeout;      ///< HF_HUB_ETAG_TIMEOUT, in seconds
  long stall_timeout;        ///< HF_HUB_DOWNLOAD_TIMEOUT, in seconds
  bool shows_progress;       ///< true if stderr is a terminal, unless HF_HUB_DISABLE_PROGRESS_BARS is set
};

/// Reads the variables and the token's file. Throws Error(kUsage) if a timeout is not a whole number of seconds, and
/// Error(kData) if the file exists but cannot be read.
HubEnvironment read_hub_environment();

}  // namespace agon
