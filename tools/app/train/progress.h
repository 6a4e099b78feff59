#pragma once

#include <chrono>
#include <string>

#include "algorithms/metrics/extractor.h"
#include "algorithms/train/trainer.h"
#include "datasets/sites.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Reports progress as text: a progress bar if the front end has one, otherwise one line at most every five seconds.
class Progress : public Observer {
 public:
  /// Writes to `frontend`, which must outlive this object.
  explicit Progress(const Frontend& frontend);

  // See Observer.
  void on_train_begin(const Trainer& trainer) override;
  void on_log(const LogRecord& record) override;
  void on_evaluate(int64_t iteration, double seconds_training, const Scores& scores) override;
  void on_event(const Event& event) override;
  void on_train_end(const Summary& summary, const TrainedModels& models) override;

  /// Returns a callback that shows the progress of training a feature extractor. It must not outlive this object.
  ExtractorCallback extractor_watch();
  /// Shows that `fraction` of a `stage` of work is done. The start of a stage is always shown.
  void show_stage(const std::string& stage, double fraction);

 private:
  /// Prints `line` with a bar filled to `fraction`. Rate-limited unless `force` is set.
  void show(const std::string& line, double fraction, bool force = false);
  /// Erases the bar, so that a message can be printed.
  void clear();

  const Frontend& frontend_;
  bool bar_shown_ = false;
  bool remark_shown_ = false;
  std::chrono::steady_clock::time_point last_shown_;
  std::string scores_;
  std::shared_ptr<const Sites> sites_;  // Null unless the data is split over sites.
};

}  // namespace agon::app
