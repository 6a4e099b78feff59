#include "tools/app/sites/continuation.h"

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/checkpoint/checkpoint_files.h"
#include "algorithms/checkpoint/checkpoint_format.h"
#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/presets/continuation.h"
#include "algorithms/train/run_folder.h"
#include "datasets/sites.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

constexpr const char* kOriginFile = "/origin.json";

/// Returns whether the server has a discriminator in the latest checkpoint of `run`, as it does with cyclic.
bool server_has_discriminator(const std::string& run) {
  const std::vector<std::string> checkpoints = list_checkpoints(checkpoint_folder(run));
  if (checkpoints.empty()) return false;
  const SafetensorsFile file = SafetensorsFile::open(checkpoints.back());
  return file.contains("discriminator.weights") || file.contains("average discriminator.weights");
}

/// Returns the part of the latest checkpoint in `folder`, or "" if it has none.
std::string latest_part_in(const std::string& folder) {
  std::string latest;
  std::error_code missing;
  for (const auto& entry : std::filesystem::directory_iterator(folder, missing))
    if (const std::string name = entry.path().filename();
        name.starts_with("iteration-") && name.find(".part-") != name.npos && name.ends_with(".safetensors"))
      latest = std::max(latest, entry.path().string());
  return latest;
}

/// Returns why a site cannot bring its own discriminators into a run with `settings`, or null if it can.
const char* obstacle_to_own_discriminators(const Settings& settings) {
  const auto is = [&](const char* key, const nlohmann::json& value) {
    return settings.has(key) && settings.raw(key) == value;
  };
  if (is("algorithm.name", "all-reduce")) return "all workers need the same one, which the server does not have";
  if (settings.has("algorithm.discriminators") && !is("algorithm.discriminators", 0))
    return "algorithm.discriminators is set";
  return nullptr;
}

void set_class_count(nlohmann::json& layers, int64_t classes) {
  if (!layers.is_structured()) return;
  if (layers.contains("layer") && layers.contains("classes")) layers["classes"] = classes;
  for (nlohmann::json& nested : layers) set_class_count(nested, classes);
}

std::string run_origin(const std::string& server, const Trainer& trainer) {
  return json_text({{"server", server}, {"classes", trainer.data().sites->all().classes}});
}

/// Copies the discriminators in the checkpoint part `path` into `model`. Throws Error(kData) if they do not fit.
void load_discriminator_rows(const std::string& path, BatchedModel& model) {
  const SafetensorsFile part = SafetensorsFile::open(path);
  part.verify();
  const Network& network = model.network();
  if (part.metadata(checkpoint_format::kFingerprint).find("; discriminator " + network.fingerprint() + "; ") ==
      std::string::npos)
    fail(ErrorCode::kData, "their layers have changed");
  const SafeTensor& stored = part.at("discriminators.weights");
  const int64_t P = network.parameters(), S = network.state(), R = stored.shape.empty() ? 0 : stored.shape.front();
  const std::vector<float> weights = part.at(stored.name, "F32", {R, P}).values<float>(),
                           state = S > 0 ? part.at("discriminators.state", "F32", {R, S}).values<float>()
                                         : std::vector<float>();
  if (R == 0 || !std::ranges::all_of(weights, [](float weight) { return std::isfinite(weight); }))
    fail(ErrorCode::kData, "{} holds no usable one", path);
  for (int64_t r = 0; r < model.replicas(); ++r)  // New workers get copies.
    model.set_replica(r, std::span(weights).subspan(r % R * P, P), std::span(state).subspan(r % R * S, S));
}

}  // namespace

void check_served_run(const std::string& folder) {
  if (RunFolder::sites_of(folder).empty() || !std::filesystem::exists(folder + "/generator.safetensors"))
    fail(ErrorCode::kUsage,
         "--continue-from expects the folder of a run of agon serve with a generator, but {} is none", folder);
  if (FileLock(folder + "/.lock", FileLock::IfTaken::kFail).error() == EWOULDBLOCK)
    fail(ErrorCode::kUsage, "--continue-from expects a run that has ended, but {} is in use; stop its server first",
         folder);
}

