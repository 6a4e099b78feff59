// Writes and reads the output folder of a run (docs/reference/run-folder.md).
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/train/trainer.h"

namespace agon {

class Folder;
class LineFile;

/// Classifies the contents of an output folder.
enum class FolderState {
  kEmpty,       ///< Missing, empty, or left by a run that failed before it wrote config.toml.
  kForeign,     ///< Holds files that are not a run.
  kUnfinished,  ///< Holds a run that is in progress, was interrupted or has failed.
  kFinished,    ///< Holds a completed run.
};

/// Returns whether the folder holds a run, finished or not.
bool has_run(const std::string& path);

/// Returns the state of the folder at `path`. Throws Error(kUsage) if it cannot be accessed.
FolderState folder_state(const std::string& path);

/// Returns whether the folder has a summary or a generator. Both appear with a run's first checkpoint.
bool has_results(const std::string& path);

/// Returns false for settings keys that do not influence training, such as run.threads and run.log_every.
bool affects_results(const std::string& key);

/// Writes the files of a run as it proceeds:
///   config.toml                 all settings, resolved
///   metrics.jsonl               one line per log record, evaluation, event, and setting changed on resume
///   samples/001000.png          samples from fixed noise
///   cells/000010-3.png          samples of cell 3 (Lipizzaner)
///   checkpoints/                written by the Trainer
///   generator.safetensors       the generator at the last checkpoint or at the end; likewise Program::results()
///   generator-best.safetensors  the best generator of all evaluations
///   summary.json                the summary at the last checkpoint or at the end
/// Files are written atomically, and a metrics line that does not fit on the disk is removed. The metrics are synced to
/// disk before each checkpoint. In a distributed run, only rank 0 creates a RunFolder.
class RunFolder : public Observer {
 public:
  /// Creates the folder and locks it against other runs. Throws Error(kUsage) if it is locked, is not writable, or is
  /// not empty. With `resume`, it may hold a run.
  RunFolder(const std::string& path, bool resume);
  ~RunFolder() override;

  /// Returns the path of the folder.
  const std::string& path() const { return path_; }
  /// Returns the run's random ID. It is created on first use and survives a resume.
  std::string run_id() const;
  /// Returns the text given to save_sites(), or "" if there is none.
  std::string sites() const { return sites_of(path_); }
  /// Works like sites() for the run folder at `path`, without locking it.
  static std::string sites_of(const std::string& path);
  /// Stores the metadata of the sites that `agon serve` started with, so that it can resume while some are absent.
  void save_sites(const std::string& text) const;

  /// Writes config.toml, and removes the output of iterations after the one that the run resumes from.
  void on_train_begin(const Trainer& trainer) override;
  /// Appends a "log" line to metrics.jsonl.
  void on_log(const LogRecord& record) override;
  void on_reschedule(const Settings& settings) override;
  /// Appends an "evaluation" line to metrics.jsonl.
  void on_evaluate(int64_t iteration, double seconds_training, const Scores& scores) override;
  /// Writes generator-best.safetensors.
  void on_best_generator(const Generator& generator) override;
  /// Writes an image grid to samples/.
  void on_sample_images(int64_t iteration, const std::vector<uint8_t>& images, const Shape& shape,
                        int64_t columns) override;
  /// Writes a scatter plot to samples/.
  void on_sample_points(int64_t iteration, const std::vector<float>& points) override;
  /// Writes a cell's plot to cells/.
  void on_sample_cell(int64_t iteration, int64_t cell, const Image& plot) override;
  /// Syncs metrics.jsonl, and keeps a snapshot of the best generator with the checkpoint.
  void on_before_checkpoint() override;
  /// Writes generator.safetensors and summary.json, and removes the snapshots of deleted checkpoints.
  void on_checkpoint(const Summary& summary, const TrainedModels& models) override;
  /// Appends an "event" line to metrics.jsonl.
  void on_event(const Event& event) override;
  /// Writes the final generator.safetensors and summary.json.
  void on_train_end(const Summary& summary, const TrainedModels& models) override;

 private:
  void check_no_overwrite(bool resume) const;
  /// Writes the models and the summary, and returns the result of TrainedModels::save().
  std::string save(const Summary& summary, const TrainedModels& models);
  std::string sample_path(int64_t iteration) const;

  std::string path_;
  std::string config_start_;  // the first lines of config.toml
  const Trainer* trainer_ = nullptr;
  std::unique_ptr<Folder> folder_;
  std::unique_ptr<LineFile> metrics_;
  int64_t last_evaluation_ = -1;  ///< Iteration of the last evaluation in metrics.jsonl.
};

/// Describes an image with samples of one cell (Lipizzaner).
struct CellSample {
  int64_t iteration = 0;
  int64_t cell = 0;
  std::string path;
};

/// Holds the contents of a run folder.
struct RunRecord {
  std::string path;                         ///< As given to read_run().
  std::string name;                         ///< Last component of the path.
  std::string config;                       ///< Text of config.toml.
  std::unique_ptr<nlohmann::json> summary;  ///< Null if there is no summary.json.
  std::vector<nlohmann::json> metrics;      ///< Valid lines of metrics.jsonl.
  std::vector<std::string> samples;         ///< Paths of the sample images, ordered by iteration.
  std::vector<CellSample> cell_samples;     ///< Images in cells/, in no particular order.
  std::string failure;                      ///< Text of failure.txt; empty unless the run has failed.
};

/// Reads a run folder, which may be in use.
/// Throws Error(kData) if `path` is not a run folder.
RunRecord read_run(const std::string& path);

}  // namespace agon
