// The losses, penalties, optimizers and schedules that `agon layers` and the reference describe.
#pragma once

#include <string>
#include <vector>

#include "engine/config/settings.h"

namespace agon::cli {

/// Describes one value of a settings key in terms of PyTorch.
struct TorchEquivalent {
  std::string name;               ///< The value: "wgan-gp".
  std::vector<std::string> keys;  ///< Keys that configure it.
  std::string torch;              ///< Equivalent PyTorch code.
  std::string description = "";   ///< Empty if the description of the key suffices.
};

/// Describes all values of one key.
struct KeyEquivalents {
  std::string key;  ///< "discriminator.penalty". A generator.* key also exists for the discriminator.
  std::vector<TorchEquivalent> values;
};

/// Returns the keys that select the loss, the gradient penalty, the optimizer and the learning-rate schedule.
const std::vector<KeyEquivalents>& torch_equivalents();

/// Returns the declaration of `key`, which must be one of run_options().
Settings::Option run_option(const std::string& key);

}  // namespace agon::cli