void continue_run(Settings& settings, const std::string& earlier, bool quiet, const Frontend& frontend) {
  const Settings before = settings_of_run(earlier);
  const auto is_kept = [&](const char* key) { return settings.raw(key) == before.raw(key); };
  for (const char* key :
       {"generator.init_from", "discriminator.init_from", "generator.frozen_weights", "discriminator.frozen_weights"})
    if (!is_kept(key))
      fail(ErrorCode::kUsage, "--continue-from takes the initial weights from {}; remove {}", earlier, key);
  const std::string path = std::filesystem::canonical(earlier);
  const bool has_discriminators = algorithm_of(settings).has_discriminators,
             is_here = has_discriminators && server_has_discriminator(path);
  settings.set_text("generator.init_from", path);
  settings.set_text("discriminator.init_from", is_here ? path : "");
  settings.set_text("run.continues", read_text(path + "/.identity"));
  settings.set("world.ranks=[]");
  if (quiet) return;
  const char* const obstacle = obstacle_to_own_discriminators(settings);
  frontend.print("agon: continuing from the generator {}\n",
                 !has_discriminators ? "of " + earlier
                 : is_here           ? "and the discriminator of " + earlier
                 : obstacle ? fmt::format("of {}; the discriminators start anew, because {}", earlier, obstacle)
                            : fmt::format("of {}, and from the discriminators that its sites have kept", earlier));
}

void check_discriminator_is_here(const Settings& settings) {
  const std::string run = config_of(settings).discriminator.init_from;
  if (std::error_code ignored; !std::filesystem::is_directory(run, ignored) || RunFolder::sites_of(run).empty()) return;
  if (server_has_discriminator(run) || !latest_part_in(checkpoint_folder(run)).empty()) return;
  fail(ErrorCode::kUsage,
       "discriminator.init_from is {0}, whose discriminators have stayed at its sites; to go on with them, replace the "
       "init_from keys with --continue-from {0}",
       run);
}

Settings with_class_count(Settings settings, int64_t classes) {
  if (settings.get<ContinuationOptions>().run.empty() || classes == 0) return settings;
  for (const std::string key : {"generator.layers", "discriminator.layers"}) {
    nlohmann::json layers = settings.raw(key);
    set_class_count(layers, classes);
    if (layers != settings.raw(key)) settings.set(key + "=" + to_toml(layers));
  }
  return settings;
}

void write_run_origin(const std::string& folder, const std::string& server, const Trainer& trainer) {
  write_atomically(folder + kOriginFile, run_origin(server, trainer));
}

void check_run_origin(const std::string& folder, const std::string& server) {
  const std::string file = folder + kOriginFile;
  if (!std::filesystem::exists(file)) return;
  if (const std::string first = UntrustedJson::parse(read_text(file), file).at("server").text(1000); first != server)
    fail(ErrorCode::kUsage,
         "this site took part in that run at {}, and not at {}; only if you know that its server has moved, remove {} "
         "and join again",
         first, server, file);
}

std::string load_earlier_discriminators(Trainer& trainer, const std::string& out, const std::string& server) try {
  const Settings& settings = trainer.settings();
  const std::string& id = settings.get<ContinuationOptions>().run;
  const std::map<std::string, BatchedModel*> models = trainer.context().state().models();
  if (id.empty() || !config_of(settings).discriminator.init_from.empty() || !models.contains("discriminators") ||
      obstacle_to_own_discriminators(settings))
    return "";
  // The server names the run, so its ID is only compared with the names of the site's own folders.
  std::string folder;
  for (const auto& entry : std::filesystem::directory_iterator(out))
    if (entry.path().filename().string() == id) folder = entry.path();
  const std::string part = folder.empty() ? "" : latest_part_in(folder);
  if (part.empty()) fail(ErrorCode::kData, "{} has no checkpoint of the earlier run", out);
  if (read_text(folder + kOriginFile) != run_origin(server, trainer))
    fail(ErrorCode::kData, "the earlier run had other classes or another server address ({}{})", folder, kOriginFile);
  load_discriminator_rows(part, *models.at("discriminators"));
  return "this site's discriminators continue from " + part;
} catch (const Error& error) {
  return fmt::format("this site's discriminators start anew: {}", error.what());
}

}  // namespace agon::app
