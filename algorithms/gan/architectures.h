#pragma once

#include <string>
#include <vector>

namespace agon {

/// Describes a built-in pair of generator and discriminator.
struct Architecture {
  std::string name;           ///< such as "mnist-mlp"
  std::string description;    ///< one line, with the source
  std::string generator;      ///< layer list as JSON
  std::string discriminator;  ///< layer list as JSON
};

/// Returns all built-in architectures.
const std::vector<Architecture>& architectures();

/// Returns a built-in architecture. Throws Error(kUsage), suggesting the closest name, if there is none.
const Architecture& architecture(const std::string& name);

}  // namespace agon
