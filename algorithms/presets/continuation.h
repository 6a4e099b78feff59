#pragma once

#include <nlohmann/json.hpp>
#include <string>

#include "engine/config/settings.h"
#include "engine/io/untrusted_json.h"

namespace agon {

/// Declares the keys with which `agon serve --continue-from` links a run to the one that it continues.
struct ContinuationOptions {
  Keys keys;
  std::string run = keys.text("run.continues", "", "ID of the run that this one continues; set by --continue-from.");
  int64_t iteration = keys.integer("run.continues_at", 0, {0},
                                   "Iteration that the run in run.continues had reached; set by --continue-from.");
  nlohmann::json privacy = keys.list(
      "run.earlier_privacy", "Privacy guarantee of the run that this one continues, if any; set by --continue-from.");

  /// Returns the guarantee {epsilon, epsilon_replace, delta, unit}, or null. Throws InvalidState if it is malformed.
  nlohmann::json guarantee() const {
    if (privacy.empty()) return nullptr;
    const UntrustedJson entry = UntrustedJson(privacy, "run.earlier_privacy").list(1).front();
    return {{"epsilon", entry.at("epsilon").number(0, 1e300)},
            {"epsilon_replace", entry.at("epsilon_replace").number(0, 1e300)},
            {"delta", entry.at("delta").number(0, 1)},
            {"unit", entry.at("unit").text(10)}};
  }
};

}  // namespace agon
