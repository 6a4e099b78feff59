#include "algorithms/train/run_folder.h"

#include <algorithm>
#include <cerrno>
#include <cinttypes>
#include <cstdio>
#include <cstring>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <random>
#include <set>
#include <sstream>
#include <system_error>

#include "algorithms/core/context.h"
#include "algorithms/core/plugins.h"
#include "algorithms/train/code_history.h"
#include "algorithms/train/run_files.h"
#include "datasets/image/scatter_plot.h"
#include "datasets/sites.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/io/formats.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;
using nlohmann::json;

/// Returns the valid lines of a metrics file. Warns about damaged lines, except for an
/// unterminated last one: it is still being written, or was cut off by a crash.
std::vector<json> read_metrics(const std::string& path) {
  std::vector<json> lines;
  if (!fs::exists(path)) return lines;
  std::istringstream text(read_text(path));
  static std::set<std::string> warned;  // A live report reads the file repeatedly.
  int64_t number = 0;
  for (std::string line; std::getline(text, line);) {
    ++number;
    json object = try_parse_json(line);
    if (object.is_object() && object.value("iteration", json()).is_number_integer()) {
      lines.push_back(std::move(object));
    } else if (!text.eof() && warned.insert(fmt::format("{} {}", path, number)).second) {
      log_warning("line {} of {} is damaged and was skipped", number, path);
    }
  }
  return lines;
}

/// Returns a run's summary.json. The result is not an object if it is missing or damaged.
json read_summary(const std::string& folder) { return read_json_file(Folder(folder) / "summary.json"); }

/// Describes each setting that differs between two TOML texts, for a run that resumes. Ignores the run's length, its
/// device, the locations of files, and evaluation.
std::vector<std::string> changed_settings(const std::string& before, const std::string& now) {
  static const std::set<std::string> ignored = {"run.iterations", "run.device", "run.plugins",
                                                "data.path",      "data.sites", "data.labels"};
  std::vector<std::string> list;
  const json old = parse_toml(before, "config.toml");
  const json settings = parse_toml(now, "settings");
  for (const auto& [section, keys] : settings.items())
    for (const auto& [name, value] : keys.items()) {
      const std::string key = section + "." + name;
      if (section == "eval" || !affects_results(key) || ignored.contains(key)) continue;
      const json was = old.value(section, json::object()).value(name, value);
      if (was != value) list.push_back(fmt::format("{} changed from {} to {}", key, json_text(was), json_text(value)));
    }
  return list;
}

/// Returns the findings about the training data, such as their window, as TOML comments.
std::string data_comments(const DataSource& data) {
  std::vector<std::string> notes;
  for (const Finding& finding : data.train.findings())
    notes.push_back((finding.severity() == Severity::kWarning ? "warning: " : "") + finding.text);
  if (data.sites)
    for (const DatasetMetadata& site : data.sites->metadata())
      for (const Finding::Kind kind : site.warnings)
        notes.push_back(fmt::format("warning: site {}: {}", site.site, warning_text(kind)));
  const PixelInfo& pixels = data.sites ? data.sites->all().pixels : data.train.pixel_info();
  if (const std::string line = pixels.text(); !line.empty()) notes.push_back(line);
  std::string text;
  for (std::string& note : notes) {
    std::ranges::replace_if(
        note, [](unsigned char c) { return std::iscntrl(c); }, ' ');
    text += fmt::format("# Data: {}\n", utf8_text(note));
  }
  return text;
}

constexpr const char* kRunIdFile = ".identity";
constexpr const char* kSitesFile = ".sites";
constexpr const char* kBestPrefix = "generator-best";

/// Returns the name of the snapshot of the best generator that belongs to a checkpoint. A resumed run restores it,
/// because generator-best.safetensors may be from a later iteration.
std::string best_snapshot(int64_t iteration) {
  return fmt::format("checkpoints/{}-{:09}.safetensors", kBestPrefix, iteration);
}

/// Returns the paths of a run's sample images, ordered by iteration.
std::vector<std::string> list_samples(const std::string& run) {
  std::vector<std::string> files = Folder(Folder(run) / "samples").list(".png");
  // 1000000.png comes after 999999.png.
  std::ranges::sort(files, {}, [](const std::string& file) { return std::pair(file.size(), file); });
  return files;
}

std::string cell_sample_name(int64_t iteration, int64_t cell) { return fmt::format("{:06}-{}.png", iteration, cell); }

/// Returns the images in a run's cells/ folder. Ignores files with other names.
std::vector<CellSample> list_cell_samples(const std::string& run) {
  std::vector<CellSample> samples;
  for (const std::string& path : Folder(Folder(run) / "cells").list(".png")) {
    const std::string name = fs::path(path).filename();
    CellSample sample{.path = path};
    if (std::sscanf(name.c_str(), "%18" SCNd64 "-%18" SCNd64, &sample.iteration, &sample.cell) == 2 &&
        name == cell_sample_name(sample.iteration, sample.cell))
      samples.push_back(std::move(sample));
  }
  return samples;
}

