#pragma once

#include <chrono>
#include <string>

#include "algorithms/train/trainer.h"

namespace agon::cli {

/// Shows a run on stderr while it goes on: a bar on a terminal, otherwise a plain line every five seconds or so.
class Progress : public Observer {
 public:
  Progress();

  void on_train_begin(const Trainer& trainer) override;
  void on_log(const LogRecord& record) override;
  void on_evaluate(int64_t iteration, double seconds_training, const Scores& scores) override;
  void on_event(const Event& event) override;
  void on_train_end(const Summary& summary, const Generator& generator) override;

  /// For training a feature extractor, before the first scores.
  ExtractorWatch extractor_watch();

 private:
  void show(const std::string& line, double share, bool at_once = false);
  void clear();  ///< takes the bar away, so that a message can have the line

  bool terminal_;
  bool bar_shown_ = false, note_said_ = false;
  std::chrono::steady_clock::time_point last_shown_;
  std::string scores_;
  std::shared_ptr<const Sites> sites_;  // null: the data are here
};

}  // namespace agon::cli
