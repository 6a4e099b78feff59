// Turns a Program into a training binary. Link it to agon::agon.
#pragma once

#include "algorithms/core/algorithm.h"

namespace agon {

/// Implements the main() of a binary that trains the Program which `kind` makes. See the template below.
int run_program(int argc, char** argv, AlgorithmKind kind);

/// Implements the main() of a binary that trains the Program `P`, and returns its exit code. The binary has the
/// commands of `agon` that train, compare and use models. It trains `P` unless a preset names a built-in algorithm.
///
///   int main(int argc, char** argv) {
///     return run_program<MyGan>(argc, argv, {.name = "my-gan", .options = keys_of<MyOptions>()});
///   }
///
/// The `options` of `kind` are the program's own keys, and its defaults for shared ones such as run.iterations.
template <std::derived_from<Program> P>
int run_program(int argc, char** argv, AlgorithmKind kind) {
  kind.make = make<P>;
  return run_program(argc, argv, std::move(kind));
}

}  // namespace agon