json cell_json(const CellMetrics& cell) {
  json object = {
      {"cell", cell.cell}, {"mixture_members", cell.mixture_members}, {"mixture_weights", cell.mixture_weights}};
  if (cell.loss_generator) object["loss_generator"] = *cell.loss_generator;
  if (cell.loss_discriminator) object["loss_discriminator"] = *cell.loss_discriminator;
  if (cell.learning_rate_generator) object["learning_rate_generator"] = *cell.learning_rate_generator;
  if (cell.learning_rate_discriminator) object["learning_rate_discriminator"] = *cell.learning_rate_discriminator;
  return object;
}

/// Makes `snapshot` a copy of `file`. A hard link suffices, because the file is replaced and never modified in place.
void keep_snapshot(const std::string& file, const std::string& snapshot) {
  std::error_code error;
  fs::remove(snapshot, error);
  fs::create_hard_link(file, snapshot, error);
  if (error) write_atomically(snapshot, read_text(file));
}

/// Removes the snapshots of the latest and the best generator whose checkpoints have been deleted.
void prune_snapshots(const Folder& checkpoints) {
  std::error_code ignored;
  for (const std::string& file : checkpoints.list(""))
    if (const std::string name = fs::path(file).filename();
        name.starts_with("generator-") && !checkpoints.has("iteration" + name.substr(name.rfind('-'))))
      fs::remove(file, ignored);
}

/// Returns whether `entry` may have been left by a run that failed before it wrote config.toml.
bool is_leftover(const fs::directory_entry& entry) {
  const std::string name = entry.path().filename().string();
  const bool is_bookkeeping = name == ".lock" || name == kRunIdFile || name == kSitesFile || name == "audit.jsonl" ||
                              name == kStatusFile || name == kStatusLockFile || name == ".offer";
  const bool is_partial_write = name.starts_with(".") && name.ends_with(".partial");
  if (is_bookkeeping || is_partial_write) return true;
  std::error_code ignored;
  const bool is_output_folder =
      (name == "samples" || name == "checkpoints") && !entry.is_symlink(ignored) && entry.is_directory(ignored);
  if (!is_output_folder) return false;
  const fs::directory_iterator inside(entry.path(), ignored);
  return std::all_of(begin(inside), end(inside), is_leftover);
}

/// Prepares summary.json, and removes the reports of an earlier failure, for a run that starts after `iteration`. The
/// summary stays, marked as interrupted, only if it describes that iteration.
void reset_run_status(const Folder& folder, json summary, int64_t iteration) {
  std::vector<std::string> outdated = {"failure.txt", kDivergedFile};
  const bool is_current = summary.is_object() && iteration > 0 && summary.value("iterations", json()) == iteration;
  if (is_current) {
    summary["interrupted"] = true;
    folder.write("summary.json", json_text(summary, 2) + "\n");
  } else {
    outdated.push_back("summary.json");
  }
  for (const std::string& name : outdated) folder.remove(name);
}

/// Puts back the best generator as of the checkpoint of `iteration`. Removes its file if there was none by then.
void restore_best_generator(const Folder& folder, int64_t iteration) {
  std::error_code ignored;
  if (const std::string snapshot = folder / best_snapshot(iteration); fs::exists(snapshot))
    write_atomically(folder / kBestGeneratorFile, read_text(snapshot));
  else
    fs::remove(folder / kBestGeneratorFile, ignored);
}

/// Deletes the files of those `samples` and `cell_samples` that were written after `iteration`.
void remove_samples_after(int64_t iteration, const std::vector<std::string>& samples,
                          const std::vector<CellSample>& cell_samples) {
  std::error_code ignored;
  for (const std::string& image : samples)
    if (std::atoll(fs::path(image).stem().c_str()) > iteration) fs::remove(image, ignored);
  for (const CellSample& sample : cell_samples)
    if (sample.iteration > iteration) fs::remove(sample.path, ignored);
}

}  // namespace

bool affects_results(const std::string& key) {
  static const std::set<std::string> keys = {"run.threads",        "run.log_every",        "run.sample_every",
                                             "run.evaluate_every", "run.checkpoint_every", "run.keep_checkpoints",
                                             "world.ranks",        "world.transport",      "world.timeout",
                                             "world.all_reduce",   "world.stall_timeout"};
  return !keys.contains(key);
}

bool has_run(const std::string& path) { return Folder(path).has("config.toml"); }

