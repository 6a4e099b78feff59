#include "algorithms/core/registry.h"

#include "algorithms/core/options.h"
#include "engine/text.h"

namespace agon {
namespace {

std::map<std::string, AlgorithmKind>& registry() {
  static std::map<std::string, AlgorithmKind> kinds;
  return kinds;
}

constinit const AlgorithmKind* main_kind = nullptr;

}  // namespace

AlgorithmRegistration::AlgorithmRegistration(AlgorithmKind kind) {
  const auto [entry, is_new] = registry().emplace(kind.name, kind);
  if (!is_new) entry->second.make = {};  // duplicate name: algorithm_kind() reports it
}

void set_main_program(AlgorithmKind kind) {
  const std::string name = kind.name;
  main_kind = &(registry()[name] = std::move(kind));
}

const AlgorithmKind* main_program() { return main_kind; }

const std::map<std::string, AlgorithmKind>& algorithm_kinds() { return registry(); }

const AlgorithmKind& algorithm_kind(const std::string& name) {
  const auto found = registry().find(name);
  if (found != registry().end()) {
    if (!found->second.make) fail(ErrorCode::kUsage, "two algorithms are named \"{}\"; rename yours", name);
    return found->second;
  }
  const std::string shown = name.substr(0, 100);  // The name may come from a foreign file.
  std::vector<std::string> names;
  for (const auto& [known, kind] : registry()) names.push_back(known);
  fail(ErrorCode::kUsage,
       "unknown algorithm \"{}\"; did you mean \"{}\"? Available: {}. A run of another program needs that program",
       shown, nearest(shown, names), format_list(names));
}

const AlgorithmKind& algorithm_of(const Settings& settings) {
  return algorithm_kind(config_of(settings).algorithm.name);
}

bool uses_gan(const Settings& settings) { return algorithm_of(settings).make.uses_gan(); }

}  // namespace agon
