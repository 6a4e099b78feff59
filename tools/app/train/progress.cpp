#include "tools/app/train/progress.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>

#include "algorithms/core/context.h"
#include "algorithms/core/options.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/program_networks.h"
#include "datasets/commands.h"
#include "engine/comm/transport.h"
#include "tools/app/format.h"

namespace agon::app {
namespace {

using Clock = std::chrono::steady_clock;

}  // namespace

Progress::Progress(const Frontend& frontend) : frontend_(frontend), last_shown_(Clock::now() - std::chrono::hours(1)) {}

void Progress::clear() {
  if (bar_shown_) frontend_.write("\r\x1b[K");
  bar_shown_ = false;
}

void Progress::show(const std::string& line, double fraction, bool force) {
  if (frontend_.cancel) throw std::runtime_error("the command was canceled");
  const auto now = Clock::now();
  const auto columns = static_cast<size_t>(frontend_.columns());
  if (!force && now - last_shown_ < std::chrono::milliseconds(columns > 0 ? 100 : 5000)) return;
  last_shown_ = now;
  if (columns == 0) {
    frontend_.print("{}\n", line);
    return;
  }
  std::string text = line.substr(0, columns > 1 ? columns - 1 : 0);
  // Put a bar of 8 to 30 characters before the text, if the line has room for it and a margin.
  constexpr size_t kMargin = 5;
  const size_t space = columns > text.size() + kMargin ? columns - text.size() - kMargin : 0;
  if (space >= 8) {
    const size_t width = std::min<size_t>(space, 30);
    const auto full = static_cast<size_t>(std::clamp(fraction, 0.0, 1.0) * static_cast<double>(width));
    std::string bar;
    for (size_t i = 0; i < width; ++i) bar += i < full ? "━" : "╌";
    text = bar + "  " + text;
  }
  frontend_.write("\r\x1b[K" + terminal_text(text));
  bar_shown_ = true;
}

void Progress::on_train_begin(const Trainer& trainer) {
  const Settings& settings = trainer.settings();
  const Workload& workload = trainer.context().workload();
  clear();
  const DataSource& data = trainer.data();
  sites_ = data.sites;
  const auto data_name = [&]() -> std::string {
    if (!data.sites) return data.train.name();
    const size_t count = data.sites->metadata().size();
    return count == 1 ? "1 site" : fmt::format("{} sites", count);
  };
  frontend_.print("{} on {}: {} {}, batch size {}, {}\n", config_of(settings).algorithm.name, data_name(),
                  workload.workers, workload.workers == 1 ? "worker" : "workers", workload.batch,
                  trainer.context().device()->description());
  if (const World& world = trainer.context().world(); world.is_distributed())
    frontend_.print("processes: {}, transport: {}\n", connected_ranks(world.processes()).size(),
                    world.transport().name());
  std::vector<std::string> sizes;
  for (const auto& network : trainer.context().networks().trained())
    sizes.push_back(fmt::format("{} {}", network->name(), format_count(network->parameters())));
  frontend_.print("parameters: {}; {} training samples of {}\n", fmt::join(sizes, ", "),
                  format_count(shape_of(data).count), trainer.context().schema().sample.text());
  if (!data.sites) frontend_.print("data: {}\n", overview(data));
  const DataShape shape = shape_of(data);
  const bool is_site = !trainer.context().world().is_server();  // A site cannot change the settings.
  if (!is_site && (config_of(settings).run.tflop > 0 || config_of(settings).generator.net == "auto")) {
    const int64_t iterations = iterations_of(settings);
    frontend_.print("budget: {} iterations, {}; change it with --minutes or --set run.tflop\n",
                    format_count(iterations), format_flops(estimate_flops(settings, shape).total(iterations)));
  }
  if (trainer.iteration() > 0) frontend_.print("resuming from iteration {}\n", format_count(trainer.iteration()));
}

void Progress::on_log(const LogRecord& record) {
  const double fraction =
      record.iterations > 0 ? static_cast<double>(record.iteration) / static_cast<double>(record.iterations) : 0;
  const auto loss = [&](const char* name) {
    return record.metrics.contains(name) ? fmt::format("{:.3f}", record.metrics.at(name)) : "-";
  };
  std::string metrics;
  if (record.metrics.contains(kDiscriminatorLoss) || record.metrics.contains(kGeneratorLoss))
    metrics = fmt::format("  loss D {} G {}", loss(kDiscriminatorLoss), loss(kGeneratorLoss));
  for (const auto& [name, mean] : record.metrics)
    if (name != kDiscriminatorLoss && name != kGeneratorLoss) metrics += fmt::format("  {} {:.4g}", name, mean);
  show(fmt::format("{}/{}  {} it/s{}{}  {} left", format_count(record.iteration), format_count(record.iterations),
                   format_number(record.iterations_per_second), metrics, scores_.empty() ? "" : "  " + scores_,
                   format_duration(record.seconds_left)),
       fraction, record.iteration == record.iterations);
}

void Progress::on_evaluate(int64_t iteration, double, const Scores& scores) {
  const auto is_shown = [&](const std::string& key) { return key == "fd" || key == scores.score_name; };
  // Print the caveat once, unless it concerns only scores that the progress line does not show.
  const bool matters =
      scores.unreliable.empty() || scores.too_few_real_samples() || std::ranges::any_of(scores.unreliable, is_shown);
  if (const std::string remark = scores.caveat(); matters && !remark.empty() && !remark_shown_) {
    clear();
    frontend_.print("{}\n", remark);
    remark_shown_ = true;
  }
  scores_ = scores.text();
  if (!scores_.empty()) scores_ += fmt::format(" at {}", format_count(iteration));
}

void Progress::on_event(const Event& event) {
  clear();
  if (!event.detail.empty()) return;  // It is logged as a warning.
  frontend_.print("worker {} {} at iteration {}{}\n", event.worker, event.kind, format_count(event.iteration),
                  sites_ ? fmt::format(" ({})", sites_->site_of(event.worker)) : "");
}

void Progress::on_train_end(const Summary& summary, const TrainedModels&) {
  clear();
  if (summary.scores) scores_ = summary.scores->text();
  frontend_.print("trained {} iterations in {}, {} it/s{}\n", format_count(summary.iterations),
                  format_duration(summary.seconds_training), format_number(summary.iterations_per_second),
                  scores_.empty() ? "" : "; " + scores_);
}

void Progress::show_stage(const std::string& stage, double fraction) {
  if (fraction >= 1) return clear();
  show(fmt::format("{}: {:.0f}%", stage, 100 * fraction), fraction, /*force=*/fraction == 0);
}

ExtractorCallback Progress::extractor_watch() {
  return [this](const ExtractorProgress& progress) {
    if (!progress.trains)
      return show_stage(fmt::format("computing the features of {} images", format_count(progress.steps)),
                        static_cast<double>(progress.step) / static_cast<double>(progress.steps));
    show(fmt::format("training the feature extractor (once per dataset): step {}/{}  loss {:.3f}",
                     format_count(progress.step), format_count(progress.steps), progress.loss),
         progress.steps > 0 ? static_cast<double>(progress.step) / static_cast<double>(progress.steps) : 0);
    if (progress.step == progress.steps) clear();
  };
}

}  // namespace agon::app
