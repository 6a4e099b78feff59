// World's checkpoints, for a training loop of one's own.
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
  TrainingLoop& own = loop();
  own.check_runs_loop("save_checkpoint()");
  own.check_agreement("save_checkpoint()");
  if (keep < 1) fail(ErrorCode::kUsage, "save_checkpoint() expected to keep at least 1, got {}", keep);
  if (const Model* model = own.with_gradients())
    fail(ErrorCode::kUsage, "the {} has gradients from backward(), which a checkpoint does not hold; step() it first",
         model->impl().name());
  if (!device_->holds_data()) return;
  device_->synchronize();
  transport_->check_failures();
  const std::string key = folder_key(folder);
  const bool is_known = own.checkpoints.contains(key);
  Folder locked = is_known ? own.checkpoints.at(key).folder : Folder(folder);
  own.on_root([&] {
    locked.lock(kOtherFolder);
    if (!is_known && !list_checkpoints(folder).empty())
      fail(ErrorCode::kUsage,
           "{} has checkpoints of an earlier run; continue it with load_checkpoint(), or remove the folder", folder);
  });
  auto& [held, latest] = own.checkpoints.try_emplace(key, TrainingLoop::Checkpoints{locked}).first->second;
  held = locked;
  latest = write_checkpoint(folder, *this, {own.fingerprint, {}, latest}, keep);
  if (own.tape(Place::kServer).iteration > 0) own.checkpoint_version = own.state_version();
}

bool World::load_checkpoint(const std::string& folder) {
  TrainingLoop& own = loop();
  own.check_runs_loop("load_checkpoint()");
  own.check_agreement("load_checkpoint()");
  if (own.tape(Place::kServer).iteration > 0)
    fail(ErrorCode::kUsage, "expected load_checkpoint() before the first next_iteration()");
  const std::string key = folder_key(folder);
  Folder locked = own.checkpoints.contains(key) ? own.checkpoints.at(key).folder : Folder(folder);
  own.on_root([&] {
    if (std::error_code ignored; std::filesystem::is_regular_file(folder, ignored))
      fail(ErrorCode::kUsage, "load_checkpoint() expected a folder, got the file {}", folder);
    const bool is_read_only = access(folder.c_str(), W_OK) != 0 && errno != ENOENT;
    if (device_->holds_data() && !is_read_only) locked.lock(kOtherFolder);
    list_checkpoints(folder);  // If it refuses a link, all ranks fail.
  });
  const auto mismatch = [&](const std::string& stored) {
    const std::vector<std::string> before = split_list(stored + "\nnothing more", '\n'),
                                   now = split_list(own.fingerprint + "\nnothing more", '\n');
    const auto [then, here] = std::ranges::mismatch(before, now);
    return then == before.end() || here == now.end() ? ""
                                                     : fmt::format("it has {:.200}, but this run has {}", *then, *here);
  };
  std::vector<std::string> damaged;
  const std::string path = read_newest_checkpoint(folder, {*this, mismatch, [](const UntrustedJson&) {}}, damaged);
  for (const std::string& reason : damaged) log_warning("skipped a damaged checkpoint: {}", reason);
  own.checkpoints.insert_or_assign(key, TrainingLoop::Checkpoints{locked, path});
  own.may_resume = true;
  if (path.empty()) return false;
  for (const Model& model : own.models) model.impl().change_weights("load_checkpoint()");
  own.checkpoint_version = own.state_version();
  return true;
}

}  // namespace agon
