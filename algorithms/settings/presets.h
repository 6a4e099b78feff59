// Built-in settings and sweeps. A preset named <algorithm>-<data>-<net>[-<variant>...] is composed from the tables in
// parts/ and in experiments/<paper>/variants.toml; README.md in this folder describes their format.
#pragma once

#include <string>
#include <vector>

namespace agon {

/// Holds a built-in settings file or sweep file.
struct Preset {
  std::string name;
  std::string about;  ///< One-line description.
  std::string toml;   ///< Content of the file.
};

/// Returns true if `name` is a preset.
bool has_preset(const std::string& name);
/// Returns the preset `name`. Throws Error(kUsage), with a suggestion, if there is none.
Preset preset(const std::string& name);
/// Returns all presets, sorted by name. Composes several hundred on the first call; prefer preset() for one.
const std::vector<Preset>& presets();

/// Describes one choice for a part of a preset's name.
struct PresetPart {
  std::string name;                    ///< "md-gan", "mnist", "mlp".
  std::string about;                   ///< One-line description.
  std::vector<std::string> data = {};  ///< For a network, the datasets for which it is defined.
};

/// Holds the choices for each part of a preset's name, in the order of their files.
struct PresetParts {
  std::vector<PresetPart> algorithms;
  std::vector<PresetPart> data;
  std::vector<PresetPart> networks;
};

/// Returns the parts from which presets are composed.
PresetParts preset_parts();

/// Returns the built-in sweeps (algorithms/experiments/<paper>/*.toml), sorted by name.
const std::vector<Preset>& sweep_presets();
/// Returns the built-in sweep `name`. Throws Error(kUsage), with a suggestion, if there is none.
const Preset& sweep_preset(const std::string& name);

/// Holds the text of a settings file and its name for error messages.
struct TomlText {
  std::string text;
  std::string origin;
};

/// Follows `extends = "PRESET"` and returns the texts in the order in which to read them: bases first, `text` last.
/// Throws Error(kUsage) for an unknown preset or a cycle.
std::vector<TomlText> with_bases(const std::string& text, const std::string& origin);

/// Merges the texts into one file without `extends`. Later texts override earlier ones.
std::string merged_toml(const std::vector<TomlText>& texts);

}  // namespace agon
