// Identifies a site that has no name. Header-only, like sha256.h.
#pragma once

#include <unistd.h>

#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "engine/io/sha256.h"
#include "engine/text.h"

namespace agon::app {

/// Returns the name of this machine.
inline std::string host_name() {
  char host[65] = "";
  gethostname(host, sizeof(host) - 1);
  return host;
}

/// Returns the SHA-256 hash of `names`. A site sends it in place of names that must stay private, such as a dataset's.
inline std::string hash_of_names(const std::vector<std::string>& names) {
  const std::string text = json_text(names);
  return sha256_of(std::as_bytes(std::span(text)));
}

}  // namespace agon::app
