#include "algorithms/train/checkpointer.h"

#include <algorithm>
#include <nlohmann/json.hpp>
#include <vector>

#include "algorithms/train/fingerprint.h"
#include "datasets/io/room.h"
#include "engine/checkpoint/own_state_files.h"
#include "engine/comm/communicator.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {

bool Checkpointer::is_overdue() const {
  return context_.world().is_server() && enabled() &&
         Clock::now() - last_save_ > std::max<Clock::duration>(std::chrono::minutes(1), 30 * save_duration_);
}

void Checkpointer::check_room() const {
  if (folder_.empty()) return;
  const auto bytes = static_cast<double>(checkpoint_model_bytes(context_.world()));
  check_disk_room(folder_, {"the models of a checkpoint", "use fewer workers or smaller networks", bytes});
}

void Checkpointer::save(const nlohmann::json& trainer_state, const std::function<void()>& after_write) {
  const World& world = context_.world();
  if (world.is_distributed()) world.processes().barrier();  // A server without workers may be iterations ahead.
  const Clock::time_point start = Clock::now();
  for (const auto& observer : observers_) observer->on_before_checkpoint();
  try {
    latest_ = write_checkpoint(folder_, context_.world(), {fingerprint_, trainer_state, latest_}, keep_);
  } catch (const ProcessFailure&) {
    throw;
  } catch (const Error&) {
    // An observer may know the cause and throw a better error, for example if the run folder was moved.
    for (const auto& observer : observers_) observer->on_before_checkpoint();
    throw;
  }
  after_write();
  last_save_ = Clock::now();
  save_duration_ = last_save_ - start;
  if (world.is_distributed()) world.processes().barrier();  // Tells the other ranks that everything is written.
}

bool Checkpointer::load_latest(const CheckpointTarget& target) {
  std::vector<std::string> damaged;
  latest_ = read_newest_checkpoint(folder_, target, damaged);
  for (const std::string& reason : damaged) log_warning("skipped a damaged checkpoint: {}", reason);
  return !latest_.empty();
}

void Checkpointer::load(const std::string& path, const CheckpointTarget& target) {
  std::vector<std::string> damaged;
  if (!read_checkpoint(path, target, damaged)) fail(ErrorCode::kData, "{}", damaged.front());
}

std::optional<int64_t> Checkpointer::recover(int64_t worker) const {
  if (!enabled()) return std::nullopt;
  return recover_own_state(folder_, context_.world(), worker,
                           [&](const std::string& stored) { return is_resumable(stored, fingerprint_); });
}

}  // namespace agon