FolderState folder_state(const std::string& path) {
  std::error_code ignored, error;
  if (!fs::exists(path, error) && !error) return FolderState::kEmpty;
  if (error) fail(ErrorCode::kUsage, "cannot access {}: {}; choose another folder with --out", path, error.message());
  if (!fs::is_directory(path, ignored)) return FolderState::kForeign;
  if (has_run(path)) {
    const json summary = read_summary(path);
    const bool finished = summary.is_object() && summary.value("interrupted", json(false)) == false;
    return finished ? FolderState::kFinished : FolderState::kUnfinished;
  }
  const fs::directory_iterator inside(path, ignored);
  return std::all_of(begin(inside), end(inside), is_leftover) ? FolderState::kEmpty : FolderState::kForeign;
}

bool has_results(const std::string& path) {
  return Folder(path).has("summary.json") || Folder(path).has("generator.safetensors");
}

void RunFolder::check_no_overwrite(bool resume) const {
  const FolderState state = folder_state(path_);
  if (state == FolderState::kForeign)
    fail(ErrorCode::kUsage, "{} exists and is not a run folder; choose an empty or new folder with --out", path_);
  if (!resume && state == FolderState::kFinished)
    fail(ErrorCode::kUsage,
         "{} holds a finished run; choose another folder with --out, or extend the run with --resume --iterations N",
         path_);
  if (!resume && state == FolderState::kUnfinished)
    fail(ErrorCode::kUsage,
         "{} holds an unfinished run; continue it with --resume, or choose another folder with --out", path_);
}

RunFolder::RunFolder(const std::string& path, bool resume) : path_(path), folder_(std::make_unique<Folder>(path)) {
  check_no_overwrite(resume);  // Before anything is created in the folder.
  if (resume) check_formats(path);
  folder_->lock("choose another folder with --out");
  check_no_overwrite(resume);  // Another run may have used the folder before the lock was taken.
  for (const char* folder : {"samples", "checkpoints"}) make_folder(*folder_ / folder);
}

std::string RunFolder::run_id() const {
  const std::string file = *folder_ / kRunIdFile;
  if (!fs::exists(file)) {
    std::random_device random;
    write_atomically(file, fmt::format("{:08x}{:08x}", random(), random()));
  }
  return read_text(file);
}

std::string RunFolder::sites_of(const std::string& path) {
  const std::string file = Folder(path) / kSitesFile;
  return fs::exists(file) ? read_text(file) : "";
}
void RunFolder::save_sites(const std::string& text) const { folder_->write(kSitesFile, text); }

RunFolder::~RunFolder() = default;

void RunFolder::on_train_begin(const Trainer& trainer) {
  trainer_ = &trainer;
  const std::string metrics_path = *folder_ / "metrics.jsonl";
  // Listing refuses symbolic links that lead out of the folder, so it comes before any file changes.
  const std::vector<std::string> samples = list_samples(path_);
  const std::vector<CellSample> cell_samples = list_cell_samples(path_);
  // Keep the metrics up to the iteration from which the run resumes.
  std::string metrics_text;
  for (const json& line : read_metrics(metrics_path)) {
    const auto iteration = line["iteration"].get<int64_t>();
    if (iteration > trainer.iteration()) continue;
    if (line.value("kind", json()) == "evaluation") last_evaluation_ = iteration;
    metrics_text += json_text(line) + "\n";
  }
  // The new files are written before the summary changes, so that a full disk leaves a finished run finished.
  AtomicFile config(*folder_ / "config.toml");
  AtomicFile metrics(metrics_path);
  config_start_ = data_comments(trainer.data()) + config_header();
  const std::string settings = config_start_ + trainer.settings().to_toml(/*with_descriptions=*/true);
  if (trainer.iteration() > 0)
    for (const std::string& change : changed_settings(folder_->read("config.toml"), settings))
      metrics_text +=
          json_text(json{{"kind", "settings"}, {"iteration", trainer.iteration()}, {"event", change}}) + "\n";
  config.write(settings.data(), settings.size());
  config.sync();
  metrics.write(metrics_text.data(), metrics_text.size());
  metrics.sync();
  reset_run_status(*folder_, read_summary(path_), trainer.iteration());
  config.commit();
  metrics.commit();
  metrics_ = std::make_unique<LineFile>(metrics_path);
  const std::string code = code_hash(trainer.settings().text("algorithm.name"));
  if (const std::string change = record_code(*folder_, trainer.iteration(), code); !change.empty()) {
    log_warning("resuming with another build of the plugin or program: {}", change);
    metrics_->append(json_text(json{{"kind", "settings"}, {"iteration", trainer.iteration()}, {"event", change}}));
  }
  restore_best_generator(*folder_, trainer.iteration());
  remove_samples_after(trainer.iteration(), samples, cell_samples);
}

