// A run, written down as it happens, and read back for reports.
#include "algorithms/train/run_folder.h"

#include <spdlog/spdlog.h>
#include <algorithm>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <random>
#include <set>
#include <sstream>
#include <system_error>

#include "algorithms/core/context.h"
#include "datasets/image/scatter_plot.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;
using nlohmann::json;

/// Lines of a metrics file that are JSON objects. A last one without an end is being written, or was when it crashed.
std::vector<json> read_metrics(const std::string& path) {
  std::vector<json> lines;
  if (!fs::exists(path)) return lines;
  std::istringstream text(read_text(path));
  static std::set<std::string> told;  // reports that follow a run read it again and again
  int64_t number = 0;
  for (std::string line; std::getline(text, line);) {
    ++number;
    json object = json::parse(line, nullptr, /*allow_exceptions=*/false);
    if (object.is_object() && object.value("iteration", json()).is_number_integer())
      lines.push_back(std::move(object));
    else if (!text.eof() && told.insert(fmt::format("{} {}", path, number)).second)
      spdlog::warn("left out: line {} of {} is damaged", number, path);
  }
  return lines;
}

/// summary.json of a run folder: no object if there is none, or if it is damaged.
json read_summary(const std::string& folder) {
  const std::string file = folder + "/summary.json";
  return fs::exists(file) ? json::parse(read_text(file), nullptr, /*allow_exceptions=*/false) : json();
}

/// What settings were before a run went on with others, a sentence for each. Longer runs, and data and scores that are
/// elsewhere now, are no changes.
std::vector<std::string> changes(const std::string& before, const std::string& now) {
  static const std::set<std::string> free = {"run.iterations", "run.device", "run.plugins", "data.path", "data.sites"};
  std::vector<std::string> list;
  const json old = parse_toml(before, "config.toml"), settings = parse_toml(now, "settings");
  for (const auto& [section, keys] : settings.items())
    for (const auto& [name, value] : keys.items()) {
      const std::string key = section + "." + name;
      if (section == "score" || changes_nothing(key) || free.contains(key)) continue;
      const json was = old.value(section, json::object()).value(name, value);
      if (was != value) list.push_back(fmt::format("{} was {} until here", key, was.dump()));
    }
  return list;
}

constexpr const char *kIdentity = ".identity", *kSites = ".sites", *kBest = "generator-best",
                     *kBestFile = "generator-best.safetensors";

/// The best generator as a checkpoint knows it: the run may be killed after it has found a better one.
std::string best_at(int64_t iteration) { return fmt::format("checkpoints/{}-{:09}.safetensors", kBest, iteration); }

/// What a run has drawn, in order.
std::vector<std::string> images_of(const std::string& run) {
  std::vector<std::string> files;
  std::error_code ignored;
  for (const auto& entry : fs::directory_iterator(run + "/samples", ignored))
    if (entry.path().extension() == ".png") files.push_back(entry.path().string());
  // 1000000.png comes after 999999.png.
  std::ranges::sort(files, {}, [](const std::string& file) { return std::pair(file.size(), file); });
  return files;
}

/// Removes best generators whose checkpoints are gone.
void tidy_up_best(const std::string& checkpoints) {
  std::error_code ignored;
  std::vector<fs::path> outdated;
  for (const auto& entry : fs::directory_iterator(checkpoints, ignored)) {
    const std::string name = entry.path().filename().string();
    if (name.starts_with(kBest) && !fs::exists(checkpoints + "/iteration" + name.substr(std::strlen(kBest)), ignored))
      outdated.push_back(entry.path());
  }
  for (const fs::path& file : outdated) fs::remove(file, ignored);
}

/// What a run leaves that could not even write its settings: a lock, folders that it made, files that it began.
bool is_remnant(const fs::directory_entry& entry) {
  const std::string name = entry.path().filename().string();
  if (name == ".lock" || name == kIdentity || name == kSites || (name.starts_with(".") && name.ends_with(".partial")))
    return true;
  std::error_code ignored;
  if ((name != "samples" && name != "checkpoints") || !entry.is_directory(ignored)) return false;
  const fs::directory_iterator inside(entry.path(), ignored);
  return std::all_of(begin(inside), end(inside), is_remnant);
}

}  // namespace

bool changes_nothing(const std::string& key) {
  static const std::set<std::string> keys = {
      "run.threads",          "run.log_every", "run.sample_every", "run.evaluate_every", "run.checkpoint_every",
      "run.keep_checkpoints", "world.server",  "world.ranks",      "world.transport",    "world.timeout"};
  return keys.contains(key);
}

