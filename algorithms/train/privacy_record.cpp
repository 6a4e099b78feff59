#include "algorithms/train/privacy_record.h"

#include <fmt/format.h>
#include <algorithm>
#include <charconv>
#include <filesystem>

#include "engine/io/files.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Returns the count in a record, "COUNT FINGERPRINT", for a run that is at `iteration` and has this DP-SGD
/// fingerprint.
int64_t read_recorded_iterations(const std::string& file, int64_t iteration, const std::string& fingerprint) {
  const bool exists = std::filesystem::exists(file);
  if (!exists && iteration == 0) return 0;
  const std::string text = exists ? read_text(file) : "";
  int64_t count = -1;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), count);
  const std::string recorded = text.substr(static_cast<size_t>(end - text.data()));
  const bool matches = recorded == " " + fingerprint;
  if (count >= iteration && recorded.starts_with(" privacy.noise_multiplier ") && !matches)
    fail(ErrorCode::kUsage,
         "{} records {} iterations with{}, but this run has {}; the privacy budget already spent cannot be reset: use "
         "the same settings, or start in another folder",
         file, count, recorded, fingerprint);
  if (error != std::errc() || !matches || count < iteration)
    fail(ErrorCode::kData,
         "{} is {}, expected an iteration count of at least {}; without it the run would underreport epsilon, so "
         "restore the file",
         file, exists ? "damaged" : "missing", iteration);
  return count;
}

}  // namespace

std::string PrivacyRecord::path() const {
  return context_.privacy() && context_.world().is_server() && !folder_.empty() ? folder_ + "/charged-iterations" : "";
}

int64_t PrivacyRecord::furthest_iteration() const {
  const World& world = context_.world();
  return world.iteration() + (world.is_distributed() ? kMaxLead : 0);
}

void PrivacyRecord::write(int64_t iteration) {
  reserved_ = iteration;
  const std::string file = path();
  if (file.empty()) return;
  const PrivacyEngine& privacy = *context_.privacy();
  make_folder(folder_);
  write_atomically(file, fmt::format("{} {}", iteration + privacy.replayed_iterations(), privacy.fingerprint()));
}

void PrivacyRecord::load() {
  PrivacyEngine* privacy = context_.privacy();
  if (!privacy) return;
  const std::string file = path();
  const int64_t iteration = context_.world().iteration();
  const int64_t recorded = file.empty() ? iteration : read_recorded_iterations(file, iteration, privacy->fingerprint());
  const UntrustedJson replayed(context_.world().processes().broadcast(recorded - iteration),
                               "the count of replayed iterations");
  privacy->set_replayed_iterations(replayed.integer(0, INT32_MAX));
}

bool PrivacyRecord::needs_reservation() const { return context_.privacy() && furthest_iteration() >= reserved_; }

void PrivacyRecord::reserve(double seconds_training) {
  constexpr double kSecondsAhead = 10;
  constexpr double kMaxIterationsAhead = 100;
  const double ahead = kSecondsAhead * static_cast<double>(context_.world().iteration()) / (seconds_training + 1e-3);
  write(std::min(furthest_iteration() + static_cast<int64_t>(std::clamp(ahead, 1.0, kMaxIterationsAhead)),
                 context_.world().iteration() + context_.privacy()->affordable_iterations()));  // No rank passes this.
}

void PrivacyRecord::account_for_failure(int64_t last_iteration) {
  PrivacyEngine* privacy = context_.privacy();
  if (!privacy) return;
  const int64_t iteration = context_.world().iteration();
  const int64_t lead =
      std::max<int64_t>(0, std::min({kMaxLead, last_iteration - iteration, privacy->affordable_iterations()}));
  privacy->account_for_lead(lead);
  reached_ = std::max(reached_, iteration + lead);
}

}  // namespace agon
