#include "tools/app/summary_training.h"

#include <filesystem>

#include "engine/parts.h"

namespace agon::app {
namespace {

constinit std::optional<SummaryTraining> registered_summary_training;

}  // namespace

bool register_summary_training(const SummaryTraining& entry_points) {
  registered_summary_training = entry_points;
  return true;
}

const SummaryTraining& summary_training() {
  if (!registered_summary_training)
    fail_without_part(Part::kSummaries, "training on summaries (--summaries, privacy.epsilon)");
  return *registered_summary_training;
}

std::optional<DataSource> kept_summaries_data(const std::string& folder, Settings& settings, const Frontend& frontend) {
  if (!std::filesystem::exists(summary_folder(folder))) return std::nullopt;
  return summary_training().kept(folder, settings, frontend);
}

}  // namespace agon::app
