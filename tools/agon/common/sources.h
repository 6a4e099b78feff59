#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "datasets/dataset.h"
#include "engine/nn/generator.h"

namespace CLI {
class App;
}

// What the words on the command line stand for: presets, settings files, run folders, datasets, generators.

namespace agon::cli {

/// A settings text by the name of a preset, a TOML file, or a run folder (its config.toml).
struct SettingsSource {
  std::string text, origin;
  std::string name;  ///< for the run folder: the preset's, or the file's without its ending
};
SettingsSource settings_source(const std::string& preset_or_file);

/// The settings of the run in `folder`, with `overrides`. If its data have moved, looks for them by name.
Settings settings_of_run(const std::string& folder, const std::vector<std::string>& overrides = {});
/// The same of a config.toml that was read already.
Settings settings_of_config(const std::string& text, const std::string& config,
                            const std::vector<std::string>& overrides);

/// The same for people to read, by section, with the defaults of what an older agon did not write. Without the plugin
/// that a run needs, config.toml as it stands.
nlohmann::json recorded_settings(const std::string& folder);

/// The flag --plugin, which opens a library with algorithms.
void add_plugin_option(CLI::App& command);

/// Whether a name is that of a built-in set, which is made from the seed.
bool is_synthetic(const std::string& name);

/// Data by name: a path, a built-in set, which the seed makes, or a name such as "mnist" that is looked up in ./data
/// and $AGON_DATA.
DataSource open_dataset(const std::string& name, uint64_t seed = 1);
/// The same, or nothing if there are no such data.
std::optional<DataSource> find_dataset(const std::string& name, uint64_t seed = 1);

/// The data of data.sites, or those of data.path.
DataSource open_data(const Settings& settings);

/// Data for the scores of a run whose workers have data of their own: data.path, unless it is only a name, as in a
/// preset, and there are no such data here.
std::optional<DataSource> evaluation_data(const Settings& settings);

/// Makes data.path and data.sites absolute if they exist, so that a run's config.toml means the same in every folder.
void locate_data(Settings& settings);

/// The shape of the full dataset of this name: "mnist", "cifar10", "celeba", "celeba64", "cifar10-64"; else nothing.
std::optional<DataShape> known_shape(const std::string& name);

/// The shape of the run's data, on which its plan depends. If there are no such data on this machine, known_shape()
/// tells it.
DataShape data_shape(const Settings& settings);

/// The generator of a run folder, of a checkpoint in a run folder, or in an exported file. With `mean`, the mean of
/// all generators in a checkpoint.
Generator open_generator(std::shared_ptr<Device> device, const std::string& path, bool mean = false);

/// Error(kUsage) if a command would write over what it reads.
void check_not_overwriting(const std::string& out, const std::string& source);

}  // namespace agon::cli
