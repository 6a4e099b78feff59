// Registers training on summaries: those of --summaries, or those that a private run makes of its own data.
#include <algorithm>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <utility>

#include "algorithms/core/options.h"
#include "algorithms/presets/presets.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/config/toml.h"
#include "tools/app/format.h"
#include "tools/app/sources.h"
#include "tools/app/summarize/summaries.h"
#include "tools/app/summarize/summarize.h"
#include "tools/app/summary_training.h"
#include "tools/app/train/train.h"

namespace agon::app {
namespace {

/// Returns the settings of a new run, whose algorithm is dp-merf by default.
Settings summary_run_settings(SettingsSource source, std::vector<std::string> overrides) {
  const auto names_algorithm = [](const TomlText& text) {
    return parse_toml(text.text, text.origin).contains("/algorithm/name"_json_pointer);
  };
  if (std::ranges::none_of(with_bases(source.text, source.origin), names_algorithm))
    overrides.insert(overrides.begin(), "algorithm.name=dp-merf");
  // A request names no networks.
  if (!has_preset(source.name) && !parse_toml(source.text, source.origin).contains("extends"))
    source.text.insert(0, "extends = \"auto\"\n");
  Settings settings = resolve_settings(source.text, source.origin, overrides);
  if (const AlgorithmKind& algorithm = algorithm_of(settings); !algorithm.fits_summaries)
    fail(ErrorCode::kUsage,
         "a private run trains dp-merf on a summary of the data, but algorithm.name is {}; leave out the preset or "
         "that key",
         algorithm.name);
  return settings;
}

/// Copies new summaries into the run folder when training begins.
struct SummaryKeeper final : Observer {
  void on_train_begin(const Trainer&) override {
    if (!summaries.empty()) keep_summaries(std::exchange(summaries, {}), folder);
  }

  std::vector<DataSummary> summaries;
  std::string folder;
};

/// Returns the summaries that `run` has kept, or else new ones, which it will keep.
std::vector<DataSummary> find_summaries(const TrainArguments& arguments, PreparedRun& run, const Frontend& frontend) {
  std::vector<DataSummary> kept = kept_summaries(run.folder, run.settings, frontend), given;
  if (!arguments.summaries.empty())
    given = screen_summaries(arguments.summaries, arguments.authority,
                             kept.empty() ? run.settings : Request::default_settings(), frontend);
  if (!kept.empty()) {
    if (!given.empty() && !std::ranges::is_permutation(given, kept, {}, &DataSummary::digest, &DataSummary::digest))
      fail(ErrorCode::kUsage,
           "{} was started with other summaries; train on these with another --out and without --resume, which costs "
           "no epsilon",
           run.folder);
    return kept;
  }
  if (run.resumes && std::filesystem::exists(checkpoint_folder(run.folder)))
    fail(ErrorCode::kData,
         "{} is missing; restore it, because the weights come from those summaries, and a new one would spend "
         "epsilon again",
         summary_folder(run.folder));
  const auto keeper = std::make_shared<SummaryKeeper>();
  keeper->summaries = given.empty() ? summarize_run_data(run.settings, run.quiet, frontend) : std::move(given);
  keeper->folder = run.folder;
  run.observers.push_back(keeper);
  return keeper->summaries;
}

DataSource open_summaries(const TrainArguments& arguments, PreparedRun& run, const Frontend& frontend) {
  if (frontend.processes->size() > 1)
    fail(ErrorCode::kUsage, "training on summaries takes one process; run agon train alone");
  if (folder_state(run.folder) != FolderState::kEmpty) run.open_folder();  // A refusal then costs no epsilon.
  if (arguments.workers && arguments.workers != 1)
    frontend.print("agon: --workers has no effect, because a private run has one summary for each site\n");
  DataSource data = summaries_data_source(find_summaries(arguments, run, frontend), run.settings, frontend);
  if (const auto& privacy = config_of(run.settings).privacy; !data.guarantee.empty())
    frontend.print("privacy: epsilon {:g} per {}, delta {:g}. {}\n", privacy.epsilon,
                   privacy.unit.empty() ? "image or group" : privacy.unit, privacy.delta, kPrivacyCaveat);
  return data;
}

DataSource placeholder_summaries(Settings& settings, const Frontend& frontend) {
  return summaries_data_source({{.request = request_of_run(settings), .site = "data"}}, settings, frontend);
}

std::optional<DataSource> open_kept_summaries(const std::string& folder, Settings& settings, const Frontend& frontend) {
  std::vector<DataSummary> kept = kept_summaries(folder, settings, frontend);
  if (kept.empty()) return std::nullopt;
  return summaries_data_source(std::move(kept), settings, frontend);
}

[[maybe_unused]] const bool has_summary_training =
    register_summary_training({summary_run_settings, open_summaries, placeholder_summaries, open_kept_summaries});

}  // namespace
}  // namespace agon::app
