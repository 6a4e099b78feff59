#include "engine/io/output_check.h"

#include <filesystem>
#include <utility>
#include <vector>

namespace agon {

struct OutputCheck::Entry {
  std::string path;
  std::function<void()> check;
};

namespace {

std::vector<std::weak_ptr<const OutputCheck::Entry>>& pending_checks() {
  thread_local std::vector<std::weak_ptr<const OutputCheck::Entry>> checks;
  return checks;
}

/// Returns one spelling for all paths of a file or folder, which need not exist.
std::filesystem::path output_identity(const std::string& path) {
  std::error_code ignored;  // The writer reports a path that it cannot use.
  return std::filesystem::weakly_canonical(std::filesystem::absolute(path, ignored), ignored) / "";
}

}  // namespace

OutputCheck::OutputCheck(const std::string& path, std::function<void()> check)
    : entry_(std::make_shared<const Entry>(Entry{path, std::move(check)})) {
  entry_->check();
  std::erase_if(pending_checks(), [](const auto& entry) { return entry.expired(); });
  pending_checks().push_back(entry_);
}

void OutputCheck::repeat(const std::string& path) {
  const auto checks = pending_checks();  // A copy, because a check may make further ones.
  for (const auto& pending : checks)
    if (const auto entry = pending.lock(); entry && output_identity(entry->path) == output_identity(path))
      entry->check();
}

}  // namespace agon
