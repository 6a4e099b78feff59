#include "tools/agon/common/sources.h"

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/core/plugins.h"
#include "algorithms/presets/presets.h"
#include "algorithms/train/run_folder.h"
#include "datasets/held_out.h"
#include "datasets/sites.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/agon/common/format.h"

namespace agon::cli {

bool is_synthetic(const std::string& name) {
  const auto names = synthetic_names();
  return std::find(names.begin(), names.end(), name) != names.end();
}

namespace {

namespace fs = std::filesystem;
using nlohmann::json;

/// Where a bare name such as "mnist" is found; empty if nowhere.
std::string find_data(const std::string& name) {
  std::vector<fs::path> places{"", "data"};
  if (const char* folder = std::getenv("AGON_DATA"); folder && *folder) places.emplace_back(folder);
  std::error_code ignored;
  for (const fs::path& place : places)
    for (const std::string& candidate : {name, name + ".safetensors"})
      if (fs::exists(place / candidate, ignored)) return (place / candidate).string();
  return "";
}

/// Shapes of the papers' training sets, for plans where the data are not at hand. Of CelebA's 202,599 images the
/// MD-GAN paper takes 10,000 to test.
struct KnownSet {
  std::string name;
  DataShape shape;
};
const std::vector<KnownSet> kKnownSets = {
    {"mnist", {.sample = {28, 28, 1}, .classes = 10, .count = 60000}},
    {"cifar10", {.sample = {32, 32, 3}, .classes = 10, .count = 50000}},
    {"celeba", {.sample = {128, 128, 3}, .classes = 0, .count = 192599}},
    {"celeba64", {.sample = {64, 64, 3}, .classes = 0, .count = 192599}},    // agon data convert celeba ... --size 64
    {"cifar10-64", {.sample = {64, 64, 3}, .classes = 10, .count = 50000}},  // the same of cifar10
    {"chest-xray-64", {.sample = {64, 64, 1}, .classes = 3, .count = 1012}},
};

bool is_there(const fs::path& path) {
  std::error_code ignored;
  return fs::exists(path, ignored);
}

bool is_path(const std::string& name) { return name.find('/') != std::string::npos || is_there(name); }

/// The absolute path of data that exist; the name itself if there are none, or if a text cannot hold the path.
std::string located_data(const std::string& name) {
  if (name.empty() || is_synthetic(name)) return name;
  const std::string found = is_path(name) ? name : find_data(name);
  if (found.empty() || !is_there(found)) return name;
  std::string place = fs::absolute(found).lexically_normal().string();
  if (place.size() > 1 && place.ends_with('/')) place.pop_back();
  std::error_code ignored;
  return is_utf8(place) && fs::equivalent(place, found, ignored) ? place : name;
}

}  // namespace

SettingsSource settings_source(const std::string& name) {
  std::error_code ignored;
  const fs::path path(name);
  if (has_preset(name)) return {preset(name).toml, "preset " + name, name};  // Use ./NAME for a folder of that name.
  if (fs::is_directory(path, ignored)) {
    const std::string config = (path / "config.toml").string();
    if (!fs::exists(config, ignored))
      fail(ErrorCode::kUsage, "{} is a folder without config.toml; expected a preset, a TOML file or a run folder",
           name);
    return {read_text(config), config, (fs::absolute(path) / "").lexically_normal().parent_path().filename().string()};
  }
  if (fs::exists(path, ignored)) return {read_text(name), name, path.stem().string()};
  if (path.extension() == ".toml") fail(ErrorCode::kUsage, "there is no settings file {}", name);
  preset(name);  // says which is the nearest
  return {};
}

Settings settings_of_run(const std::string& folder, const std::vector<std::string>& overrides) {
  const std::string config = folder + "/config.toml";
  return settings_of_config(read_text(config), config, overrides);
}

Settings settings_of_config(const std::string& text, const std::string& config,
                            const std::vector<std::string>& overrides) {
  std::vector<std::string> all = overrides;
  const fs::path data = resolve_settings(text, config, overrides).text("data.path");
  if (data.is_absolute() && !is_there(data)) all.insert(all.begin(), "data.path=" + data.filename().string());
  Settings settings = resolve_settings(text, config, all);
  locate_data(settings);
  return settings;
}

json recorded_settings(const std::string& folder) {
  const std::string config = folder + "/config.toml", text = read_text(config);
  json table = parse_toml(text, config);
  if (const json seed = table.value("/run/seed"_json_pointer, json()); !seed.is_number_integer())
    fail(ErrorCode::kData, "run.seed is {} in {}, expected a whole number: the file is damaged, bring it back",
         seed.is_null() ? "missing" : to_toml(seed), config);
  try {
    table = parse_toml(resolve_settings(text, config, {}).to_toml(), config);
  } catch (const Error&) {  // it names what this agon does not have
  }
  const auto data = "/data/path"_json_pointer;
  if (table.contains(data) && table[data].is_string()) table[data] = located_data(table[data].get<std::string>());
  return table;
}

void add_plugin_option(CLI::App& command) {
  const auto open = [](const std::vector<std::string>& files) {
    for (const std::string& file : files) open_algorithms(file);
  };
  command
      .add_option_function<std::vector<std::string>>("--plugin", open,
                                                     "A library with algorithms of one's own; repeatable")
      ->allow_extra_args(false)
      ->type_name("FILE.so");
}

/// Where the data are, or the name of a built-in set.
std::string named_data(const std::string& name) {
  if (name.empty())
    fail(ErrorCode::kData, "no data were named; give a file or folder, or {}, with --data",
         listed(synthetic_names(), "or"));
  if (is_synthetic(name) || is_path(name)) return name;
  const std::string found = find_data(name);
  if (found.empty())
    fail(ErrorCode::kData,
         "there are no data \"{}\" here, in ./data or in the folder $AGON_DATA; bring them there, say where they are "
         "with --data, or try the built-in {}",
         name, listed(synthetic_names(), "or"));
  return found;
}

DataSource open_dataset(const std::string& name, uint64_t seed) { return load_with_test(named_data(name), seed); }

std::optional<DataSource> find_dataset(const std::string& name, uint64_t seed) {
  if (name.empty() || (!is_synthetic(name) && !is_path(name) && find_data(name).empty())) return std::nullopt;
  return open_dataset(name, seed);
}

std::optional<DataSource> evaluation_data(const Settings& settings) {
  return find_dataset(settings.text("data.path"), static_cast<uint64_t>(settings.integer("run.seed", 0)));
}

DataSource open_data(const Settings& settings) {
  if (!settings.has("data.sites") || settings.text("data.sites").empty())
    return open_dataset(settings.text("data.path"), static_cast<uint64_t>(settings.integer("run.seed", 0)));
  const std::optional<DataSource> to_score = evaluation_data(settings);
  return sites_data_source(load_sites(settings.text("data.sites")), to_score ? &*to_score : nullptr);
}

void locate_data(Settings& settings) {
  for (const char* key : {"data.path", "data.sites"}) settings.set_text(key, located_data(settings.text(key)));
  for (const char* key : {"generator.init_from", "eval.extractor"})
    if (const std::string file = settings.text(key);
        file.find('/') != std::string::npos || file.ends_with(".safetensors"))
      settings.set_text(key, located_data(file));
}

std::optional<DataShape> known_shape(const std::string& name) {
  const auto known =
      std::find_if(kKnownSets.begin(), kKnownSets.end(), [&](const KnownSet& set) { return set.name == name; });
  return known == kKnownSets.end() ? std::nullopt : std::optional(known->shape);
}

DataShape data_shape(const Settings& settings) {
  if (!settings.text("data.sites").empty()) return shape_of(open_data(settings));
  const std::string name = settings.text("data.path");
  if (is_synthetic(name)) {
    if (settings.text("data.partition") != "iid") return shape_of(open_data(settings));  // classes decide who has what
    DataShape shape = shape_of(synthesize(name, {.count = 1, .test_count = 1}));         // one item tells
    shape.count = synthetic_set(name).default_count;
    shape.labels.clear();
    return shape;
  }
  if (const std::optional<DataShape> known = known_shape(name); known && find_data(name).empty()) return *known;
  const std::optional<RawSplit> split = training_split(named_data(name));
  if (!split) return shape_of(open_data(settings));
  return {.sample = {split->height, split->width, split->channels},
          .classes = classes_of(split->name, split->count, split->labels, split->class_names),
          .count = split->count,
          .class_names = split->class_names,
          .labels = split->labels};
}

void check_not_overwriting(const std::string& out, const std::string& source) {
  std::error_code ignored;
  if (fs::equivalent(out, source, ignored))
    fail(ErrorCode::kUsage, "--out is {}, which this command reads; give another name", out);
}

namespace {

/// After gossip each worker has a generator of its own, and scores are means over all.
void warn_of_others(const std::string& run) {
  if (!fs::exists(run + "/summary.json")) return;
  const nlohmann::json summary = nlohmann::json::parse(read_text(run + "/summary.json"), nullptr, false);
  const auto scores = summary.find("scores");
  if (scores == summary.end() || !scores->contains("generators") || scores->contains("ranking") ||
      (*scores)["generators"] == 1 || (scores->contains("fd_deviation") && (*scores)["fd_deviation"] == 0))
    return;
  print_stderr("agon: this is the first of {} workers' generators; generator-best.safetensors is the best of all\n",
               (*scores)["generators"].dump());
}

/// Weights and running statistics are averaged over all generators, as by a round of FL-GAN.
Generator mean_generator(Trainer& trainer) {
  if (!trainer.algorithm().mixtures().empty())
    fail(ErrorCode::kUsage,
         "--mean averages weights, but this run's result is a mixture of generators; leave --mean out");
  const int64_t count = trainer.algorithm().num_generators();
  GeneratorWeights mean;
  const auto add = [count](std::vector<float>& to, const std::vector<float>& values) {
    to.resize(values.size());
    for (size_t i = 0; i < values.size(); ++i) to[i] += values[i] / static_cast<float>(count);
  };
  for (int64_t i = 0; i < count; ++i) {
    const GeneratorWeights one = trainer.algorithm().generator(i);
    add(mean.weights, one.weights), add(mean.state, one.state);
  }
  Generator generator = trainer.generator();
  generator.set(mean);
  return generator;
}

}  // namespace

Generator open_generator(std::shared_ptr<Device> device, const std::string& path, bool mean) {
  const std::string file = generator_file(path);
  if (SafetensorsFile::open(file).metadata("kind").rfind("agon checkpoint", 0) != 0) {
    if (mean)
      fail(ErrorCode::kUsage,
           "--mean needs all workers' generators, which {} does not hold; give a checkpoint, "
           "RUN/checkpoints/iteration-N.safetensors",
           file);
    warn_of_others(path);
    return Generator::open(std::move(device), file);
  }

  // A checkpoint holds all that training needs, in its own order: the run that wrote it takes the generator out.
  const fs::path checkpoint = fs::absolute(file);
  const fs::path run = checkpoint.parent_path().parent_path();
  if (!fs::exists(run / "config.toml"))
    fail(ErrorCode::kData, "{} is a checkpoint outside a run folder; expected config.toml in {}", path, run.string());
  const Settings settings = settings_of_run(run.string(), {"run.device=" + device->name()});
  try {
    Trainer trainer(settings, open_data(settings));
    trainer.resume_from(file);
    return mean ? mean_generator(trainer) : trainer.generator();
  } catch (const Error& error) {
    const std::string latest = (run / "generator.safetensors").string();
    if (mean || error.code() != ErrorCode::kData || !fs::exists(latest)) throw;
    fail(ErrorCode::kData, "{}; {}, the run's latest generator, needs neither data nor sites", error.what(), latest);
  }
}

}  // namespace agon::cli
