// Resolves the arguments of a call to settings, datasets and generators.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "algorithms/generator/generator.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "datasets/convert/convert.h"
#include "datasets/dataset.h"
#include "datasets/site_metadata.h"
#include "datasets/sites.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Holds an unparsed settings file.
struct SettingsSource {
  std::string text;    ///< TOML text, already upgraded; see upgrade_config().
  std::string origin;  ///< File name or "preset NAME", for error messages.
  std::string name;    ///< Preset name, folder name or file stem; names the default run folder.
};

/// Reads a preset, a TOML file, or a run folder's config.toml. A preset takes precedence over a path of the same name.
/// Throws Error(kUsage) if there is none.
SettingsSource settings_source(const std::string& preset_or_file);
/// Returns the settings that select the program `kind`, and leave all else to its defaults.
SettingsSource defaults_of(const AlgorithmKind& kind);

/// Resolves `source` with the key=value `overrides`, like resolve_settings(). Also downloads the pretrained models that
/// `overrides` name. The user has asked for those, so they need no known hash.
Settings settings_of_source(const SettingsSource& source, const std::vector<std::string>& overrides);

/// Returns the settings of the run in `folder`, with key=value `overrides`. Looks up a dataset that has moved by name.
Settings settings_of_run(const std::string& folder, const std::vector<std::string>& overrides = {});

/// Returns the settings of the run in `folder`, like the overload above. If the run reads files outside its dataset's
/// folder, also applies the user's --follow-links and --root from `frontend`.
Settings settings_of_run(const std::string& folder, std::vector<std::string> overrides, const Frontend& frontend);

/// Works like settings_of_run(), given the upgraded `text` of the file `config`.
Settings settings_of_config(const std::string& text, const std::string& config,
                            const std::vector<std::string>& overrides);

/// Returns a run's settings by section, for display. Keys that config.toml lacks get their defaults. If
/// the settings cannot be resolved, for example without the run's plugin, returns config.toml as written.
nlohmann::json recorded_settings(const std::string& folder);
/// Returns true if `folder` holds the run of a Program that this binary lacks.
bool is_foreign_run(const std::string& folder);

/// Returns the options with which a run reads its data. With sites, no option may be derived from the data, because all
/// sites must read alike. Throws Error(kUsage) if the settings need file access that the user has not granted; see
/// Settings::missing_right().
ReadOptions data_options(const Settings& settings);

/// Returns the options that `assignments` select, each key=value for one of read_keys().
ReadOptions data_options(const std::vector<std::string>& assignments);

/// Records a site's dataset path and reading options (`assignments`) in its `folder` for a run, for read_like_run().
void write_site_reading(const std::string& folder, const std::string& data,
                        const std::vector<std::string>& assignments);

/// Returns the key=value options for reading the dataset `data` as the run or site of `source` read its training data,
/// followed by the user's `assignments`. If `source` belongs to no run or site, returns only `assignments`.
/// Options about files and labels are included only if `data` is empty, the run's own dataset, or a copy of it.
/// Throws Error(kUsage) if `assignments` set an is_table_key(), or do not grant the file access that the run has used.
std::vector<std::string> read_like_run(const std::string& source, const std::string& data,
                                       const std::vector<std::string>& assignments);

/// Returns a key for caching the dataset of `settings`, made of its paths and all reading options.
std::string data_cache_key(const Settings& settings);

/// Returns true if `name` is a built-in synthetic dataset.
bool is_synthetic(const std::string& name);

/// Returns the path of a dataset, or the name of a synthetic one. Throws Error(kData) if it is not found.
std::string require_data_path(const std::string& name);

/// Opens a dataset: a path, a synthetic dataset generated from `seed`, or a name such as "mnist" that is looked up in
/// the current folder, ./data and $AGON_DATA. kInMemory selects the data of `frontend`. Throws Error(kData) if it is
/// missing or invalid.
DataSource open_dataset(const std::string& name, const ReadOptions& options, uint64_t seed = 1,
                        const Frontend& frontend = {});

/// Finds a dataset like open_dataset(), and applies read_unless_packed() to it.
std::optional<RawSource> open_undecoded(const std::string& name, const ReadOptions& options);

/// Works like open_dataset(), but returns nullopt for an empty name or a bare name that is not found.
std::optional<DataSource> find_dataset(const std::string& name, const ReadOptions& options = {}, uint64_t seed = 1,
                                       const Frontend& frontend = {});

/// Loads the sites that data.sites names. Throws Error(kData) if they are missing or invalid.
std::vector<Site> open_sites(const std::string& folder, const ReadOptions& options, const Frontend& frontend);

/// Returns sites that have the given metadata and no local data.
std::vector<Site> remote_sites(const std::vector<DatasetMetadata>& all);

/// Returns the sites that serve() has recorded in a run folder; none for other runs.
std::vector<DatasetMetadata> served_sites(const std::string& folder);

/// Returns the files of data.path, which need not exist. The calls that get them share one listing of their folder.
SourceFiles data_files(const Settings& settings);

/// Opens the training data of a run: data.sites if it is set, otherwise data.path, whose data_files() are `files`.
DataSource open_data(const Settings& settings, const SourceFiles& files, const Frontend& frontend);

/// Works like the overload above, and lists the files itself.
DataSource open_data(const Settings& settings, const Frontend& frontend = {});

/// Opens data.path as the evaluation data of a multi-site run. Returns nullopt if it is a bare name, as in a preset,
/// that is not found on this machine.
std::optional<DataSource> evaluation_data(const Settings& settings, const Frontend& frontend = {});

/// Makes the paths of existing input files absolute, so that config.toml does not depend on the working directory.
void locate_data(Settings& settings);

/// Returns the shape in which `settings` read a standard dataset ("mnist", "cifar10", ...), or nullopt for other data.
std::optional<DataShape> known_shape(const Settings& settings);

/// Returns the shape of a run's data, for plan(). Uses known_shape() if the dataset is not on this machine. `files` are
/// the data_files() of `settings`.
DataShape data_shape(const Settings& settings, const SourceFiles& files, const Frontend& frontend);

/// Works like the overload above, and lists the files itself.
DataShape data_shape(const Settings& settings, const Frontend& frontend = {});

/// Describes the images of a dataset before any is held out.
struct HeaderSurvey {
  DataShape shape;
  int64_t median_side = 0;  ///< see RawSplit::median_side
};

/// Works like data_shape(), but decodes no image file whose header tells its size, and reports no finding.
HeaderSurvey survey_headers(const Settings& settings, const SourceFiles& files, const Frontend& frontend);

/// Loads a generator from a run folder, a checkpoint inside one, or a generator file. With `mean`, averages all
/// generators of a checkpoint (FedAvg). Loading a checkpoint needs the run's data.
Generator open_generator(std::shared_ptr<Device> device, const std::string& path, const Frontend& frontend,
                         bool mean = false, bool with_teacher = true);

/// Returns a sentence with the number of iterations that a generator has trained for, if its run is unfinished or was
/// shortened by a deadline. Returns "" otherwise.
std::string unfinished_text(const SamplingSpec& spec);

}  // namespace agon::app
