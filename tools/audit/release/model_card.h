// Writes the model card, the README.md of a model folder.
#pragma once

#include <string>

#include "algorithms/generator/generator.h"
#include "tools/audit/release/clearance.h"

namespace agon::app {

/// Holds what a model card says beyond the generator and its audit.
struct CardContents {
  std::string description = {};     ///< What the training data are, as plain text.
  bool failed_final_check = false;  ///< The check at the end of training found the generator or its teacher unusable.
  std::string samples_path = {};    ///< Where a release has its samples; "" for a model alone.
  int64_t samples = 0;              ///< Number of samples there.
  int64_t copies = 0;               ///< Number of samples that were left out as copies.
};

/// Returns the model card of a generator, as Markdown that shows all names and texts as they are when rendered.
std::string model_card(const SamplingSpec& spec, const Clearance& clearance, const CardContents& contents);

}  // namespace agon::app
