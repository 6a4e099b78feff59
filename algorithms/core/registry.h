// Looks up and creates the registered algorithms.
#pragma once

#include <map>
#include <memory>
#include <string>

#include "algorithms/core/program.h"

namespace agon {

/// Makes `kind` the default algorithm of this process. It replaces a registered one of the same name.
void set_main_program(AlgorithmKind kind);
/// Returns the argument of set_main_program(), or null.
const AlgorithmKind* main_program();
/// Returns all registered algorithms by name.
const std::map<std::string, AlgorithmKind>& algorithm_kinds();
/// Returns the algorithm called `name`. Throws Error(kUsage), suggesting the closest name, if there is none.
const AlgorithmKind& algorithm_kind(const std::string& name);
/// Returns the algorithm that algorithm.name selects. Throws like algorithm_kind().
const AlgorithmKind& algorithm_of(const Settings& settings);

/// Returns whether algorithm.name is an Algorithm, whose settings describe its networks, and not another Program.
bool uses_gan(const Settings& settings);
/// Creates the algorithm named by algorithm.name. Throws Error(kUsage) for an unknown name or unsupported settings.
std::unique_ptr<Program> make_algorithm(TrainContext& context);

}  // namespace agon
