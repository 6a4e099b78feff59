// agon train.
#include <cerrno>
#include <cstring>
#include <filesystem>

#include "algorithms/train/run_folder.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"
#include "tools/cli/train.h"

namespace agon::cli {

std::shared_ptr<bool> add_training_options(CLI::App& command, TrainArguments& arguments) {
  add_settings_options(command, arguments);
  command.add_option("--out", arguments.out, "Run folder (default: runs/PRESET-SEED)")->type_name("DIR");
  command.add_flag("--resume", arguments.resume, "Resume from the latest checkpoint in the run folder");
  const auto as_json = add_json_flag(command, "Print the summary as JSON on the last line of stdout");
  command.add_flag("--quiet", arguments.quiet, "Do not print progress");
  return as_json;
}

namespace {

/// Ends the output of a run that has not stopped in time after a signal. With `prints_json`, prints the file `summary`
/// of its last checkpoint. Returns false if there is no checkpoint yet.
bool print_checkpoint_summary(const std::string& summary, bool prints_json) {
  if (!std::filesystem::exists(summary)) return false;
  if (prints_json) print_stdout("{}\n", json_text(parse_json(read_text(summary))));
  if (std::fflush(stdout) != 0) fail(ErrorCode::kRun, "cannot write to stdout: {}", std::strerror(errno));
  return true;
}

}  // namespace

void run_training(const TrainArguments& arguments, bool as_json, const std::function<TrainResult()>& run) {
  if (arguments.quiet) hide_read_progress();
  const bool prints_json = as_json && terminal().processes->rank() == 0;
  terminal().on_waiting = reset_stop_handlers;
  terminal().on_stoppable = [prints_json](const std::string& folder) {
    const auto advice = [hint = terminal().resume_hint(folder), folder] {
      return has_run(folder) ? hint : "repeat the command to start again";
    };
    install_stop_handlers(advice, [prints_json, summary = Folder(folder) / "summary.json"] {
      return print_checkpoint_summary(summary, prints_json);
    });
  };
  const TrainResult result = run();
  if (prints_json) print_stdout("{}\n", json_text(result.summary.to_json()));
  if (result.summary.interrupted) throw CLI::RuntimeError(stopped_exit_code());
}

namespace {

void add_train(CLI::App& program) {
  const auto arguments = std::make_shared<TrainArguments>();
  CLI::App* command =
      program.add_subcommand("train", "Train a GAN on a dataset, with automatic settings, a preset or a file");
  const auto as_json = add_training_options(*command, *arguments);
  command->footer(
      "Ctrl-C stops the run within seconds; --resume continues from its latest checkpoint.\n"
      "Examples:\n"
      "  agon train --data my-images/\n"
      "  agon train --data my-images/ --minutes 10 --workers 3\n"
      "  agon train md-gan-mnist-mlp --data mnist/ --seed 1\n"
      "  agon train md-gan-mnist-mlp --data mnist/ --set algorithm.kappa=1 --set world.workers=25 --out runs/k1\n"
      "  agon train mine.toml --data strokes --iterations 2000\n"
      "  agon train --resume --out runs/md-gan-mnist-mlp-1 --iterations 100000");
  command->callback([=] {
    terminal().resume_hint = [](const std::string& folder) {
      return "resume with: agon train --resume --out " + shell_quote(folder);
    };
    run_training(*arguments, *as_json, [&] { return train(*arguments, terminal()); });
  });
}

const CommandRegistration kTrainCommand("train", add_train);

}  // namespace
}  // namespace agon::cli
