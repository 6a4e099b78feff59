// World::save_checkpoint() and World::load_checkpoint(), for custom training loops.
#include <unistd.h>
#include <filesystem>

#include "engine/checkpoint/checkpoint.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/comm/transport.h"
#include "engine/distributed/training_loop.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

/// Returns the key of a folder in TrainingLoop::checkpoints.
std::string folder_key(const std::string& folder) {
  if (folder.empty()) fail(ErrorCode::kUsage, "expected a folder for the checkpoints, got \"\"");
  return std::filesystem::absolute(folder + "/").lexically_normal();
}

constexpr const char* kOtherFolder = "give this run another folder for its checkpoints";

}  // namespace

void World::save_checkpoint(const std::string& folder, int64_t keep) {
  TrainingLoop& training = loop();
  training.check_runs_loop("save_checkpoint()");
  training.check_agreement("save_checkpoint()");
  if (keep < 1) fail(ErrorCode::kUsage, "save_checkpoint() expected to keep at least 1, got {}", keep);
  if (const Model* model = training.with_gradients())
    fail(ErrorCode::kUsage, "the {} has gradients from backward(), which a checkpoint does not hold; step() it first",
         model->impl().name());
  if (!device_->holds_data()) return;  // a dry run
  device_->synchronize();
  transport_->check_failures();
  const std::string key = folder_key(folder);
  // Rank 0 locks the folder, and refuses to write among the checkpoints of a run that this one has not loaded.
  const bool is_known = training.checkpoints.contains(key);
  Folder locked = is_known ? training.checkpoints.at(key).folder : Folder(folder);
  training.on_root([&] {
    locked.lock(kOtherFolder);
    if (!is_known && !list_checkpoints(folder).empty())
      fail(ErrorCode::kUsage,
           "{} has checkpoints of an earlier run; continue it with load_checkpoint(), or remove the folder", folder);
  });
  TrainingLoop::Checkpoints& saved =
      training.checkpoints.try_emplace(key, TrainingLoop::Checkpoints{locked}).first->second;
  saved.folder = locked;
  saved.latest = write_checkpoint(folder, *this,
                                  {.fingerprint = training.fingerprint, .trainer = {}, .previous = saved.latest}, keep);
  // The next iteration checks that the state has not changed since it was saved.
  if (training.tape(Place::kServer).iteration > 0) training.checkpoint_version = training.state_version();
}

bool World::load_checkpoint(const std::string& folder) {
  TrainingLoop& training = loop();
  training.check_runs_loop("load_checkpoint()");
  training.check_agreement("load_checkpoint()");
  if (training.tape(Place::kServer).iteration > 0)
    fail(ErrorCode::kUsage, "expected load_checkpoint() before the first next_iteration()");
  const std::string key = folder_key(folder);
  Folder locked = training.checkpoints.contains(key) ? training.checkpoints.at(key).folder : Folder(folder);
  training.on_root([&] {
    if (std::error_code ignored; std::filesystem::is_regular_file(folder, ignored))
      fail(ErrorCode::kUsage, "load_checkpoint() expected a folder, got the file {}", folder);
    const bool is_read_only = access(folder.c_str(), W_OK) != 0 && errno != ENOENT;
    if (device_->holds_data() && !is_read_only) locked.lock(kOtherFolder);
    list_checkpoints(folder);  // Called only for its checks, so that a forbidden link fails on all ranks.
  });
  // Describes the first line in which the stored fingerprint differs from this run's, or returns "" if none does. The
  // appended line stands for the end of the shorter fingerprint in the message.
  const auto mismatch = [&](const std::string& stored) -> std::string {
    const std::vector<std::string> stored_lines = split_list(stored + "\nnothing more", '\n');
    const std::vector<std::string> current_lines = split_list(training.fingerprint + "\nnothing more", '\n');
    const auto [stored_line, current_line] = std::ranges::mismatch(stored_lines, current_lines);
    if (stored_line == stored_lines.end() || current_line == current_lines.end()) return "";
    return fmt::format("it has {:.200}, but this run has {}", *stored_line, *current_line);
  };
  std::vector<std::string> damaged;
  const std::string path = read_newest_checkpoint(folder, {*this, mismatch, [](const UntrustedJson&) {}}, damaged);
  for (const std::string& reason : damaged) log_warning("skipped a damaged checkpoint: {}", reason);
  training.checkpoints.insert_or_assign(key, TrainingLoop::Checkpoints{.folder = locked, .latest = path});
  training.may_resume = true;
  if (path.empty()) return false;
  for (const Model& model : training.models) model.impl().change_weights("load_checkpoint()");
  training.checkpoint_version = training.state_version();
  return true;
}

}  // namespace agon