FolderState folder_state(const std::string& path) {
  std::error_code ignored, error;
  if (!fs::exists(path, error) && !error) return FolderState::kEmpty;
  if (error) fail(ErrorCode::kUsage, "cannot look into {}: {}; give another folder with --out", path, error.message());
  if (!fs::is_directory(path, ignored)) return FolderState::kForeign;
  if (fs::exists(path + "/config.toml", ignored)) {
    const json summary = read_summary(path);
    const bool finished = summary.is_object() && summary.value("interrupted", json(false)) == false;
    return finished ? FolderState::kFinished : FolderState::kUnfinished;
  }
  const fs::directory_iterator inside(path, ignored);
  return std::all_of(begin(inside), end(inside), is_remnant) ? FolderState::kEmpty : FolderState::kForeign;
}

bool holds_results(const std::string& path) {
  return fs::exists(path + "/summary.json") || fs::exists(path + "/generator.safetensors");
}

void RunFolder::refuse_to_overwrite(bool resume) const {
  const FolderState state = folder_state(path_);
  if (state == FolderState::kForeign)
    fail(ErrorCode::kUsage, "{} holds other things than a run; give an empty or new folder with --out", path_);
  if (!resume && state == FolderState::kFinished)
    fail(ErrorCode::kUsage,
         "{} holds a finished run; give another folder with --out, or prolong it with --resume --iterations", path_);
  if (!resume && state == FolderState::kUnfinished)
    fail(ErrorCode::kUsage, "{} holds an unfinished run; go on with --resume, or give another folder with --out",
         path_);
}

RunFolder::RunFolder(const std::string& path, bool resume) : path_(path) {
  refuse_to_overwrite(resume);  // before anything is made there
  try {
    for (const char* folder : {"", "/samples", "/checkpoints"}) make_folder(path + folder);
  } catch (const Error& error) {
    fail(ErrorCode::kUsage, "{} (--out)", error.what());
  }
  lock_.emplace(path + "/.lock", FileLock::IfTaken::kGiveUp);
  if (lock_->error() == EWOULDBLOCK)
    fail(ErrorCode::kUsage, "another agon is training in {} at the moment; give another folder with --out", path);
  if (lock_->error() != 0)
    fail(ErrorCode::kUsage, "cannot write into {}: {}; give another folder with --out", path,
         std::generic_category().message(lock_->error()));
  refuse_to_overwrite(resume);  // another run may have been here until the lock
}

std::string RunFolder::identity() const {
  const std::string file = fmt::format("{}/{}", path_, kIdentity);
  if (!fs::exists(file)) {
    std::random_device random;
    write_atomically(file, fmt::format("{:08x}{:08x}", random(), random()));
  }
  return read_text(file);
}

std::string RunFolder::sites() const {
  const std::string file = fmt::format("{}/{}", path_, kSites);
  return fs::exists(file) ? read_text(file) : "";
}
void RunFolder::keep_sites(const std::string& text) const {
  write_atomically(fmt::format("{}/{}", path_, kSites), text);
}

void RunFolder::started(const Trainer& trainer) {
  trainer_ = &trainer;
  const std::string file = path_ + "/metrics.jsonl";
  std::string kept;
  for (const json& line : read_metrics(file)) {
    const auto iteration = line["iteration"].get<int64_t>();
    if (iteration > trainer.iteration()) continue;
    if (line.value("kind", json()) == "evaluation") evaluated_ = iteration;
    kept += line.dump() + "\n";
  }
  // A finished run that is to go on stays finished until all that needs space is written.
  AtomicFile config(path_ + "/config.toml"), metrics(file);
  const std::string settings = trainer.settings().to_toml(/*with_descriptions=*/true);
  if (trainer.iteration() > 0)
    for (const std::string& change : changes(read_text(path_ + "/config.toml"), settings))
      kept += json{{"kind", "settings"}, {"iteration", trainer.iteration()}, {"event", change}}.dump() + "\n";
  config.write(settings.data(), settings.size()), config.sync();
  metrics.write(kept.data(), kept.size()), metrics.sync();
  std::vector<const char*> outdated = {"/failure.txt"};
  json summary = read_summary(path_);
  if (summary.is_object() && trainer.iteration() > 0 && summary.value("iterations", json()) == trainer.iteration()) {
    summary["interrupted"] = true;
    write_atomically(path_ + "/summary.json", summary.dump(2) + "\n");
  } else {
    outdated.push_back("/summary.json");
  }
  for (const char* name : outdated) {
    std::error_code error;
    fs::remove(path_ + name, error);
    if (error) fail(ErrorCode::kRun, "cannot remove {}{}: {}", path_, name, error.message());
  }
  config.commit(), metrics.commit();
  metrics_.emplace(file);
  std::error_code ignored;
  if (const std::string best = own(best_at(trainer.iteration())); fs::exists(best))
    write_atomically(own(kBestFile), read_text(best));
  else
    fs::remove(own(kBestFile), ignored);
  for (const std::string& image : images_of(path_))
    if (std::atoll(fs::path(image).stem().c_str()) > trainer.iteration()) fs::remove(image, ignored);
}