void RunFolder::on_log(const LogRecord& record) {
  json line = {{"kind", "log"},
               {"iteration", record.iteration},
               {"seconds_training", record.seconds_training},
               {"iterations_per_second", record.iterations_per_second},
               {"seconds_simulated", record.seconds_simulated}};
  for (const auto& [name, mean] : record.metrics) line.emplace(name, mean);
  for (const CellMetrics& cell : record.cells) line["cells"].push_back(cell_json(cell));
  metrics_->append(json_text(line));
}

void RunFolder::on_evaluate(int64_t iteration, double seconds_training, const Scores& scores) {
  if (iteration == last_evaluation_) return;  // A finished run that is resumed repeats its last evaluation.
  last_evaluation_ = iteration;
  json line = scores.to_json();
  line["kind"] = "evaluation";
  line["iteration"] = iteration;
  line["seconds_training"] = seconds_training;
  line["seconds_simulated"] = trainer_->seconds_simulated();
  line["bytes"] = trainer_->context().world().comm_stats().total().bytes;
  line["flops"] = trainer_->context().world().comm_stats().flops();
  metrics_->append(json_text(line));
}

void RunFolder::on_best_generator(const Generator& generator) {
  generator.save_with_teacher(*folder_ / kBestGeneratorFile);
}

void RunFolder::on_event(const Event& event) {
  json line = {{"kind", "event"}, {"iteration", event.iteration}, {"worker", event.worker}, {"event", event.kind}};
  if (!event.site.empty()) line.update({{"site", event.site}, {"detail", event.detail}});
  metrics_->append(json_text(line));
}

std::string RunFolder::sample_path(int64_t iteration) const {
  return *folder_ / fmt::format("samples/{:06}.png", iteration);
}

void RunFolder::on_sample_images(int64_t iteration, const std::vector<uint8_t>& images, const Shape& shape,
                                 int64_t columns) {
  const int64_t count = static_cast<int64_t>(images.size()) / shape.size();
  write_png(sample_path(iteration), make_grid(images.data(), count, shape.height, shape.width, shape.channels,
                                              {.columns = columns, .scale = shape.height < 64 ? 2 : 1}));
}

void RunFolder::on_sample_points(int64_t iteration, const std::vector<float>& points) {
  write_png(sample_path(iteration), scatter_plot(points, trainer_->data().train));
}

void RunFolder::on_sample_cell(int64_t iteration, int64_t cell, const Image& plot) {
  make_folder(*folder_ / "cells");
  write_png(*folder_ / ("cells/" + cell_sample_name(iteration, cell)), plot);
}

void RunFolder::on_before_checkpoint() {
  if (const std::string best = *folder_ / kBestGeneratorFile; fs::exists(best))
    keep_snapshot(best, *folder_ / best_snapshot(trainer_->iteration()));
  metrics_->sync();
}

std::string RunFolder::save(const Summary& summary, const TrainedModels& models) {
  std::string first = models.save(*folder_);
  write_atomically(*folder_ / "summary.json", json_text(summary.to_json(), 2) + "\n");
  return first;
}
void RunFolder::on_checkpoint(const Summary& summary, const TrainedModels& models) {
  const Folder checkpoints(checkpoint_folder(path_));
  if (const std::string first = save(summary, models); !first.empty())
    keep_snapshot(first, snapshot_of(checkpoint_path(checkpoint_folder(path_), summary.iterations)));
  prune_snapshots(checkpoints);
}
void RunFolder::on_reschedule(const Settings& settings) {
  folder_->write("config.toml", config_start_ + settings.to_toml(/*with_descriptions=*/true));
}

void RunFolder::on_train_end(const Summary& summary, const TrainedModels& models) {
  metrics_->sync();
  save(summary, models);
}

RunRecord read_run(const std::string& path) {
  if (!fs::is_directory(path))
    fail(ErrorCode::kData, "{} is not a run folder; expected the output folder (--out) of agon train", path);
  const Folder folder(path);
  if (!folder.has("config.toml") || !folder.has("metrics.jsonl"))
    fail(ErrorCode::kData, "{} is not a run folder; expected config.toml and metrics.jsonl in it", path);
  RunRecord run;
  run.path = path;
  run.name = fs::absolute(path).lexically_normal().filename().string();
  if (run.name.empty()) run.name = fs::absolute(path).lexically_normal().parent_path().filename().string();
  run.config = folder.read("config.toml");
  run.metrics = read_metrics(folder / "metrics.jsonl");
  if (folder.has("summary.json")) {
    json summary = read_summary(path);
    if (!summary.is_object()) fail(ErrorCode::kData, "{}/summary.json is not a JSON object", path);
    run.summary = std::make_unique<json>(std::move(summary));
  }
  run.samples = list_samples(path);
  run.cell_samples = list_cell_samples(path);
  if (folder.has("failure.txt")) run.failure = folder.read("failure.txt");
  return run;
}

}  // namespace agon
