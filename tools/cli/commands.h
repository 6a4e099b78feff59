// A command registers the function that adds it to the program, with its flags, its help text and its callback. It
// reports failure by throwing agon::Error, whose ErrorCode becomes the exit code.
//
// Help texts are also the source of docs/reference/commands.md. In a footer, lines indented by two spaces become a code
// block.
#pragma once

#include <string>

namespace CLI {
class App;
}

namespace agon::cli {

/// Lists the commands that a user's own training program offers if its main() calls run_program().
inline constexpr const char* kCommandsOfPrograms[] = {
    "train",   "launch", "plan",  "check",  "data", "serve",  "join",  "certificates", "status", "report",
    "compare", "layers", "sweep", "sample", "eval", "export", "audit", "release",      "presets"};

/// Registers a command at static initialization. `add` adds the subcommand `name` to the parser. The name must also be
/// listed in kGroups (command_line.cpp), which determines its place in `agon --help`.
struct CommandRegistration {
  CommandRegistration(const std::string& name, void (*add)(CLI::App& program));
};

}  // namespace agon::cli