void RunFolder::logged(const LogRecord& record) {
  json line = {{"kind", "log"},
               {"iteration", record.iteration},
               {"seconds_training", record.seconds_training},
               {"iterations_per_second", record.iterations_per_second},
               {"seconds_simulated", record.seconds_simulated}};
  if (record.losses.discriminator) line["loss_discriminator"] = *record.losses.discriminator;
  if (record.losses.generator) line["loss_generator"] = *record.losses.generator;
  if (record.privacy) line["epsilon"] = record.privacy->epsilon;
  metrics_->append(line.dump());
}

void RunFolder::evaluated(int64_t iteration, double seconds_training, const Scores& scores) {
  if (iteration == evaluated_) return;  // a run that had ended already is there before
  evaluated_ = iteration;
  json line = scores.to_json();
  line["kind"] = "evaluation";
  line["iteration"] = iteration;
  line["seconds_training"] = seconds_training;
  line["seconds_simulated"] = trainer_->seconds_simulated();
  line["bytes"] = trainer_->context().world().comm_stats().total().bytes;
  metrics_->append(line.dump());
}

std::string RunFolder::own(const std::string& name) const {
  if (!lock_->is_at(path_ + "/.lock"))
    fail(ErrorCode::kRun,
         "{} was moved or removed while the run went on; if it is elsewhere now, go on there with --resume --out",
         path_);
  return path_ + "/" + name;
}

void RunFolder::improved(const Generator& generator) { generator.save(own(kBestFile)); }

void RunFolder::happened(const Event& event) {
  const json line = {
      {"kind", "event"}, {"iteration", event.iteration}, {"worker", event.worker}, {"event", event.kind}};
  metrics_->append(line.dump());
}

std::string RunFolder::sample_path(int64_t iteration) const { return own(fmt::format("samples/{:06}.png", iteration)); }

void RunFolder::sampled(int64_t iteration, const std::vector<uint8_t>& images, const Shape& shape, int64_t columns) {
  const int64_t count = static_cast<int64_t>(images.size()) / shape.size();
  write_png(sample_path(iteration), make_grid(images.data(), count, shape.height, shape.width, shape.channels,
                                              {.columns = columns, .scale = shape.height < 64 ? 2 : 1}));
}

void RunFolder::sampled_points(int64_t iteration, const std::vector<float>& points) {
  write_png(sample_path(iteration), scatter(points, trainer_->data().train));
}

void RunFolder::saving() {
  if (const std::string best = own(kBestFile); fs::exists(best)) {
    const std::string here = own(best_at(trainer_->iteration()));
    std::error_code no_link;  // a second name is enough: files are replaced and never changed
    fs::create_hard_link(best, here, no_link);
    if (no_link) write_atomically(here, read_text(best));
  }
  metrics_->sync();
}

void RunFolder::save(const Summary& summary, const Generator& generator) {
  generator.save(own("generator.safetensors"));
  write_atomically(own("summary.json"), summary.to_json().dump(2) + "\n");
}
void RunFolder::checkpointed(const Summary& summary, const Generator& generator) {
  save(summary, generator);
  tidy_up_best(checkpoints_of(path_));
}
void RunFolder::finished(const Summary& summary, const Generator& generator) {
  metrics_->sync();
  save(summary, generator);
}

RunRecord read_run(const std::string& path) {
  if (!fs::is_directory(path))
    fail(ErrorCode::kData, "{} is not a run folder; expected the folder that agon train wrote", path);
  if (!fs::exists(path + "/config.toml") || !fs::exists(path + "/metrics.jsonl"))
    fail(ErrorCode::kData, "{} is not a run folder; expected config.toml and metrics.jsonl in it", path);
  RunRecord run;
  run.path = path;
  run.name = fs::absolute(path).lexically_normal().filename().string();
  if (run.name.empty()) run.name = fs::absolute(path).lexically_normal().parent_path().filename().string();
  run.config = read_text(path + "/config.toml");
  run.metrics = read_metrics(path + "/metrics.jsonl");
  if (fs::exists(path + "/summary.json")) {
    json summary = read_summary(path);
    if (!summary.is_object()) fail(ErrorCode::kData, "{}/summary.json is not a JSON object", path);
    run.summary = std::make_unique<json>(std::move(summary));
  }
  run.samples = images_of(path);
  if (fs::exists(path + "/failure.txt")) run.failure = read_text(path + "/failure.txt");
  return run;
}

std::string generator_file(const std::string& path) {
  if (!fs::exists(path)) fail(ErrorCode::kData, "there is no run folder or generator file {}", path);
  if (!fs::is_directory(path)) return path;
  const std::string file = path + "/generator.safetensors";
  if (!fs::exists(file))
    fail(ErrorCode::kData, "{} holds no generator.safetensors; it appears with the first checkpoint of a run", path);
  return file;
}

}  // namespace agon
