// agon presets: lists the built-in settings, or prints one preset.
#include "algorithms/settings/presets.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <memory>

#include "algorithms/presets/resolve_settings.h"
#include "tools/cli/commands.h"
#include "tools/cli/terminal.h"

namespace agon::cli {
namespace {

void print_preset_parts() {
  const PresetParts parts = preset_parts();
  const auto print = [](const char* heading, const std::vector<PresetPart>& list) {
    print_stdout("{}\n", heading);
    for (const PresetPart& part : list)
      print_stdout("  {:<14}{}{}{}\n", part.name, part.about, part.data.empty() ? "" : "; for ",
                   fmt::join(part.data, ", "));
  };
  print_stdout(
      "Presets are named ALGORITHM-DATA-NET, such as md-gan-mnist-mlp or fl-gan-ring-mlp. The default is auto.\n\n");
  print("ALGORITHM", parts.algorithms);
  print("DATA", parts.data);
  print("NET", parts.networks);
  print_stdout(
      "\n`agon presets NAME` prints a preset as TOML, to save and edit.\n"
      "`agon presets --all` lists every name, including the papers' variants such as md-gan-mnist-mlp-b100.\n");
}

void print_all_presets() {
  size_t width = 0;
  for (const Preset& preset : presets()) width = std::max(width, preset.name.size());
  for (const Preset& preset : presets()) print_stdout("{:<{}}  {}\n", preset.name, width, preset.about);
  print_stdout("\nN is the number of workers and b the batch size.\n");
}

void add_presets(CLI::App& program) {
  struct Arguments {
    std::string name;
    bool all = false;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command = program.add_subcommand("presets", "List the presets, or print one as TOML");
  command->add_option("NAME", arguments->name, "Preset to print");
  command->add_flag("--all", arguments->all,
                    "Without NAME, list every preset; with NAME, also print the default keys, with descriptions");
  command->footer(
      "A settings file can start with `extends = \"md-gan-mnist-mlp\"` and contain only the keys that differ.\n\n"
      "Examples:\n"
      "  agon presets --all\n"
      "  agon presets md-gan-mnist-mlp > mine.toml");
  command->callback([arguments] {
    if (arguments->name.empty()) return arguments->all ? print_all_presets() : print_preset_parts();
    const Preset chosen = preset(arguments->name);
    const std::string origin = "preset " + chosen.name;
    print_stdout("{}", arguments->all ? resolve_settings(chosen.toml, origin, {}).to_toml(/*with_descriptions=*/true)
                                      : merged_toml(with_bases(chosen.toml, origin)));
  });
}

const CommandRegistration kPresetsCommand("presets", add_presets);

}  // namespace
}  // namespace agon::cli
