#pragma once

#include <memory>
#include <optional>
#include <string>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/train/trainer.h"
#include "engine/io/files.h"

namespace agon {

/// What is in a folder already.
enum class FolderState {
  kEmpty,       ///< or not there yet; or what is left of a run that could not write its settings
  kForeign,     ///< files, but no run
  kUnfinished,  ///< a run that was interrupted or killed
  kFinished,
};
FolderState folder_state(const std::string& path);

/// True if a run in this folder has written a checkpoint or has ended, so that there are results.
bool holds_results(const std::string& path);

/// Whether a setting is one that no result depends on.
bool changes_nothing(const std::string& key);

/// Writes the files of a run while it runs:
///   config.toml            every setting, resolved
///   metrics.jsonl          a line per log step, evaluation, event and setting that was changed on the way
///   samples/001000.png     what the generator makes, the same noise each time
///   checkpoints/           written by the Trainer
///   generator.safetensors  as of the last checkpoint or the end
///   generator-best.safetensors  the best of all that were scored
///   summary.json           the same; "interrupted" is true until the run has ended
/// Every file appears complete or not at all; a metrics line that does not fit on the disk is removed. The metrics
/// until a checkpoint are on disk before it is.
class RunFolder : public Observer {
 public:
  /// Makes the folder and locks it against a second run. Throws Error(kUsage) when it cannot be written, or holds
  /// something that would be overwritten: anything but a run if `resume`, anything at all if not.
  RunFolder(const std::string& path, bool resume);

  const std::string& path() const { return path_; }
  /// A random name of this run, which it keeps when it is resumed.
  std::string identity() const;
  /// What `agon serve` knew of its sites when the run began, or "": a run that goes on may do without some.
  std::string sites() const;
  void keep_sites(const std::string& text) const;
  static std::string checkpoints_of(const std::string& path) { return path + "/checkpoints"; }

  /// Writes config.toml, and removes what is later than the iteration from which the run resumes.
  void started(const Trainer& trainer) override;
  void logged(const LogRecord& record) override;
  void evaluated(int64_t iteration, double seconds_training, const Scores& scores) override;
  void improved(const Generator& generator) override;
  void sampled(int64_t iteration, const std::vector<uint8_t>& images, const Shape& shape, int64_t columns) override;
  void sampled_points(int64_t iteration, const std::vector<float>& points) override;
  void saving() override;
  void checkpointed(const Summary& summary, const Generator& generator) override;
  void happened(const Event& event) override;
  void finished(const Summary& summary, const Generator& generator) override;

 private:
  void refuse_to_overwrite(bool resume) const;
  void save(const Summary& summary, const Generator& generator);
  /// The path of one of its files. Throws Error(kRun) if the folder was moved or removed, and another may be there.
  std::string own(const std::string& name) const;
  std::string sample_path(int64_t iteration) const;

  std::string path_;
  const Trainer* trainer_ = nullptr;
  std::optional<FileLock> lock_;
  std::optional<LineFile> metrics_;
  int64_t evaluated_ = -1;  // the last evaluation in metrics.jsonl
};

/// A run folder, read back. Throws Error(kData) when it is none.
struct RunRecord {
  std::string path, name;
  std::string config;                       ///< TOML
  std::unique_ptr<nlohmann::json> summary;  ///< null without summary.json
  std::vector<nlohmann::json> metrics;      ///< complete lines of metrics.jsonl
  std::vector<std::string> samples;         ///< paths, by iteration
  std::string failure;                      ///< why the run failed
};
RunRecord read_run(const std::string& path);

/// The generator that a run folder, a checkpoint in it or an exported file holds: the path of its file.
std::string generator_file(const std::string& path);

}  // namespace agon
