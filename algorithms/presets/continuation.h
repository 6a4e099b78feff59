#pragma once

#include <string>

#include "engine/config/settings.h"

namespace agon {

/// Declares the key with which `agon serve --continue-from` links a run to the one that it continues.
struct ContinuationOptions {
  Keys keys;
  std::string run = keys.text("run.continues", "", "ID of the run that this one continues; set by --continue-from.");
};

}  // namespace agon
