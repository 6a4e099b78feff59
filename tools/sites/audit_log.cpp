#include "tools/sites/audit_log.h"

#include <fmt/chrono.h>

#include <chrono>
#include <filesystem>
#include <fstream>
#include <mutex>
#include <nlohmann/json.hpp>
#include <utility>

#include "engine/io/files.h"
#include "engine/io/formats.h"
#include "kernels/error.h"

namespace agon::app {

struct AuditLog::File {
  explicit File(const std::string& path) : lines(path) {}
  std::mutex mutex;
  LineFile lines;
  bool states_format = true;  // true until the first line, which records the format version, is written
  std::string error;          // why the first lost event could not be written; empty if none was lost
};

AuditLog::AuditLog(const std::string& path) {
  make_folder(std::filesystem::absolute(path).parent_path().string());
  std::ofstream(path, std::ios::app).close();
  file_ = std::make_shared<File>(path);
}

void AuditLog::write(const std::string& event, const nlohmann::json& fields) const noexcept {
  if (!file_) return;
  const std::lock_guard lock(file_->mutex);
  try {
    using namespace std::chrono;
    const int64_t now = duration_cast<milliseconds>(system_clock::now().time_since_epoch()).count();
    nlohmann::ordered_json line = {{"time", fmt::format("{:%FT%T}.{:03}Z", fmt::gmtime(now / 1000), now % 1000)},
                                   {"event", event}};
    const bool is_first_line = std::exchange(file_->states_format, false);
    const nlohmann::json members = is_first_line ? with_format(FileKind::kAuditLog, fields) : fields;
    for (const auto& [key, value] : members.items()) line[key] = value;
    file_->lines.append(line.dump(-1, ' ', /*ensure_ascii=*/true, nlohmann::json::error_handler_t::replace));
  } catch (const std::exception& error) {
    if (file_->error.empty()) file_->error = error.what();
  }
}

void AuditLog::check() const {
  if (!file_) return;
  const std::lock_guard lock(file_->mutex);
  if (!file_->error.empty()) fail(ErrorCode::kRun, "the audit log is incomplete: {}", file_->error);
}

AuditCallback AuditLog::callback() const {
  return [log = *this](const std::string& event, const nlohmann::json& fields) { log.write(event, fields); };
}

}  // namespace agon::app
