#include "tools/agon/progress.h"

#include <fmt/format.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <string_view>

#include "algorithms/core/context.h"
#include "tools/agon/format.h"

namespace agon::cli {
namespace {

using Clock = std::chrono::steady_clock;

int terminal_columns() {
  winsize size{};
  return ioctl(STDERR_FILENO, TIOCGWINSZ, &size) == 0 && size.ws_col > 0 ? size.ws_col : 80;
}

std::string privacy_text(const std::optional<DpSgd::Spent>& spent) {
  return spent ? fmt::format("  epsilon {}", significant(spent->epsilon)) : "";
}

/// One that can clear a line.
bool is_terminal() {
  const char* kind = std::getenv("TERM");
  return isatty(STDERR_FILENO) == 1 && kind && std::string_view(kind) != "dumb";
}

}  // namespace

Progress::Progress() : terminal_(is_terminal()), last_shown_(Clock::now() - std::chrono::hours(1)) {}

void Progress::clear() {
  if (bar_shown_) tell("\r\x1b[K");
  bar_shown_ = false;
}

void Progress::show(const std::string& line, double share, bool at_once) {
  const auto now = Clock::now();
  if (!at_once && now - last_shown_ < (terminal_ ? std::chrono::milliseconds(100) : std::chrono::milliseconds(5000)))
    return;
  last_shown_ = now;
  if (!terminal_) {
    tell("{}\n", line);
    return;
  }
  const auto columns = static_cast<size_t>(terminal_columns());
  std::string text = line.substr(0, columns > 1 ? columns - 1 : 0);
  if (const size_t room = columns > text.size() + 5 ? columns - text.size() - 5 : 0; room >= 8) {
    const size_t width = std::min<size_t>(room, 30);
    const auto full = static_cast<size_t>(std::clamp(share, 0.0, 1.0) * static_cast<double>(width));
    std::string bar;
    for (size_t i = 0; i < width; ++i) bar += i < full ? "━" : "╌";
    text = bar + "  " + text;
  }
  tell("\r\x1b[K{}", text);
  fflush(stderr);
  bar_shown_ = true;
}

void Progress::started(const Trainer& trainer) {
  const Settings& settings = trainer.settings();
  const GanConfig& gan = trainer.context().gan();
  clear();
  const DataSource& data = trainer.data();
  sites_ = data.sites;
  tell("{} on {}: {} {}, b = {}, {}\n", settings.text("algorithm.name"),
       !data.sites                          ? data.train.name()
       : data.sites->metadata().size() == 1 ? "a site"
                                            : fmt::format("{} sites", data.sites->metadata().size()),
       gan.workers, gan.workers == 1 ? "worker" : "workers", gan.batch, trainer.context().device()->description());
  tell("generator {} parameters, discriminator {}; {} training samples of {}\n",
       grouped(gan.generator.network->parameters()), grouped(gan.discriminator->parameters()),
       grouped(shape_of(data).count), gan.sample().text());
  if (trainer.iteration() > 0) tell("going on after iteration {}\n", grouped(trainer.iteration()));
}

void Progress::logged(const LogRecord& record) {
  const double share =
      record.iterations > 0 ? static_cast<double>(record.iteration) / static_cast<double>(record.iterations) : 0;
  const auto loss = [](const std::optional<double>& mean) { return mean ? fmt::format("{:.3f}", *mean) : "-"; };
  show(fmt::format(
           "{}/{}  {} it/s  loss D {} G {}{}  {} left", grouped(record.iteration), grouped(record.iterations),
           significant(record.iterations_per_second), loss(record.losses.discriminator), loss(record.losses.generator),
           privacy_text(record.privacy) + (scores_.empty() ? "" : "  " + scores_), clock_time(record.seconds_left)),
       share, record.iteration == record.iterations);
}

void Progress::evaluated(int64_t iteration, double, const Scores& scores) {
  const auto is_shown = [&](const std::string& key) { return key == "fd" || key == scores.score_name; };
  const bool matters = scores.unreliable.empty() || scores.few() || std::ranges::any_of(scores.unreliable, is_shown);
  if (const std::string remark = scores.remark(); matters && !remark.empty() && !note_said_) {
    clear();
    tell("{}\n", remark);
    note_said_ = true;
  }
  scores_ = scores.text();
  if (!scores_.empty()) scores_ += fmt::format(" at {}", grouped(iteration));
}

void Progress::happened(const Event& event) {
  clear();
  tell("worker {} {} at iteration {}{}\n", event.worker, event.kind, grouped(event.iteration),
       sites_ ? fmt::format(" ({})", sites_->site_of(event.worker)) : "");
}

void Progress::finished(const Summary& summary, const Generator&) {
  clear();
  if (summary.scores) scores_ = summary.scores->text();
  tell("{} iterations, {} of training, {} it/s{}{}\n", grouped(summary.iterations),
       clock_time(summary.seconds_training), significant(summary.iterations_per_second), privacy_text(summary.privacy),
       scores_.empty() ? "" : "; " + scores_);
}

ExtractorWatch Progress::extractor_watch() {
  return [this](const ExtractorProgress& progress) {
    show(fmt::format("training the feature extractor, once for these data: step {}/{}  loss {:.3f}",
                     grouped(progress.step), grouped(progress.steps), progress.loss),
         progress.steps > 0 ? static_cast<double>(progress.step) / static_cast<double>(progress.steps) : 0);
    if (progress.step == progress.steps) clear();
  };
}

}  // namespace agon::cli
