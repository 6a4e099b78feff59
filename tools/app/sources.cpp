#include "tools/app/sources.h"

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/core/rights.h"
#include "algorithms/settings/presets.h"
#include "algorithms/settings/upgrade_config.h"
#include "algorithms/train/run_files.h"
#include "algorithms/train/run_folder.h"
#include "datasets/name_list.h"
#include "datasets/sites.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/config/assignments.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/io/safetensors.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/home_folder.h"
#include "tools/app/format.h"
#include "tools/app/sample_files.h"

namespace agon::app {

bool is_synthetic(const std::string& name) {
  const auto names = synthetic_names();
  return std::find(names.begin(), names.end(), name) != names.end();
}

namespace {

namespace fs = std::filesystem;
using nlohmann::json;

constexpr const char* kSiteReading = "reading.toml";

/// Returns the path of the dataset with a bare name such as "mnist", or "" if it is not found.
std::string find_data(const std::string& name) {
  std::vector<fs::path> folders{"", "data"};
  if (const char* folder = std::getenv("AGON_DATA"); folder && *folder) folders.emplace_back(expand_home(folder));
  std::error_code ignored;
  for (const fs::path& folder : folders)
    for (const std::string& candidate : {name, name + ".safetensors"})
      if (fs::exists(folder / candidate, ignored)) return (folder / candidate).string();
  return "";
}

/// Describes a training set from the papers, so that `agon plan` works without the data. The MD-GAN paper holds out
/// 10,000 of CelebA's 202,599 images.
struct KnownSet {
  std::string name;
  DataShape shape;
};
const std::vector<KnownSet> kKnownSets = {
    {"mnist", {{{28, 28, 1}, 10}, 60000}},
    {"cifar10", {{{32, 32, 3}, 10}, 50000}},
    {"celeba", {{{128, 128, 3}, 0}, 192599}},
    {"celeba64", {{{64, 64, 3}, 0}, 192599}},     // agon data convert celeba ... --size 64
    {"cifar10-64", {{{64, 64, 3}, 10}, 50000}},   // agon data convert cifar10 ... --size 64
    {"cifar10-part", {{{32, 32, 3}, 10}, 7728}},  // the parts of the scaled-down figures
    {"mnist-part", {{{28, 28, 1}, 10}, 15000}},
    {"cifar10-part-64", {{{64, 64, 3}, 10}, 7728}},
    {"celeba-part-64", {{{64, 64, 3}, 0}, 900}},
    {"chest-xray-64", {{{64, 64, 1}, 3}, 1012}},
};

bool path_exists(const fs::path& path) {
  std::error_code ignored;
  return fs::exists(path, ignored);
}

bool is_in_memory(const std::string& name, const Frontend& frontend) { return name == kInMemory && frontend.load_data; }

[[noreturn]] void fail_without_arrays() {
  fail(ErrorCode::kData,
       "this run was trained on arrays in Python, which its folder does not hold; pass them again, or save them with "
       "numpy.savez() and pass the file with --data (for sites, their folder with --set data.sites=DIR)");
}

bool is_path(const std::string& name) { return name.find('/') != std::string::npos || path_exists(name); }

/// Returns the absolute path of a dataset. Returns `name` if it does not exist, or if the path is not UTF-8, which TOML
/// requires.
std::string absolute_data_path(const std::string& name) {
  if (name.empty() || is_synthetic(name)) return name;
  const std::string found = is_path(name) ? name : find_data(name);
  if (found.empty() || !path_exists(found)) return name;
  std::string absolute = fs::absolute(found).lexically_normal().string();
  if (absolute.size() > 1 && absolute.ends_with('/')) absolute.pop_back();
  std::error_code ignored;
  return is_utf8(absolute) && fs::equivalent(absolute, found, ignored) ? absolute : name;
}

/// Returns the absolute path of a model's folder. Returns `name` if it is a keyword, or the name of a model on the Hub.
std::string absolute_model_path(const std::string& name) {
  std::vector<std::string> names = pinned_models();
  names.insert(names.end(), {"auto", "none", "random"});
  std::error_code ignored;
  return fs::is_directory(name, ignored) && std::ranges::count(names, name) == 0 ? absolute_data_path(name) : name;
}

/// Returns true if two folders hold the same names, as a copy of a dataset does.
bool have_same_entries(const fs::path& a, const fs::path& b) {
  const auto entries_of = [](const fs::path& folder) {
    std::set<fs::path> names;
    std::error_code ignored;
    for (const auto& entry : fs::directory_iterator(folder, ignored)) names.insert(entry.path().filename());
    return names;
  };
  const std::set<fs::path> in_a = entries_of(a);
  const std::set<fs::path> in_b = entries_of(b);
  return !in_a.empty() && in_a == in_b;
}

/// Returns true if the dataset `data` is the one that a run's section [data], `run`, names: at the same path, moved,
/// copied, or as one of its sites. An empty `data` stands for the run's dataset.
bool is_dataset_of_run(const std::string& data, json run) {
  const auto path_of = [&](const char* key) {
    return fs::path(run[key].is_string() ? run[key].get<std::string>() : "");
  };
  const fs::path run_path = path_of("path");
  const fs::path sites = path_of("sites");
  const fs::path path = absolute_data_path(data);
  if (data.empty() || path == run_path) return true;
  const bool has_moved = !path_exists(run_path) && path.filename() == run_path.filename();
  const bool is_site_data = !sites.empty() && (path == sites || path.parent_path() == sites);
  return has_moved || is_site_data || have_same_entries(run_path, path);
}

/// Returns the shape of a built-in dataset with its default options, without generating all of it. It has no labels.
DataShape default_synthetic_shape(const std::string& name) {
  DataShape shape = shape_of(synthesize(name, {.count = 1, .test_count = 1}));
  shape.count = synthetic_set(name).default_count;
  shape.labels.clear();
  return shape;
}

/// Makes the paths of the tables in `settings` absolute.
void locate_tables(Settings& settings) {
  if (const std::string root = settings.text("data.root"); !root.empty())
    settings.set_text("data.root", absolute_data_path(root));
  for (const char* key : {"data.labels", "data.attributes"}) {
    const std::string text = settings.text(key);  // FILE:COLUMN
    const std::string table = text.substr(0, column_colon(text));
    if (path_exists(table) && fs::path(table).has_extension())
      settings.set_text(key, absolute_data_path(table) + text.substr(table.size()));
  }
}

/// Applies absolute_model_path() to the models in a list of layers, and in those nested in it.
void locate_models(json& layers) {
  if (!layers.is_structured()) return;
  if (layers.contains("model") && layers["model"].is_string()) layers["model"] = absolute_model_path(layers["model"]);
  for (json& nested : layers) locate_models(nested);
}

/// Returns settings that hold only read_keys(), with the key=value `assignments` applied. A user's own program may
/// change the defaults of these keys.
Settings read_settings(const std::vector<std::string>& assignments) {
  Settings settings;
  settings.declare(read_keys());
  for (const Settings::Option& option : main_program() ? main_program()->options : std::vector<Settings::Option>())
    if (settings.has(option.key)) settings.declare({option});
  for (const std::string& assignment : assignments) settings.set(assignment, "command line");
  return settings;
}

/// Works like open_dataset(). `files` are those of the dataset `name`.
DataSource open_files(const std::string& name, const SourceFiles& files, const ReadOptions& options, uint64_t seed,
                      const Frontend& frontend) {
  if (is_in_memory(name, frontend)) return frontend.load_data(options);
  require_data_path(name);
  return options.holds_out() ? load_with_test(files, seed, options) : load_data(files, seed, options);
}

/// Returns the files of the dataset `name`, which need not exist.
SourceFiles files_of(const std::string& name) { return is_synthetic(name) || is_path(name) ? name : find_data(name); }

/// Describes the training data of a run, read with `options`, in the cheapest way that their kind allows.
HeaderSurvey describe_data(const Settings& settings, const SourceFiles& files, const ReadOptions& options,
                           const Frontend& frontend) {
  const auto shape_by_loading = [&] { return shape_of(open_data(settings, files, frontend)); };
  const bool has_sites = !options.data_dependent;
  const std::string name = config_of(settings).data.path;
  if (has_sites || is_in_memory(name, frontend)) return {shape_by_loading()};
  if (is_synthetic(name)) {
    const bool is_converted = options.size > 0 || options.channels > 0 || !options.classes.empty();
    const bool needs_labels = config_of(settings).data.partition.kind != "iid";
    return {is_converted || needs_labels ? shape_by_loading() : default_synthetic_shape(name)};
  }
  if (const std::optional<DataShape> known = known_shape(settings); known && find_data(name).empty()) return {*known};
  require_data_path(name);
  const std::optional<RawSplit> split = training_split(files, options);
  if (!split) return {shape_by_loading()};
  return {{split->schema(), split->count, split->labels}, split->median_side};
}

}  // namespace

SettingsSource defaults_of(const AlgorithmKind& kind) {
  return {fmt::format("{}algorithm.name = {}", kind.make.uses_gan() ? "extends = \"auto\"\n" : "", to_toml(kind.name)),
          "the defaults", kind.name};
}

SettingsSource settings_source(const std::string& name) {
  std::error_code ignored;
  const fs::path path(name);
  if (has_preset(name)) return {preset(name).toml, "preset " + name, name};  // Use ./NAME for a folder of that name.
  if (fs::is_directory(path, ignored)) {
    const std::string config = Folder(name) / "config.toml";
    if (!fs::exists(config, ignored))
      fail(ErrorCode::kUsage, "{} is a folder without config.toml; expected a preset, a TOML file or a run folder",
           name);
    return {upgrade_config(read_text(config), config, ConfigUse::kResume), config,
            (fs::absolute(path) / "").lexically_normal().parent_path().filename().string()};
  }
  if (const auto kind = algorithm_kinds().find(name);  // The built-in algorithms have presets.
      kind != algorithm_kinds().end() && (&kind->second == main_program() || !kind->second.make.uses_gan()))
    return defaults_of(kind->second);
  if (fs::exists(path, ignored))
    return {upgrade_config(read_text(name), name, ConfigUse::kStart), name, path.stem().string()};
  if (path.extension() == ".toml") fail(ErrorCode::kUsage, "the settings file {} does not exist", name);
  preset(name);  // Throws, and suggests the closest name.
  return {};
}

Settings settings_of_source(const SettingsSource& source, const std::vector<std::string>& overrides) {
  Settings settings = resolve_upgraded(source.text, source.origin, overrides);
  download_assigned_models(settings, overrides);
  return settings;
}

Settings settings_of_run(const std::string& folder, const std::vector<std::string>& overrides) {
  const std::string config = Folder(folder) / "config.toml";
  return settings_of_config(upgrade_config(read_text(config), config, ConfigUse::kResume), config, overrides);
}

Settings settings_of_run(const std::string& folder, std::vector<std::string> overrides, const Frontend& frontend) {
  Settings settings = settings_of_run(folder, overrides);
  if (settings.missing_right().empty()) return settings;
  overrides.insert(overrides.end(), frontend.rights.begin(), frontend.rights.end());
  return settings_of_run(folder, overrides);
}

Settings settings_of_config(const std::string& text, const std::string& config,
                            const std::vector<std::string>& overrides) {
  Settings settings = resolve_upgraded(text, config, overrides);
  const fs::path data = config_of(settings).data.path;
  if (const bool has_moved = data.is_absolute() && !path_exists(data); has_moved) {
    std::vector<std::string> by_name = {"data.path=" + data.filename().string()};
    by_name.insert(by_name.end(), overrides.begin(), overrides.end());
    settings = resolve_upgraded(text, config, by_name);
  }
  download_assigned_models(settings, overrides);
  locate_data(settings);
  return settings;
}

bool is_foreign_run(const std::string& folder) {
  const std::string config = Folder(folder) / "config.toml";
  const json table = parse_toml(read_text(config), config);
  const json name = table.value("/algorithm/name"_json_pointer, json());
  return name.is_string() && !algorithm_kinds().contains(name.get<std::string>()) && !table.contains("gan");
}

json recorded_settings(const std::string& folder) {
  const std::string config = Folder(folder) / "config.toml";
  const std::string text = read_text(config);
  json table = parse_toml(text, config);
  if (const json seed = table.value("/run/seed"_json_pointer, json()); !seed.is_number_integer())
    fail(ErrorCode::kData, "run.seed is {} in {}, expected an integer; the file is corrupt, restore it from a backup",
         seed.is_null() ? "missing" : to_toml(seed), config);
  try {
    table = parse_toml(resolve_settings(text, config, {}).to_toml(), config);
  } catch (const Error&) {  // Unknown algorithm or key: show the file as written.
  }
  const auto data = "/data/path"_json_pointer;
  if (table.contains(data) && table[data].is_string()) table[data] = absolute_data_path(table[data].get<std::string>());
  return table;
}

ReadOptions data_options(const Settings& settings) {
  if (!settings.missing_right().empty()) fail(ErrorCode::kUsage, "{}", settings.missing_right());
  ReadOptions options = read_options(settings);
  const bool has_sites = !(config_of(settings).data.sites + options.site_column).empty();
  options.data_dependent = !has_sites;
  options.condition_channels = config_of(settings).gan.condition_channels;
  return options;
}

ReadOptions data_options(const std::vector<std::string>& assignments) {
  return read_options(read_settings(assignments));
}

std::vector<std::string> read_like_run(const std::string& source, const std::string& data,
                                       const std::vector<std::string>& assignments) {
  for (const std::string& assignment : assignments)
    if (const std::string key = assigned_key(assignment); is_table_key(key))
      fail(ErrorCode::kUsage, "{} applies only where data enter; pass a table from agon data index, or a packed file",
           key);
  // A run records how it read its data in config.toml, and a site in a file of its own.
  const std::string folder = run_folder_of(source);
  const fs::path site_file = (fs::is_directory(source) ? Folder(source) : Folder::holding(source)) / kSiteReading;
  if (folder.empty() && !path_exists(site_file)) return assignments;
  const std::string config = folder.empty() ? site_file.string() : Folder(folder) / "config.toml";
  const json recorded = parse_toml(read_text(config), config);
  json run = recorded.value("data", json::object());
  if (run.is_object()) add_implied_data_keys(run);
  const bool is_run_data = is_dataset_of_run(data, run);
  // Other datasets take over only the keys about pixels and the split, not those about files and labels.
  const std::set<std::string> for_any_data = {"size",  "resize", "channels", "window",      "slice_axis",
                                              "depth", "crops",  "hold_out", "exact_range", "split_version"};
  std::vector<std::string> merged;
  // The run's window applies to other data only if they have more than 8 bits.
  if (!is_run_data && run.contains("window") && run["window"] != "") merged.emplace_back("data.accept=pixels");
  for (const Settings::Option& option : read_keys())
    if (const std::string name = option.key.substr(option.key.find('.') + 1);
        run.contains(name) && (is_run_data || for_any_data.contains(name)))
      merged.push_back(option.key + "=" + to_toml(run[name]));
  merged.insert(merged.end(), assignments.begin(), assignments.end());
  if (const std::vector<DataRight> rights = ungranted_rights(read_settings(merged), assignments); !rights.empty())
    fail(ErrorCode::kUsage, "{}", rights_error(rights, config));
  return merged;
}

void write_site_reading(const std::string& folder, const std::string& data,
                        const std::vector<std::string>& assignments) {
  Settings settings;
  settings.declare({{"data.path", "\"\"", "the site's data"}});
  settings.declare(read_keys());
  for (const std::string& assignment : assignments) settings.set(assignment, "command line");
  if (is_utf8(data)) settings.set_text("data.path", absolute_data_path(data));
  locate_tables(settings);
  Folder(folder).write(kSiteReading, config_header() + settings.to_toml());
}

std::string data_cache_key(const Settings& settings) {
  std::string key = fmt::format("{}\n{}", config_of(settings).data.path, config_of(settings).data.sites);
  for (const Settings::Option& option : read_keys()) key += "\n" + json_text(settings.raw(option.key));
  return key;
}

std::string require_data_path(const std::string& name) {
  if (name.empty())
    fail(ErrorCode::kData, "no dataset was given; pass --data with a file, a folder, {}",
         format_list(synthetic_names(), "or"));
  if (name == kInMemory) fail_without_arrays();
  if (is_synthetic(name) || is_path(name)) return name;
  const std::string found = find_data(name);
  if (found.empty())
    fail(ErrorCode::kData,
         "dataset \"{}\" was not found in the current folder, ./data or $AGON_DATA; pass its path with --data, or use "
         "the built-in {}",
         name, format_list(synthetic_names(), "or"));
  return found;
}

DataSource open_dataset(const std::string& name, const ReadOptions& options, uint64_t seed, const Frontend& frontend) {
  return open_files(name, files_of(name), options, seed, frontend);
}

std::optional<RawSource> open_undecoded(const std::string& name, const ReadOptions& options) {
  require_data_path(name);
  return read_unless_packed(files_of(name), options);
}

std::optional<DataSource> find_dataset(const std::string& name, const ReadOptions& options, uint64_t seed,
                                       const Frontend& frontend) {
  if (name.empty()) return std::nullopt;
  const bool is_bare_name = !is_synthetic(name) && !is_in_memory(name, frontend) && !is_path(name);
  if (is_bare_name && find_data(name).empty()) return std::nullopt;
  return open_dataset(name, options, seed, frontend);
}

std::optional<DataSource> evaluation_data(const Settings& settings, const Frontend& frontend) {
  return find_dataset(config_of(settings).data.path, data_options(settings), config_of(settings).run.seed, frontend);
}

std::vector<Site> open_sites(const std::string& folder, const ReadOptions& options, const Frontend& frontend) {
  if (folder != kInMemory) return load_sites(folder, options);
  if (!frontend.load_sites) fail_without_arrays();
  return frontend.load_sites(options);
}

std::vector<Site> remote_sites(const std::vector<DatasetMetadata>& all) {
  std::vector<Site> sites;
  for (const DatasetMetadata& metadata : all) sites.push_back({metadata, {}});
  return sites;
}

std::vector<DatasetMetadata> served_sites(const std::string& folder) try {
  std::vector<DatasetMetadata> sites;
  if (const std::string text = RunFolder::sites_of(folder); !text.empty())
    for (const nlohmann::json& site : parse_json(text))
      sites.push_back(DatasetMetadata::from_json(site.get<std::string>()));
  return sites;
} catch (const json::exception&) {
  fail(ErrorCode::kData, "{}, the list of the run's sites, is damaged; restore it from a backup",
       Folder(folder) / ".sites");
}

SourceFiles data_files(const Settings& settings) { return files_of(config_of(settings).data.path); }

DataSource open_data(const Settings& settings, const Frontend& frontend) {
  return open_data(settings, data_files(settings), frontend);
}

DataSource open_data(const Settings& settings, const SourceFiles& files, const Frontend& frontend) {
  if (config_of(settings).data.sites.empty())
    return open_files(config_of(settings).data.path, files, data_options(settings), config_of(settings).run.seed,
                      frontend);
  ReadingReport report(data_options(settings));
  const std::optional<DataSource> eval_data = evaluation_data(settings, frontend);
  const DataSource data = sites_data_source(
      open_sites(config_of(settings).data.sites, data_options(settings), frontend), eval_data ? &*eval_data : nullptr);
  warn_about_differences(data);
  return data;
}

void locate_data(Settings& settings) {
  for (const char* key : {"data.path", "data.sites"}) settings.set_text(key, absolute_data_path(settings.text(key)));
  locate_tables(settings);
  for (const char* key : {"generator.init_from", "discriminator.init_from", "generator.frozen_weights",
                          "discriminator.frozen_weights", "eval.extractor"})
    if (const std::string file = settings.text(key);
        file.find('/') != std::string::npos || file.ends_with(".safetensors"))
      settings.set_text(key, absolute_data_path(file));
  for (const char* key : {"discriminator.backbone", "eval.extractor"}) {
    if (const std::string model = absolute_model_path(settings.text(key)); model != settings.text(key))
      settings.set_text(key, model);
  }
  json layers = settings.raw("discriminator.layers");
  locate_models(layers);
  if (layers != settings.raw("discriminator.layers")) settings.set("discriminator.layers=" + to_toml(layers));
}

std::optional<DataShape> known_shape(const Settings& settings) {
  const auto known = std::ranges::find(kKnownSets, config_of(settings).data.path, &KnownSet::name);
  if (known == kKnownSets.end()) return std::nullopt;
  const ReadOptions options = read_options(settings);
  DataShape shape = known->shape;
  if (options.size > 0) shape.sample.height = options.size;
  if (options.size > 0) shape.sample.width = options.width > 0 ? options.width : options.size;
  if (options.channels > 0) shape.sample.channels = options.channels;
  shape.count *= (options.flip ? 2 : 1) * (options.resize == Resize::kRandomCrop ? options.crops : 1);
  return shape;
}

DataShape data_shape(const Settings& settings, const SourceFiles& files, const Frontend& frontend) {
  return describe_data(settings, files, data_options(settings), frontend).shape;
}

DataShape data_shape(const Settings& settings, const Frontend& frontend) {
  return data_shape(settings, data_files(settings), frontend);
}

HeaderSurvey survey_headers(const Settings& settings, const SourceFiles& files, const Frontend& frontend) {
  ReadOptions unreported;
  unreported.on_read = [](const RawSource&) {};
  const ReadingReport silent(unreported);
  Settings unsplit = settings;
  unsplit.set("data.hold_out=no");  // A held-out split would need the pixels.
  ReadOptions options = data_options(unsplit);
  options.skips_values = true;
  return describe_data(unsplit, files, options, frontend);
}

namespace {

/// Warns if the workers' generators differ, as after gossip: the run's scores are then means over all of them.
void warn_of_other_generators(const json& summary, const Frontend& frontend) {
  const auto scores = summary.find("scores");
  if (scores == summary.end() || !scores->contains("generators") || scores->contains("ranking")) return;
  const bool all_score_alike = scores->contains("fd_deviation") && (*scores)["fd_deviation"] == 0;
  if ((*scores)["generators"] == 1 || all_score_alike) return;
  frontend.print("agon: using the first of {} workers' generators; the best one is in generator-best.safetensors\n",
                 json_text((*scores)["generators"]));
}

/// Returns the summary of the run whose latest or best generator is `file`, and null for any other file.
json summary_beside(const fs::path& file) {
  if (file.filename() != kBestGeneratorFile && file.filename() != "generator.safetensors") return {};
  return read_json_file(Folder::holding(file) / "summary.json");
}

/// Marks `generator` as unfinished if its run's `summary` says that the run was interrupted. Its `file` does not record
/// that if it holds the best generator, or if it was written before the run was extended.
void update_progress(Generator& generator, const fs::path& file, const json& summary) {
  const bool is_best = file.filename() == kBestGeneratorFile;
  if (!summary.contains("interrupted") || summary["interrupted"] != true || generator.spec().iterations_planned > 0)
    return;
  try {
    const std::string config = Folder::holding(file) / "config.toml";
    generator.set_progress(summary.at(json::json_pointer(is_best ? "/best/iteration" : "/iterations")),
                           parse_toml(read_text(config), config).at("/run/iterations"_json_pointer));
  } catch (const std::exception&) {  // The generator is usable without its run's settings.
  }
}

/// Averages the weights and running statistics of all generators, like a round of FedAvg.
Generator mean_generator(Trainer& trainer) {
  if (!trainer.algorithm().mixtures().empty())
    fail(ErrorCode::kUsage, "--mean averages weights, but this run's result is a mixture of generators; remove --mean");
  const int64_t count = trainer.algorithm().num_generators();
  GeneratorWeights mean;
  const auto add = [count](std::vector<float>& to, const std::vector<float>& values) {
    to.resize(values.size());
    for (size_t i = 0; i < values.size(); ++i) to[i] += values[i] / static_cast<float>(count);
  };
  for (int64_t i = 0; i < count; ++i) {
    const GeneratorWeights replica = trainer.algorithm().generator_weights(i);
    add(mean.weights, replica.weights);
    add(mean.state, replica.state);
  }
  Generator generator = trainer.generator();
  generator.set(mean);
  return generator;
}

/// Extracts the generator, or with `mean` the average of all, from the checkpoint `file`, which the user calls `path`.
/// The layout of a checkpoint depends on the algorithm, so this rebuilds the run's trainer, which needs the run's data.
Generator generator_of_checkpoint(const Device& device, const std::string& file, const std::string& path, bool mean,
                                  const Frontend& frontend) {
  const fs::path run = fs::absolute(file).parent_path().parent_path();
  if (!Folder(run).has("config.toml"))
    fail(ErrorCode::kData, "{} is a checkpoint outside a run folder; expected config.toml in {}", path, run.string());
  if (is_foreign_run(run.string()))
    fail(ErrorCode::kUsage,
         "{} is a checkpoint of another program, which alone can read it; run this command with that program, or pass "
         "{}, which has the models of the run's end or last stop",
         path, run.string());
  Settings settings = settings_of_run(run.string(), {"run.device=" + device.name()}, frontend);
  try {
    const DataSource data = open_data(settings, frontend);
    Trainer trainer(settings, data);
    trainer.resume_from(file);
    Generator generator = mean ? mean_generator(trainer) : trainer.generator();
    generator.round_attribute_statistics();
    return generator;
  } catch (const Error& error) {
    const std::string latest = Folder(run) / "generator.safetensors";
    const bool lacks_data = error.code() == ErrorCode::kData || !settings.missing_right().empty();
    if (mean || !lacks_data || !fs::exists(latest)) throw;
    fail(ErrorCode::kData, "{}; use the run's latest generator {} instead, which needs neither data nor sites",
         error.what(), latest);
  }
}

}  // namespace

std::string unfinished_text(const SamplingSpec& spec) {
  if (spec.iterations_planned == 0 && spec.cut_from == 0) return "";
  if (spec.iterations_planned == 0)
    return fmt::format("A deadline cut the generator's run from {} to {} iterations.", format_count(spec.cut_from),
                       format_count(spec.cut_to));
  return fmt::format("The generator is unfinished: it has had {} of its run's {} iterations.",
                     format_count(spec.iterations_done), format_count(spec.iterations_planned));
}

Generator open_generator(std::shared_ptr<Device> device, const std::string& path, const Frontend& frontend, bool mean,
                         bool with_teacher) {
  constexpr int64_t kAttempts = 8;  // draws for a sample that the teacher rejects; see Generator::set_attempts()
  const std::string file = mean ? generator_file(path) : model_file(path);
  const json summary = summary_beside(file);
  const auto for_sampling = [&](Generator generator) {
    if (!with_teacher) generator.set_teacher(nullptr);
    generator.set_attempts(kAttempts);
    update_progress(generator, file, summary);
    if (const std::string text = unfinished_text(generator.spec()); !text.empty())
      frontend.print("agon: warning: {}\n", text);
    return generator;
  };
  if (SafetensorsFile::open(file).is_checkpoint())
    return for_sampling(generator_of_checkpoint(*device, file, path, mean, frontend));
  if (mean)
    fail(ErrorCode::kUsage,
         "--mean needs all workers' generators, which {} does not contain; pass a checkpoint, "
         "RUN/checkpoints/iteration-N.safetensors",
         file);
  const bool was_chosen_from_folder = fs::is_directory(path);
  if (was_chosen_from_folder && file.ends_with(kBestGeneratorFile))
    frontend.print("agon: the run collapsed or diverged; using its best generator, {}\n", file);
  else if (was_chosen_from_folder)
    warn_of_other_generators(summary, frontend);
  else if (const fs::path folder = fs::absolute(file).parent_path(); file != path && folder.filename() == "checkpoints")
    warn_of_other_generators(read_json_file(Folder(folder.parent_path()) / "summary.json"), frontend);
  return for_sampling(Generator::open(std::move(device), file, with_teacher));
}

}  // namespace agon::app
